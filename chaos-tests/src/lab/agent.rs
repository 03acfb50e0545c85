//! An agent on a host: `darter agent --config`, as it is installed.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};

use super::client::Order;
use super::command::{Run, wait_for};
use super::daemon::Daemon;
use super::netns::Host;
use super::runtime::Route;
use super::world::World;

/// Where an agent's proxy listens on its host; what clients are configured with.
pub(crate) const PROXY: &str = "http://127.0.0.1:65001";

const PROXY_PORT: u16 = 65001;

/// Passes standard input on as descriptor 3, which is where systemd puts sockets, and becomes the agent.
const PASS_SOCKET: &str = r#"exec 3<&0 </dev/null
LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@""#;

/// The ports that agents use among each other: pieces and tracker calls, and gossip.
pub(crate) const PEER_PORTS: [u16; 2] = [15001, 8002];

pub(crate) const GOSSIP_PORT: u16 = 8002;

pub(crate) const ADMIN_PORT: u16 = 15003;

/// How long an agent may take to become ready: discovery's first round may fail for 3 s, and the machine be busy.
const READY_DEADLINE: Duration = Duration::from_secs(40);

/// What agents log, to be shown when a case fails, unless the environment says otherwise.
const LOG_LEVEL: &str = "info";

/// An agent on a host.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) host: Host,
    pub(crate) darter: PathBuf,
    pub(super) dir: PathBuf,
    registry: String,
    pub(crate) config: PathBuf,
    /// The certificate of its hijack authority, which clients on this host trust.
    pub(crate) ca: PathBuf,
    log: PathBuf,
    /// The proxy's socket, where that outlives the agent.
    socket: Option<TcpListener>,
    daemon: Option<Daemon>,
}

impl Agent {
    /// Makes a hijack authority and a config file for `host`. Keys of `extra` go on top of what every agent of the lab has.
    pub(crate) async fn install(
        world: &World,
        host: &Host,
        registry: Route<'_>,
        extra: &Value,
    ) -> Result<Self> {
        let dir = world.directory(&format!("{}-agent", host.name))?;
        let darter = world.darter.clone();
        Run::new(&darter)
            .args(["gen-ca", "--hosts", registry.name, "--out"])
            .arg(&dir)
            .output()
            .await?;
        let (scheme, trust) = match registry.ca {
            Some(ca) => ("https", json!({"ca_file": ca})),
            None => ("http", json!({"insecure_http": true})),
        };
        let mut config = json!({
            "node": {"name": host.name, "cluster": "lab", "advertise": host.address.to_string()},
            // A machine with a full disk may still run the lab.
            "cache": {"dir": dir.join("cache"), "min_free": "1%"},
            "registry_mirror": {"remote": format!("{scheme}://{}", registry.name)},
            "hijack": {"cert": dir.join("ca.crt"), "key": dir.join("ca.key"), "hosts": [registry.name]},
            "registries": {registry.name: trust},
        });
        merge(&mut config, extra);
        // JSON is YAML too.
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
            daemon: None,
        })
    }

    /// Has it read more keys in one section of its configuration, or another value, from the next start on.
    pub(crate) fn configure(&self, section: &str, extra: &Value) -> Result<()> {
        let mut config: Value = serde_json::from_str(&fs::read_to_string(&self.config)?)?;
        match extra.is_object() {
            true => merge(&mut config[section], extra),
            false => config[section] = extra.clone(),
        }
        Ok(fs::write(&self.config, config.to_string())?)
    }

    /// Starts it, again on the same config and cache, and waits until it is ready.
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

    /// Starts its process and waits for nothing.
    pub(crate) fn launch(&mut self) -> Result<()> {
        ensure!(self.daemon.is_none(), "{} runs already", self.host.name);
        let run = match &self.socket {
            Some(socket) => self
                .host
                .run("sh")
                .args(["-c", PASS_SOCKET])
                .arg(&self.darter)
                .stdin(socket.try_clone()?.into()),
            None => self.host.run(&self.darter),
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

    /// Holds the proxy's socket from now on, as systemd does: clients that come while no agent runs wait for the next.
    pub(crate) async fn hold_socket(&mut self) -> Result<()> {
        self.stop().await?;
        self.socket = Some(self.host.listen(PROXY_PORT)?);
        self.resume().await
    }

    /// SIGKILL: no leave, no drain.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.daemon
            .take()
            .context("the agent does not run")?
            .kill()
            .await
    }

    /// SIGTERM, and waits for the end.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.daemon
            .take()
            .context("the agent does not run")?
            .stop()
            .await
    }

    /// Freezes it (SIGSTOP) or lets it go on (SIGCONT).
    pub(crate) fn freeze(&self, frozen: bool) -> Result<()> {
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        self.daemon
            .as_ref()
            .context("the agent does not run")?
            .signal(signal)
    }

    /// Whether it was started and not ended by the lab.
    pub(crate) fn is_running(&self) -> bool {
        self.daemon.is_some()
    }

    pub(crate) fn pid(&self) -> Result<Pid> {
        Ok(self.daemon.as_ref().context("the agent does not run")?.pid)
    }

    /// Whether its gossip socket is open.
    pub(crate) fn gossips(&self) -> Result<bool> {
        // The sockets of the process's network namespace, which is the host's.
        let sockets =
            fs::read_to_string(format!("/proc/{}/net/udp", self.pid()?.as_raw_nonzero()))?;
        let port = format!(":{GOSSIP_PORT:04X}");
        Ok(sockets
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1))
            .any(|local| local.ends_with(&port)))
    }

    /// How a client on this host goes through the agent.
    pub(crate) fn route(&self) -> Route<'_> {
        Route {
            name: &self.registry,
            ca: Some(&self.ca),
            proxy: Some(PROXY),
        }
    }

    /// A whole pull through this agent as a mirror, by a client that notices how it is served; see [`super::client`].
    pub(crate) fn client(&self, manifest: &str) -> Result<Run> {
        Order::new(&self.registry, manifest).client(&self.host)
    }

    /// Whether a blob is complete in its cache.
    pub(crate) fn has_published(&self, digest: &str) -> bool {
        let (algorithm, hex) = digest.split_once(':').unwrap_or_default();
        let shard = hex.get(..2).unwrap_or_default();
        self.dir
            .join("cache/blobs")
            .join(algorithm)
            .join(shard)
            .join(hex)
            .is_file()
    }

    /// `curl` of a blob from this agent as a mirror, into `file`; it fails unless all of it came.
    pub(crate) fn curl_mirrored(&self, digest: &str, file: &Path) -> Run {
        let url = format!("{PROXY}/v2/lab/image/blobs/{digest}?ns={}", self.registry);
        self.host
            .run("curl")
            .args(["-sS", "--fail", "--output"])
            .arg(file)
            .arg(url)
    }

    /// `curl` through this agent as a proxy, as docker does it.
    pub(crate) fn curl_proxied(&self) -> Run {
        let run =
            self.host
                .run("curl")
                .args(["-sS", "--max-time", "60", "--proxy", PROXY, "--cacert"]);
        run.arg(&self.ca)
    }

    pub(crate) async fn metrics(&self) -> Result<Metrics> {
        Ok(Metrics::parse(&self.admin("/metrics").output().await?))
    }

    /// The hosts of a blob's home and its stand-bys in rank, by this agent's word.
    pub(crate) async fn homes(&self, digest: &str) -> Result<Vec<Ipv4Addr>> {
        let json = self
            .admin(&format!("/api/v1/homes?digest={digest}"))
            .output()
            .await?;
        let homes: Vec<SocketAddrV4> = serde_json::from_str(&json)?;
        Ok(homes.into_iter().map(|address| *address.ip()).collect())
    }

    fn admin(&self, path: &str) -> Run {
        self.host.run("curl").args([
            "-sS",
            "--fail",
            "--max-time",
            "5",
            &format!("http://127.0.0.1:{ADMIN_PORT}{path}"),
        ])
    }
}

/// An agent's counters at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    /// By name, summed over all labels.
    totals: BTreeMap<String, f64>,
}

impl Metrics {
    /// Reads the text format of Prometheus.
    pub(crate) fn parse(text: &str) -> Self {
        let mut totals = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            // Labels may hold blanks, values do not; timestamps are not used.
            let Some((series, value)) = line.rsplit_once(' ') else {
                continue;
            };
            let name = series.split('{').next().unwrap_or(series);
            *totals.entry(name.to_owned()).or_insert(0.0) += value.parse::<f64>().unwrap_or(0.0);
        }
        Self { totals }
    }

    /// What was counted after `before`, an earlier moment of the same agent.
    pub(crate) fn since(mut self, before: &Self) -> Self {
        for (name, total) in &mut self.totals {
            *total -= before.totals.get(name).copied().unwrap_or(0.0);
        }
        self
    }

    /// A counter's or gauge's value, summed over its labels; 0 where nothing was counted.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    pub(crate) fn total(&self, name: &str) -> u64 {
        self.totals.get(name).copied().unwrap_or(0.0) as u64
    }

    /// Piece bytes received from peers.
    pub(crate) fn bytes_from_peers(&self) -> u64 {
        self.total("darter_peer_received_bytes_total")
    }

    /// Blob bytes received from the registry.
    pub(crate) fn bytes_from_registry(&self) -> u64 {
        self.total("darter_registry_received_bytes_total")
    }

    /// Piece bytes sent to peers.
    pub(crate) fn bytes_to_peers(&self) -> u64 {
        self.total("darter_peer_sent_bytes_total")
    }

    /// How often the swarm was given up on.
    pub(crate) fn fallbacks(&self) -> u64 {
        self.total("darter_fallbacks_total")
    }
}

/// Puts the keys of `extra` over those of `config`, one level deep.
pub(super) fn merge(config: &mut Value, extra: &Value) {
    if let (Some(config), Some(extra)) = (config.as_object_mut(), extra.as_object()) {
        config.extend(extra.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_over_their_labels() {
        let text =
            "# HELP x y\n# TYPE x counter\na_total{r=\"b c\"} 3\na_total{r=\"d\"} 4\nb 1\n# EOF\n";
        let metrics = Metrics::parse(text);
        assert_eq!(
            (
                metrics.total("a_total"),
                metrics.total("b"),
                metrics.total("c")
            ),
            (7, 1, 0)
        );
    }
}
