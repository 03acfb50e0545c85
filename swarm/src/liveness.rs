//! Decides which members are silent: once for a pair of nodes, whatever the two have to do with
//! each other.
//!
//! Any packet is a sign of life. A node that waits for a member and hears nothing sends it a
//! *probe*, and the member is *silent* if that goes unanswered. So a node that waits for nobody
//! sends nothing, and a long wait costs about one probe a second.
//!
//! The timeout follows the measured answers, as QUIC's does (RFC 9002, 6.2), and this node's own
//! delay in being scheduled, as in Lifeguard (arXiv:1707.00788). Probes become rarer as it grows.

mod herd;
mod own_stall;
mod timeout;
mod unresponsive;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::NodeId;

pub(crate) use self::herd::HerdLateness;
pub use self::herd::herd_time;
pub(crate) use self::own_stall::OwnStallDetector;
pub(crate) use self::timeout::{AdaptiveTimeout, TIMEOUT_MIN};
pub(crate) use self::unresponsive::UnresponsiveMembers;
use crate::node::view::NodeView;
use crate::times;

/// A member gets a probe once it has sent nothing for one timeout. That doubles with each probe, up
/// to this many timeouts, which on an idle network still finds a dead member within two seconds.
const PROBE_INTERVAL_TIMEOUTS_MAX: u32 = 6;

/// The round trips that a request may need: a handshake, the request, and one loss.
const ROUND_TRIPS_PER_REQUEST: u32 = 4;

/// The members that this node waits for, or has waited for lately.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    members: BTreeMap<NodeId, WatchedMember>,
    own_lag: AdaptiveTimeout,
    herd_lateness: HerdLateness,
    /// The least timeout of any member, as of the last pulse.
    common_timeout: Duration,
}

#[derive(Debug)]
struct WatchedMember {
    packet_count: u64,
    heard_at: Instant,
    /// The last packet, probe or start of a wait.
    quiet_since: Instant,
    /// The probes since the member last sent a packet of its own accord.
    probe_count: u32,
    /// When the oldest unanswered probe was sent, plus the time for which this node did not run.
    probed_at: Option<Instant>,
    timeout: AdaptiveTimeout,
    awaited_at: Instant,
    is_awaited: bool,
}

/// What a pulse has found.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) to_probe: Vec<NodeId>,
    /// The awaited members that have not answered a probe in time.
    pub(crate) silent: BTreeSet<NodeId>,
    /// Whether a probe has been answered.
    pub(crate) has_answer: bool,
}

impl Liveness {
    /// The time to add to a fixed deadline. It is zero unless this node or its network is
    /// overloaded.
    pub(crate) fn slack(&self) -> Duration {
        self.common_timeout.saturating_sub(TIMEOUT_MIN) * ROUND_TRIPS_PER_REQUEST
    }

    /// Checks the `awaited` members. `homes` are those of the node's pulls, and `lateness` is how
    /// long after its deadline this pulse runs.
    pub(crate) fn pulse(
        &mut self,
        awaited: &BTreeSet<NodeId>,
        homes: &BTreeSet<NodeId>,
        lateness: Duration,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> Findings {
        let lag = self
            .herd_lateness
            .estimate(lateness, node_view.member_count());
        // A packet waits for the scheduler of each of the two nodes.
        self.own_lag.record_delay(lag * 2, now);
        for member in awaited {
            self.members
                .entry(*member)
                .or_insert_with(|| WatchedMember::new(now));
        }
        let mut findings = Findings::default();
        self.members.retain(|id, member| {
            let is_awaited = awaited.contains(id);
            // A late answer counts even if nobody waits for it any more.
            let was_probed = member.probed_at.is_some();
            if is_awaited || was_probed {
                member.observe(node_view.packets_received_from(*id), lateness, now);
            }
            findings.has_answer |= was_probed && member.probed_at.is_none();
            member.set_awaited(is_awaited, now);
            now < member.awaited_at + times::FORGET_AFTER
        });
        self.common_timeout = self.own_lag.at(now).max(self.timeout_of_many(now));

        let herd_time = herd_time(node_view.member_count());
        for (id, member) in &mut self.members {
            if !member.is_awaited {
                continue;
            }
            // Only an answer can show that a slow member has recovered.
            let mut timeout = member.timeout.at(member.heard_at).max(self.common_timeout);
            // A member without a connection may be a home of others.
            if member.packet_count == 0 || homes.contains(id) {
                timeout += herd_time;
            }
            if member.probed_at.is_some_and(|at| now >= at + timeout) {
                findings.silent.insert(*id);
            }
            if member.take_due_probe(self.common_timeout, now) {
                findings.to_probe.push(*id);
            }
        }
        findings
    }

    /// A few slow members extend only their own timeouts. If more than a quarter are slow, and at
    /// least two, the fault is probably at this end.
    fn timeout_of_many(&self, now: Instant) -> Duration {
        let timeouts = self.members.values().map(|member| member.timeout.at(now));
        let mut timeouts = Vec::from_iter(timeouts);
        timeouts.sort_unstable();
        let few = (timeouts.len() / 4).max(1);
        timeouts.into_iter().nth_back(few).unwrap_or_default()
    }
}

impl WatchedMember {
    fn new(now: Instant) -> Self {
        Self {
            packet_count: 0,
            heard_at: now,
            quiet_since: now,
            probe_count: 0,
            probed_at: None,
            timeout: AdaptiveTimeout::default(),
            awaited_at: now,
            is_awaited: false,
        }
    }

    fn observe(&mut self, packet_count: u64, lateness: Duration, now: Instant) {
        // The count falls when a connection closes.
        let has_sent = packet_count > std::mem::replace(&mut self.packet_count, packet_count);
        if !has_sent {
            // The answer may be waiting unread.
            self.probed_at = self.probed_at.map(|at| at + lateness);
            return;
        }
        self.heard_at = now;
        self.quiet_since = now;
        match self.probed_at.take() {
            Some(at) => {
                // The answer came at some time since the last pulse.
                let delay = now.saturating_duration_since(at + lateness + times::PULSE / 2);
                self.timeout.record_delay(delay, now);
            }
            None => self.probe_count = 0,
        }
    }

    fn set_awaited(&mut self, is_awaited: bool, now: Instant) {
        if is_awaited && !self.is_awaited && self.probed_at.is_none() {
            self.quiet_since = now;
            self.probe_count = 0;
        }
        if is_awaited {
            self.awaited_at = now;
        }
        self.is_awaited = is_awaited;
    }

    fn take_due_probe(&mut self, common_timeout: Duration, now: Instant) -> bool {
        let timeouts = 2_u32.saturating_pow(self.probe_count);
        let interval = common_timeout * timeouts.min(PROBE_INTERVAL_TIMEOUTS_MAX);
        if now < self.quiet_since + interval {
            return false;
        }
        self.quiet_since = now;
        self.probe_count += 1;
        self.probed_at.get_or_insert(now);
        true
    }
}

#[cfg(test)]
mod tests;
