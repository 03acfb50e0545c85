//! A per-host /etc for programs with fixed paths: container runtimes, and `darter node configure`,
//! which writes their files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::agent::LabAgent;
use super::netns::Host;
use super::world::World;
use chaos_support::command::Invocation;

/// Entries copied from the machine: users, name resolution, libraries, certificates and Debian's
/// alternatives.
const COPIED: [&str; 8] = [
    "passwd",
    "group",
    "nsswitch.conf",
    "hosts",
    "resolv.conf",
    "ld.so.cache",
    "ssl",
    "alternatives",
];

/// The system trust store, relative to /etc.
pub(crate) const AUTHORITIES: &str = "ssl/certs/ca-certificates.crt";

/// Mounts the first argument on /etc and runs the remaining arguments.
const ENTER: &str = r#"mount --bind "$1" /etc && shift && exec "$@""#;

/// Files that runtimes write themselves: dockerd's identity and podman's network locks.
const OWN: [&str; 3] = [
    "docker/key.json",
    "cni/net.d/cni.lock",
    "containers/networks/netavark.lock",
];

/// File contents by path, relative to /etc.
pub(crate) type EtcFiles = BTreeMap<PathBuf, Vec<u8>>;

/// A directory that replaces /etc.
#[derive(Clone, Debug)]
pub(crate) struct Etc {
    host: Host,
    dir: PathBuf,
}

impl Etc {
    /// Creates an /etc for `host` without any runtime configuration.
    pub(crate) async fn new(world: &World, host: &Host) -> Result<Self> {
        let dir = world.directory(&format!("{}-etc", host.name))?;
        for name in COPIED {
            let own = Path::new("/etc").join(name);
            if own.exists() {
                Invocation::new("cp")
                    .args(["-aT", "--"])
                    .arg(own)
                    .arg(dir.join(name))
                    .output()
                    .await?;
            }
        }
        Ok(Self {
            host: host.clone(),
            dir,
        })
    }

    /// Returns the directory's path outside the host.
    pub(crate) fn folder(&self) -> &Path {
        &self.dir
    }

    /// Writes a file at a path relative to /etc.
    pub(crate) fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.dir.join(path);
        fs::create_dir_all(path.parent().context("a file in no folder")?)?;
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads a file at a path relative to /etc.
    pub(crate) fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(self.dir.join(path)).with_context(|| format!("cannot read /etc/{path}"))
    }

    /// Adds to the end of a file at a path relative to /etc.
    pub(crate) fn append(&self, path: &str, text: &str) -> Result<()> {
        self.write(path, &(self.read(path)? + text))
    }

    /// Gives `run` the variables that the drop-ins of a systemd service set.
    pub(crate) fn with_environment_of(
        &self,
        service: &str,
        mut run: Invocation,
    ) -> Result<Invocation> {
        let drop_ins = format!("systemd/system/{service}.service.d");
        for (path, bytes) in self.files()? {
            if !path.starts_with(&drop_ins) {
                continue;
            }
            let text = String::from_utf8(bytes)?;
            let lines = text.lines();
            let lines =
                lines.filter_map(|line| line.strip_prefix("Environment=\"")?.strip_suffix('"'));
            for (name, value) in lines.filter_map(|line| line.split_once('=')) {
                run = run.env(name, value);
            }
        }
        Ok(run)
    }

    /// Adds a CA to the system trust store.
    pub(crate) fn trust(&self, ca: &Path) -> Result<()> {
        self.append(AUTHORITIES, &fs::read_to_string(ca)?)
    }

    /// Makes `server` the host's only DNS server.
    pub(crate) fn resolve_through(&self, server: Ipv4Addr) -> Result<()> {
        // The copy may be a link to a file of the machine, which a write would follow.
        let copy = self.dir.join("resolv.conf");
        if copy.is_symlink() {
            fs::remove_file(copy)?;
        }
        self.write("resolv.conf", &format!("nameserver {server}\n"))
    }

    /// Returns all files except those that runtimes write themselves.
    pub(crate) fn files(&self) -> Result<EtcFiles> {
        let mut files = EtcFiles::new();
        let mut folders = vec![self.dir.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder)? {
                let path = entry?.path();
                if path.is_symlink() {
                    continue;
                }
                if path.is_dir() {
                    folders.push(path);
                } else if !OWN.iter().any(|own| path.ends_with(own)) {
                    files.insert(path.strip_prefix(&self.dir)?.to_owned(), fs::read(&path)?);
                }
            }
        }
        Ok(files)
    }

    /// Builds a command that runs on this host with this /etc.
    pub(crate) fn run(&self, program: impl AsRef<OsStr>) -> Invocation {
        let isolated = self.host.run("unshare").args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            ENTER,
            "sh",
        ]);
        isolated.arg(&self.dir).arg(program)
    }

    /// Runs `darter node configure` three times: without an agent, with one, and again. Checks that
    /// only the second run changes anything.
    pub(crate) async fn configure(
        &self,
        agent: &mut LabAgent,
        runtime: &str,
        probe: &str,
    ) -> Result<()> {
        let before = self.files()?;
        agent.stop().await?;
        let refused = self.node_configure(agent, runtime, &[]).finish().await?;
        ensure!(
            refused.code != 0,
            "configured without an agent: {}",
            refused.stdout
        );
        ensure!(
            refused.stderr.contains("the probe failed"),
            "refused for another reason: {}",
            refused.stderr
        );
        ensure!(
            self.files()? == before,
            "something was written though the probe failed"
        );

        agent.resume().await?;
        let told = self
            .node_configure(agent, runtime, &["--probe", probe])
            .output()
            .await?;
        ensure!(told.contains("written "), "nothing was written: {told}");
        let configured = self.files()?;
        let told = self
            .node_configure(agent, runtime, &["--probe", probe])
            .output()
            .await?;
        ensure!(
            told.contains("unchanged ") && !told.contains("written "),
            "written twice: {told}"
        );
        ensure!(
            self.files()? == configured,
            "the second time something was changed"
        );
        Ok(())
    }

    /// Runs `darter node configure --undo` and checks that all files are restored.
    pub(crate) async fn undo(
        &self,
        agent: &LabAgent,
        runtime: &str,
        before: &EtcFiles,
    ) -> Result<()> {
        self.node_configure(agent, runtime, &["--undo"])
            .output()
            .await?;
        let now = self.files()?;
        let differ = now
            .iter()
            .filter(|(path, bytes)| before.get(*path) != Some(bytes))
            .map(|(path, _)| path);
        let missing = before.keys().filter(|path| !now.contains_key(*path));
        let odd: Vec<_> = differ.chain(missing).collect();
        ensure!(
            odd.is_empty(),
            "after --undo these are not as they were: {odd:?}"
        );
        Ok(())
    }

    /// Builds a `darter node configure` command for this host's agent.
    pub(crate) fn node_configure(
        &self,
        agent: &LabAgent,
        runtime: &str,
        args: &[&str],
    ) -> Invocation {
        let configure = self
            .run(&agent.darter)
            .args(["node", "configure", "--config"])
            .arg(&agent.config);
        // The machine may have a Kubernetes with its own containerd, which keeps some files outside
        // /etc.
        let whose: &[&str] = if runtime == "containerd" && args != ["--undo"] {
            &["--containerd", "system"]
        } else {
            &[]
        };
        // The command tests a running docker, which must not be the machine's own.
        let no_docker = format!("unix://{}", self.dir.join("no-docker").display());
        configure
            .env("DOCKER_HOST", no_docker)
            .args(["--runtime", runtime])
            .args(whose)
            .args(args)
    }
}
