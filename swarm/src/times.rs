//! The shared timeouts and intervals of the swarm. They form a scale on which each step is at least
//! 1.5 times the previous one, and each rule picks the step that fits it.
//!
//! These are the values for an idle cluster. Whether a member is silent is measured (`liveness`),
//! and the deadlines for members grow with that measurement.

use std::time::Duration;

/// When n members poll a home, for example for a lease, each waits at least n times this long
/// between two requests. Together they then send that home at most a thousand requests a second.
pub const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(1);

/// The minimum delay before a request or notification is repeated.
pub const REPEAT_DELAY_MIN: Duration = Duration::from_millis(25);

/// The interval at which a node checks for silent members.
pub const PULSE: Duration = Duration::from_millis(100);

/// How long it takes to find out that a member is silent.
pub const SILENCE: Duration = Duration::from_millis(500);

/// The initial backoff after a member fails. It doubles with each consecutive failure. It is
/// unrelated to the pauses that upstreams ask for. Other rules use it wherever they need about a
/// second.
pub const BACKOFF: Duration = Duration::from_secs(1);

/// A member that is silent for this long has stalled or died. All work in progress with it is
/// abandoned.
pub const GONE: Duration = Duration::from_secs(2);

/// The timeout of a request to a member, which applies even if signs of life keep arriving. For a
/// piece, its transfer time is added.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// How long a single observation stays valid, such as a measured download rate, or one member's
/// report of an upstream's pause.
pub const STALE: Duration = Duration::from_secs(10);

/// How long a member's repeated failures or slowness are remembered. It is also the longest backoff
/// before a member that has failed is tried again.
pub const FORGET_AFTER: Duration = Duration::from_secs(30);

/// The upper limit on the backoffs that may last minutes, such as an upstream's pause that a home
/// passes on to other members, or one period for which a node stays isolated.
pub const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// How long a registry may take to start a response. Registries that first fetch a large layer from
/// elsewhere take minutes.
pub const LONGEST_WAIT: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_duration_exceeds_the_previous_by_at_least_half() {
        let times = [
            POLL_INTERVAL_PER_MEMBER,
            REPEAT_DELAY_MIN,
            PULSE,
            SILENCE,
            BACKOFF,
            GONE,
            TIMEOUT,
            STALE,
            FORGET_AFTER,
            BACKOFF_MAX,
            LONGEST_WAIT,
        ];
        assert!(
            times.windows(2).all(|pair| pair[1] >= pair[0] * 3 / 2),
            "{times:?}"
        );
    }
}
