//! A node: its pulls, its uploads and its work as a home. Agents and the simulator run this type.
//!
//! The caller transports messages and bytes, and supplies the time and a [`NodeView`]:
//!
//! ```text
//! loop {
//!     event -> node.handle_*(.., node_view, now);
//!     while let Some(output) = node.poll_output(node_view) { carry out }
//!     sleep until node.next_deadline()
//! }
//! ```
//!
//! A *pulse* is the node's periodic tick, every [`times::PULSE`] while it has work. It checks for
//! silent members and runs the timers that need no exact deadline.
//!
//! - `pulls` starts and ends pulls, and turns their actions into outputs.
//! - `transient` withdraws a pull from the swarm if the disk is too slow to keep its pieces.
//! - `upstreams` shares the runs at each upstream between the pulls.
//! - `download` handles sessions, turns and pieces from peers, and `upload` serves peers.
//! - `requests` tracks this node's calls to homes, and its requests to open a session.
//!   `unanswered_request` has the state of one such request.
//! - `home` answers the calls of other members, and `home_role` has the state for that.
//! - `dispatch` passes each message to its handler, for a caller without streams between members,
//!   such as the simulator.
//! - `search` decides when the home asks all members for holders.
//! - `reachability` tracks which members respond.
//! - `message` lists the messages and outputs, and `view` the state that the caller supplies.

mod dispatch;
mod download;
mod home;
mod home_role;
mod message;
mod pulls;
mod reachability;
mod requests;
mod search;
mod transient;
mod unanswered_request;
mod upload;
mod upstreams;
pub(crate) mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use darter_tracker::{NodeId, TaskId, UpstreamKey};

use self::home_role::HomeRole;
pub use self::message::{NodeMessage, NodeOutput, RequestNumber, SenderFaultIfAny, SessionAnswer};
use self::pulls::ActivePull;
pub use self::pulls::{PullEnding, PullStart};
pub use self::reachability::Reachability;
pub use self::search::{SearchProgress, verification_timeout};
use self::unanswered_request::UnansweredRequest;
use self::upload::UploadTurn;
pub use self::view::{NodeView, StoredBlob};
use crate::concurrency::Concurrency;
use crate::download_rate::DownloadRate;
use crate::download_slots::DownloadSlots;
use crate::liveness::{Liveness, OwnStallDetector};
use crate::task::Downloader;
use crate::times;
use crate::tuning::Tuning;
use crate::upload::{TurnTicket, Uploads};

/// The time between the pulses of a node that has no work. `times::BACKOFF` is used only for its
/// length of one second.
const IDLE_PULSE: Duration = times::BACKOFF;

/// The time between the pulses of a node whose pulls only wait for news from their neighbours.
pub const WAITING_PULSE: Duration = times::SILENCE;

/// A member of the cluster.
#[derive(Debug)]
pub struct Node {
    id: NodeId,
    tuning: Tuning,
    /// This node's work as the home of tasks: the `Home` that answers calls, and state around it,
    /// such as the searches. The method `state_as_home` returns only that `Home`.
    home_role: HomeRole,
    /// The running pulls, in the order in which they started.
    pulls: Vec<ActivePull>,
    /// Each controller sets the number of concurrent runs at one upstream. Credentials that an
    /// upstream has rate-limited have a controller of their own (see the module `upstreams`).
    concurrency_controllers: BTreeMap<UpstreamKey, Concurrency>,
    download_slots: DownloadSlots<TaskId>,
    download_rate: DownloadRate,
    /// Whether each upstream was at least `tuning::FAR_FASTER_FACTOR` times as fast as the peers
    /// when a run last measured that (`task::upstream_trial`), and when that result expires.
    trial_results: BTreeMap<UpstreamKey, (bool, Instant)>,
    /// The peers from which pieces have arrived since the last pulse, each with the pieces' task.
    senders_since_pulse: BTreeSet<(NodeId, TaskId)>,
    uploads: Uploads,
    /// The turns that peers have requested from this node, until their uploads end.
    turns: BTreeMap<TurnTicket, UploadTurn>,
    /// The calls to homes, and the requests to open a session, that await a response.
    requests: BTreeMap<RequestNumber, UnansweredRequest>,
    last_request_number: RequestNumber,
    reachability: Reachability,
    liveness: Liveness,
    /// Detects that this process was frozen or starved of CPU, because a pulse then comes late.
    own_stall_detector: OwnStallDetector,
    next_pulse: Instant,
    /// Whether work has begun since the last pulse.
    has_new_work: bool,
    outputs: VecDeque<NodeOutput>,
}

impl Node {
    /// Creates an idle node. `random_seed` determines the random choices that it makes as a home.
    #[must_use]
    pub fn new(id: NodeId, tuning: Tuning, random_seed: u64, now: Instant) -> Self {
        Self {
            id,
            tuning,
            home_role: HomeRole::new(id, tuning, random_seed),
            pulls: Vec::new(),
            concurrency_controllers: BTreeMap::new(),
            download_slots: DownloadSlots::new(tuning),
            download_rate: DownloadRate::new(now),
            trial_results: BTreeMap::new(),
            senders_since_pulse: BTreeSet::new(),
            uploads: Uploads::new(&tuning),
            turns: BTreeMap::new(),
            requests: BTreeMap::new(),
            last_request_number: RequestNumber(0),
            reachability: Reachability::default(),
            liveness: Liveness::default(),
            own_stall_detector: OwnStallDetector::default(),
            next_pulse: now + IDLE_PULSE,
            has_new_work: false,
            outputs: VecDeque::new(),
        }
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The upload scheduler.
    #[must_use]
    pub fn uploads(&self) -> &Uploads {
        &self.uploads
    }

    /// The members that do not respond, and whether this node is isolated.
    #[must_use]
    pub fn reachability(&self) -> &Reachability {
        &self.reachability
    }

    /// Returns how much longer than on an idle cluster a member may take to respond.
    #[must_use]
    pub fn slack(&self) -> Duration {
        self.liveness.slack()
    }

    /// Returns the next output.
    pub fn poll_output(&mut self, node_view: &dyn NodeView) -> Option<NodeOutput> {
        let output = self.outputs.pop_front()?;
        if let NodeOutput::Send {
            message: NodeMessage::Call(number, _) | NodeMessage::OfferSession(number, _),
            ..
        } = output
        {
            // A call or a request to open a session (`OfferSession`) is leaving. This records how
            // many packets have arrived from its recipient so far, since any further packet shows
            // that the recipient is alive.
            self.record_sent(number, node_view);
        }
        Some(output)
    }

    /// The next deadline for [`Self::handle_timeout`]. It is at most [`WAITING_PULSE`] away while a
    /// pull runs.
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        let pull_deadlines = self.pulls.iter().map(|active| active.wake_at);
        pull_deadlines.fold(self.next_pulse, Instant::min)
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, node_view: &dyn NodeView, now: Instant) {
        if self.next_pulse <= now {
            self.pulse(node_view, now);
        }
        for index in 0..self.pulls.len() {
            if self.pulls[index].wake_at <= now {
                self.with_pull(index, now, |pull| pull.downloader.handle_timeout(now));
            }
        }
    }

    /// Handles a change in the set of members.
    pub fn handle_membership_change(&mut self, node_view: &dyn NodeView, now: Instant) {
        self.state_as_home()
            .set_cluster_size(node_view.member_count());
        self.home_role.searches.handle_membership_change(now);
        let has_several_zones = self.state_as_home().has_several_zones();
        for active in &mut self.pulls {
            active
                .pull
                .downloader
                .set_has_several_zones(has_several_zones);
            // The ranking of a task's homes depends on the members, so it is now out of date.
            active.homes_stale_since.get_or_insert(now);
        }
        // This ranks the homes again for up to `RANKINGS_MAX` pulls. Later pulses do the rest.
        self.refresh_homes(node_view, now);
    }

    /// Runs the periodic checks, and schedules the next pulse.
    fn pulse(&mut self, node_view: &dyn NodeView, now: Instant) {
        let silent = self.find_silent_members(node_view, now);
        self.refresh_homes(node_view, now);
        self.pulse_upstreams(now);
        self.pulse_pulls(&silent, node_view, now);
        self.expire_requests(&silent, node_view, now);
        self.expire_turns(&silent, node_view, now);
        let home_has_work = self.pulse_home(&silent, node_view, now);
        let has_new_work = std::mem::take(&mut self.has_new_work);
        let is_busy = has_new_work
            || home_has_work
            || !self.turns.is_empty()
            || !self.requests.is_empty()
            || self.downloaders().any(Downloader::is_transferring);
        // Each pulse wakes the process, and most agents are idle or waiting most of the time.
        let next_pulse = now
            + match (is_busy, self.pulls.is_empty()) {
                (true, _) => times::PULSE,
                (false, false) => WAITING_PULSE,
                (false, true) => IDLE_PULSE,
            };
        self.next_pulse = next_pulse;
        self.state_as_home().expect_pulse_at(next_pulse);
        self.own_stall_detector.record_wake(now);
        self.own_stall_detector.expect_wake_by(next_pulse);
    }

    /// Probes the members that this node waits for, in any of its roles, and returns the silent
    /// ones.
    fn find_silent_members(&mut self, node_view: &dyn NodeView, now: Instant) -> BTreeSet<NodeId> {
        let mut awaited = self.home_role.home.members_to_watch(now);
        awaited.extend(self.downloaders().flat_map(Downloader::awaited_neighbours));
        awaited.extend(self.requests.values().map(|request| request.to));
        awaited.extend(self.turns.values().filter_map(UploadTurn::awaited_peer));
        // Waiting neighbours send nothing, yet one answer shows that this node is not cut off.
        if self.reachability.isolation.is_in_doubt() {
            awaited.extend(
                self.pulls
                    .iter()
                    .flat_map(|active| active.pull.session_peers()),
            );
        }
        awaited.remove(&self.id);
        let lateness = now.saturating_duration_since(self.next_pulse);
        let homes = self.downloaders().filter_map(Downloader::home).collect();
        let findings = self
            .liveness
            .pulse(&awaited, &homes, lateness, node_view, now);
        self.outputs
            .extend(findings.to_probe.into_iter().map(NodeOutput::Probe));
        if findings.has_answer {
            self.reachability.isolation.record_response();
        }
        findings.silent
    }

    /// Resumes the frequent pulses of a node that was idle.
    fn resume_frequent_pulses(&mut self, now: Instant) {
        self.has_new_work = true;
        self.next_pulse = self.next_pulse.min(now + times::PULSE);
    }

    /// Returns whether a stall of at least `times::GONE` has ended less than `times::GONE` ago.
    /// Peers give up on a node that stalls for that long. In a stall, the process is frozen or
    /// starved of CPU. Any event may be the first after a stall, so this checks the time itself and
    /// does not wait for a pulse.
    fn detect_own_stall(&mut self, now: Instant) -> bool {
        self.own_stall_detector.record_wake(now);
        self.own_stall_detector
            .expect_wake_by(self.next_pulse.max(now + times::PULSE));
        self.own_stall_detector.had_recent_long_stall(now)
    }

    fn send(&mut self, to: NodeId, task: TaskId, message: NodeMessage) {
        self.outputs
            .push_back(NodeOutput::Send { to, task, message });
    }
}

#[cfg(test)]
mod tests;
