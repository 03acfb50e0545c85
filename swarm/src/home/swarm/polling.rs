//! Spaces the calls of the members that wait.
//!
//! Pieces reach a waiting member through its neighbours. Its calls only give the home somebody to
//! hand a lease or an import to, and any member of the zone will do for that. So the home wants a
//! steady trickle of calls from each zone, however many members wait there.

use std::time::{Duration, Instant};

use darter_tracker::NodeId;
use rand::{Rng, RngExt as _};

use super::Swarm;
use crate::times;

/// The average time between two calls from a zone, once its members have pulled for a while.
const CALL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Leases and neighbours change most at the start, so until then the interval is this fraction of
/// the caller's time in the swarm.
const AGE_DIVISOR: u32 = 16;

impl Swarm {
    /// Returns when `caller`, which has got neither a lease nor a holder, should call again.
    pub(super) fn next_call_delay(
        &mut self,
        caller: NodeId,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Duration {
        let Some(member) = self.members.get(&caller) else {
            return times::REPEAT_DELAY_MIN;
        };
        let age = now.saturating_duration_since(member.registered_at.unwrap_or(now));
        let interval =
            (age / AGE_DIVISOR).clamp(times::POLL_INTERVAL_PER_MEMBER, CALL_INTERVAL_MAX);
        // Beyond this many, the delay is at its limit anyway.
        let counted_max = (times::TIMEOUT.as_nanos() / interval.as_nanos()) as usize;
        let zone = self.zones.members(member.zone);
        let pullers = zone
            .filter_map(|node| self.members.get(&node))
            .filter(|member| member.is_pulling(now))
            .take(counted_max);
        let delay_max =
            (interval * 2 * pullers.count() as u32 + self.leases.slack).min(times::TIMEOUT);
        // Members that have started together must not call together.
        let delay = delay_max
            .mul_f64(rng.random())
            .max(interval * 2)
            .max(times::REPEAT_DELAY_MIN);
        if let Some(member) = self.members.get_mut(&caller) {
            member.retry_after = delay;
        }
        delay
    }
}
