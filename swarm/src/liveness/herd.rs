//! In a rollout, all members may dial and call one home at once. It then answers later than this
//! node would.

use std::time::Duration;

const TIME_PER_MEMBER: Duration = Duration::from_millis(8);
const SIZE_MIN: usize = 20;
const TIME_MAX: Duration = Duration::from_millis(1500);

/// The members that a starved home serves each time that it is scheduled.
const MEMBERS_PER_TURN: usize = 24;
const TURNS_MAX: usize = 8;

/// How much longer a member may need if all others contact it.
#[must_use]
pub fn herd_time(member_count: usize) -> Duration {
    (TIME_PER_MEMBER * member_count.saturating_sub(SIZE_MIN) as u32).min(TIME_MAX)
}

/// Estimates how late a member is that all others contact, from this node's own lateness.
#[derive(Debug, Default)]
pub(crate) struct HerdLateness {
    previous: Duration,
}

impl HerdLateness {
    /// Only lateness that lasts shows a shortage of CPU time, so a single hiccup counts as it is.
    pub(crate) fn estimate(&mut self, own_lateness: Duration, member_count: usize) -> Duration {
        let lasting = std::mem::replace(&mut self.previous, own_lateness).min(own_lateness);
        let turn_count = (member_count / MEMBERS_PER_TURN).min(TURNS_MAX) as u32;
        own_lateness.max(lasting * turn_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_lateness_grows_with_the_cluster() {
        let estimates = |member_count| {
            let mut herd = HerdLateness::default();
            [1, 100, 1, 50, 100]
                .map(|ms| herd.estimate(Duration::from_millis(ms), member_count))
                .map(|estimate| estimate.as_millis())
        };
        assert_eq!(estimates(10), [1, 100, 1, 50, 100]);
        assert_eq!(estimates(200), [1, 100, 8, 50, 400]);
    }
}
