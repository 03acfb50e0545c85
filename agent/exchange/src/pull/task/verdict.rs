//! Decides when a pull is over, and how long its clients wait until then.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use darter_store::{BlobProgress, BlobStatus};
use darter_swarm::node::Node;
use darter_swarm::times;

use super::{PullError, PullIo};
use crate::pull::FIRST_BYTES_TIMEOUT;
use crate::pull::account::RegistryReason;

/// Clients get an error after this long without a piece from the registry or a peer.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Failed registry requests after which a pull with no bytes and no offers passes its clients
/// through. They then get the registry's own response, because the agent has sent no headers yet.
pub(super) const FAILURES_MAX: u32 = 3;

/// The progress of a pull.
pub(super) struct PullStatus {
    /// The repository that it was started for, without and with the registry. `None` until a client
    /// joins.
    pub(super) repository_names: Option<[String; 2]>,
    /// The reason the registry is used although peers may have the blob.
    pub(super) reason: Option<RegistryReason>,
    /// An error that ends the pull at once.
    fatal: Option<PullError>,
    pub(super) started_at: Instant,
    held_at_start: u32,
    /// The piece count at the last progress, and the time of that progress.
    held: u32,
    last_progress_at: Instant,
    /// The store's count of corrupt pieces at the start of the pull.
    lost_before: Option<u64>,
    /// The number of registry failures since the last piece, and the last error.
    pub(super) failures: u32,
    pub(super) last_error: String,
    /// The time since which the registry has only asked for backoff.
    pub(super) limited_since: Option<Instant>,
}

impl PullStatus {
    pub(super) fn new(repository_names: Option<[String; 2]>, held: u32, now: Instant) -> Self {
        Self {
            repository_names,
            reason: None,
            fatal: None,
            started_at: now,
            held_at_start: held,
            held,
            last_progress_at: now,
            lost_before: None,
            failures: 0,
            last_error: "no member has the blob".to_owned(),
            limited_since: None,
        }
    }

    /// Returns the readable name of the repository.
    pub(super) fn repository_name(&self) -> String {
        self.repository_names.as_ref().map_or_else(
            || "background pull".to_owned(),
            |[repository, _]| repository.clone(),
        )
    }

    /// Records a reason for using the registry. The highest-ordered reason is reported.
    pub(super) fn record_reason(&mut self, reason: RegistryReason) {
        self.reason = self.reason.max(Some(reason));
    }

    /// Gives up on a registry whose backoff would last until the clients have been sent a status.
    pub(super) fn record_backoff(&mut self, backoff: Duration, now: Instant) {
        let status_at = self.started_at + FIRST_BYTES_TIMEOUT;
        if now < status_at && now + backoff + times::PAUSE > status_at {
            self.failures = self.failures.max(FAILURES_MAX);
        }
    }

    /// Ends the pull with `error`.
    pub(super) fn fail(&mut self, error: PullError) {
        self.fatal.get_or_insert(error);
    }

    /// Records the piece count. Time also counts as progress while the registry is preparing its
    /// response or the pull is `idle`.
    fn record_progress(&mut self, held: u32, registry_busy: bool, idle: bool, now: Instant) {
        if held != self.held {
            (
                self.held,
                self.last_progress_at,
                self.failures,
                self.limited_since,
            ) = (held, now, 0, None);
        } else if registry_busy && now < self.started_at + times::WORK_MAX || idle {
            self.last_progress_at = now;
        }
    }

    /// Returns the error for clients when no source delivers the blob.
    fn unavailable(&self) -> PullError {
        PullError::Unavailable {
            reason: self.last_error.clone(),
        }
    }
}

impl PullIo {
    /// Returns the outcome if the pull is over.
    pub(crate) fn outcome(&mut self, node: &Node, now: Instant) -> Option<Result<(), PullError>> {
        if self.entry.pulls.stopping.is_cancelled() {
            return Some(Err(PullError::Stopping));
        }
        if let Some(error) = self.status.fatal.take() {
            return Some(Err(error));
        }
        let task = &node.pull(&self.id().task)?.task;
        let BlobProgress { outcome, lost } = *self.progress.borrow();
        // Pieces that were corrupt before this pull started are simply missing.
        let lost = lost - *self.status.lost_before.get_or_insert(lost);
        match outcome {
            BlobStatus::Poisoned => return Some(Err(PullError::Poisoned)),
            BlobStatus::Complete => return Some(Ok(())),
            BlobStatus::Gone => {
                return Some(Err(PullError::Store {
                    reason: "the blob was removed from the cache".to_owned(),
                }));
            }
            BlobStatus::Incomplete => {}
        }
        if lost > 0 {
            return Some(Err(PullError::Store {
                reason: "a piece is corrupt on disk".to_owned(),
            }));
        }
        if self.readers.idle_deadline().is_some_and(|end| now >= end) {
            return Some(Err(PullError::Resting));
        }
        let held = task.have().count();
        let (registry_busy, idle) = (task.is_registry_preparing(now), task.is_satisfied());
        self.status.record_progress(held, registry_busy, idle, now);
        let stalled = now.saturating_duration_since(self.status.last_progress_at);
        // All pieces are present, and only the digest of the whole blob is pending.
        if task.is_complete() {
            return None;
        }
        // Until a byte moves, the clients can still be given the registry's own response.
        let is_unstarted =
            held == self.status.held_at_start && !self.shared().has_served.load(Ordering::Acquire);
        let no_alternative = is_unstarted && self.sessions.is_empty();
        // Peers may still deliver, and new clients may bring other credentials. Some clients cannot
        // resume a download, so the wait grows with the work at stake: it is as long as the
        // progress so far took.
        let invested = self
            .status
            .last_progress_at
            .saturating_duration_since(self.status.started_at);
        if task.origin_refused()
            && (no_alternative || stalled >= invested.clamp(times::TIMEOUT, STALL_TIMEOUT))
        {
            return Some(Err(if self.origins.is_empty() {
                self.status.unavailable()
            } else {
                PullError::Refused
            }));
        }
        // Neighbours may have the blob even if the registry is failing.
        let is_offered = || task.have().missing().any(|piece| task.is_offered(piece));
        let failing = self.status.failures >= FAILURES_MAX
            && (held == 0 || is_unstarted)
            && (stalled >= times::STALE || is_unstarted && !is_offered());
        // After this much rate limiting, the client should get the registry's own response. The
        // wait again grows with the work at stake.
        let backoff_max = invested.clamp(times::STALE * 2, STALL_TIMEOUT);
        let limited = self
            .status
            .limited_since
            .is_some_and(|since| now >= since + backoff_max);
        if failing || limited || stalled >= STALL_TIMEOUT {
            return Some(Err(self.status.unavailable()));
        }
        None
    }
}
