//! A per-host CRI-O, controlled through the CRI. No distribution of the lab packages it, so the
//! variable `CRIO` names a directory with the programs `crio` and `pinns`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

use super::agent::LabAgent;
use super::containers::POLICY;
use super::cri::{self, PullSecret};
use super::etc::Etc;
use super::runtime::PULL_DEADLINE;
use super::world::World;

/// Time limit for CRI-O to start.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// Gives CRI-O its own /run and /var/lib below the first argument, so that it keeps its default
/// paths, and runs the remaining arguments.
const ENTER: &str = r#"mkdir "$1/run" "$1/lib" && mount --bind "$1/run" /run &&
    mount --bind "$1/lib" /var/lib && shift && exec "$@""#;

/// The lab's hosts have no systemd, and start no pods.
const CONFIG: &str = r#"[crio]
storage_driver = "vfs"
log_dir = "/run/crio-logs"
[crio.runtime]
default_runtime = "runc"
cgroup_manager = "cgroupfs"
[crio.runtime.runtimes.runc]
monitor_cgroup = "pod"
[crio.network]
plugin_dirs = ["/run/cni-plugins"]
[crio.nri]
enable_nri = false
"#;

/// A running CRI-O.
#[derive(Debug)]
pub(crate) struct Crio {
    socket: PathBuf,
    daemon: Daemon,
}

impl Crio {
    /// Returns the directory of CRI-O's programs, if the lab was given one.
    pub(crate) fn programs() -> Option<PathBuf> {
        std::env::var_os("CRIO").map(PathBuf::from)
    }

    /// Starts CRI-O on the agent's host, with the environment of its unit in `etc`.
    pub(crate) async fn start(
        world: &World,
        agent: &LabAgent,
        etc: &Etc,
        programs: &Path,
    ) -> Result<Self> {
        etc.write("containers/policy.json", POLICY)?;
        etc.write("crio/crio.conf.d/10-lab.conf", CONFIG)?;
        let name = format!("{}-crio", agent.host.name);
        let dir = world.directory(&name)?;
        let run = etc
            .run("sh")
            .args(["-c", ENTER, "sh"])
            .arg(&dir)
            .arg(programs.join("crio"))
            .arg("--pinns-path")
            .arg(programs.join("pinns"));
        let run = etc.with_environment_of("crio", run)?;
        let mut daemon = Daemon::start(&name, run, &world.log(&name))?;
        let socket = dir.join("run/crio/crio.sock");
        let answers = || async { socket.exists() && cri::answers(&socket).await };
        let started = wait_for(&name, START_DEADLINE, answers).await;
        daemon.check()?;
        started.map(|()| Self { socket, daemon })
    }

    /// Runs `darter node configure` beside the running CRI-O, so that it tests the connection.
    pub(crate) async fn test_connection(&self, agent: &LabAgent) -> Result<String> {
        Invocation::new("nsenter")
            .arg(format!("--target={}", self.daemon.pid.as_raw_nonzero()))
            .args(["--mount", "--net"])
            .arg(&agent.darter)
            .args(["node", "configure", "--runtime", "crio", "--config"])
            .arg(&agent.config)
            .output()
            .await
    }

    /// Pulls an image as a kubelet does for a pod.
    pub(crate) async fn pull(&self, name: &str, secret: Option<PullSecret<'_>>) -> Result<()> {
        cri::pull(&self.socket, name, secret, PULL_DEADLINE).await
    }

    /// Removes an image, so that the next pull fetches all of it.
    pub(crate) async fn forget(&self, name: &str) -> Result<()> {
        cri::remove(&self.socket, name).await
    }
}
