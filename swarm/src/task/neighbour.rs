//! A downloader's state for one peer.
//!
//! A *session* is the stream on which the peer *offers* pieces, which means that it says that it
//! has them. A *turn* is the peer's permission to request one batch of pieces now. A *sign of life*
//! is any packet from the peer. The peer is *silent* while a request is pending and no sign of life
//! arrives.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{Bitmap, ErrorKind, PieceIndex, PieceRange};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::backoff::backoff;
use crate::{batch, times};

/// Limit on peers per downloader: the 20 neighbours that the home has named to it, as many to which
/// the home has named this node, and the holders that the home names.
pub const NEIGHBOURS_MAX: usize = 48;

/// Limit on the peers beyond [`NEIGHBOURS_MAX`] that a downloader *imports* from: they are in other
/// zones, and this node fetches their pieces for its own zone. That whole zone waits for their
/// pieces, so ordinary neighbours must not crowd them out.
pub const EXPORTERS_MAX: usize = 32;

/// Batches requested from one peer at a time: one in transit and one waiting for the sender's link.
/// For a prefetch, this is the limit across all peers.
pub const BATCHES_PER_PEER_MAX: usize = 2;

/// A piece's timeout is [`times::TIMEOUT`] plus its transfer time at this rate, in bytes per
/// second.
const RATE_MIN: u64 = 256 * 1024;

/// One peer.
#[derive(Debug)]
pub struct Neighbour {
    /// The pieces that the peer offers, including those that the home has said it has.
    offered: Bitmap,
    /// Whether the peer is in another zone, and the home has told this node to import from it.
    pub(super) is_exporter: bool,
    /// Whether a session is open or being opened.
    is_open_or_opening: bool,
    /// Whether a session is open.
    is_open: bool,
    /// The earliest time to open another session.
    reconnect_at: Option<Instant>,
    /// When the pending turn was requested.
    turn_requested_at: Option<Instant>,
    /// The pending requests, by the first piece of their batch.
    requests: BTreeMap<PieceIndex, PieceRequest>,
    /// The number of pieces to request on the next turn.
    batch_size: u32,
    /// The end of the backoff, during which the peer is asked for nothing.
    backoff_until: Option<Instant>,
    /// Failures since the last delivery. Each doubles the backoff.
    failures: u32,
    /// The number of times that the peer was busy since the last delivery.
    refusals: u32,
    /// The last observed sign of life.
    last_seen: Option<Instant>,
    /// The silence timeout while a request is pending.
    silence_timeout: Duration,
}

#[derive(Clone, Copy, Debug)]
struct PieceRequest {
    pieces: PieceRange,
    since: Instant,
    /// When the request fails even if signs of life keep arriving.
    deadline: Instant,
}

impl Neighbour {
    pub(super) fn new(pieces: u32, silence_timeout: Duration) -> Self {
        Self {
            offered: Bitmap::new(pieces),
            is_exporter: false,
            is_open_or_opening: false,
            is_open: false,
            reconnect_at: None,
            turn_requested_at: None,
            requests: BTreeMap::new(),
            batch_size: 1,
            backoff_until: None,
            failures: 0,
            refusals: 0,
            last_seen: None,
            silence_timeout,
        }
    }

    /// Returns whether to open a session, and records the attempt. A peer with all pieces has no
    /// updates and needs none.
    pub(super) fn try_begin_session(&mut self, now: Instant) -> bool {
        let must_wait = self.is_backed_off(now) || self.reconnect_at.is_some_and(|at| now < at);
        if must_wait || self.offered.is_full() || self.is_open_or_opening {
            return false;
        }
        self.is_open_or_opening = true;
        true
    }

    /// Whether a session is open.
    pub(super) fn has_session(&self) -> bool {
        self.is_open
    }

    pub(super) fn mark_session_open(&mut self) {
        self.is_open_or_opening = true;
        self.is_open = true;
    }

    pub(super) fn mark_session_closed(&mut self, now: Instant) {
        self.is_open_or_opening = false;
        self.is_open = false;
        // Homes keep listing the peer, and a peer without updates ends each session immediately.
        // Without a delay, for which `GONE` is only a convenient length, this node would reconnect
        // in a loop.
        self.reconnect_at = Some(now + times::GONE);
    }

    /// Records that a session could not be opened, and backs off for at least `times::GONE`.
    pub(super) fn mark_connect_failed(&mut self, now: Instant) {
        self.mark_session_closed(now);
        self.failures += 1;
        self.extend_backoff(now + self.failure_backoff().max(times::GONE));
    }

    /// Extends the backoff to `until`. It never shortens one, so a peer that has sent wrong bytes
    /// is not retried sooner because it was also busy.
    fn extend_backoff(&mut self, until: Instant) {
        self.backoff_until = self.backoff_until.max(Some(until));
    }

    /// Whether the peer can be dropped from the downloader's neighbours at no cost: it has no
    /// session, no pending request and no useful piece.
    pub(super) fn is_evictable(&self, have: &Bitmap, now: Instant) -> bool {
        let useful =
            !self.is_backed_off(now) && self.offered.iter().any(|piece| !have.contains(piece));
        !self.is_open_or_opening && self.is_idle() && !useful
    }

    /// Whether the peer offers `piece`.
    #[must_use]
    pub fn has(&self, piece: PieceIndex) -> bool {
        self.offered.contains(piece)
    }

    /// The `wanted` pieces that the peer offers, in order.
    pub(super) fn offered_among<'a>(
        &'a self,
        wanted: &'a Bitmap,
    ) -> impl Iterator<Item = PieceIndex> + 'a {
        self.offered.common(wanted)
    }

    /// Whether a session is open or being opened, and the peer does not offer `piece`.
    #[must_use]
    pub fn lacks(&self, piece: PieceIndex) -> bool {
        self.is_open_or_opening && !self.offered.contains(piece)
    }

    /// Records an offer of `piece` and returns whether it is new.
    pub(super) fn record_offer(&mut self, piece: PieceIndex) -> bool {
        self.offered.insert(piece)
    }

    /// Forgets the offer of `piece`, and returns whether there was one.
    pub(super) fn forget_offer(&mut self, piece: PieceIndex) -> bool {
        self.offered.remove(piece)
    }

    pub(super) fn forget_all_offers(&mut self) -> Vec<PieceIndex> {
        let pieces = self.offered.iter().collect();
        self.offered = Bitmap::new(self.offered.pieces());
        pieces
    }

    /// Whether the peer offers any of `pieces` that has not been requested from it.
    pub(super) fn offers_unrequested(&self, pieces: &[PieceIndex]) -> bool {
        pieces
            .iter()
            .any(|piece| self.has(*piece) && !self.is_requested(*piece))
    }

    /// Whether the peer offers any of `wanted`.
    pub(super) fn offers_any(&self, wanted: &Bitmap) -> bool {
        self.offered.intersects(wanted)
    }

    /// All pieces that the peer offers.
    pub(super) fn offered(&self) -> &Bitmap {
        &self.offered
    }

    /// Whether a turn may be requested at `now`.
    #[must_use]
    pub fn may_request_turn(&self, now: Instant) -> bool {
        self.turn_requested_at.is_none()
            && self.requests.len() < BATCHES_PER_PEER_MAX
            && !self.is_backed_off(now)
    }

    /// Whether no request is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.turn_requested_at.is_none() && self.requests.is_empty()
    }

    /// Records a turn request and returns its silence deadline.
    pub(super) fn record_turn_request(&mut self, now: Instant) -> Instant {
        self.turn_requested_at = Some(now);
        now + self.silence_timeout
    }

    /// Clears the turn request and returns whether there was one.
    pub(super) fn clear_turn_request(&mut self) -> bool {
        self.turn_requested_at.take().is_some()
    }

    /// Whether the peer is backed off at `now`.
    #[must_use]
    pub fn is_backed_off(&self, now: Instant) -> bool {
        self.backoff_until.is_some_and(|until| now < until)
    }

    /// Whether a request for `piece` is pending.
    #[must_use]
    pub fn is_requested(&self, piece: PieceIndex) -> bool {
        self.request_for(piece).is_some()
    }

    fn request_for(&self, piece: PieceIndex) -> Option<&PieceRequest> {
        self.requests
            .values()
            .find(|request| request.pieces.contains(piece))
    }

    /// The number of pieces to request on the next turn.
    pub(super) fn batch_size(&self) -> u32 {
        self.batch_size
    }

    /// When `piece` was requested.
    pub(super) fn requested_at(&self, piece: PieceIndex) -> Option<Instant> {
        self.request_for(piece).map(|request| request.since)
    }

    /// When the pending turn was requested.
    pub(super) fn turn_requested_at(&self) -> Option<Instant> {
        self.turn_requested_at
    }

    /// The first piece of each pending request.
    pub fn requested_batch_starts(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        self.requests.keys().copied()
    }

    /// Records a sign of life. Returns the start of the silence if a request is pending.
    pub(super) fn mark_alive(&mut self, now: Instant) -> Option<Instant> {
        let silent_since = self.silent_since();
        self.last_seen = Some(now);
        silent_since
    }

    /// The start of the peer's silence, if a request is pending.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        let oldest = self
            .requests
            .values()
            .map(|request| request.since)
            .chain(self.turn_requested_at)
            .min();
        oldest.map(|since| self.silence_start(since))
    }

    /// Postpones the deadlines of the pending requests to at least `until`.
    pub(super) fn extend_deadlines(&mut self, until: Instant) {
        for request in self.requests.values_mut() {
            request.deadline = request.deadline.max(until);
        }
    }

    /// Sets the silence timeout.
    pub(super) fn set_silence_timeout(&mut self, silence_timeout: Duration) {
        self.silence_timeout = silence_timeout;
    }

    /// The start of the silence for a request sent at `since`.
    fn silence_start(&self, since: Instant) -> Instant {
        self.last_seen
            .map_or(since, |last_seen| last_seen.max(since))
    }

    /// Records a request and returns its silence deadline.
    pub(super) fn record_batch_request(
        &mut self,
        pieces: PieceRange,
        bytes: u32,
        now: Instant,
    ) -> Instant {
        let transfer = Duration::from_millis(u64::from(bytes) * 1000 / RATE_MIN);
        self.requests.insert(
            pieces.first,
            PieceRequest {
                pieces,
                since: now,
                deadline: now + times::TIMEOUT + transfer,
            },
        );
        now + self.silence_timeout
    }

    /// Records delivered pieces. If their request was still pending, returns all pieces of that
    /// request, and its duration. The next batch is sized to take about `batch_time`.
    pub(super) fn record_delivery(
        &mut self,
        pieces: PieceRange,
        batch_time: Duration,
        now: Instant,
    ) -> Option<(PieceRange, Duration)> {
        self.failures = 0;
        self.refusals = 0;
        let request = self.requests.remove(&pieces.first)?;
        let duration = now.saturating_duration_since(request.since);
        self.batch_size =
            batch::next_piece_count(self.batch_size, pieces.count, duration, batch_time);
        Some((request.pieces, duration))
    }

    /// Removes the request that includes `piece`, and returns its pieces.
    pub(super) fn cancel(&mut self, piece: PieceIndex) -> Option<PieceRange> {
        let pieces = self.request_for(piece)?.pieces;
        self.requests.remove(&pieces.first);
        Some(pieces)
    }

    /// Records that the request starting at `first` has failed. Returns its pieces if it was still
    /// pending.
    pub(super) fn record_batch_failure(
        &mut self,
        first: PieceIndex,
        kind: Option<ErrorKind>,
        now: Instant,
        rng: &mut StdRng,
    ) -> Option<PieceRange> {
        let request = self.requests.remove(&first)?;
        self.batch_size = 1;
        self.back_off(kind, now, rng);
        Some(request.pieces)
    }

    /// Records a failed turn request and returns whether it was still pending.
    pub(super) fn record_turn_failure(
        &mut self,
        kind: Option<ErrorKind>,
        now: Instant,
        rng: &mut StdRng,
    ) -> bool {
        let was_pending = self.clear_turn_request();
        if was_pending {
            self.back_off(kind, now, rng);
        }
        was_pending
    }

    /// Backs off after a failure of this `kind`, which is `None` if the peer is not at fault,
    /// usually because it was only busy. The constants of `times` serve only as lengths here.
    fn back_off(&mut self, kind: Option<ErrorKind>, now: Instant, rng: &mut StdRng) {
        let delay = match kind {
            None => {
                let delay = backoff(times::REPEAT_DELAY_MIN, self.refusals, times::SIGN_OF_LIFE);
                self.refusals += 1;
                // The jitter keeps the peers that were refused together from returning together.
                delay + delay.mul_f64(rng.random::<f64>())
            }
            Some(ErrorKind::NotFound) => times::REPEAT_DELAY_MIN,
            Some(ErrorKind::Unreachable | ErrorKind::Silent) => {
                self.failures += 1;
                self.failure_backoff()
            }
            Some(ErrorKind::Mismatch) => times::FORGET_AFTER,
        };
        self.extend_backoff(now + delay);
    }

    /// Whether the turn request has timed out in silence.
    pub(super) fn is_turn_overdue(&self, now: Instant) -> bool {
        self.turn_requested_at
            .is_some_and(|since| now >= self.silence_start(since) + self.silence_timeout)
    }

    /// Returns the expired piece requests, each with whether silence was the cause.
    pub(super) fn overdue_batches(&self, now: Instant) -> Vec<(PieceIndex, bool)> {
        let mut overdue = Vec::new();
        for (piece, request) in &self.requests {
            let is_silent = now >= self.silence_start(request.since) + self.silence_timeout;
            if is_silent || now >= request.deadline {
                overdue.push((*piece, is_silent));
            }
        }
        overdue
    }

    /// The future times at which a request times out or the backoff ends.
    pub(super) fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> + use<'_> {
        let silent = |since: Instant| self.silence_start(since) + self.silence_timeout;
        let requests = self
            .requests
            .values()
            .flat_map(move |request| [silent(request.since), request.deadline]);
        requests
            .chain(self.backoff_until)
            .chain(self.turn_requested_at.map(silent))
            .filter(move |at| *at > now)
    }

    /// The backoff after the latest failure.
    fn failure_backoff(&self) -> Duration {
        backoff(
            times::BACKOFF,
            self.failures.saturating_sub(1),
            times::FORGET_AFTER,
        )
    }
}
