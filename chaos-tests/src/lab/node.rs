//! A Kubernetes node: a host with its own files that runs a real containerd, kubelet and
//! kube-proxy.
//!
//! The API server and the controllers are in `kubernetes`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use super::agent::merge;
use super::containerd::CONFIG;
use super::etc::Etc;
use super::kubernetes::Kubernetes;
use super::netns::Host;
use super::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

/// A node's private directories, relative to both its directory and /.
const OWN: &str =
    "etc var/lib/cni var/lib/containerd var/lib/kubelet var/lib/darter var/log opt/containerd";

/// Mounts a node's private directories ($1) at their usual paths, and creates its cgroup $2 in each
/// controller. The node shares the machine's processes, so it puts its own mount table in the place
/// of the first process's.
const PREPARE: &str = r#"set -e
mount --make-rshared /
for folder in $3; do
    mkdir -p "$1/$folder" "/$folder"
    mount --bind "$1/$folder" "/$folder"
done
mount -t tmpfs -o mode=755 tmpfs /run
mount --bind /proc/$$/mountinfo /proc/1/mountinfo
for controller in /sys/fs/cgroup/*/; do
    mkdir -p "$controller$2"
done
cd /sys/fs/cgroup/cpuset
cat cpuset.cpus > "$2/cpuset.cpus"
cat cpuset.mems > "$2/cpuset.mems"
cd /
echo ready
exec sleep infinity"#;

/// Kills the processes of the cgroup $1, among them pods with a network of their own. Removes the
/// cgroup and its children in every controller.
const CLEAR: &str = r#"find "/sys/fs/cgroup/pids/$1" -name cgroup.procs -exec cat {} + |
    xargs --no-run-if-empty kill -KILL
for controller in /sys/fs/cgroup/*/; do
    [ ! -d "$controller$1" ] || find "$controller$1" -depth -type d -exec rmdir {} +
done"#;

/// Time limit for containerd and the kubelet to start.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// A running node.
#[derive(Debug)]
pub(crate) struct KubeletNode {
    pub(crate) host: Host,
    pub(crate) etc: Etc,
    /// The directory that contains the node's private directories.
    pub(crate) folder: PathBuf,
    /// Further flags for the kubelet, for settings that its configuration file lacks.
    pub(crate) kubelet_flags: Vec<String>,
    /// Keeps the node's mount namespace alive.
    files: Daemon,
    cgroup: String,
    containerd: Option<Daemon>,
    kubelet: Option<Daemon>,
    proxy: Option<Daemon>,
}

impl KubeletNode {
    /// Creates a node that trusts `ca` and has the containerd configuration `containerd`. Nothing
    /// runs on it yet.
    pub(crate) async fn new(
        world: &mut World,
        name: &str,
        containerd: &str,
        ca: &Path,
    ) -> Result<Self> {
        let host = world.host(name).await?;
        let etc = Etc::new(world, &host).await?;
        etc.write(CONFIG, containerd)?;
        etc.trust(ca)?;
        let pods = format!("10.82.{}.0/24", host.address.octets()[3]);
        host.lead_to(&pods).await?;
        let addresses = json!({
            "type": "host-local",
            "ranges": [[{"subnet": pods}]],
            "routes": [{"dst": "0.0.0.0/0"}],
        });
        let bridge =
            json!({"type": "bridge", "bridge": "cni0", "isGateway": true, "ipam": addresses});
        let network = json!({"cniVersion": "0.4.0", "name": "lab", "plugins": [bridge]});
        etc.write("cni/net.d/10-lab.conflist", &network.to_string())?;

        let dir = world.directory(&format!("{name}-node"))?;
        std::os::unix::fs::symlink(etc.folder(), dir.join("etc"))?;
        let cgroup = format!("darter-lab-{}-{name}", std::process::id());
        let log = world.log(&format!("{name}-files"));
        let run = host.run("unshare").args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            PREPARE,
            "sh",
        ]);
        let mut files =
            Daemon::start("the node's files", run.arg(&dir).args([&cgroup, OWN]), &log)?;
        let ready = || async { fs::read_to_string(&log).is_ok_and(|log| log.contains("ready")) };
        let waited = wait_for("the node's files", START_DEADLINE, ready).await;
        files.check()?;
        waited?;
        Ok(Self {
            host,
            etc,
            folder: dir,
            kubelet_flags: Vec::new(),
            files,
            cgroup,
            containerd: None,
            kubelet: None,
            proxy: None,
        })
    }

    /// Builds a command that runs on the node with its files.
    pub(crate) fn run(&self, program: &str) -> Invocation {
        let files = self.files.pid.as_raw_nonzero().to_string();
        Invocation::new("nsenter")
            .args(["--target", &files, "--mount", "--net"])
            .arg(program)
    }

    /// Starts or restarts containerd.
    pub(crate) async fn start_containerd(&mut self, world: &World) -> Result<()> {
        if let Some(running) = self.containerd.take() {
            running.stop().await?;
        }
        let name = format!("{}-containerd", self.host.name);
        let mut daemon = Daemon::start(&name, self.run("containerd"), &world.log(&name))?;
        let answers = || async { self.run("ctr").arg("version").output().await.is_ok() };
        let waited = wait_for(&name, START_DEADLINE, answers).await;
        daemon.check()?;
        self.containerd = Some(daemon);
        waited
    }

    /// Joins the node to the cluster. `settings` has further keys of the kubelet's configuration.
    pub(crate) async fn join(
        &mut self,
        world: &World,
        cluster: &Kubernetes,
        settings: &Value,
    ) -> Result<()> {
        let mut config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": format!("/{}", self.cgroup),
            "enforceNodeAllocatable": [],
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            // The machine's disk may be full.
            "evictionHard": {
                "memory.available": "50Mi",
                "nodefs.available": "1%",
                "imagefs.available": "1%",
            },
            "imageGCHighThresholdPercent": 100, "failSwapOn": false,
            "clusterDNS": [cluster.host.address], "clusterDomain": "cluster.local",
        });
        merge(&mut config, settings);
        self.etc
            .write("kubernetes/kubelet.yaml", &config.to_string())?;
        let name = format!("{}-kubelet", self.host.name);
        let run = self
            .run("kubelet")
            .arg("--config=/etc/kubernetes/kubelet.yaml");
        let run = run.arg(format!("--kubeconfig={}", cluster.admin().display()));
        let run = run.arg(format!("--node-ip={}", self.host.address));
        let run = run.arg(format!("--hostname-override={}", self.host.name));
        let run = run.args(&self.kubelet_flags);
        self.kubelet = Some(Daemon::start(&name, run, &world.log(&name))?);
        self.proxy = Some(self.start_proxy(world, cluster)?);
        let is_ready = || async {
            let ready = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
            let asked = cluster
                .kubectl(&["get", "node", &self.host.name, "-o", ready])
                .output()
                .await;
            asked.is_ok_and(|status| status == "True")
        };
        wait_for(
            &format!("node {} to be ready", self.host.name),
            START_DEADLINE,
            is_ready,
        )
        .await
    }

    /// Starts kube-proxy, which routes the addresses of Services.
    fn start_proxy(&self, world: &World, cluster: &Kubernetes) -> Result<Daemon> {
        let name = format!("{}-kube-proxy", self.host.name);
        let run = self.run("kube-proxy").args([
            &format!("--kubeconfig={}", cluster.admin().display()),
            &format!("--hostname-override={}", self.host.name),
            // The size of the connection table is a setting of the whole machine.
            "--conntrack-max-per-core=0",
        ]);
        Daemon::start(&name, run, &world.log(&name))
    }

    /// Stops the node as a power loss would, and removes its cgroups.
    pub(crate) async fn end(mut self) -> Result<()> {
        for daemon in [
            self.kubelet.take(),
            self.proxy.take(),
            self.containerd.take(),
        ]
        .into_iter()
        .flatten()
        {
            daemon.kill().await?;
        }
        self.host.kill_all().await?;
        let clear = || async {
            Invocation::new("sh")
                .args(["-c", CLEAR, "sh", &self.cgroup])
                .output()
                .await
                .is_ok()
        };
        wait_for("the node's cgroups to be empty", START_DEADLINE, clear).await
    }
}
