//! The state of each entry of `hold` on this node, for operators and other members.
//!
//! An *entry* is an image, a model or a file that chosen nodes must always have, and a *revision*
//! is one version of its content. An *attempt* checks the upstream for the entry's newest revision,
//! and fetches it. A *query* (`HoldQuery`) asks a node for the state of one entry. A *wait* is one
//! invocation of `darter hold --wait`. Only the queries of a wait have an `upstream_check_age_max`,
//! which is how long ago the entry's last attempt may have begun.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::labels::LabelSelector;
use darter_common::lock::lock;
use darter_common::readable::abbreviated_list;
use darter_config::hold::{ENTRIES_MAX, HoldEntry, HoldNodes};
use darter_config::{Config, Problems};
use darter_exchange::command::MatchLabels;
use darter_exchange::questions::Answerers;
use darter_metrics::Metrics;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::disk::retention::FolderSpace;
use super::ids::entry_id;
use super::labels::NodeLabels;
use super::offer::Offer;
use super::pool::FOLLOW_INTERVAL;
use super::question::{
    FindFolder, FollowSource, HoldQuery, HoldReport, HoldState, ListFolder, OfferQuery,
    OfferSummary, ReadSmallFiles, ReportHold,
};
use crate::progress::{Progress, ProgressReport};
use crate::retry::REFUSAL_DELAY_MIN;

/// The length limit for the reason of a failure, so that the reasons of all entries fit into one
/// message to another member.
const REASON_CHARS_MAX: usize = 400;

/// The shortest delay between the attempts that a wait triggers to find out whether a rate limit
/// has ended.
const RATE_LIMITED_RETRY_DELAY_MIN: Duration = Duration::from_secs(5);

/// One version of the configuration's section `hold`.
#[derive(Clone)]
pub struct HoldList {
    /// The entries.
    pub entries: Arc<[HoldEntry]>,
    /// The hash of the configuration file, if the agent reloads that file when it changes.
    pub file_hash: Option<blake3::Hash>,
}

/// The entries of this node's configuration, and their states.
pub struct HoldStatus {
    node_name: String,
    /// The newest list, which may not be applied yet.
    pub(super) wanted: watch::Sender<HoldList>,
    /// The applied list, which the states belong to.
    applied: Mutex<HoldList>,
    /// Why the newest configuration file was rejected, if it was.
    rejection: Mutex<Option<String>>,
    pub(super) labels: NodeLabels,
    /// The state of each entry that selects this node, by the entry's name.
    states: Mutex<BTreeMap<String, EntryState>>,
    space_used_by_folders: Mutex<FolderSpace>,
}

/// What this node has of an entry that selects it.
#[derive(Clone, Default)]
pub(super) struct EntryState {
    /// Whether the node has a complete revision.
    pub(super) is_ready: bool,
    /// That revision: a model's commit, or the hex digits of an image's digest.
    pub(super) commit_or_digest: Option<String>,
    /// That revision's size.
    pub(super) bytes: u64,
    /// Set if members may copy that revision.
    pub(super) offer: Option<Arc<Offer>>,
    /// The reason of the last failure, until an attempt succeeds.
    pub(super) problem: Option<String>,
    /// Advice for the operator if the entry includes a model's weights in several file formats, or
    /// leaves out all weights.
    pub(super) weight_format_advice: Option<String>,
    /// The end of the latest pause that the upstream has asked for. No query starts an attempt
    /// before that time.
    pub(super) rate_limited_until: Option<Instant>,
    /// The progress of the attempt that is running, if there is one.
    pub(super) progress: Option<Arc<Progress>>,
    /// When the last finished attempt began.
    pub(super) last_attempt_at: Option<Instant>,
    /// Whether the upstream has refused the last attempt.
    pub(super) is_refused: bool,
    /// Whether the last attempt has failed for a cause on this node, such as a lack of room.
    pub(super) has_declined: bool,
    /// Whether the revision on this node may be outdated. That is so if the last attempt found a
    /// new revision and failed to fetch it, or if it failed for any reason but an outage or a rate
    /// limit. Once set, it stays set until an attempt succeeds.
    pub(super) may_be_outdated: bool,
    /// Whether the last attempt got a stale response, because the upstream was down.
    pub(super) got_stale_response: bool,
    /// Whether the model hub's rate limit has kept the last attempt from its *check*, in which it
    /// asks for the newest commit of the model's branch.
    pub(super) is_check_rate_limited: bool,
    /// Notifying this starts the entry's next attempt early.
    pub(super) wake: Arc<Notify>,
}

impl EntryState {
    /// Returns the progress of the running attempt, or zeros if none is running.
    fn progress_report(&self) -> ProgressReport {
        let report = self.progress.as_ref().map(|progress| progress.report());
        report.unwrap_or_default()
    }

    fn is_upstream_paused(&self) -> bool {
        self.rate_limited_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns whether the node shows another version than `version`, and may yet follow a member
    /// that has told it so at `told_at`.
    fn is_behind(&self, version: &str, told_at: Instant) -> bool {
        let has_tried = self.last_attempt_at >= Some(told_at);
        // A node that has failed keeps to its backoff, or failing nodes would wake each other.
        let cannot_try = self.may_be_outdated || self.is_upstream_paused();
        let progress = self.progress_report();
        self.is_ready
            && self.commit_or_digest.as_deref() != Some(version)
            && (!progress.is_staged || progress.is_superseded)
            && !has_tried
            && !cannot_try
    }

    /// Returns the state for a query. If the last attempt is older than the query allows, this
    /// starts a new one, unless one is running or a refusal or a rate limit delays it.
    fn report(&self, query: &HoldQuery) -> HoldState {
        let truncated = |text: &String| text.chars().take(REASON_CHARS_MAX).collect();
        let progress = self.progress_report();
        let ProgressReport {
            received_bytes,
            total_bytes,
            ..
        } = progress;
        let working = if progress.is_staged {
            HoldState::Staged
        } else if progress.is_queued {
            HoldState::Queued
        } else {
            HoldState::Working {
                done: received_bytes,
                bytes: total_bytes,
                bytes_per_second: progress.bytes_per_second(),
            }
        };
        let problem = self.problem.as_ref().map(truncated);
        let attempt_age = self.last_attempt_at.map(|at| at.elapsed());
        // A rate limit ends within minutes, unlike an outage. So if a rate limit has kept the
        // newest commit unknown, a wait does not settle for the last known revision.
        let is_wait = query.upstream_check_age_max.is_some();
        let awaits_end_of_rate_limit = is_wait && self.is_check_rate_limited;
        let needs_attempt = awaits_end_of_rate_limit
            || query
                .upstream_check_age_max
                .is_some_and(|max| attempt_age.is_none_or(|age| age > max));
        let retry_delay = if self.is_refused {
            REFUSAL_DELAY_MIN
        } else if awaits_end_of_rate_limit {
            RATE_LIMITED_RETRY_DELAY_MIN
        } else {
            Duration::ZERO
        };
        let is_upstream_paused = self.is_upstream_paused();
        let may_start = self.progress.is_none() && !is_upstream_paused;
        if needs_attempt && may_start && attempt_age.is_some_and(|age| age >= retry_delay) {
            self.wake.notify_one();
        }
        if awaits_end_of_rate_limit && self.is_ready && !self.may_be_outdated && received_bytes == 0
        {
            // `Failed` shows the reason to the operator, and does not end the wait.
            return HoldState::Failed(
                "it keeps its last revision, and waits for the end of the hub's rate limit".into(),
            );
        }
        // To a wait, a node that has a revision reports `Working`, and not `Ready`, until an
        // attempt that began within `upstream_check_age_max` has ended. The exceptions are a pause,
        // in which no attempt can start, and a revision that may be outdated.
        let awaits_attempt =
            needs_attempt && self.is_ready && !self.may_be_outdated && !is_upstream_paused;
        let is_downloading = received_bytes > 0 && received_bytes < total_bytes;
        if awaits_attempt || is_downloading {
            return working;
        }
        let failed = if self.has_declined {
            HoldState::Declined
        } else {
            HoldState::Failed
        };
        match problem {
            Some(problem) if self.is_ready && self.may_be_outdated => {
                failed(format!("it keeps its last revision: {problem}"))
            }
            _ if self.is_ready => {
                // The commit is abbreviated as in git.
                let commit = self
                    .commit_or_digest
                    .as_ref()
                    .map(|commit| commit.chars().take(7).collect());
                let outage_note = || {
                    "its source is down or rate-limited, and may have a newer revision".to_owned()
                };
                let problem = problem.or_else(|| self.got_stale_response.then(outage_note));
                let problem = problem.or_else(|| self.weight_format_advice.as_ref().map(truncated));
                HoldState::Ready {
                    commit,
                    bytes: self.bytes,
                    problem,
                }
            }
            Some(problem) if received_bytes == 0 => failed(problem),
            _ => working,
        }
    }
}

impl HoldStatus {
    /// Creates the status, in which no entry has a state yet. `pod_node` is the Kubernetes node of
    /// the agent's pod.
    #[must_use]
    pub fn new(config: &Config, list: HoldList, pod_node: Option<String>) -> Self {
        Self {
            node_name: config.node.name.clone(),
            wanted: watch::Sender::new(list.clone()),
            applied: Mutex::new(list),
            rejection: Mutex::default(),
            labels: NodeLabels::new(config, pod_node),
            states: Mutex::default(),
            space_used_by_folders: Mutex::default(),
        }
    }

    /// Replaces the list of entries that the node must have. The entries that stay the same are not
    /// interrupted.
    pub fn set_wanted_list(&self, list: HoldList) {
        *lock(&self.rejection) = None;
        self.wanted.send_replace(list);
    }

    /// Logs why a new list is invalid, and reports that as a problem of this node until a valid
    /// list comes.
    pub fn reject_list(&self, problems: &Problems) {
        let problems = problems.to_string().replace('\n', "; ");
        let message = format!(
            "the node keeps its earlier entries, and no new pod of the agent can start, because \
             the configuration is invalid: {problems}"
        );
        tracing::error!("{message}");
        *lock(&self.rejection) = Some(message);
    }

    /// Returns whether the applied list comes from the configuration file whose hash is
    /// `file_hash`, in hexadecimal.
    #[must_use]
    pub fn has_applied_config(&self, file_hash: &str) -> bool {
        let applied = lock(&self.applied).file_hash;
        applied.is_some_and(|hash| hash.to_hex().as_str() == file_hash)
    }

    /// Returns the entries of the applied list.
    pub(super) fn entries(&self) -> Arc<[HoldEntry]> {
        lock(&self.applied).entries.clone()
    }

    /// Returns an entry's position in the applied list, which is its place in the queue.
    pub(super) fn position_of(&self, name: &str) -> usize {
        let position = self.entries().iter().position(|entry| entry.name == name);
        position.unwrap_or(ENTRIES_MAX)
    }

    pub(super) fn entry_state(&self, name: &str) -> Option<EntryState> {
        lock(&self.states).get(name).cloned()
    }

    /// Marks `list` as applied. The caller must have cleared the states of the entries that `list`
    /// changes.
    pub(super) fn set_applied(&self, list: HoldList) {
        *lock(&self.applied) = list;
    }

    /// Replaces the state of an entry. An entry has no state while it does not select this node.
    pub(super) fn set_entry_state(&self, name: &str, state: Option<EntryState>) {
        let mut states = lock(&self.states);
        states.remove(name);
        if let Some(state) = state {
            states.insert(name.to_owned(), state);
        }
    }

    /// Returns this node's state for each query, which comes from a member or from this node
    /// itself.
    pub async fn report(&self, queries: &[HoldQuery]) -> HoldReport {
        let mut states = Vec::new();
        for query in queries.iter().take(ENTRIES_MAX) {
            states.push(self.state(query).await);
        }
        HoldReport {
            name: self.node_name.clone(),
            states,
        }
    }

    /// Has this node tell other members its states and whether it has certain labels.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |status, _, ReportHold(queries)| async move {
            status.report(&queries).await
        });
        answerers.register(self, |status, _, question: FollowSource| async move {
            status.follow_source(&question).await;
        });
        answerers.register(self, |status, _, FindFolder(query)| async move {
            let record = &status.offer(&query)?.record;
            Some(OfferSummary {
                version: record.commit.clone()?,
                file_count: record.files.len(),
            })
        });
        answerers.register_series(self, |status, ListFolder(query), answers| async move {
            if let Some(offer) = status.offer(&query) {
                offer.list(answers).await;
            }
        });
        answerers.register_series(self, |status, ReadSmallFiles(query), answers| async move {
            if let Some(offer) = status.offer(&query) {
                offer.send_small_files(answers).await;
            }
        });
        answerers.register(self, |status, _, MatchLabels(selector)| async move {
            let selector: LabelSelector = selector.parse().ok()?;
            status.labels.is_node_selected(&selector).await.ok()
        });
    }

    fn offer(&self, query: &OfferQuery) -> Option<Arc<Offer>> {
        let states = lock(&self.states);
        let current = states
            .values()
            .filter(|state| state.is_ready && !state.may_be_outdated);
        let mut offers = current.filter_map(|state| state.offer.clone());
        offers.find(|offer| offer.matches(query))
    }

    async fn follow_source(&self, question: &FollowSource) {
        let told_at = Instant::now();
        let entries = self.entries();
        let Some(entry) = entries
            .iter()
            .find(|entry| entry_id(entry) == question.entry_id)
        else {
            return;
        };
        if let Some(progress) = self
            .entry_state(&entry.name)
            .and_then(|state| state.progress)
        {
            progress.update(|report| {
                let own = report.supersedable_version.as_ref();
                report.is_superseded |= own.is_some_and(|own| *own != question.version);
            });
        }
        while let Some(state) = self.entry_state(&entry.name)
            && state.is_behind(&question.version, told_at)
        {
            if state.progress.is_none() {
                state.wake.notify_one();
            }
            sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Returns this node's state for one entry. The query carries the entry's selector, because
    /// this node's list may not have the entry yet.
    async fn state(&self, query: &HoldQuery) -> HoldState {
        let entries = self.entries();
        let entry = entries
            .iter()
            .find(|entry| entry_id(entry) == query.entry_id);
        let reported =
            entry.and_then(|entry| Some(lock(&self.states).get(&entry.name)?.report(query)));
        let nodes = query.node_selector.parse::<HoldNodes>();
        let is_selected = match &nodes {
            Ok(nodes) => self.labels.is_eligible(nodes).await,
            Err(error) => Err(error.clone()),
        };
        let is_by_number = nodes.is_ok_and(|nodes| nodes.count.is_some());
        match (is_selected, reported) {
            (Ok(false), _) => HoldState::Unselected,
            (_, Some(reported)) => reported,
            (Err(error), None) => HoldState::Failed(error.chars().take(REASON_CHARS_MAX).collect()),
            (Ok(true), None) if entry.is_some() && is_by_number => HoldState::Spare,
            // The entry is in this node's list, but work on it has not begun yet.
            (Ok(true), None) if entry.is_some() => HoldState::Working {
                done: 0,
                bytes: 0,
                bytes_per_second: 0,
            },
            (Ok(true), None) => HoldState::EntryNotConfigured,
        }
    }

    /// Returns one message with the problems of this node's entries and the rejection of a list, if
    /// there are any.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let states = lock(&self.states);
        let mut problems = states
            .iter()
            .filter_map(|(name, state)| Some((name, state.problem.as_ref()?)));
        // Only the first reason is given, because `darter hold` lists them all.
        let first = problems
            .next()
            .map(|(name, problem)| format!("{name}: {problem}"));
        let others = Vec::from_iter(problems.map(|(name, _)| name));
        let others = (!others.is_empty()).then(|| {
            format!(
                "there are also problems with {}: run `darter hold` for the reasons",
                abbreviated_list(others)
            )
        });
        let problems = first.into_iter().chain(others);
        let problems = lock(&self.rejection).clone().into_iter().chain(problems);
        let text = Vec::from_iter(problems).join("; ");
        (!text.is_empty()).then_some(text)
    }

    /// Returns the disk space that this node's held folders took when old revisions were last
    /// checked for deletion.
    pub fn space_used_by_folders(&self) -> FolderSpace {
        lock(&self.space_used_by_folders).clone()
    }

    /// Sets the disk space that this node's held folders take, and returns the earlier value.
    pub(super) fn replace_folder_space(&self, space: FolderSpace) -> FolderSpace {
        std::mem::replace(&mut lock(&self.space_used_by_folders), space)
    }

    /// Sets the gauges of the entries and their held folders.
    pub fn update_gauges(&self, metrics: &Metrics) {
        let to_gauge_value = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let space = self.space_used_by_folders();
        metrics.hold_folder_bytes.set(to_gauge_value(space.bytes));
        metrics
            .hold_old_revision_bytes
            .set(to_gauge_value(space.old_bytes));
        let states = lock(&self.states);
        metrics.set_hold_gauges(states.iter().map(|(name, state)| {
            let ProgressReport {
                received_bytes,
                total_bytes,
                ..
            } = state.progress_report();
            let missing_bytes = total_bytes.saturating_sub(received_bytes);
            let is_ready = state.is_ready && !state.may_be_outdated;
            (name.as_str(), is_ready, missing_bytes)
        }));
    }
}
