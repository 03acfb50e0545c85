//! Slows SWIM down while this member or its network is overloaded, as Lifeguard's local health
//! multiplier does (arXiv:1707.00788). A starved cluster then neither declares its members dead nor
//! gossips more.
//!
//! The evidence is late timers and late answers. Missing answers are none, because dead members
//! would then hide each other.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use foca::{Message, ProbeNumber};

use super::identity::SwimIdentity;
use crate::liveness::{AdaptiveTimeout, HerdLateness, TIMEOUT_MIN};

/// Lifeguard's limit.
const MULTIPLIER_MAX: f64 = 8.0;

/// Limit on the pings whose answers are still timed.
const PINGS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct LocalHealth {
    timeout: AdaptiveTimeout,
    herd_lateness: HerdLateness,
    pings: VecDeque<(ProbeNumber, Instant)>,
}

impl LocalHealth {
    /// Returns what `delay` on an idle cluster should be now.
    pub(super) fn stretch(&self, delay: Duration, now: Instant) -> Duration {
        let multiplier = self.timeout.at(now).div_duration_f64(TIMEOUT_MIN);
        delay.mul_f64(multiplier.min(MULTIPLIER_MAX))
    }

    pub(super) fn record_lateness(
        &mut self,
        lateness: Duration,
        member_count: usize,
        now: Instant,
    ) {
        let delay = self.herd_lateness.estimate(lateness, member_count);
        self.timeout.record_delay(delay, now);
    }

    pub(super) fn record_sent(&mut self, message: &Message<SwimIdentity>, now: Instant) {
        if let Message::Ping(number) = message {
            self.pings.push_front((*number, now));
            self.pings.truncate(PINGS_MAX);
        }
    }

    pub(super) fn record_received(&mut self, message: &Message<SwimIdentity>, now: Instant) {
        if let Message::Ack(number) = message
            && let Some(index) = self.pings.iter().position(|(sent, _)| sent == number)
            && let Some((_, sent_at)) = self.pings.remove(index)
        {
            let round_trip = now.saturating_duration_since(sent_at);
            self.timeout.record_delay(round_trip, now);
        }
    }
}
