//! The few times by which the swarm judges and waits.
//!
//! Each is at least half as long again as the one before. So a sign of life is sent before silence is judged, whoever is silent is
//! left before it counts as gone, and a pause is over before what caused it is forgotten. Rules use these and have no times of their
//! own, unless something outside the swarm dictates one.

use std::time::Duration;

/// The time between two questions grows by this for each member, so all together ask at most a thousand times a second.
pub const PER_MEMBER: Duration = Duration::from_millis(1);

/// Nobody is asked or told again sooner.
pub const MOMENT: Duration = Duration::from_millis(25);

/// How often a node looks who is silent, and asks its home for more.
pub const PULSE: Duration = Duration::from_millis(100);

/// Whoever keeps others waiting says this often that it is at work.
pub const SIGN_OF_LIFE: Duration = Duration::from_millis(300);

/// Whoever owes something and has given no sign of life for this long, not even an acknowledgement, is silent: others are asked. How
/// long a piece takes says nothing: on a link of 20 Mb/s that carries four of them it is a second and more.
pub const SILENCE: Duration = Duration::from_millis(500);

/// How long somebody is left alone who has failed. It doubles with each failure in a row.
pub const PAUSE: Duration = Duration::from_secs(1);

/// Whoever was silent for this long is gone: it stood still, or is dead, and nothing that was begun with it counts.
pub const GONE: Duration = Duration::from_secs(2);

/// What takes longer has failed, though signs of life come. For a piece, the time that its bytes take comes on top.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// What was learnt of somebody once, or heard from one member alone, counts for this long.
pub const STALE: Duration = Duration::from_secs(10);

/// How long a member remembers who failed or was slow more than once, and the longest pause between members.
pub const MEMORY: Duration = Duration::from_secs(30);

/// The longest pause of all, whoever asks for it.
pub const PAUSE_MAX: Duration = Duration::from_secs(300);

/// How long a registry may work on an answer. Those that fetch a large layer from elsewhere before they say anything take minutes.
pub const WORK_MAX: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_at_least_half_as_long_again_as_the_one_before() {
        let times = [
            PER_MEMBER,
            MOMENT,
            PULSE,
            SIGN_OF_LIFE,
            SILENCE,
            PAUSE,
            GONE,
            TIMEOUT,
            STALE,
            MEMORY,
            PAUSE_MAX,
            WORK_MAX,
        ];
        assert!(
            times.windows(2).all(|pair| pair[1] >= pair[0] * 3 / 2),
            "{times:?}"
        );
    }
}
