//! A downloader's state for one peer.
//!
//! A *session* is the stream on which the peer *offers* pieces, which means that it says that it
//! has them. When the peer gives this node a *turn*, this node may request one batch of pieces now.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{Bitmap, ErrorKind, PieceIndex, PieceRange};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::backoff::backoff;
use crate::{batch, times};

/// Limit on peers per downloader: it leaves room for the 20 neighbours that the home has introduced
/// to this node, 20 more to which the home has introduced this node, and some holders that the home
/// names.
pub const NEIGHBOURS_MAX: usize = 48;

/// Limit on the peers beyond [`NEIGHBOURS_MAX`] that a downloader *imports* from: they are in other
/// zones, and this node fetches their pieces for its own zone. That whole zone waits for their
/// pieces, so ordinary neighbours must not crowd them out.
pub const EXPORTERS_MAX: usize = 32;

/// Limit on the batches that are requested from one peer at a time: one in transit and one waiting
/// for the sender's link. For a prefetch, `pick` applies this limit to all peers together, so that
/// the blobs that clients are reading get the bandwidth.
pub const BATCHES_PER_PEER_MAX: usize = 2;

/// The longest backoff from a peer that is only busy, before jitter.
const BUSY_BACKOFF_MAX: Duration = Duration::from_millis(300);

/// One peer.
#[derive(Debug)]
pub struct Neighbour {
    /// The pieces that the peer offers, including those that the home has said it has.
    offered: Bitmap,
    /// Whether the peer is in another zone, and the home has told this node to import from it.
    pub(super) is_exporter: bool,
    has_or_is_opening_session: bool,
    has_session: bool,
    /// The earliest time to open another session.
    reconnect_at: Option<Instant>,
    /// When the pending turn was requested.
    turn_requested_at: Option<Instant>,
    /// The pending requests for batches, by each batch's first piece.
    requests: BTreeMap<PieceIndex, BatchRequest>,
    /// The number of pieces to request on the next turn.
    batch_size: u32,
    /// How long the last batch took.
    pub(super) batch_time: Option<Duration>,
    /// The end of the backoff, during which the peer is asked for nothing.
    backoff_until: Option<Instant>,
    /// How often the peer has been unreachable or silent, or has not known the task, since it last
    /// delivered a piece. Each such failure doubles the backoff, up to `times::FORGET_AFTER`.
    failures: u32,
    /// The failures since the last delivery that were not the peer's fault, usually because it was
    /// busy.
    blameless_failures: u32,
}

#[derive(Clone, Copy, Debug)]
struct BatchRequest {
    pieces: PieceRange,
    sent_at: Instant,
    /// Since when the wait counts against the peer.
    due_since: Instant,
}

impl Neighbour {
    pub(super) fn new(piece_count: u32) -> Self {
        Self {
            offered: Bitmap::new(piece_count),
            is_exporter: false,
            has_or_is_opening_session: false,
            has_session: false,
            reconnect_at: None,
            turn_requested_at: None,
            requests: BTreeMap::new(),
            batch_size: 1,
            batch_time: None,
            backoff_until: None,
            failures: 0,
            blameless_failures: 0,
        }
    }

    /// Returns whether to open a session, and if so records the attempt. No session is opened to a
    /// peer with all pieces, because it has nothing more to offer.
    pub(super) fn try_begin_session(&mut self, now: Instant) -> bool {
        let must_wait = self.is_backed_off(now) || self.reconnect_at.is_some_and(|at| now < at);
        if must_wait || self.offered.is_full() || self.has_or_is_opening_session {
            return false;
        }
        self.has_or_is_opening_session = true;
        true
    }

    /// Whether a session is open.
    pub(super) fn has_session(&self) -> bool {
        self.has_session
    }

    pub(super) fn mark_session_open(&mut self) {
        self.has_or_is_opening_session = true;
        self.has_session = true;
    }

    pub(super) fn mark_session_closed(&mut self, now: Instant) {
        self.has_or_is_opening_session = false;
        self.has_session = false;
        // A peer that will have nothing more to offer ends each session immediately, but the home
        // goes on naming it as a neighbour. Without a delay, this node would reconnect in a loop.
        // `GONE` merely has a suitable duration, and does not mean that the peer is gone.
        self.reconnect_at = Some(now + times::GONE);
    }

    /// Records that the peer is unreachable or does not know the task. Marks its session as closed,
    /// and backs off for at least `times::GONE`.
    pub(super) fn close_session_and_back_off(&mut self, now: Instant) {
        self.mark_session_closed(now);
        self.failures += 1;
        self.extend_backoff(now + self.failure_backoff().max(times::GONE));
    }

    /// Extends the backoff to `until`. It never shortens one, so a peer that has sent wrong bytes
    /// is not retried sooner because it was also busy.
    fn extend_backoff(&mut self, until: Instant) {
        self.backoff_until = self.backoff_until.max(Some(until));
    }

    /// Whether the peer can be dropped from the downloader's neighbours: it has no session and no
    /// pending request, and it is backed off or has no useful piece. `own_pieces` are those that
    /// this node has.
    pub(super) fn is_evictable(&self, own_pieces: &Bitmap, now: Instant) -> bool {
        let is_useful = !self.is_backed_off(now)
            && self.offered.iter().any(|piece| !own_pieces.contains(piece));
        !self.has_or_is_opening_session && self.is_idle() && !is_useful
    }

    /// Whether the peer offers `piece`.
    #[must_use]
    pub fn offers(&self, piece: PieceIndex) -> bool {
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
        self.has_or_is_opening_session && !self.offered.contains(piece)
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
        let task_piece_count = self.offered.pieces();
        self.offered = Bitmap::new(task_piece_count);
        pieces
    }

    /// Whether the peer offers any of `pieces` that has not been requested from it.
    pub(super) fn offers_unrequested(&self, pieces: &[PieceIndex]) -> bool {
        pieces
            .iter()
            .any(|piece| self.offers(*piece) && !self.is_requested(*piece))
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

    /// Whether no request for a turn or a batch is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.turn_requested_at.is_none() && self.requests.is_empty()
    }

    pub(super) fn record_turn_request(&mut self, now: Instant) {
        self.turn_requested_at = Some(now);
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

    fn request_for(&self, piece: PieceIndex) -> Option<&BatchRequest> {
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
        self.request_for(piece).map(|request| request.sent_at)
    }

    /// When the pending turn was requested.
    pub(super) fn turn_requested_at(&self) -> Option<Instant> {
        self.turn_requested_at
    }

    /// The first piece of each requested batch.
    pub fn requested_batch_starts(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        self.requests.keys().copied()
    }

    /// The first piece of each requested batch, and for how long the peer has owed it.
    pub(super) fn batch_waits(&self, now: Instant) -> impl Iterator<Item = (PieceIndex, Duration)> {
        let requests = self.requests.iter();
        requests
            .map(move |(first, request)| (*first, now.saturating_duration_since(request.due_since)))
    }

    /// Whether the last batch or a pending one has taken longer than `time`.
    pub(super) fn has_batch_slower_than(&self, time: Duration, now: Instant) -> bool {
        let waits = self.batch_waits(now).map(|(_, waited)| waited);
        waits.chain(self.batch_time).any(|took| took > time)
    }

    /// Records that the wait for the pending batches is not the peer's fault so far.
    pub(super) fn restart_batch_waits(&mut self, now: Instant) {
        for request in self.requests.values_mut() {
            request.due_since = now;
        }
    }

    pub(super) fn record_batch_request(&mut self, pieces: PieceRange, now: Instant) {
        let request = BatchRequest {
            pieces,
            sent_at: now,
            due_since: now,
        };
        self.requests.insert(pieces.first, request);
    }

    /// Records delivered pieces. If their request was still pending, returns all pieces of that
    /// request, and how long it took. The next batch is sized to take about `batch_time`.
    pub(super) fn record_delivery(
        &mut self,
        pieces: PieceRange,
        batch_time: Duration,
        now: Instant,
    ) -> Option<(PieceRange, Duration)> {
        self.failures = 0;
        self.blameless_failures = 0;
        let request = self.requests.remove(&pieces.first)?;
        let duration = now.saturating_duration_since(request.sent_at);
        self.batch_time = Some(duration);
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

    /// Records that the request for the batch that starts at `first` has failed, and backs off
    /// (`back_off` explains `kind`). Returns its pieces if it was still pending.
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

    /// Records a failed turn request, and backs off (`back_off` explains `kind`). Returns whether
    /// it was still pending.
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
    /// usually because it was only busy.
    fn back_off(&mut self, kind: Option<ErrorKind>, now: Instant, rng: &mut StdRng) {
        let delay = match kind {
            None => {
                let delay = backoff(
                    times::REPEAT_DELAY_MIN,
                    self.blameless_failures,
                    BUSY_BACKOFF_MAX,
                );
                self.blameless_failures += 1;
                // The jitter keeps downloaders that the peer has refused together from retrying
                // together.
                delay + delay.mul_f64(rng.random::<f64>())
            }
            // The peer lacks a piece that it has offered.
            Some(ErrorKind::NotFound) => times::REPEAT_DELAY_MIN,
            Some(ErrorKind::Unreachable | ErrorKind::Silent) => {
                self.failures += 1;
                self.failure_backoff()
            }
            // The peer has sent wrong bytes.
            Some(ErrorKind::Mismatch) => times::FORGET_AFTER,
        };
        self.extend_backoff(now + delay);
    }

    pub(super) fn backoff_end(&self, now: Instant) -> Option<Instant> {
        self.backoff_until.filter(|at| *at > now)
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
