//! The components of the agent that the admin port reports on and acts on.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::extract::State;
use darter_common::host::{HostPattern, HostPort};
use darter_common::sizes::BuiltInLimits;
use darter_discovery::Seeds;
use darter_exchange::command::Commander;
use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::member_names::MemberNames;
use darter_exchange::pull::Pulls;
use darter_exchange::reports::MemberQueries;
use darter_images::Images;
use darter_metrics::Metrics;
use darter_proxy::Proxy;
use darter_store::Store;
use darter_tracker::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::access::AdminAccess;
use super::certificates::Certificates;
use super::degradations::Degradations;
use super::history::History;
use super::members::{MemberView, member_views};
use super::runtime::RuntimeConfigProblems;
use darter_placement::hold::HoldStatus;
use darter_placement::keep::Keeper;
use darter_placement::preheat::Preheats;

/// The most browsers that can have the agent's web page open at once. Further ones are refused,
/// because each update of each page takes a snapshot of the agent's state.
const PAGES_MAX: usize = 8;

/// Whether the agent is ready: each discovery source has answered once, and the agent has learnt
/// who the members are. The agent waits at most 3 s for the sources, and then at most 4 s for the
/// members. An agent without the cluster's secret has no cluster to wait for, and is ready at once.
#[derive(Clone, Debug, Default)]
pub struct Readiness(CancellationToken);

impl Readiness {
    /// Marks the agent as ready.
    pub fn set(&self) {
        self.0.cancel();
    }

    /// Returns whether the agent is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Waits until the agent is ready.
    pub async fn wait(&self) {
        self.0.cancelled().await;
    }

    /// Returns a token that is cancelled once the agent is ready.
    #[must_use]
    pub fn cancelled_when_ready(&self) -> CancellationToken {
        self.0.child_token()
    }
}

/// The state behind the admin port.
pub struct AdminState {
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    /// The members, and the tasks that they are known to have. It is `None` if the agent lacks the
    /// cluster's secret.
    pub gossip: Option<Arc<Gossip>>,
    /// The bootstrap addresses that discovery has found; `None` without the cluster's secret.
    pub discovery: Option<Seeds>,
    /// Makes this node's calls to homes, and knows whether this node is isolated.
    pub tracker: Arc<GossipTracker>,
    /// The cache.
    pub store: Arc<Store>,
    /// The pulls.
    pub pulls: Arc<Pulls>,
    /// Knows the cluster's images by name.
    pub images: Arc<Images>,
    pub keeper: Arc<Keeper>,
    /// The preheats, both running and ended.
    pub preheats: Arc<Preheats>,
    /// The entries of the configuration's section `hold`, and their states on this node.
    pub hold: Arc<HoldStatus>,
    /// Sends commands to other members; `None` without the cluster's secret.
    pub commander: Option<Commander>,
    /// The members' names; `None` without the cluster's secret.
    pub member_names: Option<Arc<MemberNames>>,
    /// Asks the members for their health reports, and for what `darter why` needs; `None` without
    /// the cluster's secret.
    pub member_queries: Option<Arc<MemberQueries>>,
    /// The problems with the container runtime's configuration that `darter node configure` could
    /// not fix, and has saved in the cache directory.
    pub runtime_problems: RuntimeConfigProblems,
    /// Whether the runtime is expected to have images that it has not pulled, because they were
    /// loaded from a file or built on this node. Such an image looks like one that was pulled
    /// without the agent, so the health check for those pulls is then more lenient. This is set if
    /// `cache.runtime_socket` is configured, because that setting lets the agent find such images.
    pub expects_unpulled_images: bool,
    /// The agent's thresholds for blob sizes, and the limits of its tables. A health check needs
    /// them to tell whether a blob that is larger than the cache can still be shared, in parts.
    pub built_in_limits: BuiltInLimits,
    /// The trusted registries, which are the keys of the configuration's section `registries`.
    pub trusted_registries: Vec<HostPort>,
    /// The entries of `hijack.hosts` for which the agent's CA may sign. The agent intercepts the
    /// TLS of these hosts.
    pub hijack_hosts: Vec<HostPattern>,
    /// The name of this node.
    pub node_name: String,
    /// The loaded certificates, for their health check.
    pub certificates: Certificates,
    /// Decides who may use the admin port.
    pub access: AdminAccess,
    /// The slots for open web pages. Each page takes one for its *feed*, the stream of its updates.
    pub web_page_viewer_permits: WebPageViewerPermits,
    /// Cancelled when the agent stops accepting clients, because it is stopping or being replaced.
    pub stop_clients: CancellationToken,
    /// The name of the cluster.
    pub cluster: String,
    /// The proxy's address.
    pub proxy_address: SocketAddr,
    /// The proxy. The admin port can make it forget what a tag has resolved to.
    pub proxy: Arc<Proxy>,
    /// Whether the agent is ready.
    pub readiness: Readiness,
    /// Whether the agent fails its readiness probe on purpose. It does so in a rollout, if the node
    /// lacks the resources to start the new pod beside this one. The DaemonSet controller deletes
    /// an old pod that is unready, and the new pod then fits. See `rollout::make_room`.
    pub is_yielding_to_new_pod: AtomicBool,
    /// The traffic and the pulls of this node's earlier agents.
    pub predecessor_history: Arc<History>,
    /// The starts, reloads and hot restarts that have failed.
    pub degradations: Degradations,
}

/// The state, as an argument of a handler.
pub(super) type Admin = State<Arc<AdminState>>;

impl AdminState {
    pub(super) fn members(&self) -> Vec<MemberView> {
        let roster = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.roster().borrow().clone());
        let name = |node: &NodeId| self.member_names.as_ref()?.get(node);
        roster
            .map(|roster| member_views(&roster, &self.bootstrap_addresses(), name))
            .unwrap_or_default()
    }

    /// Asks the members whose names are still unknown for their names, waiting at most a second.
    pub(super) async fn fetch_member_names(&self) {
        if let Some(member_names) = &self.member_names {
            member_names.fetch_missing().await;
        }
    }

    pub(super) async fn refresh_bootstrap_addresses(&self) {
        if let Some(discovery) = &self.discovery {
            discovery.refresh().await;
        }
    }

    pub(super) fn bootstrap_addresses(&self) -> BTreeSet<SocketAddr> {
        self.discovery
            .as_ref()
            .map(Seeds::discovered)
            .unwrap_or_default()
    }
}

/// The `PAGES_MAX` slots for browsers that have the agent's web page open.
#[derive(Debug)]
pub struct WebPageViewerPermits(Arc<Semaphore>);

impl WebPageViewerPermits {
    /// Takes a slot, or returns `None` if all are in use.
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.0.clone().try_acquire_owned().ok()
    }
}

impl Default for WebPageViewerPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PAGES_MAX)))
    }
}
