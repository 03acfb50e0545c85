//! One node's records about one image, file or model: its pulls, its misses, and whatever else may
//! explain them. A *miss* is a request that failed or bypassed the swarm.

use std::time::SystemTime;

use darter_exchange::pull::DownloadSummary;
use darter_exchange::reports::FailedCheck;
use darter_metrics::{Challenge, MissRecord};
use serde::{Deserialize, Serialize};

use super::query::WhyQuery;
use crate::health::NodeHealth;
use crate::outages::OutagesView;
use crate::pull_summary::PullSummary;
use crate::state::AdminState;
use crate::tasks;

/// The health checks whose failure may explain why the swarm has not served a request.
const SHARING_CHECKS: [&str; 9] = [
    "configuration",
    "secret",
    "members",
    "isolation",
    "cache",
    "certificates",
    "clients",
    "runtime",
    "tunnels",
];

/// What a node knows about a *name*: the image, file or model that `darter why` asks about. Entries
/// that have a time are listed newest first.
///
/// Members of different releases send this to each other, so fields can only be added.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeActivity {
    /// The name of the node, not the name that `darter why` asks about.
    pub name: String,
    pub pulls: Vec<PullSummary>,
    /// Who has unpacked each image in its latest pull. It is empty without an extractor.
    pub unpacks: Vec<PullUnpack>,
    pub misses: Vec<Miss>,
    /// The registries' demands for credentials (401). A demand is left out once its registry has
    /// accepted a later request for the same image, or for any image if the demand names none.
    pub challenges: Vec<OpenChallenge>,
    pub outages: OutagesView,
    /// How many bytes of the name's content are in the cache. They are only counted if `pulls` is
    /// empty.
    pub cached_bytes: u64,
    /// The hosts that may have served the name through a `CONNECT` tunnel whose TLS the agent does
    /// not intercept. They are only listed if `pulls` is empty.
    pub tunnelled_hosts: Vec<String>,
    /// Those of `SHARING_CHECKS` that fail.
    pub problems: Vec<FailedCheck>,
}

/// Whether the extractor has unpacked an image during its pull.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PullUnpack {
    pub name: String,
    /// The reason that containerd has done it instead.
    pub left_to_containerd: Option<String>,
}

/// The requests for one name that failed or bypassed the swarm for the same reason.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Miss {
    /// The image or file. It is empty if the requests have named none.
    pub name: String,
    /// Whether the clients were still served, directly from the upstream.
    #[serde(rename = "passed")]
    pub is_bypass: bool,
    /// The reason as a sentence, with details of the latest request.
    #[serde(rename = "says")]
    pub message: String,
    pub requests: u64,
    /// The bytes that the clients have received directly from the upstream.
    pub bytes: u64,
    /// The time of the latest request (RFC 3339).
    #[serde(rename = "last")]
    pub last_request_at: String,
}

/// A registry's demand for credentials that no accepted request has followed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OpenChallenge {
    pub host: String,
    /// Whether the challenged request has named the image. Otherwise the request may have been for
    /// any image at `host`.
    pub names_image: bool,
    /// The time of the last challenged request (RFC 3339).
    pub last: String,
}

impl NodeActivity {
    /// Returns an activity without records for the node `node_name`.
    pub(super) fn empty_for_node(node_name: &str) -> Self {
        Self {
            name: node_name.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the activity as JSON. Its lists lose their last entries until the JSON fits in
    /// `bytes_max`, or until all lists are empty.
    pub(super) fn into_json(mut self, bytes_max: usize) -> String {
        loop {
            // Numbers, strings and lists always serialise.
            let json = serde_json::to_string(&self).unwrap_or_default();
            if json.len() <= bytes_max || !self.shorten_lists() {
                return json;
            }
        }
    }

    /// Cuts every list to at most half the length of the longest one. Returns `false` if all were
    /// empty already.
    fn shorten_lists(&mut self) -> bool {
        let lengths = [
            self.pulls.len(),
            self.unpacks.len(),
            self.misses.len(),
            self.challenges.len(),
            self.outages.sources_down.len(),
            self.outages.stale_responses.len(),
            self.tunnelled_hosts.len(),
            self.problems.len(),
        ];
        let longest = lengths.into_iter().max().unwrap_or(0);
        let kept = longest / 2;
        self.pulls.truncate(kept);
        self.unpacks.truncate(kept);
        self.misses.truncate(kept);
        self.challenges.truncate(kept);
        self.outages.sources_down.truncate(kept);
        self.outages.stale_responses.truncate(kept);
        self.tunnelled_hosts.truncate(kept);
        self.problems.truncate(kept);
        longest > 0
    }
}

impl AdminState {
    /// Returns this node's records that match `query`.
    pub(super) async fn activity(&self, query: &WhyQuery<'_>) -> NodeActivity {
        // A running pull is described by the `DownloadSummary` record that it would leave if it
        // ended now.
        let running = select_pulls(query, self.pulls.summaries_of_running().await);
        let ended = select_pulls(query, self.recent_pulls());
        let misses = &self.metrics.misses;
        let mut problems = NodeHealth::collect(self).failures();
        problems.retain(|check| SHARING_CHECKS.contains(&check.name.as_str()));
        let mut activity = NodeActivity {
            pulls: PullSummary::group_by_image_or_model(&running, &ended),
            unpacks: select_unpacks(query, self.images.unpacker().recent_pulls()),
            misses: select_misses(query, &misses.records()),
            challenges: select_challenges(query, misses.challenges.unanswered()),
            outages: select_outages(query, OutagesView::from_log(&self.metrics.outages)),
            problems,
            ..NodeActivity::empty_for_node(&self.node_name)
        };
        if activity.pulls.is_empty() {
            activity.cached_bytes = self.cached_bytes(query);
            let mut tunnels = self.metrics.blind_tunnels.bytes_by_host();
            tunnels.retain(|host, bytes| query.matches_tunnel(host, *bytes));
            activity.tunnelled_hosts = tunnels.into_keys().collect();
        }
        activity
    }

    fn cached_bytes(&self, query: &WhyQuery<'_>) -> u64 {
        let mut tasks = tasks::list(&self.store, &self.pulls);
        tasks.retain(|task| {
            let name = task.name.as_deref().unwrap_or_default();
            query.matches_task_or_name(&task.task, name)
        });
        tasks.iter().map(|task| task.cached_bytes).sum()
    }
}

fn select_pulls(query: &WhyQuery<'_>, mut pulls: Vec<DownloadSummary>) -> Vec<DownloadSummary> {
    pulls.retain(|pull| query.matches_task_or_name(&pull.task, &pull.name));
    pulls
}

fn select_unpacks(query: &WhyQuery<'_>, pulls: Vec<(String, Option<String>)>) -> Vec<PullUnpack> {
    let selected = pulls
        .into_iter()
        .filter(|(name, _)| query.matches_name(name));
    let to_unpack = |(name, left_to_containerd)| PullUnpack {
        name,
        left_to_containerd,
    };
    selected.map(to_unpack).collect()
}

fn select_misses(query: &WhyQuery<'_>, records: &[MissRecord]) -> Vec<Miss> {
    let mut selected = Vec::new();
    for record in records {
        for (name, misses) in &record.by_name {
            // The misses under the empty name concern the whole host. They say nothing about an
            // image once the host works again.
            let is_resolved_host_miss = name.is_empty() && record.is_resolved;
            if is_resolved_host_miss || !query.matches_request(&record.item.host, name) {
                continue;
            }
            selected.push(Miss {
                name: name.clone(),
                is_bypass: record.reason.is_bypass(),
                message: misses.message.clone(),
                requests: misses.requests,
                bytes: misses.bypassed_bytes(),
                last_request_at: timestamp(misses.last_at),
            });
        }
    }
    selected.sort_by(|one, other| other.last_request_at.cmp(&one.last_request_at));
    selected
}

fn select_challenges(query: &WhyQuery<'_>, mut challenges: Vec<Challenge>) -> Vec<OpenChallenge> {
    challenges.retain(|challenge| query.matches_request(&challenge.host, &challenge.image_name));
    let to_open_challenge = |challenge: Challenge| OpenChallenge {
        host: challenge.host,
        names_image: !challenge.image_name.is_empty(),
        last: timestamp(challenge.at),
    };
    challenges.into_iter().map(to_open_challenge).collect()
}

fn select_outages(query: &WhyQuery<'_>, mut outages: OutagesView) -> OutagesView {
    let stale_responses = &mut outages.stale_responses;
    stale_responses.retain(|stale| query.matches_name(&stale.name));
    outages.sources_down.retain(|down_upstream| {
        // `source` names the upstream. If that is a token service, a path follows the host.
        let host = down_upstream.source.split('/').next().unwrap_or_default();
        query.names_host(host) || stale_responses.iter().any(|stale| stale.host == host)
    });
    outages
}

fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use darter_metrics::{MissLog, MissReason, RequestedItem};

    use super::*;

    #[test]
    fn each_image_has_its_own_misses_and_those_of_its_whole_registry() {
        let log = MissLog::default();
        for (name, detail) in [
            ("r.example/a:1", "404"),
            ("r.example/b:1", "403"),
            ("r.example/b:1", "403"),
            ("", "no route"),
        ] {
            let item = RequestedItem {
                host: "r.example".to_owned(),
                name: name.to_owned(),
                ..RequestedItem::default()
            };
            log.record_miss(&item, MissReason::Failed, detail);
        }
        let counts_and_messages = |queried_name| {
            let misses = select_misses(&WhyQuery::parse(queried_name).unwrap(), &log.records());
            let text = |miss: &Miss| format!("{} x {}", miss.requests, miss.message);
            let mut lines = Vec::from_iter(misses.iter().map(text));
            lines.sort();
            lines
        };
        assert_eq!(
            counts_and_messages("r.example/a:1"),
            ["1 x 404", "1 x no route"]
        );
        assert!(counts_and_messages("other.example/a:1").is_empty());
        // The miss for the whole registry is a failure, so any success at that registry resolves
        // it. A bypass would stay unresolved until the swarm had served a layer.
        let is_layer_from_swarm = false;
        log.record_success("r.example", is_layer_from_swarm);
        assert_eq!(counts_and_messages("r.example/b"), ["2 x 403"]);
    }

    #[test]
    fn a_reply_that_is_too_long_keeps_its_newest_records() {
        // `requests` serves as each record's position in the list, so the newest has 0.
        let miss = |position| Miss {
            requests: position,
            message: "x".repeat(1000),
            ..Miss::default()
        };
        let activity = NodeActivity {
            misses: (0..500).map(miss).collect(),
            ..NodeActivity::empty_for_node("a")
        };
        let json = activity.into_json(10_000);
        let sent: NodeActivity = serde_json::from_str(&json).unwrap();
        assert!(json.len() <= 10_000);
        // The list of 500 is halved six times before it fits.
        assert_eq!(sent.misses.len(), 7);
        assert_eq!(sent.misses[0].requests, 0);
    }
}
