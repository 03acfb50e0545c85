//! The test fixture: a registry, an image and a cluster of agents.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_demo::authority::CertificateAuthority;
use darter_demo::cluster::{self, AgentProcess, LocalCluster, Subnet, UpstreamRegistry};
use darter_demo::image::{DemoBlob, DemoImage};
use darter_demo::registry::{self, BlobStats, DemoRegistry, RegistryStats};
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest};
use darter_tools::client::{
    BasicCredentials, ImagePullError, PulledImage, RegistryClient, TransferProgress,
};
use darter_tracker::{Digest, Geometry, PieceIndex, PieceSize, PieceSizeRule};
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use crate::wait;
use crate::wire::{self, RequestPath};

mod agent;
mod local;

pub(crate) use agent::{
    WHOLE, admin, ask, command, holders, homes, is_ready, log, metric, program, published,
    reconfigure, run, samples, signal,
};
use local::{LocalAgents, is_paused};
pub(crate) use local::{LocalLog, outside, tick};

/// Clusters of processes that may run at a time. They mostly wait, but agents that lack CPU time
/// behave as if the network were slow.
const CLUSTERS_MAX: u32 = 7;

/// The turns that a cluster takes if its registry has a rate, since its test must act while the
/// pull lasts. No two such clusters run together.
const PACED_TURNS: u32 = CLUSTERS_MAX / 2 + 1;

static TURNS: Semaphore = Semaphore::const_new(CLUSTERS_MAX as usize);

/// Time limit for the agents to find each other.
const READY_MAX: Duration = Duration::from_secs(30);

/// Fallbacks tolerated on a busy machine. Without leases, agents would fall back for most pieces.
const FALLBACKS_MAX: u64 = 3;

/// Excess registry traffic tolerated without any fallback, as a percentage of the image.
const EXCESS_PERCENT_MAX: u64 = 2;

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;

/// The configuration of a stage.
pub(crate) struct StagePlan {
    pub(crate) agents: usize,
    /// The layers' lengths in bytes.
    pub(crate) layers: Vec<u64>,
    /// Whether the registry speaks HTTPS.
    pub(crate) tls: bool,
    /// The piece size, or `None` for the agents' default.
    pub(crate) piece_bytes: Option<u64>,
    /// Registry options. The stage sets the address and the certificate.
    pub(crate) registry: registry::RegistryOptions,
    /// Merged into the agents' configuration. `{registry}` expands to the registry's address,
    /// `{host}` to the same without the port.
    pub(crate) overrides: Value,
    /// Only agents on the paused clock use these.
    pub(crate) built_in_limits: BuiltInLimits,
}

impl StagePlan {
    /// Returns the number of clusters that this one counts as.
    fn turns(&self) -> u32 {
        match self.registry.blob_bytes_per_second {
            _ if is_paused() => 0,
            Some(_) => PACED_TURNS,
            None => 1,
        }
    }
}

/// Returns overrides for tests that look at the cache's files.
pub(crate) fn written_at_once() -> Value {
    serde_json::json!({"cache": {"write_delay": "0s"}})
}

impl Default for StagePlan {
    fn default() -> Self {
        Self {
            agents: 2,
            layers: vec![8 * MIB],
            tls: true,
            piece_bytes: None,
            registry: registry::RegistryOptions::default(),
            overrides: Value::Null,
            built_in_limits: BuiltInLimits::DEFAULT,
        }
    }
}

/// Options for a registry that limits each blob to this rate, across all its readers.
pub(crate) fn at_rate(bytes_per_second: u64) -> registry::RegistryOptions {
    registry::RegistryOptions {
        blob_bytes_per_second: NonZeroU64::new(bytes_per_second),
        ..registry::RegistryOptions::default()
    }
}

/// The credentials of a private registry's user, with the given password.
pub(crate) fn puller(password: &str) -> BasicCredentials {
    BasicCredentials {
        user: "puller".to_owned(),
        password: password.to_owned(),
    }
}

/// Options for a registry that requires [`puller`] with the password `right`.
pub(crate) fn private() -> registry::RegistryOptions {
    registry::RegistryOptions {
        credentials: Some(puller("right")),
        ..registry::RegistryOptions::default()
    }
}

/// Calls [`darter_testing::is_confined`] in a cluster's turn.
pub(crate) async fn is_confined() -> bool {
    let _turn = TURNS.acquire().await;
    darter_testing::is_confined()
}

/// A running fixture. Everything stops when it is dropped.
pub(crate) struct Stage {
    /// `None` if the agents are processes.
    local: Option<LocalAgents>,
    pub(crate) cluster: LocalCluster,
    pub(crate) registry: DemoRegistry,
    pub(crate) image: DemoImage,
    /// The CA of the registry's certificate.
    pub(crate) authority: CertificateAuthority,
    tls: bool,
    piece_bytes: Option<u64>,
    credentials: Option<BasicCredentials>,
    pub(crate) subnet: Subnet,
    _turn: SemaphorePermit<'static>,
}

impl Stage {
    /// Starts everything and waits until every agent counts all others as members.
    pub(crate) async fn start(plan: StagePlan) -> Self {
        let mut stage = Self::start_unready(plan).await;
        stage.ready().await;
        stage
    }

    /// Starts everything without waiting.
    pub(crate) async fn start_unready(plan: StagePlan) -> Self {
        let turn = TURNS.acquire_many(plan.turns()).await.unwrap();
        let layers = plan.layers;
        let image =
            tokio::task::spawn_blocking(move || DemoImage::new("demo/app", "latest", &layers, 1))
                .await
                .unwrap();
        let subnet = Subnet::claim().unwrap();
        let host = subnet.registry_ip().to_string();
        let authority = CertificateAuthority::new("registry", &[&host]).unwrap();
        let credentials = plan.registry.credentials.clone();
        let serving = registry::RegistryOptions {
            listen: SocketAddr::new(subnet.registry_ip(), 0),
            tls: plan.tls.then(|| authority.server_config(&host).unwrap()),
            ..plan.registry
        };
        let registry = DemoRegistry::start(std::slice::from_ref(&image), serving)
            .await
            .unwrap();
        let upstream = UpstreamRegistry {
            address: registry.address(),
            authority_pem: plan.tls.then(|| authority.certificate_pem().to_owned()),
        };
        let overrides = plan
            .overrides
            .to_string()
            .replace("{registry}", &registry.address().to_string());
        let mut overrides: Value =
            serde_json::from_str(&overrides.replace("{host}", &host)).unwrap();
        if let Some(piece_bytes) = plan.piece_bytes {
            overrides["piece_size"] = piece_bytes.into();
        }
        let options = cluster::ClusterOptions {
            agent_count: plan.agents,
            program: program(),
            registry: upstream,
            config_overrides: overrides,
        };
        let cluster = LocalCluster::prepare(&options, &subnet).unwrap();
        let mut stage = Self {
            local: is_paused().then(|| LocalAgents::new(plan.built_in_limits)),
            cluster,
            registry,
            image,
            authority,
            tls: plan.tls,
            piece_bytes: plan.piece_bytes,
            credentials,
            subnet,
            _turn: turn,
        };
        for at in 0..plan.agents {
            stage.launch(at).await;
        }
        stage
    }

    /// Starts an agent that is not running.
    pub(crate) async fn launch(&mut self, at: usize) {
        match &mut self.local {
            Some(local) => local.start(at, &self.cluster.agents()[at]).await,
            None => self.agent_mut(at).start().unwrap(),
        }
    }

    /// Sets the sizes of the agents that start in this process from now on.
    pub(crate) fn resize(&mut self, built_in_limits: BuiltInLimits) {
        self.local.as_mut().unwrap().built_in_limits = built_in_limits;
    }

    /// Stops an agent in order, if it is running.
    pub(crate) async fn stop(&mut self, at: usize) {
        match self.local.as_mut().map(|it| it.running.remove(&at)) {
            Some(Some(agent)) => agent.stop().await,
            Some(None) => {}
            None => self.agent_mut(at).stop().await,
        }
    }

    /// Has an agent in this process stop, as SIGTERM does.
    pub(crate) fn begin_stop(&mut self, at: usize) -> JoinHandle<()> {
        let running = &mut self.local.as_mut().unwrap().running;
        tokio::spawn(running.remove(&at).unwrap().stop())
    }

    /// Replaces an agent in this process, as SIGHUP does. The change is not written to its file.
    pub(crate) async fn hand_over(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut Value),
    ) -> anyhow::Result<()> {
        let text = std::fs::read_to_string(self.agent(at).config_file()).unwrap();
        let mut config: Value = serde_saphyr::from_str(&text).unwrap();
        change(&mut config);
        self.local
            .as_mut()
            .unwrap()
            .hand_over(at, &config.to_string())
            .await
    }

    /// Ends an agent without a goodbye. Only a process also loses what it has not written.
    pub(crate) async fn kill(&mut self, at: usize) {
        match &mut self.local {
            Some(local) => local.running.remove(&at).unwrap().vanish().await,
            None => self.agent_mut(at).kill().await,
        }
    }

    pub(crate) fn is_running(&self, at: usize) -> bool {
        match &self.local {
            Some(local) => local.running.contains_key(&at),
            None => self.agent(at).process_id().is_some(),
        }
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &AgentProcess> + Clone {
        let running = (0..self.agents().len()).filter(|at| self.is_running(*at));
        running.map(|at| self.agent(at))
    }

    /// Waits until every agent counts all others as members.
    pub(crate) async fn ready(&mut self) {
        self.cluster.wait_until_ready(READY_MAX).await.unwrap();
    }

    /// Makes an agent the only seed, and thus the home of every task.
    pub(crate) async fn make_home(&mut self, at: usize) {
        self.restart(at, &[], |config| config["node"]["role"] = "seed".into())
            .await;
        self.ready().await;
    }

    /// Restarts an agent with a changed configuration and extra environment variables, without
    /// waiting.
    pub(crate) async fn restart(
        &mut self,
        at: usize,
        environment: &[(&str, &str)],
        change: impl FnOnce(&mut Value),
    ) {
        self.stop(at).await;
        reconfigure(self.agent(at), change);
        match environment {
            [] => self.launch(at).await,
            _ => self.agent_mut(at).start_with(environment).unwrap(),
        }
    }

    /// Restarts all agents with a changed configuration and waits until they find each other.
    pub(crate) async fn restart_all(&mut self, change: impl Fn(&mut Value)) {
        for at in 0..self.agents().len() {
            self.restart(at, &[], &change).await;
        }
        self.ready().await;
    }

    /// Starts a second registry on the same host.
    pub(crate) async fn site(
        &self,
        images: &[DemoImage],
        tls: Option<Arc<rustls::ServerConfig>>,
    ) -> DemoRegistry {
        let listen = SocketAddr::new(self.subnet.registry_ip(), 0);
        DemoRegistry::start(
            images,
            registry::RegistryOptions {
                listen,
                tls,
                ..registry::RegistryOptions::default()
            },
        )
        .await
        .unwrap()
    }

    /// Starts a plain HTTP server on the registry's host.
    pub(crate) async fn origin(
        &self,
        handler: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
    ) -> ScriptedServer {
        ScriptedServer::start_at(&format!("{}:0", self.subnet.registry_ip()), None, handler).await
    }

    pub(crate) fn agents(&self) -> &[AgentProcess] {
        self.cluster.agents()
    }

    pub(crate) fn agent(&self, at: usize) -> &AgentProcess {
        &self.cluster.agents()[at]
    }

    pub(crate) fn agent_mut(&mut self, at: usize) -> &mut AgentProcess {
        assert!(self.local.is_none(), "the agent is no process");
        self.cluster.agent_mut(at).unwrap()
    }

    /// Returns the URL path of a blob of the image.
    pub(crate) fn blob_path(&self, digest: &Digest) -> String {
        format!("/v2/{}/blobs/{digest}", self.image.repository())
    }

    /// Returns the URL path of the image's manifest.
    pub(crate) fn manifest_path(&self) -> String {
        format!(
            "/v2/{}/manifests/{}",
            self.image.repository(),
            self.image.tag()
        )
    }

    /// The route to the registry through an agent, as with `HTTPS_PROXY` or `HTTP_PROXY`.
    pub(crate) fn through(&self, at: usize) -> RequestPath {
        let proxy = self.agent(at).addresses().proxy;
        let to = self.registry.address();
        if self.tls {
            RequestPath::Tunnel {
                proxy,
                to,
                tls: self.agent(at).client_tls_config(),
            }
        } else {
            RequestPath::Absolute { proxy, to }
        }
    }

    /// The route to another server through an agent, with absolute URLs.
    pub(crate) fn way(&self, at: usize, to: SocketAddr) -> RequestPath {
        RequestPath::Absolute {
            proxy: self.agent(at).addresses().proxy,
            to,
        }
    }

    /// The route to an agent as a registry mirror.
    pub(crate) fn mirror(&self, at: usize) -> RequestPath {
        RequestPath::To(self.agent(at).addresses().proxy, None)
    }

    /// The route to an agent's admin port.
    pub(crate) fn admin_port(&self, at: usize) -> RequestPath {
        RequestPath::To(self.agent(at).addresses().admin, None)
    }

    /// The direct route to the registry.
    pub(crate) fn direct(&self) -> RequestPath {
        RequestPath::To(
            self.registry.address(),
            self.tls.then(|| self.authority.client_config().unwrap()),
        )
    }

    /// Returns a client that pulls through an agent with the registry's credentials.
    pub(crate) fn client(&self, at: usize) -> RegistryClient {
        let tls = self.tls.then(|| self.agent(at).client_tls_config());
        let client = RegistryClient::direct(self.registry.address(), tls)
            .with_proxy(self.agent(at).addresses().proxy);
        RegistryClient {
            credentials: self.credentials.clone(),
            ..client
        }
    }

    /// Fetches a blob of the image through an agent and verifies it.
    pub(crate) async fn get(&self, at: usize, blob: &DemoBlob) {
        let reply = wire::get(&self.through(at), &self.blob_path(&blob.digest()), &[]).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", self.logs());
        assert!(
            reply.whole().await == blob.read(0..blob.length()),
            "agent {at} gave wrong bytes"
        );
    }

    /// Returns the registry's statistics for a blob.
    pub(crate) fn sent(&self, blob: &DemoBlob) -> BlobStats {
        self.registry.stats().blobs[&blob.digest()].clone()
    }

    /// Pulls the image through one agent.
    pub(crate) async fn try_pull(&self, at: usize) -> Result<PulledImage, ImagePullError> {
        self.client(at)
            .pull(
                self.image.repository(),
                self.image.tag(),
                &TransferProgress::default(),
            )
            .await
    }

    /// Pulls the image through several agents at once and asserts success.
    pub(crate) async fn pull(&self, agents: impl IntoIterator<Item = usize>) {
        let pulls = agents
            .into_iter()
            .map(|at| async move { (at, self.try_pull(at).await) });
        for (at, pulled) in join_all(pulls).await {
            let pulled = pulled.map_err(anyhow::Error::from).unwrap_or_else(|error| {
                panic!(
                    "{}: {error:#}\n{}",
                    self.agent(at).name(),
                    self.agent(at).log_tail()
                )
            });
            assert_eq!(pulled.blob_bytes, self.image.blob_bytes());
            assert_eq!(pulled.digests_checked, self.image.blobs().count());
        }
    }

    /// Pulls the image through all agents at once and asserts success.
    pub(crate) async fn pull_all(&self) {
        self.pull(0..self.agents().len()).await;
    }

    /// Waits for all pulls to end and returns the registry's statistics.
    pub(crate) async fn settled(&self) -> RegistryStats {
        wait::until("no pull is left", async || {
            self.sum("darter_active_tasks").await == 0
        })
        .await;
        self.registry.stats()
    }

    /// Asserts that the registry sent the image once, and returns its statistics.
    ///
    /// On a busy machine a home may seem silent. A reader then fetches a piece itself, which counts
    /// as a fallback, or switches to another home. Both are tolerated up to the design's limit.
    pub(crate) async fn sent_once(&self) -> RegistryStats {
        let stats = self.settled().await;
        let fallbacks = self.sum("darter_fallbacks_total").await;
        assert!(
            fallbacks <= FALLBACKS_MAX,
            "{fallbacks} fallbacks\n{}",
            self.logs()
        );
        let piece = self
            .image
            .blobs()
            .map(|blob| u64::from(self.geometry(blob).piece_size().bytes()))
            .max()
            .unwrap();
        let forgiven = (fallbacks * piece).max(self.image.blob_bytes() * EXCESS_PERCENT_MAX / 100);
        let repeated: u64 = stats.blobs.values().map(BlobStats::repeated_bytes).sum();
        assert!(
            repeated <= forgiven,
            "{repeated} bytes were sent twice, with {fallbacks} fallbacks\n{:?}\n{}",
            stats.blobs.values().map(|b| &b.served).collect::<Vec<_>>(),
            self.logs()
        );
        assert_eq!(stats.blob_bytes() - repeated, self.image.blob_bytes());
        // An aborted response has bytes that were sent but never read.
        let read = self.sum("darter_registry_received_bytes_total").await;
        assert!(
            repeated > 0 || read == stats.blob_bytes(),
            "{read} bytes read of {}",
            stats.blob_bytes()
        );
        stats
    }

    /// Returns the piece layout that the agents use for a blob.
    pub(crate) fn geometry(&self, blob: &DemoBlob) -> Geometry {
        let size = self.piece_bytes.map_or_else(
            || PieceSizeRule::Auto.piece_size(blob.length()),
            PieceSize::clamped,
        );
        Geometry::new(blob.length(), size).unwrap()
    }

    /// Returns the last lines of every agent's log.
    pub(crate) fn logs(&self) -> String {
        self.agents()
            .iter()
            .map(|agent| format!("{}:\n{}\n", agent.name(), agent.log_tail()))
            .collect()
    }

    /// Sums a counter or gauge over all running agents and all labels.
    pub(crate) async fn sum(&self, name: &str) -> u64 {
        join_all(self.running().map(|agent| metric(agent, name)))
            .await
            .into_iter()
            .sum()
    }
}

/// Returns the byte range of each piece, in order.
pub(crate) fn pieces(cut: Geometry) -> Vec<Range<u64>> {
    let piece = |at| {
        cut.offset(PieceIndex(at))
            ..cut.offset(PieceIndex(at)) + u64::from(cut.piece_length(PieceIndex(at)))
    };
    (0..cut.pieces()).map(piece).collect()
}
