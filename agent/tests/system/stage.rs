//! A registry, an image, and agents to pull it through.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_testing::{Origin, Reply, Seen};
use darter_tools::client::{Client, Credentials, PullError, Pulled, Transfer};
use darter_tools::demo::authority::Authority;
use darter_tools::demo::cluster::{self, Agent, Cluster, Subnet, Upstream};
use darter_tools::demo::image::{Blob, Image};
use darter_tools::demo::registry::{self, BlobStats, Registry, Stats};
use darter_tracker::{Digest, Geometry, PieceIndex, PieceSize, PieceSizeRule};
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use crate::wait;
use crate::wire::{self, Way};

mod agent;

pub(crate) use agent::{
    WHOLE, admin, ask, command, holders, homes, is_ready, log, metric, program, published,
    reconfigure, run, samples, signal,
};

/// One cluster at a time.
static TURN: Mutex<()> = Mutex::const_new(());

/// How long the agents may take to find each other.
const READY_MAX: Duration = Duration::from_secs(30);

/// Fallbacks that a busy machine is forgiven. Agents that do without leases have one for most pieces.
const FALLBACKS_MAX: u64 = 3;

/// What the registry may send beside the image, at the most, where nothing counts as a fallback.
const EXCESS_PERCENT_MAX: u64 = 2;

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;

/// What a test wants.
pub(crate) struct Plan {
    pub(crate) agents: usize,
    /// The layers' lengths in bytes.
    pub(crate) layers: Vec<u64>,
    /// Whether the registry speaks HTTPS.
    pub(crate) tls: bool,
    /// How blobs are cut; `None` is as agents do by themselves.
    pub(crate) piece_bytes: Option<u64>,
    /// How the registry behaves; where it listens and its certificate are the stage's.
    pub(crate) registry: registry::Options,
    /// Laid over the agents' configuration; `{registry}` in it is the registry's address, `{host}` that without the port.
    pub(crate) overrides: Value,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            agents: 2,
            layers: vec![8 * MIB],
            tls: true,
            piece_bytes: None,
            registry: registry::Options::default(),
            overrides: Value::Null,
        }
    }
}

/// A registry that gives each blob so many bytes per second, all its readers together.
pub(crate) fn at_rate(bytes_per_second: u64) -> registry::Options {
    registry::Options {
        blob_rate: NonZeroU64::new(bytes_per_second),
        ..registry::Options::default()
    }
}

/// Whom a private registry lets in, if the password is the right one.
pub(crate) fn puller(password: &str) -> Credentials {
    Credentials {
        user: "puller".to_owned(),
        password: password.to_owned(),
    }
}

/// A registry that asks everybody for the credentials of the [`puller`] whose password is `right`.
pub(crate) fn private() -> registry::Options {
    registry::Options {
        credentials: Some(puller("right")),
        ..registry::Options::default()
    }
}

/// All of it, running. It ends when it is dropped.
pub(crate) struct Stage {
    pub(crate) cluster: Cluster,
    pub(crate) registry: Registry,
    pub(crate) image: Image,
    /// Vouches for the registry.
    pub(crate) authority: Authority,
    tls: bool,
    piece_bytes: Option<u64>,
    credentials: Option<Credentials>,
    pub(crate) subnet: Subnet,
    _turn: MutexGuard<'static, ()>,
}

impl Stage {
    /// Starts everything and waits until every agent counts all others as members.
    pub(crate) async fn start(plan: Plan) -> Self {
        let mut stage = Self::start_unready(plan).await;
        stage.ready().await;
        stage
    }

    /// Starts everything and waits for nothing.
    pub(crate) async fn start_unready(plan: Plan) -> Self {
        let turn = TURN.lock().await;
        let layers = plan.layers;
        let image =
            tokio::task::spawn_blocking(move || Image::new("demo/app", "latest", &layers, 1))
                .await
                .unwrap();
        let subnet = Subnet::claim().unwrap();
        let host = subnet.registry().to_string();
        let authority = Authority::new("registry", &[&host]).unwrap();
        let credentials = plan.registry.credentials.clone();
        let serving = registry::Options {
            listen: SocketAddr::new(subnet.registry(), 0),
            tls: plan.tls.then(|| authority.server(&host).unwrap()),
            ..plan.registry
        };
        let registry = Registry::start(std::slice::from_ref(&image), serving)
            .await
            .unwrap();
        let upstream = Upstream {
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
        let options = cluster::Options {
            agents: plan.agents,
            program: program(),
            registry: upstream,
            overrides,
        };
        let cluster = Cluster::start(&options, &subnet).unwrap();
        Self {
            cluster,
            registry,
            image,
            authority,
            tls: plan.tls,
            piece_bytes: plan.piece_bytes,
            credentials,
            subnet,
            _turn: turn,
        }
    }

    /// Waits until every agent counts all others as members.
    pub(crate) async fn ready(&mut self) {
        self.cluster.ready(READY_MAX).await.unwrap();
    }

    /// Makes an agent the home of every task: seeds come first, and it is the only one.
    pub(crate) async fn make_home(&mut self, at: usize) {
        self.restart(at, &[], |config| config["node"]["role"] = "seed".into())
            .await;
        self.ready().await;
    }

    /// Starts an agent again with another configuration and more in its environment, and waits for nothing.
    pub(crate) async fn restart(
        &mut self,
        at: usize,
        environment: &[(&str, &str)],
        change: impl FnOnce(&mut Value),
    ) {
        let agent = self.agent_mut(at);
        agent.stop().await;
        reconfigure(agent, change);
        agent.start_with(environment).unwrap();
    }

    /// Starts all agents again with another configuration, and waits until they count each other.
    pub(crate) async fn restart_all(&mut self, change: impl Fn(&mut Value)) {
        for at in 0..self.agents().len() {
            self.restart(at, &[], &change).await;
        }
        self.ready().await;
    }

    /// A second registry at the same host.
    pub(crate) async fn site(
        &self,
        images: &[Image],
        tls: Option<Arc<rustls::ServerConfig>>,
    ) -> Registry {
        let listen = SocketAddr::new(self.subnet.registry(), 0);
        Registry::start(
            images,
            registry::Options {
                listen,
                tls,
                ..registry::Options::default()
            },
        )
        .await
        .unwrap()
    }

    /// Another server at the registry's host, over plain HTTP.
    pub(crate) async fn origin(
        &self,
        handler: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
    ) -> Origin {
        Origin::start_at(&format!("{}:0", self.subnet.registry()), None, handler).await
    }

    pub(crate) fn agents(&self) -> &[Agent] {
        self.cluster.agents()
    }

    pub(crate) fn agent(&self, at: usize) -> &Agent {
        &self.cluster.agents()[at]
    }

    /// An agent to stop, to kill or to start.
    pub(crate) fn agent_mut(&mut self, at: usize) -> &mut Agent {
        self.cluster.agent_mut(at).unwrap()
    }

    /// The path of a blob of the image.
    pub(crate) fn blob_path(&self, digest: &Digest) -> String {
        format!("/v2/{}/blobs/{digest}", self.image.repository())
    }

    /// The path of the image's manifest.
    pub(crate) fn manifest_path(&self) -> String {
        format!(
            "/v2/{}/manifests/{}",
            self.image.repository(),
            self.image.tag()
        )
    }

    /// The way to the registry through the proxy of an agent, as `HTTPS_PROXY` or `HTTP_PROXY` would have it.
    pub(crate) fn through(&self, at: usize) -> Way {
        let (proxy, to) = (self.agent(at).addresses().proxy, self.registry.address());
        if self.tls {
            Way::Tunnel {
                proxy,
                to,
                tls: self.agent(at).tls(),
            }
        } else {
            Way::Absolute { proxy, to }
        }
    }

    /// The way to another server through an agent that is told the whole URL.
    pub(crate) fn way(&self, at: usize, to: SocketAddr) -> Way {
        Way::Absolute {
            proxy: self.agent(at).addresses().proxy,
            to,
        }
    }

    /// The way to an agent as the mirror of registries.
    pub(crate) fn mirror(&self, at: usize) -> Way {
        Way::To(self.agent(at).addresses().proxy, None)
    }

    /// The way to an agent's admin port.
    pub(crate) fn admin_port(&self, at: usize) -> Way {
        Way::To(self.agent(at).addresses().admin, None)
    }

    /// The way straight to the registry.
    pub(crate) fn direct(&self) -> Way {
        Way::To(
            self.registry.address(),
            self.tls.then(|| self.authority.client().unwrap()),
        )
    }

    /// A client that pulls through an agent, with the credentials that the registry asks for.
    pub(crate) fn client(&self, at: usize) -> Client {
        let tls = self.tls.then(|| self.agent(at).tls());
        let client =
            Client::direct(self.registry.address(), tls).through(self.agent(at).addresses().proxy);
        Client {
            credentials: self.credentials.clone(),
            ..client
        }
    }

    /// Gets a blob of the image through an agent; what comes must be right.
    pub(crate) async fn get(&self, at: usize, blob: &Blob) {
        let reply = wire::get(&self.through(at), &self.blob_path(&blob.digest()), &[]).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", self.logs());
        assert!(
            reply.whole().await == blob.read(0..blob.length()),
            "agent {at} gave wrong bytes"
        );
    }

    /// What the registry has sent of a blob.
    pub(crate) fn sent(&self, blob: &Blob) -> BlobStats {
        self.registry.stats().blobs[&blob.digest()].clone()
    }

    /// Pulls the image through one agent.
    pub(crate) async fn try_pull(&self, at: usize) -> Result<Pulled, PullError> {
        self.client(at)
            .pull(
                self.image.repository(),
                self.image.tag(),
                &Transfer::default(),
            )
            .await
    }

    /// Pulls the image through some agents at once, which must succeed.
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

    /// Pulls the image through all agents at once, which must succeed.
    pub(crate) async fn pull_all(&self) {
        self.pull(0..self.agents().len()).await;
    }

    /// What the registry sent, once no pull is left.
    pub(crate) async fn settled(&self) -> Stats {
        wait::until("no pull is left", async || {
            self.sum("darter_active_tasks").await == 0
        })
        .await;
        self.registry.stats()
    }

    /// What the registry sent, which must be the image once.
    ///
    /// On a machine that is busy with other work a home may look silent to a reader, who then fetches a piece by itself or
    /// turns to another home. The agents count the first; both together are forgiven up to what the design allows.
    pub(crate) async fn sent_once(&self) -> Stats {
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
        // What was cut off was sent, and not read.
        let read = self.sum("darter_registry_received_bytes_total").await;
        assert!(
            repeated > 0 || read == stats.blob_bytes(),
            "{read} bytes read of {}",
            stats.blob_bytes()
        );
        stats
    }

    /// How the agents cut a blob.
    pub(crate) fn geometry(&self, blob: &Blob) -> Geometry {
        let size = self.piece_bytes.map_or_else(
            || PieceSizeRule::Auto.piece_size(blob.length()),
            PieceSize::clamped,
        );
        Geometry::new(blob.length(), size).unwrap()
    }

    /// The last lines of every agent's log.
    pub(crate) fn logs(&self) -> String {
        self.agents()
            .iter()
            .map(|agent| format!("{}:\n{}\n", agent.name(), agent.log_tail()))
            .collect()
    }

    /// A counter or gauge over all running agents, whatever its labels.
    pub(crate) async fn sum(&self, name: &str) -> u64 {
        let running = self
            .agents()
            .iter()
            .filter(|agent| agent.process_id().is_some());
        join_all(running.map(|agent| metric(agent, name)))
            .await
            .into_iter()
            .sum()
    }
}

/// The bytes of each piece of a blob, in order.
pub(crate) fn pieces(cut: Geometry) -> Vec<Range<u64>> {
    let piece = |at| {
        cut.offset(PieceIndex(at))
            ..cut.offset(PieceIndex(at)) + u64::from(cut.piece_length(PieceIndex(at)))
    };
    (0..cut.pieces()).map(piece).collect()
}
