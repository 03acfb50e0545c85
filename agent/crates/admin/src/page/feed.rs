//! The server-sent events of the admin port's web page. Each event is named after a *topic*, such
//! as `members`, and carries that topic's full state. It is sent only if the state has changed.
//! The exception is `live`, which has the running pulls: it is sent at every update, as a
//! heartbeat.
//!
//! Events are built per open page, so they cost nothing while no page is open.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::readable::sanitized;
use darter_exchange::pull::DownloadSummary;
use futures_util::{Stream, stream};
use serde::Serialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Interval, MissedTickBehavior};

use crate::health::NodeHealth;
use crate::members;
use crate::outages::down_upstream_views;
use crate::process::BUILD_INFO;
use crate::pull_summary::PullSummary;
use crate::state::AdminState;

/// The update interval. A browser that reads slowly gets fewer updates, because nothing is queued
/// for it.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The most members to list; the rest are only counted. This keeps a large cluster's events below
/// 200 KB. It also limits the peers that `traffic_totals` lists.
const MEMBERS_MAX: usize = 1000;

/// The most finished pulls to list, and the most rows in the event `recent`.
const PULLS_MAX: usize = 30;

/// The event stream of one open page.
struct PageFeed {
    admin: Arc<AdminState>,
    /// Counts this page against the limit on open pages.
    _permit: OwnedSemaphorePermit,
    tick: Interval,
    /// The JSON that was last sent for each topic.
    last_sent: BTreeMap<&'static str, String>,
    /// Whether the page was notified that the agent is stopping.
    sent_stopping: bool,
}

/// Returns the endless stream of events for one page, or `None` if `state::PAGES_MAX` pages are
/// open already.
pub(super) fn events(admin: &Arc<AdminState>) -> Option<impl Stream<Item = Bytes> + Send + use<>> {
    let permit = admin.web_page_viewer_permits.try_acquire()?;
    let mut tick = tokio::time::interval(UPDATE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let page = PageFeed {
        admin: Arc::clone(admin),
        _permit: permit,
        tick,
        last_sent: BTreeMap::new(),
        sent_stopping: false,
    };
    Some(stream::unfold(page, |mut page| async {
        Some((page.next().await, page))
    }))
}

impl PageFeed {
    /// Returns the next events. There is always at least one, which serves as a heartbeat.
    async fn next(&mut self) -> Bytes {
        // This token is cancelled when the agent begins to stop.
        let stopping = self.admin.stop_clients.clone();
        tokio::select! {
            _ = self.tick.tick() => {}
            // The page is told without waiting for the next tick, because the agent may exit soon.
            () = stopping.cancelled(), if !self.sent_stopping => self.sent_stopping = true,
        }
        let mut text = String::new();
        self.push_if_changed(&mut text, "agent", &self.agent());
        self.admin.fetch_member_names().await;
        self.push_if_changed(&mut text, "departed", &self.departed());
        let (member_count, shown_members) = self.members();
        let members = json!({"all": member_count, "shown": shown_members});
        self.push_if_changed(&mut text, "members", &members);
        self.push_if_changed(
            &mut text,
            "health",
            &NodeHealth::collect(&self.admin).run_checks(),
        );
        let down_upstreams = down_upstream_views(self.admin.metrics.outages.down_upstreams());
        self.push_if_changed(&mut text, "down", &down_upstreams);
        self.push_if_changed(&mut text, "sources", &self.traffic_totals());
        let mut ended_pulls = self.admin.recent_pulls();
        self.push_if_changed(&mut text, "recent", &recent_rows(&ended_pulls));
        ended_pulls.truncate(PULLS_MAX);
        self.push_if_changed(&mut text, "pulls", &ended_pulls);
        // The event `pulls` has the figures of finished pulls. The event `ended` shows which
        // members had which pieces at the end of each of the last four pulls, in the format that
        // `live` uses for running pulls.
        self.push_if_changed(&mut text, "ended", &self.admin.pulls.ended_snapshots());
        // This forces an event for `live`, which is the heartbeat.
        self.last_sent.remove("live");
        let live = self.admin.pulls.running.snapshots().await;
        self.push_if_changed(&mut text, "live", &live);
        text.into()
    }

    /// Appends an event if the topic has changed.
    fn push_if_changed(&mut self, text: &mut String, topic: &'static str, value: &impl Serialize) {
        // Numbers, strings and lists always serialize.
        let Ok(json) = serde_json::to_string(value) else {
            return;
        };
        // Replace the characters that would move the cursor or change the direction of the text.
        let json = sanitized(&json).into_owned();
        if self.last_sent.get(topic) != Some(&json) {
            let _ = write!(text, "event: {topic}\ndata: {json}\n\n");
            self.last_sent.insert(topic, json);
        }
    }

    /// Returns the data of the event `agent`.
    fn agent(&self) -> serde_json::Value {
        json!({
            "cluster": self.admin.cluster, "build": BUILD_INFO, "proxy": self.admin.proxy_address,
            "name": self.admin.node_name, "stopping": self.sent_stopping
        })
    }

    /// Returns the number of members, and the first [`MEMBERS_MAX`] of them.
    fn members(&self) -> (usize, Vec<members::MemberView>) {
        let mut members = self.admin.members();
        let member_count = members.len();
        members.truncate(MEMBERS_MAX);
        (member_count, members)
    }

    /// Returns the gossip addresses of the last 1024 members that have left, by node ID. The page
    /// needs them, because finished pulls still name those members.
    fn departed(&self) -> BTreeMap<String, SocketAddr> {
        // `member_queries` asks the members for their health, and also remembers those that have
        // left. It is `None` on an agent without the cluster's secret.
        let members = self
            .admin
            .member_queries
            .iter()
            .flat_map(|member_queries| member_queries.departed());
        members
            .map(|member| (member.id.to_string(), member.gossip_address))
            .collect()
    }

    /// Returns the data of the event `sources`: the node's byte counts. Its field `by` has the
    /// bytes from each peer, for the `MEMBERS_MAX` peers that have sent the most.
    fn traffic_totals(&self) -> serde_json::Value {
        let traffic = self.admin.traffic();
        let mut peers: Vec<_> = traffic.by_peer.into_iter().collect();
        peers.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        peers.truncate(MEMBERS_MAX);
        json!({
            "registry": traffic.from_registries,
            "passed": traffic.bypassed,
            "members": traffic.from_peers,
            "cross_zone": traffic.from_other_zones,
            // This node has downloaded these bytes from peers only to serve other nodes.
            "spare": traffic.for_other_nodes,
            "given": traffic.to_peers,
            "by": peers.into_iter().collect::<BTreeMap<_, _>>(),
        })
    }
}

/// Returns the data of the event `recent`: a summary of the finished pulls of each image, model or
/// other file. The field `says` has the summary in words.
fn recent_rows(ended_pulls: &[DownloadSummary]) -> Vec<serde_json::Value> {
    let row = |summary: &PullSummary| {
        let mut row = json!(summary);
        row["says"] = summary.describe_details().into();
        row
    };
    let no_running_pulls = [];
    let summaries = PullSummary::group_by_image_or_model(&no_running_pulls, ended_pulls);
    summaries.iter().take(PULLS_MAX).map(row).collect()
}
