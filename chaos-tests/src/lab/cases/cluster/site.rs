//! The set-up that all cases with real kubelets share: a registry, a control plane and nodes.
//!
//! `release` installs darter there, and `users` runs the pods of the cluster's users.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::lab::certificates::REGISTRY_HOST;
use crate::lab::containerd::HOSTS;
use crate::lab::dnsmasq;
use crate::lab::image::{LabImage, TAG};
use crate::lab::kubernetes::Kubernetes;
use crate::lab::node::KubeletNode;
use crate::lab::registry::{LabRegistry, PORT, RegistryAccess};
use crate::lab::skopeo::{LoginKind, push};
use crate::lab::world::World;
use chaos_support::command::{Invocation, wait_every};
use chaos_support::daemon::Daemon;

/// Time limit for a change in the cluster. The longest is a rollout that waits for a full node.
pub(super) const DEADLINE: Duration = Duration::from_secs(300);

/// The interval for conditions that run kubectl, which takes a tenth of a CPU second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The repository of the image with busybox, which is also the pods' sandbox.
pub(super) const BUSYBOX: &str = "pause";

/// A running cluster.
pub(super) struct Site {
    pub(super) registry: LabRegistry,
    pub(super) ca: PathBuf,
    pub(super) cluster: Kubernetes,
    /// The nodes whose kubelet runs.
    pub(super) nodes: Vec<KubeletNode>,
    /// The containerd configuration of the next node.
    pub(super) containerd: String,
    pub(super) busybox: LabImage,
    started: Instant,
    steps: File,
    _controllers: [Daemon; 2],
    _resolver: Daemon,
}

impl Site {
    /// Runs `play` in a cluster that has no nodes yet, and ends the nodes afterwards.
    pub(super) async fn run(
        world: &mut World,
        play: impl AsyncFnOnce(&mut World, &mut Self) -> Result<String>,
    ) -> Result<String> {
        let mut site = Self::start(world).await?;
        let played = play(world, &mut site).await;
        if played.is_err() {
            site.log_state(world).await;
        }
        for node in site.nodes {
            node.end().await?;
        }
        played
    }

    async fn start(world: &mut World) -> Result<Self> {
        let started = Instant::now();
        let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
        let records = [
            "local=/#/".to_owned(),
            format!("host-record={REGISTRY_HOST},{}", registry.host.address),
        ];
        let resolver = dnsmasq::start(world, &registry.host, &records)?;
        let servers = world.host("kubernetes").await?;
        let cluster = Kubernetes::start(world, &servers).await?;
        cluster.publish_endpoint().await?;
        let busybox = LabImage::of_program(
            &world.directory(BUSYBOX)?,
            &[busybox_file()],
            &["/bin/busybox", "sleep", "1000000"],
        )?;
        let site = Self {
            ca: registry.ca.clone().context("the registry has no CA")?,
            registry,
            nodes: Vec::new(),
            containerd: containerd_config().await?,
            busybox,
            started,
            steps: File::create(world.log("steps"))?,
            _controllers: cluster.control(world)?,
            cluster,
            _resolver: resolver,
        };
        site.push(world, &site.busybox, BUSYBOX).await?;
        Ok(site)
    }

    /// Makes the next nodes read the directory that the chart writes to, as managed clusters do.
    pub(super) fn set_config_path(&mut self) -> Result<()> {
        self.containerd = with(&self.containerd, "config_path", &format!("'/etc/{HOSTS}'"))?;
        Ok(())
    }

    /// Adds a node. `kubelet` has further keys of the kubelet's configuration.
    pub(super) async fn add_node(
        &mut self,
        world: &mut World,
        name: &str,
        kubelet: &Value,
    ) -> Result<()> {
        self.add_prepared_node(world, name, kubelet, async |_| Ok(()))
            .await
    }

    /// Like [`Site::add_node`], but calls `prepare` before anything runs on the node.
    pub(super) async fn add_prepared_node(
        &mut self,
        world: &mut World,
        name: &str,
        kubelet: &Value,
        prepare: impl AsyncFnOnce(&mut KubeletNode) -> Result<()>,
    ) -> Result<()> {
        let node = KubeletNode::new(world, name, &self.containerd, &self.ca).await?;
        self.nodes.push(node);
        let node = self.nodes.last_mut().context("no node")?;
        node.etc.resolve_through(self.registry.host.address)?;
        prepare(node).await?;
        node.start_containerd(world).await?;
        node.join(world, &self.cluster, kubelet).await
    }

    /// Adds nodes with the kubelet's defaults.
    pub(super) async fn add_nodes(&mut self, world: &mut World, names: &[&str]) -> Result<()> {
        for name in names {
            self.add_node(world, name, &json!({})).await?;
        }
        Ok(())
    }

    /// Adds a node and cuts its power and its network. The controllers notice a minute later.
    pub(super) async fn add_dead_node(&mut self, world: &mut World, name: &str) -> Result<()> {
        self.add_nodes(world, &[name]).await?;
        let node = self.nodes.pop().context("no node")?;
        let host = node.host.clone();
        node.end().await?;
        host.unplug().await
    }

    /// Waits until the controllers have tainted a node as unreachable.
    pub(super) async fn wait_until_unreachable(&self, name: &str) -> Result<()> {
        let taints = "jsonpath={.spec.taints[?(@.key==\"node.kubernetes.io/unreachable\")].effect}";
        until(&format!("the taints of {name}"), || async {
            let asked = self.cluster.kubectl(&["get", "node", name, "-o", taints]);
            let effects = asked.output().await;
            effects.is_ok_and(|it| it.contains("NoSchedule") && it.contains("NoExecute"))
        })
        .await
    }

    pub(super) async fn push(
        &self,
        world: &World,
        image: &LabImage,
        repository: &str,
    ) -> Result<()> {
        let registry = &self.registry;
        let name = registry.image(repository);
        let route = registry.route();
        push(world, &registry.host, route, LoginKind::None, image, &name).await
    }

    /// Returns the objects of these kinds, which are separated by commas.
    pub(super) async fn list(&self, namespace: &str, kinds: &str) -> Result<Vec<Value>> {
        let get = ["-n", namespace, "get", kinds, "-o", "json"];
        let mut list: Value = serde_json::from_str(&self.cluster.kubectl(&get).output().await?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Notes the start of a step in a log, which a failure shows.
    pub(super) fn step(&self, what: &str) -> Result<()> {
        let seconds = self.started.elapsed().as_secs();
        Ok(writeln!(&self.steps, "{seconds:4} s: {what}")?)
    }

    /// Writes the pods and the warnings to logs, which a failure shows.
    async fn log_state(&self, world: &World) {
        let pods = ["get", "pods", "-o", "wide"];
        let warnings = ["events", "--types", "Warning"];
        for (name, args) in [("pods", pods.as_slice()), ("warnings", &warnings)] {
            let asked = self.cluster.kubectl(args).arg("--all-namespaces");
            let text = asked.output().await.unwrap_or_else(|it| it.to_string());
            // The case's own error is the one to report.
            let _ = std::fs::write(world.log(name), text);
        }
    }
}

/// Returns the registry's name on the nodes, which only the nodes' resolver knows.
pub(super) fn registry_name() -> String {
    format!("{REGISTRY_HOST}:{PORT}")
}

/// Returns an image's name on the nodes.
pub(super) fn image_name(repository: &str) -> String {
    format!("{}/{repository}:{TAG}", registry_name())
}

/// Returns the file through which a node's containerd finds the agent.
pub(super) fn hosts_file(node: &KubeletNode) -> PathBuf {
    let hosts = node.etc.folder().join(HOSTS);
    hosts.join(registry_name()).join("hosts.toml")
}

/// Returns the machine's busybox with its path in an image.
pub(super) fn busybox_file() -> (PathBuf, String) {
    let own = Path::new("/usr/bin/busybox");
    (own.to_owned(), "/bin/busybox".to_owned())
}

/// Waits for a condition that runs kubectl.
pub(super) async fn until<F: Future<Output = bool>>(
    what: &str,
    condition: impl FnMut() -> F,
) -> Result<()> {
    wait_every(POLL_INTERVAL, what, DEADLINE, condition).await
}

/// Returns containerd's default configuration, with the changes that the lab needs.
async fn containerd_config() -> Result<String> {
    let default = Invocation::new("containerd").args(["config", "default"]);
    let config = default.output().await?;
    // containerd 2 has other keys for the pause image and, from 2.1 on, for the plugins.
    let pause = format!("{:?}", image_name(BUSYBOX));
    let config =
        with(&config, "sandbox_image", &pause).or_else(|_| with(&config, "sandbox", &pause))?;
    // Only the machine's init process may lower the OOM score.
    let config = with(&config, "restrict_oom_score_adj", "true")?;
    // Debian's directory for CNI plugins.
    with(&config, "bin_dirs", "['/usr/lib/cni']")
        .or_else(|_| with(&config, "bin_dir", "'/usr/lib/cni'"))
}

/// Replaces the first value of a key in containerd's configuration.
fn with(config: &str, key: &str, value: &str) -> Result<String> {
    let old = config
        .lines()
        .find(|line| line.trim().starts_with(&format!("{key} = ")));
    let old = old.with_context(|| format!("containerd's own file has no {key}"))?;
    Ok(config.replacen(old, &format!("{key} = {value}"), 1))
}
