//! `/api/v1/cluster`: the health and traffic of every node, as each reports it. This file
//! also has the query for the state of the entries of `hold` on all nodes.

use std::net::SocketAddr;

use darter_common::clock;
use darter_exchange::reports::{HOT_RESTART_MAX, NodeReport};
use darter_metrics::DownUpstream;
use darter_tracker::Role;
use serde::{Deserialize, Serialize};

use super::health::NodeHealth;
use super::members;
use super::outages::{DownUpstreamView, down_upstream_views};
use super::state::AdminState;
use darter_placement::hold::{self, EntryView};

/// The health of a node, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeHealthState {
    /// A member that does not answer, or an address that discovery has found and at which no member
    /// is known.
    Silent,
    /// One of its health checks fails.
    Failing,
    /// All its checks pass.
    #[serde(rename = "well")]
    Healthy,
}

/// One node. If it has sent no report, `report` has at most its name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterStatusEntry {
    pub state: NodeHealthState,
    /// The gossip address. An agent without the cluster's secret has none.
    pub gossip: Option<SocketAddr>,
    #[serde(flatten)]
    pub report: NodeReport,
    /// The upstreams that the node finds down. An outage is no fault of the node, so it does not
    /// affect `state`.
    #[serde(default)]
    pub sources_down: Vec<DownUpstreamView>,
}

impl ClusterStatusEntry {
    /// Returns the entry of a node that has sent a report.
    fn reported(
        gossip_address: Option<SocketAddr>,
        report: NodeReport,
        down_upstreams: Vec<DownUpstream>,
    ) -> Self {
        let state = if report.problems.is_empty() {
            NodeHealthState::Healthy
        } else {
            NodeHealthState::Failing
        };
        Self {
            state,
            gossip: gossip_address,
            report,
            sources_down: down_upstream_views(down_upstreams),
        }
    }

    /// Returns the entry of a node that has sent no report.
    fn silent(gossip_address: SocketAddr, name: String) -> Self {
        let report = NodeReport {
            name,
            ..NodeReport::default()
        };
        Self {
            state: NodeHealthState::Silent,
            gossip: Some(gossip_address),
            report,
            sources_down: Vec::new(),
        }
    }
}

impl AdminState {
    /// Returns this node's health and traffic.
    pub fn report(&self) -> NodeReport {
        let mut health = NodeHealth::collect(self);
        if let Some(peers) = &mut health.peers {
            // After a hot restart, the new agent and its first peer do not learn of each other at
            // the same moment. So having no peers counts as a problem only once it has lasted for
            // `HOT_RESTART_MAX`.
            peers
                .alone
                .take_if(|alone| clock::since(alone.since) < HOT_RESTART_MAX);
        }
        let traffic = self.traffic();
        NodeReport {
            name: self.node_name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bytes_from_peers: traffic.from_peers.saturating_sub(traffic.for_other_nodes),
            bytes_from_upstreams: traffic.from_registries,
            bypassed_bytes: traffic.bypassed,
            cross_zone_bytes: Some(traffic.from_other_zones),
            problems: health.failures(),
        }
    }

    /// Returns the bytes that this node has received from peers beyond what its own clients needed.
    /// Without darter, no registry would have sent these bytes to this node, so they do not count
    /// as traffic that darter has saved. Only a seed, or a node with pinned blobs, is taken to
    /// download for other nodes. For any other node the result is 0.
    pub(super) fn bytes_for_other_nodes(&self) -> u64 {
        let role = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.roster().borrow().me.role);
        if role != Some(Role::Seed) && !self.store.has_pinned() {
            return 0;
        }
        let metrics = &self.metrics;
        // The bytes sent to clients, less those received from upstreams, are assumed to have come
        // from peers.
        let peer_bytes_for_clients = metrics
            .client_bytes
            .get()
            .saturating_sub(metrics.registry_bytes.get());
        metrics
            .peer_received_bytes
            .get()
            .saturating_sub(peer_bytes_for_clients)
    }

    /// Asks all members about the entries of `hold`, the configuration's list of images and models
    /// that nodes must always have. The query may have these parameters:
    ///
    /// - `age_max_ms=N`: members first check each entry's upstream for a new revision, unless they
    ///   have done so within that time.
    /// - `name=NAME`, which may be repeated: `age_max_ms` applies only to the named entries.
    /// - `config=HASH`: no entry counts as ready before this agent has applied the configuration
    ///   file with that hash.
    pub(super) async fn query_hold_entries(&self, query: Option<&str>) -> Vec<EntryView> {
        let pairs = Vec::from_iter(form_urlencoded::parse(query.unwrap_or_default().as_bytes()));
        let values = |key: &'static str| {
            let matching = pairs.iter().filter(move |(name, _)| name == key);
            matching.map(|(_, value)| value)
        };
        let age_max_ms = values("age_max_ms").find_map(|value| value.parse().ok());
        let is_selected = |name: &str| {
            values("name").next().is_none() || values("name").any(|value| value == name)
        };
        let age_max = |name: &str| {
            age_max_ms
                .filter(|_| is_selected(name))
                .map(std::time::Duration::from_millis)
        };
        let is_successor_awaited = self
            .member_queries
            .as_ref()
            .is_some_and(|member_queries| member_queries.is_successor_awaited());
        // This node's list of members may be incomplete while it starts, stops or is isolated, and
        // during a member's hot restart.
        let knows_all_members = self.readiness.is_ready()
            && !self.stop_clients.is_cancelled()
            && !is_successor_awaited
            && !self.tracker.is_isolated();
        let is_config_applied = values("config").all(|hash| self.hold.has_applied_config(hash));
        // `commander` sends the query to the peers.
        let commander = self.commander.as_ref();
        let mut views =
            hold::collect_entry_views(&self.hold, commander, knows_all_members, age_max).await;
        if !is_config_applied {
            // The agent's list of entries is out of date, so no entry counts as ready.
            views.iter_mut().for_each(EntryView::mark_list_outdated);
        }
        views
    }

    /// Returns the name of the last member that had this gossip address.
    pub(super) fn name_last_seen_at_address(&self, gossip_address: SocketAddr) -> Option<String> {
        self.member_names.as_ref()?.last_name_at(gossip_address)
    }

    /// Asks all members for their reports, and lists all nodes. Those that need attention come
    /// first.
    pub(super) async fn collect_node_reports(&self) -> Vec<ClusterStatusEntry> {
        // This node's report includes the problems that `darter node configure` has last found.
        self.refresh_runtime_problems().await;
        let own_view = |gossip_address| {
            let down_upstreams = self.metrics.outages.down_upstreams();
            ClusterStatusEntry::reported(gossip_address, self.report(), down_upstreams)
        };
        // An agent without the cluster's secret does not gossip, and knows only itself.
        let Some((gossip, member_queries)) = self.gossip.as_ref().zip(self.member_queries.as_ref())
        else {
            return vec![own_view(None)];
        };
        // An agent that has just started does not know the members yet.
        self.readiness.wait().await;
        // Although `self.images` sends the query for down upstreams, the replies cover upstreams of
        // every kind, not only registries. The last two calls refresh `member_names` and the
        // bootstrap addresses. The code below needs both to list the nodes that send no report.
        let (replies, mut down_upstreams_by_member, ..) = tokio::join!(
            member_queries.collect(),
            self.images.ask_peers_for_down_upstreams(),
            self.fetch_member_names(),
            self.refresh_bootstrap_addresses()
        );
        let roster = gossip.roster().borrow().clone();
        let mut bootstrap_addresses = self.bootstrap_addresses();
        bootstrap_addresses.retain(|address| {
            replies
                .iter()
                .all(|(member, _)| member.gossip_address != *address)
        });
        let mut nodes = vec![own_view(Some(roster.me.gossip_address))];
        nodes.extend(replies.iter().map(|(member, reply)| {
            if let Some(report) = reply {
                let down_upstreams = down_upstreams_by_member.remove(&member.id);
                return ClusterStatusEntry::reported(
                    Some(member.gossip_address),
                    report.clone(),
                    down_upstreams.unwrap_or_default(),
                );
            }
            let name_record = self
                .member_names
                .as_ref()
                .and_then(|names| names.get(&member.id));
            let name = name_record.unwrap_or_default().name;
            ClusterStatusEntry::silent(member.gossip_address, name)
        }));
        let silent_view = |address| {
            let name = self.name_last_seen_at_address(address).unwrap_or_default();
            ClusterStatusEntry::silent(address, name)
        };
        nodes.extend(
            members::addresses_without_member(&roster, &bootstrap_addresses).map(silent_view),
        );
        nodes.sort_by_cached_key(|node| (node.state, node.report.name.clone(), node.gossip));
        nodes
    }
}
