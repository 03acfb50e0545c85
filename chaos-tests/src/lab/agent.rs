//! An agent on a host, run as `darter agent --config` like an installed one.

use std::cell::RefCell;
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};

use super::client::PullOrder;
use super::etc::Etc;
use super::netns::Host;
use super::ports::{ADMIN_PORT, GOSSIP_PORT, PROXY, PROXY_PORT};
use super::runtime::RegistryRoute;
use super::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;
use chaos_support::metrics::MetricsSnapshot;

/// Moves stdin to descriptor 3, where systemd passes sockets, and execs the agent.
const PASS_SOCKET: &str = r#"exec 3<&0 </dev/null
LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@""#;

/// Time limit for an agent to become ready. The first discovery round may take 3 s to fail, and the
/// machine may be busy.
const READY_DEADLINE: Duration = Duration::from_secs(40);

/// The promised time for the status to show a fault, or its end.
const STATUS_DEADLINE: Duration = Duration::from_secs(60);

/// The log level unless `DARTER_LOG` is set. Logs are shown when a case fails.
const LOG_LEVEL: &str = "info";

/// An agent on a host.
#[derive(Debug)]
pub(crate) struct LabAgent {
    pub(crate) host: Host,
    pub(crate) darter: PathBuf,
    pub(super) dir: PathBuf,
    registry: String,
    pub(crate) config: PathBuf,
    /// The certificate of its hijack CA, which clients on this host trust.
    pub(crate) ca: PathBuf,
    log: PathBuf,
    /// The proxy's socket, if it outlives the agent.
    socket: Option<TcpListener>,
    /// The limit on open files from the next start on.
    pub(crate) open_files: Option<u32>,
    /// The /etc that it sees from the next start on, instead of the machine's.
    pub(crate) etc: Option<Etc>,
    daemon: Option<Daemon>,
}

impl LabAgent {
    /// Creates a hijack CA and a configuration file for `host`. Keys in `extra` override the lab's
    /// defaults.
    pub(crate) async fn install(
        world: &World,
        host: &Host,
        registry: RegistryRoute<'_>,
        extra: &Value,
    ) -> Result<Self> {
        let dir = world.directory(&format!("{}-agent", host.name))?;
        let darter = world.darter.clone();
        Invocation::new(&darter)
            .args(["gen-ca", "--hosts", registry.name, "--out"])
            .arg(&dir)
            .output()
            .await?;
        let trust = match registry.ca {
            Some(ca) => json!({"ca_file": ca}),
            None => json!({"insecure_http": true}),
        };
        let mut config = json!({
            "node": {"name": host.name, "cluster": "lab", "advertise": host.address.to_string()},
            "cache": {},
            "endpoints": {"hf": null, "pypi": null},
            "registry_mirror": {"remote": registry.url()},
            "hijack": {
                "cert": dir.join("ca.crt"),
                "key": dir.join("ca.key"),
                "hosts": [registry.name],
            },
            "registries": {registry.name: trust},
        });
        merge(&mut config, extra);
        // No case may use the machine's own cache, and the lab must run on a nearly full disk too.
        let cache = json!({"dir": dir.join("cache"), "min_free": "1%"});
        merge(&mut config["cache"], &cache);
        // JSON is valid YAML.
        let file = dir.join("agent.yaml");
        fs::write(&file, config.to_string())?;
        let log = world.log(&format!("{}-agent", host.name));
        Ok(Self {
            host: host.clone(),
            registry: registry.name.to_owned(),
            ca: dir.join("ca.crt"),
            config: file,
            darter,
            dir,
            log,
            socket: None,
            open_files: None,
            etc: None,
            daemon: None,
        })
    }

    /// Merges keys into a configuration section, or replaces its value. Takes effect at the next
    /// start.
    pub(crate) fn configure(&self, section: &str, extra: &Value) -> Result<()> {
        let mut config: Value = serde_json::from_str(&fs::read_to_string(&self.config)?)?;
        if extra.is_object() {
            merge(&mut config[section], extra)
        } else {
            config[section] = extra.clone()
        }
        Ok(fs::write(&self.config, config.to_string())?)
    }

    /// Starts the agent with its existing configuration and cache, and waits until it is ready.
    pub(crate) async fn resume(&mut self) -> Result<()> {
        self.launch()?;
        let ready = || async { self.admin("/readyz").output().await.is_ok() };
        let result = wait_for(
            &format!("the agent on {}", self.host.name),
            READY_DEADLINE,
            ready,
        )
        .await;
        if let Some(daemon) = &mut self.daemon {
            daemon.check()?;
        }
        result
    }

    /// Starts the process without waiting.
    pub(crate) fn launch(&mut self) -> Result<()> {
        ensure!(self.daemon.is_none(), "{} runs already", self.host.name);
        let run = match &self.socket {
            Some(socket) => self
                .host
                .run("sh")
                .args(["-c", PASS_SOCKET])
                .arg(&self.darter)
                .stdin(socket.try_clone()?.into()),
            None => match (self.open_files, &self.etc) {
                (Some(limit), _) => self
                    .host
                    .run("prlimit")
                    .arg(format!("--nofile={limit}"))
                    .arg(&self.darter),
                (None, Some(etc)) => etc.run(&self.darter),
                (None, None) => self.host.run(&self.darter),
            },
        };
        let run = run.args(["agent", "--config"]).arg(&self.config).env(
            "DARTER_LOG",
            std::env::var("DARTER_LOG").as_deref().unwrap_or(LOG_LEVEL),
        );
        self.daemon = Some(Daemon::start(
            &format!("{}-agent", self.host.name),
            run,
            &self.log,
        )?);
        Ok(())
    }

    /// Keeps the proxy's socket open from now on, as systemd does, so that clients wait across
    /// restarts.
    pub(crate) async fn hold_socket(&mut self) -> Result<()> {
        self.stop().await?;
        self.socket = Some(self.host.listen(PROXY_PORT)?);
        self.resume().await
    }

    /// Sends SIGKILL, so the agent neither leaves the cluster nor drains.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.daemon
            .take()
            .context("the agent does not run")?
            .kill()
            .await
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.daemon
            .take()
            .context("the agent does not run")?
            .stop()
            .await
    }

    /// Sends SIGHUP and waits until the successor serves.
    pub(crate) async fn hand_over(&self) -> Result<()> {
        let starts =
            || fs::read_to_string(&self.log).map(|log| log.matches("the agent runs").count());
        let before = starts()?;
        let daemon = self.daemon.as_ref().context("the agent does not run")?;
        daemon.signal(Signal::HUP)?;
        let serves = || async { starts().is_ok_and(|now| now > before) };
        wait_for("the successor", READY_DEADLINE, serves).await
    }

    /// Freezes (SIGSTOP) or resumes (SIGCONT) the process.
    pub(crate) fn freeze(&self, frozen: bool) -> Result<()> {
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        self.daemon
            .as_ref()
            .context("the agent does not run")?
            .signal(signal)
    }

    /// Returns whether the lab has started the agent and not stopped it.
    pub(crate) fn is_running(&self) -> bool {
        self.daemon.is_some()
    }

    pub(crate) fn pid(&self) -> Result<Pid> {
        Ok(self.daemon.as_ref().context("the agent does not run")?.pid)
    }

    /// Returns whether the gossip socket is open.
    pub(crate) fn gossips(&self) -> Result<bool> {
        // This lists all sockets in the host's network namespace.
        let sockets =
            fs::read_to_string(format!("/proc/{}/net/udp", self.pid()?.as_raw_nonzero()))?;
        let port = format!(":{GOSSIP_PORT:04X}");
        Ok(sockets
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1))
            .any(|local| local.ends_with(&port)))
    }

    /// Returns the route through this agent for a client on its host.
    pub(crate) fn route(&self) -> RegistryRoute<'_> {
        RegistryRoute {
            name: &self.registry,
            ca: Some(&self.ca),
            proxy: Some(PROXY),
        }
    }

    /// Builds a measuring client that pulls an image with this agent as its mirror; see
    /// [`super::client`].
    pub(crate) fn client(&self, manifest: &str) -> Result<Invocation> {
        PullOrder::new(&self.registry, manifest).client(&self.host)
    }

    /// Returns whether a blob is complete in the cache.
    pub(crate) fn has_published(&self, digest: &str) -> bool {
        published_path(&self.cache_dir(), digest).is_file()
    }

    pub(crate) fn cache_dir(&self) -> PathBuf {
        self.dir.join("cache")
    }

    /// Builds a `curl` that downloads a blob to `file` with this agent as its mirror. It fails on
    /// truncation.
    pub(crate) fn curl_mirrored(&self, digest: &str, file: &Path) -> Invocation {
        self.host
            .run("curl")
            .args(["-sS", "--fail", "--output"])
            .arg(file)
            .arg(self.mirrored_url(digest))
    }

    pub(crate) fn mirrored_url(&self, digest: &str) -> String {
        format!("{PROXY}/v2/lab/image/blobs/{digest}?ns={}", self.registry)
    }

    /// Builds a `curl` that uses this agent as a proxy, as docker does.
    pub(crate) fn curl_proxied(&self) -> Invocation {
        let run =
            self.host
                .run("curl")
                .args(["-sS", "--max-time", "60", "--proxy", PROXY, "--cacert"]);
        run.arg(&self.ca)
    }

    pub(crate) async fn metrics(&self) -> Result<MetricsSnapshot> {
        Ok(MetricsSnapshot::parse(
            &self.admin("/metrics").output().await?,
        ))
    }

    /// Returns the records of its recent pulls.
    pub(crate) async fn pulls(&self) -> Result<Vec<Value>> {
        let json = self.admin("/api/v1/pulls").output().await?;
        Ok(serde_json::from_str(&json)?)
    }

    /// Returns the hosts of a blob's home and its standbys in rank order, according to this agent.
    pub(crate) async fn homes(&self, digest: &str) -> Result<Vec<Ipv4Addr>> {
        let json = self
            .admin(&format!("/api/v1/homes?digest={digest}"))
            .output()
            .await?;
        let homes: Vec<SocketAddrV4> = serde_json::from_str(&json)?;
        Ok(homes.into_iter().map(|address| *address.ip()).collect())
    }

    /// Runs `darter status --check` with more `args`. Returns whether it passes, and its output.
    pub(crate) async fn status(&self, args: &[&str]) -> Result<(bool, String)> {
        let status = self.host.run(&self.darter).args(["status", "--check"]);
        let finished = status.args(args).finish().await?;
        Ok((finished.code == 0, finished.stdout + &finished.stderr))
    }

    /// Waits until [`LabAgent::status`] satisfies `is_expected`, and returns its output.
    pub(crate) async fn wait_for_status(
        &self,
        args: &[&str],
        is_expected: impl Fn(bool, &str) -> bool,
    ) -> Result<String> {
        let last = RefCell::new(String::new());
        let shows = || async {
            self.status(args).await.is_ok_and(|(is_well, text)| {
                let shows = is_expected(is_well, &text);
                last.replace(text);
                shows
            })
        };
        let what = format!("another status on {}", self.host.name);
        let waited = wait_for(&what, STATUS_DEADLINE, shows).await;
        let last = last.into_inner();
        waited.with_context(|| last.clone()).map(|()| last)
    }

    /// Returns the report of its health checks.
    pub(crate) async fn checks(&self) -> Result<String> {
        self.admin("/readyz?verbose").output().await
    }

    fn admin(&self, path: &str) -> Invocation {
        self.host.run("curl").args([
            "-sS",
            "--fail",
            "--max-time",
            "5",
            &format!("http://127.0.0.1:{ADMIN_PORT}{path}"),
        ])
    }
}

/// Returns the path of a complete blob in a cache directory.
pub(crate) fn published_path(cache: &Path, digest: &str) -> PathBuf {
    let (algorithm, hex) = digest.split_once(':').unwrap_or_default();
    let shard = hex.get(..2).unwrap_or_default();
    cache.join("blobs").join(algorithm).join(shard).join(hex)
}

/// Overwrites the top-level keys of `config` with those of `extra`.
pub(super) fn merge(config: &mut Value, extra: &Value) {
    if let (Some(config), Some(extra)) = (config.as_object_mut(), extra.as_object()) {
        config.extend(extra.clone());
    }
}
