//! When a pull is over, and how long its clients are let wait before that.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use darter_store::{Outcome, Progress};
use darter_swarm::times;
use tokio::sync::watch;

use super::{Driver, PullError};
use crate::pull::account::Reason;

/// With the registry failing and no peer delivering for this long the clients are told.
const STALLED_PATIENCE: Duration = Duration::from_secs(60);

/// Requests that the registry answers wrongly, or not at all, before a pull that has no byte yet, and nobody to get one
/// from, leaves its clients to the registry: they get its own answer, before any headers of the agent's were sent.
pub(super) const TROUBLES_MAX: u32 = 3;

/// How a pull gets on.
pub(super) struct Standing {
    /// The repository for which it was begun, and that with its registry; none until a client asks.
    pub(super) begun_for: Option<[String; 2]>,
    /// Why the registry is asked although others may have the blob.
    pub(super) reason: Option<Reason>,
    /// This node isolates itself: nobody is asked, and whoever comes is welcome.
    pub(super) isolated: bool,
    pub(super) began: Instant,
    /// The pieces that were held when it last got on, and when that was.
    held: u32,
    held_since: Instant,
    /// What had rotted on the disk when it began.
    lost_before: Option<u64>,
    /// Failures of the registry since the last piece, and the last one.
    pub(super) troubles: u32,
    pub(super) last_trouble: String,
    /// Since when the registry has wanted nothing but to be left alone.
    pub(super) limited_since: Option<Instant>,
}

impl Standing {
    pub(super) fn new(begun_for: Option<[String; 2]>, held: u32, now: Instant) -> Self {
        Self {
            begun_for,
            reason: None,
            isolated: false,
            began: now,
            held,
            held_since: now,
            lost_before: None,
            troubles: 0,
            last_trouble: "nobody has the blob".to_owned(),
            limited_since: None,
        }
    }

    /// The repository, for people.
    pub(super) fn what(&self) -> String {
        self.begun_for.as_ref().map_or_else(
            || "for no client yet".to_owned(),
            |[repository, _]| repository.clone(),
        )
    }

    /// The registry is asked for this reason. Of several the last in their order is said.
    pub(super) fn because(&mut self, reason: Reason) {
        self.reason = self.reason.max(Some(reason));
    }

    /// Notes what is held. While the registry `works` on its answer, or nothing is to be done, it counts as getting on.
    fn note(&mut self, held: u32, works: bool, idle: bool, now: Instant) {
        if held != self.held {
            (
                self.held,
                self.held_since,
                self.troubles,
                self.limited_since,
            ) = (held, now, 0, None);
        } else if works && now < self.began + times::WORK_MAX || idle {
            self.held_since = now;
        }
    }

    /// The clients are told that nobody gives the blob.
    fn unavailable(&self) -> PullError {
        PullError::Unavailable {
            reason: self.last_trouble.clone(),
        }
    }
}

impl Driver {
    /// Whether the pull is over.
    pub(super) fn outcome(
        &mut self,
        state: &mut watch::Receiver<Progress>,
    ) -> Option<Result<(), PullError>> {
        let now = Instant::now();
        let Progress { outcome, lost, .. } = *state.borrow_and_update();
        // What rotted before this pull began is simply missing.
        let lost = lost - *self.standing.lost_before.get_or_insert(lost);
        match outcome {
            Outcome::Poisoned => return Some(Err(PullError::Poisoned)),
            Outcome::Complete => {
                // Everybody is told what is here before the loop ends.
                self.perform();
                return Some(Ok(()));
            }
            Outcome::Gone => {
                return Some(Err(PullError::Store {
                    reason: "the blob was removed from the cache".to_owned(),
                }));
            }
            Outcome::Incomplete => {}
        }
        if lost > 0 {
            return Some(Err(PullError::Store {
                reason: "a piece has rotted on the disk".to_owned(),
            }));
        }
        if self.events.is_empty() && self.readers.end().is_some_and(|end| now >= end) {
            return Some(Err(PullError::Resting));
        }
        let held = self.pull.task.have().count();
        let (works, idle) = (
            self.pull.task.registry_works(now),
            self.pull.task.is_satisfied(),
        );
        self.standing.note(held, works, idle, now);
        let stalled = now.saturating_duration_since(self.standing.held_since);
        // With every piece here it is only the digest of the whole that takes its time.
        if self.pull.task.is_complete() {
            return None;
        }
        let hopeless =
            held == 0 && self.sessions.is_empty() && !self.flight.given.load(Ordering::Acquire);
        // Peers may deliver, and clients come with other credentials. Not all who wait can go on from where they are cut, so they wait
        // longer where they have more to lose: as long as it has taken to get what they have.
        let took = self
            .standing
            .held_since
            .saturating_duration_since(self.standing.began);
        if self.pull.task.origin_refused()
            && (hopeless || stalled >= took.clamp(times::TIMEOUT, STALLED_PATIENCE))
        {
            return Some(Err(if self.origins.is_empty() {
                self.standing.unavailable()
            } else {
                PullError::Refused
            }));
        }
        // Neighbours may have the blob even if the registry has trouble.
        let troubled = held == 0
            && self.standing.troubles >= TROUBLES_MAX
            && (hopeless || stalled >= times::STALE);
        // Who limits the rate for so long says it to the client itself, who waits longer if he has more to lose.
        let patience = took.clamp(times::STALE * 2, STALLED_PATIENCE);
        let limited = self
            .standing
            .limited_since
            .is_some_and(|since| now >= since + patience);
        if troubled || limited || stalled >= STALLED_PATIENCE {
            return Some(Err(self.standing.unavailable()));
        }
        None
    }

    /// When the loop is to go on if nothing happens before.
    pub(super) fn wake(&mut self) -> Instant {
        let now = Instant::now();
        let own = [
            self.readers.end(),
            Some(self.standing.held_since + times::TIMEOUT),
        ];
        let own = own.into_iter().flatten().filter(|at| *at > now).min();
        let core = self.pull.task.poll_timeout(now);
        own.map_or(core, |own| own.min(core))
    }
}
