//! Decides, without IO, where a read continues after an interruption.
//!
//! The reader, `range_reader`, asks [`continuation`] for one step at a time, and records each step
//! that it has tried. After a failure, the steps come in this order:
//!
//! 1. The same task from the cache again, if that has only lost a piece, or from another supplier:
//!    the successor after a hot restart, or the upstream.
//! 2. The blob's parts, if the cache has no room for the whole blob.
//! 3. The rest of the whole response from the upstream (a *takeover*), if the request allows that.
//!
//! Steps 1 and 3 differ for a response that spans several tasks, such as the parts of a file. Step
//! 1 covers only the current task, and a takeover also covers all later ones.
//!
//! A response that may already contain wrong bytes is not continued.

#[cfg(test)]
mod tests;

use std::time::Duration;

use darter_swarm::times;

use super::Form;
use crate::pull::error::PullError;

/// How long a read waits for the successor before it tries the upstream. huggingface_hub 2.9.0
/// gives up after ten seconds without a byte (`DEFAULT_DOWNLOAD_TIMEOUT`):
/// <https://github.com/huggingface/huggingface_hub/blob/main/src/huggingface_hub/constants.py>
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a read waits for the upstream's headers. If the upstream hangs, it is better to fail
/// the read, because the client's retry may find a peer.
const UPSTREAM_TIMEOUT: Duration = times::STALE;

/// The state of a read at the moment when it is interrupted.
#[derive(Clone, Debug)]
pub(in crate::pull) struct Interruption {
    pub(in crate::pull) cause: Cause,
    pub(in crate::pull) stage: Stage,
    pub(in crate::pull) scope: ReadScope,
    pub(in crate::pull) supplier: Supplier,
    pub(in crate::pull) progress: Progress,
    /// Whether the reader has delivered every byte of its range.
    pub(in crate::pull) is_finished: bool,
    /// Whether the client has received no byte of its range. The headers may have been sent.
    pub(in crate::pull) has_sent_nothing: bool,
    /// Whether the cache now belongs to this agent's successor.
    pub(in crate::pull) has_successor: bool,
    /// Whether the blob passes through the cache without being stored, because the disk is too
    /// slow.
    pub(in crate::pull) is_stream_only: bool,
    /// Whether the cache has dropped a piece of the task as corrupt, and the read has advanced
    /// since its last [`Continuation::Repair`].
    pub(in crate::pull) is_repairable: bool,
    /// Whether the request allows a takeover after a failure. Only a request to an S3 store does,
    /// once its response has begun.
    pub(in crate::pull) allows_upstream_takeover: bool,
    /// The steps that have been tried since the interruption.
    pub(in crate::pull) tried: Vec<Continuation>,
}

/// The reason that a read is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum Cause {
    /// The cache stores no further pieces of the blob, because its disk is too slow. This is no
    /// failure.
    Truncated,
    /// The signature of the client's request, such as a request to an S3 store, is about to expire.
    /// The rest is requested from the upstream while the signature is valid. This is no failure.
    SignatureExpiring,
    CacheFull,
    CacheFailed,
    /// The agent that supplies the bytes is stopping.
    Stopping,
    /// The blob is poisoned, or the client may have wrong bytes from an earlier response that it is
    /// resuming.
    WrongBytes,
    Other,
}

impl From<&PullError> for Cause {
    fn from(error: &PullError) -> Self {
        match error {
            PullError::CacheFull { .. } => Self::CacheFull,
            PullError::Store { .. } => Self::CacheFailed,
            PullError::Stopping => Self::Stopping,
            PullError::Poisoned | PullError::UnsafeResume => Self::WrongBytes,
            PullError::Unavailable { .. }
            | PullError::Declined { .. }
            | PullError::ContentReplaced { .. }
            | PullError::RangeNotShared
            | PullError::UpstreamIgnoresRanges
            | PullError::Refused
            | PullError::Abandoned => Self::Other,
        }
    }
}

/// What the reader was doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum Stage {
    Opening,
    Reading,
    /// Comparing a chunk with the upstream's bytes, because the client has sent `Cache-Control:
    /// no-cache`.
    ComparingWithUpstream,
}

/// What is being read, which limits the places where it can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum ReadScope {
    /// A client's range, which is now being read in the given form. It can continue at another
    /// supplier, or in another form.
    Range(Form),
    /// One task that has no other form, such as a part.
    Task,
    /// One task that this agent reads for its predecessor, the retired agent. If the read fails,
    /// the predecessor turns to other suppliers itself.
    Predecessor,
}

impl ReadScope {
    /// Returns whether the reader itself turns to the successor or the upstream. A file in parts
    /// leaves that to the reader of each part.
    pub(in crate::pull) fn may_change_supplier(self) -> bool {
        !matches!(self, Self::Range(Form::Parts) | Self::Predecessor)
    }
}

/// The party that delivers the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum Supplier {
    /// This agent's cache, which a pull fills from the members or the upstream.
    Cache,
    Successor,
    /// The upstream, for the rest of the current task.
    Upstream,
    /// The upstream, for the rest of the response.
    UpstreamTakeover,
}

/// How far the response has got since the current task was opened. Until the response has begun,
/// the proxy can still forward the whole request to the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum Progress {
    /// Nothing of the response has been sent.
    NotBegun,
    /// This task has delivered nothing, but earlier parts or ranges have, so the response has
    /// begun.
    BegunByEarlierRead,
    /// This task has delivered nothing within `HEADERS_DELAY_MAX`, so the proxy has sent the
    /// headers without waiting further.
    HeadersOnly,
    /// This task has delivered bytes.
    Delivering,
}

/// The next step of an interrupted read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pull) enum Continuation {
    /// After `Cause::Truncated`, read the rest of the blob in parts, and go on hashing it for its
    /// digest.
    Parts,
    /// Read the rest from the cache again, whose pull gets the lost pieces from a peer or the
    /// upstream.
    Repair,
    /// Like `Upstream`, but also log that the cache has failed, and count that in the metrics.
    BypassCache(Duration),
    /// Read the rest of the task from the successor, which has this long to begin its response.
    /// `None` sets no limit.
    Successor(Option<Duration>),
    /// Read the rest of the task from the upstream, which has this long to respond. `None` adds no
    /// limit to those of the HTTP client.
    Upstream(Option<Duration>),
    /// Open the range in parts, because the whole blob does not fit.
    OtherForm,
    /// Tell the cluster that the client may have received wrong bytes.
    ReportWrongBytes,
    /// Read the rest of the response from the upstream.
    UpstreamTakeover,
    /// No other step is left. After a failure the read ends. After `Cause::Truncated` or
    /// `Cause::SignatureExpiring`, which are no failures, the read goes on with its current stream.
    GiveUp,
}

/// Returns the first step that has not been tried.
pub(in crate::pull) fn continuation(interruption: &Interruption) -> Continuation {
    let steps = match interruption.cause {
        _ if interruption.supplier == Supplier::UpstreamTakeover => Vec::new(),
        Cause::Truncated => vec![Continuation::Parts],
        Cause::SignatureExpiring => vec![Continuation::UpstreamTakeover],
        _ => {
            let mut steps = Vec::from_iter(interruption.repair_step());
            steps.extend(interruption.other_suppliers());
            steps.extend(interruption.step_for_form());
            steps.extend(interruption.takeover_step());
            steps
        }
    };
    let mut untried = steps
        .into_iter()
        .filter(|step| !interruption.tried.contains(step));
    untried.next().unwrap_or(Continuation::GiveUp)
}

impl Interruption {
    fn repair_step(&self) -> Option<Continuation> {
        let has_lost_piece = self.is_repairable
            && self.cause == Cause::CacheFailed
            && self.supplier == Supplier::Cache
            && self.stage == Stage::Reading;
        let is_cache_usable = !self.has_successor && !self.is_stream_only;
        (has_lost_piece && is_cache_usable && self.scope.may_change_supplier())
            .then_some(Continuation::Repair)
    }

    /// Returns the steps that ask other suppliers for the rest of the same task, in order.
    fn other_suppliers(&self) -> Vec<Continuation> {
        let wait_for_successor = Continuation::Successor(None);
        // A failed comparison for `no-cache` is the upstream's failure, and not the supplier's.
        if !self.scope.may_change_supplier() || self.stage == Stage::ComparingWithUpstream {
            return Vec::new();
        }
        // Waiting for the successor without a timeout is the last resort. If that step fails,
        // `range_reader` sets `cause` to the successor's error. No supplier is left then, whatever
        // that new cause is.
        if self.tried.contains(&wait_for_successor) {
            return Vec::new();
        }
        if let Some(timeout) = self.cache_bypass_timeout() {
            return vec![Continuation::BypassCache(timeout)];
        }
        if !self.has_successor || self.cause == Cause::WrongBytes {
            return Vec::new();
        }
        match (self.supplier, self.cause) {
            // If the successor is stopping, it is being replaced too. Its own successor is reached
            // through the same socket.
            (Supplier::Cache, _) | (Supplier::Successor, Cause::Stopping) => {
                let mut steps = Vec::new();
                // The successor would fetch a stream-only blob again, onto the same slow disk.
                if !self.is_stream_only {
                    steps.push(Continuation::Successor(Some(SUCCESSOR_TIMEOUT)));
                }
                steps.push(Continuation::Upstream(Some(UPSTREAM_TIMEOUT)));
                steps.push(wait_for_successor);
                steps
            }
            (Supplier::Successor, _) => vec![Continuation::Upstream(None)],
            (Supplier::Upstream | Supplier::UpstreamTakeover, _) => Vec::new(),
        }
    }

    /// Returns how long the upstream has to respond, if the cache has failed during a response and
    /// the upstream should send the rest.
    fn cache_bypass_timeout(&self) -> Option<Duration> {
        let is_cache_failure = matches!(self.cause, Cause::CacheFull | Cause::CacheFailed);
        if self.supplier != Supplier::Cache || !is_cache_failure {
            return None;
        }
        match self.progress {
            // The pull's first byte is late, so the upstream may be slow to respond. The upstream
            // gets the longest time that a pull waits for a first byte.
            Progress::HeadersOnly => Some(times::LONGEST_WAIT),
            // The cache has failed only because the successor owns it now. So the successor is
            // asked before the upstream.
            _ if self.has_successor => None,
            Progress::Delivering => Some(UPSTREAM_TIMEOUT),
            // This leaves out `CacheFull`, which `pull::parts` handles for a later part of a file.
            // That module waits for space, and reads the part from the upstream if none is freed.
            Progress::BegunByEarlierRead if self.cause == Cause::CacheFailed => {
                Some(UPSTREAM_TIMEOUT)
            }
            Progress::BegunByEarlierRead | Progress::NotBegun => None,
        }
    }

    /// Returns the step for a client's range whose current form has failed at every supplier.
    fn step_for_form(&self) -> Option<Continuation> {
        let ReadScope::Range(form) = self.scope else {
            return None;
        };
        let is_opening = self.stage == Stage::Opening;
        match self.cause {
            Cause::WrongBytes if !is_opening => Some(Continuation::ReportWrongBytes),
            Cause::CacheFull if is_opening && form == Form::Whole => Some(Continuation::OtherForm),
            _ => None,
        }
    }

    fn takeover_step(&self) -> Option<Continuation> {
        let may_have_wrong_bytes = self.cause == Cause::WrongBytes && !self.has_sent_nothing;
        if !self.allows_upstream_takeover || self.is_finished || may_have_wrong_bytes {
            return None;
        }
        Some(Continuation::UpstreamTakeover)
    }
}
