//! A node whose containerd serves Kubernetes and pulls through an agent, with or without an
//! extractor.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use crate::lab::agent::LabAgent;
use crate::lab::containerd::{CONFIG, Containerd};
use crate::lab::cri::{self, PullSecret};
use crate::lab::etc::Etc;
use crate::lab::image::{LabBlob, LabImage};
use crate::lab::netns::Host;
use crate::lab::runtime::PULL_DEADLINE;
use crate::lab::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

/// Time limit for anything that a node does by itself.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);

/// containerd 2.2 ignores the first table unless it has `runtimes`: see `migrateConfig` in
/// <https://github.com/containerd/containerd/blob/v2.2.10/plugins/cri/images/plugin.go>.
const DISCARD_LAYERS: &str = r#"[plugins."io.containerd.grpc.v1.cri".containerd]
discard_unpacked_layers = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeKind {
    Extracting,
    /// Likewise, and containerd keeps no layer once it is unpacked.
    Discarding,
    WithoutExtractor,
}

pub(super) struct UnpackNode {
    pub(super) host: Host,
    pub(super) containerd: Containerd,
    darter: PathBuf,
    extractor_socket: PathBuf,
    extractor_log: PathBuf,
    extractor: Option<Daemon>,
}

impl UnpackNode {
    /// Starts containerd, the extractor and `agent`, which must not run yet.
    pub(super) async fn start(world: &World, agent: &mut LabAgent, kind: NodeKind) -> Result<Self> {
        let host = agent.host.clone();
        let etc = Etc::new(world, &host).await?;
        let config = Containerd::config(world, &host)?;
        let without_cri = "[\"io.containerd.grpc.v1.cri\"]";
        etc.write(CONFIG, &config.replace(without_cri, "[]"))?;
        if kind == NodeKind::Discarding {
            etc.append(CONFIG, DISCARD_LAYERS)?;
        }
        let containerd = Containerd::start_configured(world, &host, &etc).await?;
        wait_for("the CRI", DEADLINE, || containerd.serves_kubernetes()).await?;
        let mut node = Self {
            darter: agent.darter.clone(),
            extractor_socket: containerd.socket().with_file_name("extractor"),
            extractor_log: world.log(&format!("{}-extractor", host.name)),
            extractor: None,
            containerd,
            host,
        };
        let is_enabled = kind != NodeKind::WithoutExtractor;
        if is_enabled {
            node.start_extractor().await?;
        }
        let socket = &node.extractor_socket;
        let unpack = json!({"enabled": is_enabled, "socket": socket, "min_free": "1%"});
        agent.configure("unpack", &unpack)?;
        agent.configure("cache", &json!({"runtime_blobs": node.containerd.blobs()}))?;
        agent.resume().await?;
        // containerd does not trust the registry's CA, so a pull that bypasses the agent fails.
        let connect = etc.node_configure(agent, "containerd", &[]);
        connect.output().await?;
        Ok(node)
    }

    pub(super) async fn start_extractor(&mut self) -> Result<()> {
        let starts = || {
            let log = fs::read_to_string(&self.extractor_log).unwrap_or_default();
            log.matches("the extractor is ready").count()
        };
        let before = starts();
        let run = self.containerd.run(&self.darter);
        let run = run.args(["extractor", "--group", "0"]);
        let run = run.arg("--listen").arg(&self.extractor_socket);
        let run = run.arg("--containerd").arg(self.containerd.socket());
        let mut daemon = Daemon::start("the extractor", run, &self.extractor_log)?;
        let waited = wait_for("the extractor", DEADLINE, || async { starts() > before }).await;
        daemon.check()?;
        self.extractor = Some(daemon);
        waited
    }

    /// Leaves the extractor's socket behind, as a crash does.
    pub(super) async fn kill_extractor(&mut self) -> Result<()> {
        self.extractor.take().context("no extractor")?.kill().await
    }

    pub(super) fn signal_extractor(&self, signal: Signal) -> Result<()> {
        let extractor = self.extractor.as_ref().context("no extractor")?;
        extractor.signal(signal)
    }

    /// Returns a kubelet's pull, which does not borrow the node.
    pub(super) fn pull(
        &self,
        name: &str,
        secret: Option<PullSecret<'static>>,
    ) -> impl Future<Output = Result<()>> + use<> {
        let socket = self.containerd.socket();
        let name = name.to_owned();
        async move { cri::pull(&socket, &name, secret, PULL_DEADLINE).await }
    }

    pub(super) fn ctr<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Invocation {
        self.containerd.ctr(["--namespace", "k8s.io"]).args(args)
    }

    /// Runs a container, which checks all its files.
    pub(super) async fn verify(&self, name: &str, image: &LabImage) -> Result<()> {
        let fifos = self.containerd.socket().with_file_name("fifo");
        let run = self.ctr(["run", "--rm", "--fifo-dir"]).arg(fifos);
        // All containerds of a machine share runc's state.
        let id = format!("lab-unpack-{}-{}", std::process::id(), self.host.name);
        image.check_print(&run.args([name, &id]).output().await?)
    }

    /// Returns why containerd has unpacked the image itself according to `darter why`, or `None` if
    /// the extractor has done it.
    pub(super) async fn reason_for_fallback(&self, name: &str) -> Result<Option<String>> {
        let why = self.host.run(&self.darter).args(["why", name]);
        let why = why.finish().await?;
        let mut own = why.stdout.split("On ").filter(|statement| {
            let nodes = statement.split(" it ").next();
            nodes.is_some_and(|nodes| nodes.contains(&self.host.name))
        });
        let verdict = |statement: &str| match statement.split_once("unpacked it itself: ") {
            Some((_, reason)) => Some(reason.lines().next().map(str::to_owned)),
            None => statement.contains("extracted while").then_some(None),
        };
        let verdict = own.find_map(verdict);
        verdict.with_context(|| format!("nobody has unpacked it on {}: {why:?}", self.host.name))
    }

    pub(super) async fn check_extracted(&self, name: &str) -> Result<()> {
        let reason = self.reason_for_fallback(name).await?;
        ensure!(reason.is_none(), "containerd unpacked {name}: {reason:?}");
        Ok(())
    }

    pub(super) async fn check_fallback(&self, name: &str, expected: &str) -> Result<()> {
        let reason = self.reason_for_fallback(name).await?;
        let is_expected = reason.as_ref().is_some_and(|text| text.contains(expected));
        ensure!(is_expected, "{name}: {reason:?} instead of {expected:?}");
        Ok(())
    }

    /// Returns the names of the committed snapshots.
    pub(super) async fn snapshots(&self) -> Result<BTreeSet<String>> {
        let listed = self.ctr(["snapshots", "list"]).output().await?;
        let committed = listed.lines().filter(|line| line.contains("Committed"));
        let names = committed.filter_map(|line| line.split(' ').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Waits until containerd has exactly these committed snapshots.
    pub(super) async fn wait_for_snapshots(&self, expected: &[String]) -> Result<()> {
        let expected = BTreeSet::from_iter(expected.iter().cloned());
        let has_them = || async { self.snapshots().await.is_ok_and(|now| now == expected) };
        wait_for(&format!("the snapshots {expected:?}"), DEADLINE, has_them).await
    }

    pub(super) fn has_blob(&self, blob: &LabBlob) -> bool {
        let path = blob.digest.replace(':', "/");
        self.containerd.blobs().join(path).exists()
    }

    /// Waits until containerd has all layers of the image, and exports it.
    pub(super) async fn export(&self, name: &str, image: &LabImage) -> Result<()> {
        let has_layers = || async { image.blobs.iter().all(|blob| self.has_blob(blob)) };
        wait_for(&format!("the layers of {name}"), DEADLINE, has_layers).await?;
        let file = self.containerd.socket().with_file_name("export.tar");
        let export = self.ctr(["images", "export"]).arg(&file).arg(name);
        export.output().await?;
        let bytes = fs::metadata(file)?.len();
        ensure!(bytes > image.bytes(), "the export has only {bytes} bytes");
        Ok(())
    }

    /// Counts the leases whose names begin with `prefix`.
    pub(super) async fn count_leases(&self, prefix: &str) -> Result<usize> {
        let leases = self.ctr(["leases", "list", "--quiet"]).output().await?;
        Ok(leases.matches(prefix).count())
    }

    /// Waits until the extractor has left no lease, no uncommitted snapshot and no unfinished blob.
    pub(super) async fn wait_until_tidy(&self) -> Result<()> {
        let leftovers = async || {
            let leases = self.ctr(["leases", "list"]).output().await?;
            let snapshots = self.ctr(["snapshots", "list"]).output().await?;
            let writes = self.ctr(["content", "active"]).output().await?;
            anyhow::Ok([leases, snapshots, writes].concat())
        };
        let is_tidy = || async {
            let listed = leftovers().await;
            listed.is_ok_and(|listed| !listed.contains("darter-"))
        };
        let waited = wait_for("the extractor to tidy up", DEADLINE, is_tidy).await;
        waited.context(leftovers().await?)
    }

    /// Counts the snapshots, blobs and unfinished writes on the disk.
    pub(super) fn count_stored(&self) -> usize {
        let blobs = self.containerd.blobs();
        let count = |folder: &Path| fs::read_dir(folder).map_or(0, Iterator::count);
        count(&blobs.join("sha256"))
            + count(&blobs.with_file_name("ingest"))
            + count(&self.containerd.snapshots())
    }
}
