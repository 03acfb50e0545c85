//! The first lines of `darter why`: one statement for each thing that has happened to the queried
//! name, the most important first.
//!
//! The *name* is the image, file or model that the user has asked about. A *rollout* is a group of
//! its pulls that follow each other with gaps of at most `rollout::GAP_MAX`. A *bypass* is a
//! request that the agent has only forwarded to the upstream, and a *miss* is a bypass or a failed
//! request. A *pull* is here one node's download of a whole image, model or file, and so may cover
//! several tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use darter_common::readable::{ByteSize, abbreviated_list, sanitized};

use super::rollout::{self, NodePull};
use crate::cli::words::{count_with_noun, format_duration_ms, name_with_short_digest};
use darter_admin::pull_summary::{PullSummary, describe_byte_sources};
use darter_admin::why::{Miss, NodeActivity, WhyQuery, WhyView};

/// The most statements about failures and bypasses. Their texts may differ from node to node, so
/// there could otherwise be one for each node.
const INCIDENTS_MAX: usize = 5;

/// The advice for a registry that demands credentials.
const LOG_IN: &str = "check the pod's pull secret, or the client's login (`docker login`)";

/// The records of all nodes about one name, prepared for printing.
pub(super) struct WhyReport<'a> {
    /// The name that the user has asked for.
    pub(super) queried_name: &'a str,
    /// The name to print: the one that the nodes have recorded, or else `queried_name` (see the
    /// function `title`).
    pub(super) title: String,
    /// The parsed form of `queried_name`.
    pub(super) query: &'a WhyQuery<'a>,
    /// The nodes' records, as the agent has sent them.
    pub(super) view: &'a WhyView,
    /// The pulls of the latest rollout. Running pulls come first. Both they and the ended ones are
    /// sorted slowest first.
    pub(super) latest_rollout_pulls: Vec<NodePull<'a>>,
    /// The pulls of earlier rollouts, and those of an image's other tags, newest first. They end
    /// the table of pulls that is printed below the statements.
    pub(super) pulls_outside_rollout: Vec<NodePull<'a>>,
    /// Whether the pulls are of different images or files.
    pub(super) has_several_names: bool,
}

/// Something other than a finished pull that has happened to the name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Incident<'a> {
    /// Requests have failed with this message.
    Failed(&'a str),
    /// A pull has ended with this error.
    Unfinished(&'a str),
    /// This registry has demanded credentials for the image, and has not got any that it accepts.
    Challenged(&'a str),
    /// Requests have bypassed the swarm for this reason.
    Bypassed(&'a str),
}

impl Incident<'_> {
    fn is_bypass(self) -> bool {
        matches!(self, Self::Bypassed(_))
    }
}

/// The sum of one [`Incident`] over all nodes.
#[derive(Default)]
struct Occurrences<'a> {
    nodes: BTreeSet<&'a str>,
    /// The images or files. An unknown name is empty.
    names: BTreeSet<&'a str>,
    requests: u64,
    bytes: u64,
    /// The time of the latest occurrence (RFC 3339).
    last_at: &'a str,
}

impl<'a> WhyReport<'a> {
    pub(super) fn new(queried_name: &'a str, query: &'a WhyQuery<'a>, view: &'a WhyView) -> Self {
        let pulls_of_node =
            |node: &'a NodeActivity| node.pulls.iter().map(|pull| (&*node.name, pull));
        let all_pulls = Vec::from_iter(view.nodes.iter().flat_map(pulls_of_node));
        let title = title(queried_name, query, &all_pulls);
        let has_several_names = !all_pulls.is_empty() && sole_name(&all_pulls).is_none();
        let (mut latest_rollout_pulls, pulls_outside_rollout) =
            rollout::split_latest_from_others(query, all_pulls);
        latest_rollout_pulls.sort_by_key(|(_, pull)| Reverse((pull.is_running, pull.duration_ms)));
        Self {
            queried_name,
            title,
            query,
            view,
            latest_rollout_pulls,
            pulls_outside_rollout,
            has_several_names,
        }
    }

    /// Returns the statements. There is at least one.
    pub(super) fn answer(&self) -> Vec<String> {
        let mut incidents = Vec::from_iter(self.incidents());
        // A bypass of under 1 % of the pulled bytes is left out. The small files of every model
        // bypass the swarm, so such a bypass is normal.
        let negligible_bytes = self.sum_over_rollout(|pull| pull.bytes) / 100;
        incidents.retain(|(incident, occurrences)| {
            !incident.is_bypass() || occurrences.bytes >= negligible_bytes
        });
        incidents.sort_by_key(|(incident, occurrences)| {
            (incident.is_bypass(), Reverse(occurrences.last_at))
        });
        incidents.truncate(INCIDENTS_MAX);
        let (above_pulls, below_pulls): (Vec<_>, Vec<_>) = incidents
            .iter()
            .partition(|(incident, occurrences)| self.outweighs_pulls(*incident, occurrences));
        let describe = |(incident, occurrences): &(Incident<'_>, Occurrences<'_>)| {
            self.describe(*incident, occurrences)
        };
        let mut lines = Vec::from_iter(above_pulls.into_iter().map(describe));
        let retry_sentence = below_pulls.iter().find_map(|(incident, occurrences)| {
            self.describe_retried_failure(*incident, occurrences)
        });
        lines.extend(
            self.describe_pulls()
                .map(|pulls| pulls + &retry_sentence.unwrap_or_default()),
        );
        lines.extend(self.describe_unpacks());
        lines.extend(below_pulls.into_iter().map(describe));
        if !self.pulls_outside_rollout.is_empty() {
            let pulls = count_with_noun(self.pulls_outside_rollout.len() as u64, "pull");
            lines.push(format!("The table ends with {pulls} of earlier rollouts."));
        }
        if lines.is_empty() {
            lines.push(self.describe_no_pulls());
        }
        lines.iter().map(|line| sanitized(line).into()).collect()
    }

    /// Returns whether no node has any record of the name. A registry's challenge to a request that
    /// named no image counts as a record, because the client may have wanted this image.
    pub(super) fn has_no_record_of_name(&self) -> bool {
        self.view.nodes.iter().all(|node| {
            node.pulls.is_empty()
                && node.misses.is_empty()
                && node.challenges.is_empty()
                && node.outages.stale_responses.is_empty()
                && node.cached_bytes == 0
        })
    }

    fn incidents(&self) -> BTreeMap<Incident<'a>, Occurrences<'a>> {
        let mut incidents = BTreeMap::<_, Occurrences<'a>>::new();
        for node in &self.view.nodes {
            let mut add = |incident, name: &'a str, at: &'a str, miss: Option<&Miss>| {
                let occurrences = incidents.entry(incident).or_default();
                occurrences.nodes.insert(&node.name);
                occurrences.names.insert(name);
                occurrences.last_at = occurrences.last_at.max(at);
                if let Some(miss) = miss {
                    occurrences.requests = occurrences.requests.saturating_add(miss.requests);
                    occurrences.bytes = occurrences.bytes.saturating_add(miss.bytes);
                }
            };
            for miss in &node.misses {
                let incident = if miss.is_bypass {
                    Incident::Bypassed(&miss.message)
                } else {
                    Incident::Failed(&miss.message)
                };
                add(incident, &miss.name, &miss.last_request_at, Some(miss));
            }
            for pull in &node.pulls {
                if let Some(error) = &pull.error {
                    add(Incident::Unfinished(error), &pull.name, &pull.ended, None);
                }
            }
            // A node lists a challenge, the registry's demand for credentials, until the registry
            // accepts a request for its image. A challenge whose request named no image is skipped,
            // because it may be for any image of that registry.
            for challenge in node
                .challenges
                .iter()
                .filter(|challenge| challenge.names_image)
            {
                let challenged_at = &challenge.last;
                // Most pulls begin with a challenge. If the node has a later miss, that miss shows
                // how the pull really ended.
                if node
                    .misses
                    .iter()
                    .all(|miss| miss.last_request_at < *challenged_at)
                {
                    let incident = Incident::Challenged(&challenge.host);
                    let unknown_name = "";
                    add(incident, unknown_name, challenged_at, None);
                }
            }
        }
        incidents
    }

    /// Returns whether an incident is printed above the statement about the latest rollout's pulls.
    /// A bypass goes above if it has more bytes than those pulls, unless it last happened more than
    /// `rollout::GAP_MAX` before the first of them began. Any other incident goes above unless one
    /// of those pulls has ended after it.
    fn outweighs_pulls(&self, incident: Incident<'_>, occurrences: &Occurrences<'_>) -> bool {
        match incident {
            Incident::Bypassed(_) => {
                occurrences.bytes > self.sum_over_rollout(|pull| pull.bytes)
                    && !rollout::is_long_before(occurrences.last_at, &self.latest_rollout_pulls)
            }
            _ => self
                .latest_rollout_pulls
                .iter()
                .all(|(_, pull)| *pull.ended <= *occurrences.last_at),
        }
    }

    fn describe(&self, incident: Incident<'_>, occurrences: &Occurrences<'_>) -> String {
        let title = match occurrences.names.first() {
            // The user has asked for a model, an S3 object or a digest.
            _ if !self.query.is_image_or_file_name() => self.title.clone(),
            // The incident's own name is used, because `self.title` names the pulls, which may be
            // of another tag.
            Some(name) if occurrences.names.len() == 1 && !name.is_empty() => {
                name_with_short_digest(name)
            }
            _ => name_with_short_digest(self.queried_name),
        };
        let nodes = abbreviated_list(&occurrences.nodes);
        let requests = count_with_noun(occurrences.requests, "request");
        let last = occurrences.last_at;
        match incident {
            Incident::Failed(message) => {
                format!("{title} failed on {nodes}: {message} ({requests}, the last at {last}).")
            }
            Incident::Unfinished(error) => {
                format!("{title} did not finish on {nodes}: {error} (at {last}).")
            }
            Incident::Challenged(host) => format!(
                "{title} was refused on {nodes}: {host} demanded credentials (401), and has \
                 accepted no credentials for it since {last}. To fix it, {LOG_IN}."
            ),
            Incident::Bypassed(message) => format!(
                "{title}: {} bypassed darter on {nodes}, because {message} ({requests}, the last \
                 at {last}).",
                ByteSize(occurrences.bytes)
            ),
        }
    }

    /// Says how much came from where, how long it took, and what the slowest pull waited for.
    fn describe_pulls(&self) -> Option<String> {
        // While any pull is running, `slowest` is the slowest of the running ones.
        let (node, slowest) = *self.latest_rollout_pulls.first()?;
        let title = title(self.queried_name, self.query, &self.latest_rollout_pulls);
        let bytes = self.sum_over_rollout(|pull| pull.bytes);
        let is_running = slowest.is_running;
        let size = ByteSize(bytes);
        let took = format_duration_ms(slowest.duration_ms);
        let from_peers = self.sum_over_rollout(|pull| pull.from_peers);
        let from_upstream = self.sum_over_rollout(|pull| pull.from_upstream);
        // `upstream` is "the registry" for an image, and the upstream's host for anything else.
        let sources = describe_byte_sources(from_peers, from_upstream, &slowest.upstream);
        let nodes = BTreeSet::from_iter(self.latest_rollout_pulls.iter().map(|(node, _)| node));
        let who = match nodes.len() {
            1 => node.to_owned(),
            nodes => format!("{nodes} nodes"),
        };
        let mut text = match self.latest_rollout_pulls.len() {
            _ if bytes == 0 && is_running => {
                format!("{title}: {node} has been pulling for {took}, and has got nothing yet.")
            }
            _ if bytes == 0 && slowest.error.is_some() => {
                format!("{title}: {node} got nothing in {took}.")
            }
            1 if is_running => {
                format!(
                    "{title}: {node} is still pulling, and has got {size} in {took}, {sources}."
                )
            }
            1 => format!("{title}: {node} pulled {size} in {took}, {sources}."),
            _ if is_running => format!(
                "{title}: {who} pulled {size} so far, {sources}. The pull on {node} has been \
                 running for {took}."
            ),
            _ => format!(
                "{title}: {who} pulled {size}, {sources}. The slowest pull took {took}, on {node}."
            ),
        };
        if let Some(wait) = slowest.main_wait() {
            text += &format!(" It waited mainly for {}.", slowest.wait_name(wait));
        }
        // A pull has an `upstream_reason` if it has used the upstream although peers may have had
        // the bytes.
        if let Some(reason) = &slowest.upstream_reason {
            text += &format!(" It used {} because {reason}.", slowest.upstream);
        }
        Some(text)
    }

    /// Says who has unpacked the image in each node's latest pull.
    fn describe_unpacks(&self) -> impl Iterator<Item = String> {
        let mut nodes_by_reason = BTreeMap::<Option<&str>, BTreeSet<&str>>::new();
        for node in &self.view.nodes {
            if let Some(latest) = node.unpacks.first() {
                let reason = latest.left_to_containerd.as_deref();
                nodes_by_reason
                    .entry(reason)
                    .or_default()
                    .insert(&node.name);
            }
        }
        let describe = |(reason, nodes): (Option<&str>, BTreeSet<&str>)| {
            let nodes = abbreviated_list(&nodes);
            match reason {
                None => format!("On {nodes}, it was extracted while it downloaded."),
                Some(reason) => format!("On {nodes}, containerd unpacked it itself: {reason}."),
            }
        };
        nodes_by_reason
            .into_iter()
            .take(INCIDENTS_MAX)
            .map(describe)
    }

    /// Returns a sentence to add to the statement about the pulls, if `incident` is a failure that
    /// the latest rollout has had to retry. The printed duration of a pull leaves out the failed
    /// attempts, so this sentence explains why the client has waited longer.
    fn describe_retried_failure(
        &self,
        incident: Incident<'_>,
        occurrences: &Occurrences<'_>,
    ) -> Option<String> {
        let Incident::Failed(message) = incident else {
            return None;
        };
        let is_affected = |(node, pull): &NodePull<'_>| {
            occurrences.nodes.contains(node) && occurrences.names.contains(pull.name.as_str())
        };
        let was_retried = self.latest_rollout_pulls.iter().any(is_affected)
            && !rollout::is_long_before(occurrences.last_at, &self.latest_rollout_pulls);
        let requests = count_with_noun(occurrences.requests, "request");
        was_retried.then(|| format!(" Before that, {requests} failed: {message}."))
    }

    /// Returns the nodes whose agent has relayed a `CONNECT` tunnel to the host in the queried name
    /// without intercepting it, and that host.
    pub(super) fn tunnel_to_queried_host(&self) -> Option<(Vec<&'a str>, &'a str)> {
        let mut nodes = self.view.nodes.iter();
        let host = nodes.find_map(|node| node.tunnelled_hosts.first());
        // Each node lists only the tunnels that match the query. For a name without a host, those
        // are its tunnels to Docker Hub. But the user may mean an image of any registry, so those
        // tunnels prove nothing.
        let host =
            host.filter(|_| self.query.is_image_or_file_name() && !self.query.lacks_host())?;
        let nodes = self.view.nodes.iter();
        let nodes = nodes.filter(|node| node.tunnelled_hosts.contains(host));
        Some((nodes.map(|node| node.name.as_str()).collect(), host))
    }

    /// Returns the answer if no node has pulled the name and none has failed to pull it.
    fn describe_no_pulls(&self) -> String {
        let title = &self.title;
        let nodes = &self.view.nodes;
        let nobody = if self.view.silent.is_empty() {
            "No node"
        } else {
            "No node that answered"
        };
        let holders = Vec::from_iter(nodes.iter().filter(|node| node.cached_bytes > 0));
        if let Some(bytes) = holders.iter().map(|node| node.cached_bytes).max() {
            return format!(
                "{nobody} has had to download {title} recently: {} of it are in the cache of {}.",
                ByteSize(bytes),
                abbreviated_list(holders.iter().map(|node| &node.name))
            );
        }
        let mut text = format!("{nobody} has pulled {title} through darter recently.");
        if let Some((nodes, host)) = self.tunnel_to_queried_host() {
            text += &format!(
                " Traffic from {host} has bypassed darter on {}, because the agent does not \
                 intercept it. Add \"{host}\" to hijack.hosts, run `darter node configure`, and \
                 reload the agent.",
                abbreviated_list(nodes)
            );
        }
        // docker first requests `/v2/`, which names no image, and learns from the challenge that it
        // needs credentials. If it has none, it gives up, and the agent never sees the image's
        // name.
        let challenges = nodes
            .iter()
            .filter_map(|node| Some((&node.name, node.challenges.first()?)));
        if let Some((node, challenge)) = challenges.max_by_key(|(_, challenge)| &challenge.last) {
            text += &format!(
                " But {} demanded credentials (401) from a client on {node} at {}, and has \
                 accepted none since. If that client wanted this image, {LOG_IN}.",
                challenge.host, challenge.last
            );
        }
        text
    }

    fn sum_over_rollout(&self, figure: fn(&PullSummary) -> u64) -> u64 {
        let figures = self
            .latest_rollout_pulls
            .iter()
            .map(|(_, pull)| figure(pull));
        figures.fold(0, u64::saturating_add)
    }
}

/// Returns the name that the nodes have recorded for `pulls`, shortened for printing. Uses
/// `queried_name` instead if there are no pulls, if their names differ, or if the user has asked
/// for a digest.
fn title(queried_name: &str, query: &WhyQuery<'_>, pulls: &[NodePull<'_>]) -> String {
    // A digest stands for one layer, and not for the image that the pull is named after.
    let recorded = sole_name(pulls).filter(|_| !query.is_digest());
    name_with_short_digest(recorded.unwrap_or(queried_name))
}

/// Returns the name of the pulls, if there are any and all have the same.
fn sole_name<'a>(pulls: &[NodePull<'a>]) -> Option<&'a str> {
    let &(_, first) = pulls.first()?;
    let is_same = pulls.iter().all(|(_, pull)| pull.name == first.name);
    is_same.then_some(first.name.as_str())
}
