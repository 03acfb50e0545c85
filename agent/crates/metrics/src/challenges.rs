//! Records the requests for which a registry has demanded credentials, for `darter why`.
//!
//! Such a demand, a *challenge*, is a normal step of a pull. So it does not count as a miss, which
//! is a request that has failed or bypassed the swarm. But a client without credentials simply
//! gives up, and the challenge is then the only trace of its pull. A challenge counts as *answered*
//! once the registry has accepted a later request for the same image. If the challenge names no
//! image, any image counts.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;

/// The most challenges to remember. Beyond this the oldest is dropped. The limit is needed because
/// clients can ask for any number of image names.
const CHALLENGES_MAX: usize = 128;

/// How long a challenge that names no image is listed as unanswered. It must expire, because it
/// need not stand for a failed pull: a successful `docker login` leaves such a challenge too. The
/// challenge of a pull that keeps failing stays listed, because a kubelet repeats that pull every
/// five minutes.
const NO_IMAGE_TTL: Duration = Duration::from_secs(15 * 60);

/// The latest challenge for one image.
#[derive(Clone, Debug)]
pub struct Challenge {
    /// The registry or its token service.
    pub host: String,
    /// The image, with its host. It is empty if the request names none, as with the request for
    /// `/v2/` that begins a pull by docker.
    pub image_name: String,
    /// The time of the request.
    pub at: SystemTime,
    /// Whether the host has accepted a request for any image since the challenge.
    is_answered_for_host: bool,
    /// Whether the host has accepted a request for this image since the challenge. If the challenge
    /// names no image, a request for any image counts.
    is_answered: bool,
}

impl Challenge {
    fn has_expired(&self) -> bool {
        self.image_name.is_empty() && self.at.elapsed().is_ok_and(|age| age > NO_IMAGE_TTL)
    }
}

/// The last `CHALLENGES_MAX` challenges, oldest first.
#[derive(Debug, Default)]
pub struct ChallengeLog(Mutex<VecDeque<Challenge>>);

impl ChallengeLog {
    /// Records that `host` has demanded credentials. `image_name` is empty if the request names no
    /// image.
    pub fn record(&self, host: &str, image_name: &str) {
        let mut challenges = lock(&self.0);
        challenges.retain(|known| known.host != host || known.image_name != image_name);
        if challenges.len() >= CHALLENGES_MAX {
            challenges.pop_front();
        }
        challenges.push_back(Challenge {
            host: host.to_owned(),
            image_name: image_name.to_owned(),
            at: SystemTime::now(),
            is_answered_for_host: false,
            is_answered: false,
        });
    }

    /// Records that `host` has served a request for an image, or has responded to it with 404.
    /// Either shows that the client has got past the challenge.
    pub fn record_accepted(&self, host: &str, image_name: &str) {
        let mut challenges = lock(&self.0);
        for challenge in challenges.iter_mut().filter(|known| known.host == host) {
            challenge.is_answered_for_host = true;
            challenge.is_answered |=
                challenge.image_name.is_empty() || challenge.image_name == image_name;
        }
    }

    /// Forgets the challenge of `host` that names no image. The connection test of
    /// `darter node configure` causes such a challenge, which is no sign of a failed pull.
    pub fn forget_challenge_without_image(&self, host: &str) {
        lock(&self.0).retain(|known| known.host != host || !known.image_name.is_empty());
    }

    /// Returns the challenges that are neither answered nor expired, newest first.
    #[must_use]
    pub fn unanswered(&self) -> Vec<Challenge> {
        let challenges = lock(&self.0);
        let unanswered = challenges
            .iter()
            .filter(|known| !known.is_answered && !known.has_expired());
        unanswered.rev().cloned().collect()
    }

    /// Returns the host of the latest challenge, unless the challenge has expired or that host has
    /// since accepted a request for any image.
    pub(super) fn last_host_demanding_credentials(&self) -> Option<String> {
        let challenges = lock(&self.0);
        let last = challenges
            .back()
            .filter(|last| !last.is_answered_for_host && !last.has_expired())?;
        Some(last.host.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unanswered_images(log: &ChallengeLog) -> Vec<String> {
        let challenges = log.unanswered().into_iter();
        challenges.map(|challenge| challenge.image_name).collect()
    }

    #[test]
    fn only_a_challenge_without_an_image_expires() {
        let log = ChallengeLog::default();
        for image_name in ["r/a:1", ""] {
            log.record("r", image_name);
        }
        for challenge in lock(&log.0).iter_mut() {
            challenge.at -= 2 * NO_IMAGE_TTL;
        }
        assert_eq!(unanswered_images(&log), ["r/a:1"]);
        assert_eq!(log.last_host_demanding_credentials(), None);
    }

    #[test]
    fn the_pull_of_another_image_does_not_answer_a_challenge() {
        let log = ChallengeLog::default();
        for image_name in ["", "r/a:1", "r/b:1"] {
            log.record("r", image_name);
        }
        assert_eq!(log.last_host_demanding_credentials().as_deref(), Some("r"));
        log.record_accepted("r", "r/a:1");
        assert_eq!(unanswered_images(&log), ["r/b:1"]);
        assert_eq!(log.last_host_demanding_credentials(), None);

        for number in 0..2 * CHALLENGES_MAX {
            log.record("r", &number.to_string());
        }
        assert_eq!(log.unanswered().len(), CHALLENGES_MAX);
    }
}
