//! The classes of an upstream's errors, and what a pull does about them: retry, or give up.
//!
//! If a pull gives up before its client has received anything, the request bypasses the swarm and
//! the client gets the upstream's own response. A client in the middle of a download would only see
//! it break off, so its pull keeps trying for longer. A *pause* is a backoff that the upstream has
//! asked for, usually with `Retry-After`.
//!
//! A client that has received nothing yet usually gets the upstream's 429 without waiting for the
//! pull's retries. It waits only if this node's other requests may have caused the rate limit, or
//! if a peer may deliver the bytes. `Downloader::is_rate_limited_without_agent_too` decides that.

use std::time::{Duration, Instant};

use crate::backoff::backoff;
use crate::times;

/// How long the agent holds back the headers of a response while it waits for the first bytes.
/// Until the headers are sent, a client can still be given the upstream's own error status. The
/// delay is below 5 s, because some clients give up after that long without a response.
pub const HEADERS_DELAY_MAX: Duration = Duration::from_secs(4);

/// How long after its start a pull whose upstream fails still waits for a home to name holders. It
/// is shorter than [`HEADERS_DELAY_MAX`], so the client can still get the upstream's status
/// afterwards.
const HOME_TIMEOUT: Duration = Duration::from_secs(3);

/// A pull is *stalled* after this long without bytes from the upstream or a piece from a peer.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest pause that the agent waits out on behalf of a client. If the upstream asks for a
/// longer one, the client gets that response and decides for itself.
pub(crate) const PAUSE_WAITED_MAX: Duration = Duration::from_secs(10);

/// The number of failed requests after which a pull gives up, if it has no bytes and no neighbour
/// offers it a piece. A failure may count as more or less than one (see `ErrorClass::weight`).
const FAILURES_MAX: u32 = 3;

/// The reason that an upstream did not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The upstream rejects the client or its request. The pull does not use the same credentials
    /// again.
    Refused,
    /// The upstream rate-limits this client, and asks for a pause.
    Limited(Duration),
    /// The upstream is up but cannot serve, and asks for a pause.
    Overloaded(Duration),
    /// The upstream is unreachable, has stopped sending, or reports a failure.
    Down,
    /// The upstream ignores ranges, and serves the content only whole.
    IgnoresRanges,
    /// The agent cannot use the upstream's response, but the client may be able to.
    UnusableByAgent,
    /// The upstream's response is invalid or cannot be trusted. A retry may help.
    InvalidResponse,
}

impl ErrorClass {
    /// Classifies an HTTP status, or returns `None` if it is no error. `pause` is the pause that
    /// the response asks for.
    #[must_use]
    pub fn from_status(status: u16, pause: Duration) -> Option<Self> {
        match status {
            429 => Some(Self::Limited(pause)),
            503 => Some(Self::Overloaded(pause)),
            400..500 => Some(Self::Refused),
            // These are about the request, and not about the upstream's health.
            501 | 505 => Some(Self::InvalidResponse),
            500.. => Some(Self::Down),
            _ => None,
        }
    }

    /// Returns whether the upstream is down or asks for a pause, so that the cluster may serve a
    /// stale response.
    #[must_use]
    pub fn is_outage_or_rate_limit(self) -> bool {
        self == Self::Down || self.pause().is_some()
    }

    /// Returns the pause that the upstream has asked for.
    #[must_use]
    pub fn pause(self) -> Option<Duration> {
        match self {
            Self::Limited(pause) | Self::Overloaded(pause) => Some(pause),
            _ => None,
        }
    }

    /// Returns how much this error counts towards [`FAILURES_MAX`].
    fn weight(self) -> u32 {
        match self {
            _ if self.pause().is_some_and(|pause| pause > PAUSE_WAITED_MAX) => FAILURES_MAX,
            // Rate limits with a pause of up to `PAUSE_WAITED_MAX` are bounded by their duration
            // instead of their number: see `mark_failing_if_long_pause`, and `is_paused_too_long`
            // in `poll_give_up`.
            Self::Limited(_) => 0,
            _ => 1,
        }
    }
}

/// The circumstances of a pull that the downloader does not know itself. Its caller supplies them.
#[derive(Clone, Copy, Debug)]
pub struct ClientAndNeighbourStatus {
    /// Whether a client has received bytes.
    pub has_client_received_bytes: bool,
    /// Whether a session with a neighbour is open, or the home has named an exporter in another
    /// zone.
    pub has_neighbours_or_exporters: bool,
}

/// The state that decides whether a pull gives up.
pub(crate) struct PullState<'a> {
    pub(crate) conditions: ClientAndNeighbourStatus,
    pub(crate) stored_piece_count: u32,
    /// Whether the pull has a reason of its own not to fetch: it has all pieces that are wanted at
    /// present, it has waited within the last `times::TIMEOUT` for a peer or a download slot that
    /// another pull of this node was using, or it is a prefetch that is suspended during a rate
    /// limit.
    pub(crate) has_reason_not_to_fetch: bool,
    /// Whether bytes from the upstream are arriving.
    pub(crate) is_receiving_from_upstream: bool,
    /// Whether the upstream has accepted a request, of this node or another member, and is slow to
    /// begin its response.
    pub(crate) is_upstream_preparing: bool,
    /// Whether a client waits for a piece.
    pub(crate) has_waiting_reader: bool,
    /// Whether a call to a home is unanswered.
    pub(crate) is_waiting_for_home: bool,
    pub(crate) dependence: Dependence,
    /// The node's `Liveness::slack`.
    pub(crate) slack: Duration,
    /// Returns whether a neighbour offers a piece that is wanted and missing.
    pub(crate) is_wanted_piece_offered: &'a dyn Fn() -> bool,
}

/// Whom a pull waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dependence {
    /// The pull has no home.
    Upstream,
    /// The home has lately said that other members are fetching the missing pieces.
    Fetchers,
    /// The home has named holders, or does not answer.
    HomeAndHolders,
}

/// What a pull stops waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GiveUp {
    OnBlob(GiveUpReason),
    /// Only members have stalled the pull, so it fetches the rest without leases.
    OnMembers,
}

/// The reason that a pull ends without its blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveUpReason {
    /// The upstream refuses every client of this node, and no peer delivers.
    Refused,
    /// Neither the upstream nor a peer delivers.
    Unavailable,
}

/// One pull's record of its upstream's failures. It sets the backoff and decides when to give up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryPolicy {
    started_at: Instant,
    stored_piece_count_at_start: u32,
    /// The number of stored pieces when the pull was last polled.
    last_stored_piece_count: u32,
    /// When the pull last made progress, or had a good reason not to.
    progress_at: Instant,
    /// When the pull last had an excuse for a stall, short of progress.
    excused_at: Instant,
    /// Failed requests since the upstream last delivered. They lengthen the backoff.
    consecutive_failures: u32,
    /// The sum of the `ErrorClass::weight` of the failures since the last piece from the upstream
    /// or a peer. A failure adds at most 1 if the next request has other credentials, and
    /// `mark_failing_if_long_pause` may raise the sum to `FAILURES_MAX`.
    weighted_failures: u32,
    is_refused: bool,
    retry_at: Option<Instant>,
    /// The start of the current series of failures that have all asked for a pause. Any other
    /// failure ends the series, and so does a new piece.
    paused_since: Option<Instant>,
    /// Whether the last failure was a rate limit.
    is_rate_limited: bool,
}

impl RetryPolicy {
    pub(crate) fn new(stored_piece_count: u32, now: Instant) -> Self {
        Self {
            started_at: now,
            stored_piece_count_at_start: stored_piece_count,
            last_stored_piece_count: stored_piece_count,
            progress_at: now,
            excused_at: now,
            consecutive_failures: 0,
            weighted_failures: 0,
            is_refused: false,
            retry_at: None,
            paused_since: None,
            is_rate_limited: false,
        }
    }

    /// Records a failed request. If the next request uses another client's credentials, the pause
    /// of the failed request does not apply to it.
    pub(crate) fn record_failure(
        &mut self,
        error_class: ErrorClass,
        next_uses_other_credentials: bool,
        now: Instant,
    ) {
        // The backoff doubles with each failure. `PULSE` is the first delay, and `TIMEOUT` the
        // longest.
        let backoff = backoff(times::PULSE, self.consecutive_failures, times::TIMEOUT);
        self.consecutive_failures += 1;
        self.is_rate_limited = matches!(error_class, ErrorClass::Limited(_));
        self.paused_since = error_class
            .pause()
            .map(|_| self.paused_since.unwrap_or(now));
        if next_uses_other_credentials {
            self.weighted_failures += error_class.weight().min(1);
            self.retry_at = Some(now + backoff);
            return;
        }
        let pause = error_class.pause().unwrap_or_default();
        self.weighted_failures += error_class.weight();
        self.mark_failing_if_long_pause(pause, now);
        match error_class {
            ErrorClass::Refused => self.is_refused = true,
            _ => self.retry_at = Some(now + pause.max(backoff)),
        }
    }

    /// Counts the upstream as failing if `pause` would end less than `times::BACKOFF` before the
    /// headers are due, or later. They are due [`HEADERS_DELAY_MAX`] after the pull's start. Once
    /// they are due, this function does nothing, because the client can no longer be given the
    /// upstream's own status.
    pub(crate) fn mark_failing_if_long_pause(&mut self, pause: Duration, now: Instant) {
        let headers_deadline = self.started_at + HEADERS_DELAY_MAX;
        let margin = times::BACKOFF;
        if now < headers_deadline && now + pause + margin >= headers_deadline {
            self.weighted_failures = self.weighted_failures.max(FAILURES_MAX);
        }
    }

    /// Records that the upstream has delivered a piece.
    pub(crate) fn record_upstream_piece(&mut self) {
        self.consecutive_failures = 0;
    }

    /// Allows no request before `until`.
    pub(crate) fn defer_requests_until(&mut self, until: Instant) {
        self.retry_at = self.retry_at.max(Some(until));
    }

    /// Forgets the failures, because they occurred with another client's credentials.
    pub(crate) fn reset_failures(&mut self) {
        self.consecutive_failures = 0;
        self.weighted_failures = 0;
        self.is_refused = false;
        self.retry_at = None;
        self.paused_since = None;
    }

    /// Returns whether a request has failed since the upstream last delivered a piece.
    pub(crate) fn is_retrying(&self) -> bool {
        self.consecutive_failures > 0
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Returns whether the upstream refuses, or the weights of its failures since the last piece
    /// have reached `FAILURES_MAX`. One pause of more than `PAUSE_WAITED_MAX` can be enough for
    /// that.
    pub(crate) fn is_failing(&self) -> bool {
        self.is_refused || self.weighted_failures >= FAILURES_MAX
    }

    /// Returns whether the pull is waiting out a rate limit. It returns `false` for the pull's
    /// first moments, in which it learns of other members that began along with it, and that may
    /// deliver the blob.
    pub(crate) fn waits_for_rate_limit(&self, now: Instant) -> bool {
        let age_min = Duration::from_millis(300);
        self.is_rate_limited
            && self.retry_at.is_some_and(|at| now < at)
            && now >= self.started_at + age_min
    }

    /// Returns the end of the current backoff.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(crate) fn may_request(&self, now: Instant) -> bool {
        !self.is_refused && self.retry_at.is_none_or(|at| now >= at)
    }

    /// Decides whether the pull gives up.
    pub(crate) fn poll_give_up(&mut self, pull: &PullState<'_>, now: Instant) -> Option<GiveUp> {
        self.update_progress(pull, now);
        let stalled_for = now.saturating_duration_since(self.progress_at);
        // The pull has gained no piece, and its clients have received nothing.
        let has_moved_no_bytes = pull.stored_piece_count == self.stored_piece_count_at_start
            && !pull.conditions.has_client_received_bytes;
        // Some clients cannot resume a download, so the longer a pull has made progress, the longer
        // it waits before it gives up. Meanwhile peers may still deliver, and new clients may bring
        // other credentials.
        let productive_time = self.progress_at.saturating_duration_since(self.started_at);
        // After a home's death, the next one needs time to name the holders.
        let awaits_home = pull.is_waiting_for_home && now < self.started_at + HOME_TIMEOUT;
        let has_no_alternative =
            has_moved_no_bytes && !pull.conditions.has_neighbours_or_exporters && !awaits_home;
        if self.is_refused
            && (has_no_alternative
                || stalled_for >= productive_time.clamp(times::TIMEOUT, STALL_TIMEOUT))
        {
            return Some(GiveUp::OnBlob(GiveUpReason::Refused));
        }

        let peer_may_deliver = || awaits_home || (pull.is_wanted_piece_offered)();
        // If the upstream keeps failing, a pull with little to lose gives up early. That is a pull
        // that has no piece at all, or has moved no bytes. It waits for peers for at most
        // `PAUSE_WAITED_MAX`.
        let fails_with_little_to_lose = self.weighted_failures >= FAILURES_MAX
            && (pull.stored_piece_count == 0 || has_moved_no_bytes)
            && (stalled_for >= PAUSE_WAITED_MAX || has_moved_no_bytes && !peer_may_deliver());
        // The upstream has asked for one pause after another.
        let total_pause_max = productive_time.clamp(PAUSE_WAITED_MAX * 2, STALL_TIMEOUT);
        let is_paused_too_long = self
            .paused_since
            .is_some_and(|since| now >= since + total_pause_max);
        // A client that has received nothing would have to wait for more than `PAUSE_WAITED_MAX`,
        // and can still be given the upstream's status instead. The pull then gives up even if
        // peers have delivered some pieces, because the client cannot start without the piece that
        // it needs first.
        let faces_long_pause = pull.has_waiting_reader
            && !pull.conditions.has_client_received_bytes
            && now < self.started_at + HEADERS_DELAY_MAX
            && self.retry_at.is_some_and(|at| at > now + PAUSE_WAITED_MAX)
            && !peer_may_deliver();
        if fails_with_little_to_lose || is_paused_too_long || faces_long_pause {
            return Some(GiveUp::OnBlob(GiveUpReason::Unavailable));
        }
        self.poll_stall(pull, now)
    }

    /// Decides what follows a stall. If the upstream is the cause, all members stall at once, and
    /// must not turn to it.
    fn poll_stall(&mut self, pull: &PullState<'_>, now: Instant) -> Option<GiveUp> {
        // A pause that the home reports is only in `retry_at`.
        let is_upstream_at_fault = self.weighted_failures > 0
            || self.paused_since.is_some()
            || self.retry_at.is_some_and(|at| now < at + times::TIMEOUT);
        // A slow upstream may take minutes to send another member one piece.
        if pull.dependence == Dependence::Fetchers
            && !is_upstream_at_fault
            && now < self.progress_at + times::LONGEST_WAIT
        {
            self.excused_at = now;
        }
        let deadline = self.progress_at.max(self.excused_at) + STALL_TIMEOUT + pull.slack;
        if now < deadline || pull.is_receiving_from_upstream {
            return None;
        }
        if is_upstream_at_fault || pull.dependence != Dependence::HomeAndHolders {
            return Some(GiveUp::OnBlob(GiveUpReason::Unavailable));
        }
        self.excused_at = now;
        Some(GiveUp::OnMembers)
    }

    /// Restarts the stall timer if the pull has gained a piece, or has a good reason not to.
    fn update_progress(&mut self, pull: &PullState<'_>, now: Instant) {
        if pull.stored_piece_count != self.last_stored_piece_count {
            self.last_stored_piece_count = pull.stored_piece_count;
            self.progress_at = now;
            self.weighted_failures = 0;
            self.paused_since = None;
            return;
        }
        let is_preparing =
            pull.is_upstream_preparing && now < self.started_at + times::LONGEST_WAIT;
        // The bytes of responses that keep breaking off are no progress.
        let is_receiving = pull.is_receiving_from_upstream && self.consecutive_failures == 0;
        if pull.has_reason_not_to_fetch || is_preparing || is_receiving {
            self.progress_at = now;
        }
    }
}

#[cfg(test)]
mod tests;
