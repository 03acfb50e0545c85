//! The upload scheduler. It limits concurrent uploads, orders turns and suggests a piece with each
//! turn.
//!
//! A peer queues for a task and picks a piece only when its turn comes. By then it knows what it
//! still lacks, and no piece waits for a busy link while it is available elsewhere.
//!
//! Tasks are served round-robin. Within a task, the peer with the fewest pieces goes first.
//! Ordering by need across all tasks would let an image's last layers, which have barely started,
//! starve its first ones. In a measurement of that order, their last pieces stayed with one holder
//! for over fifteen seconds and were then fetched again (16 nodes at 25 Mb/s: 1.02 to 1.04 copies
//! instead of 1.00 to 1.01).
//!
//! The number of concurrent uploads depends on the uplink (`slots`) and on latency (`lag`).

mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_tracker::{Bitmap, NodeId, PieceIndex, TaskId};

use crate::intake::BYTES_MAX;
use crate::lag::LagEstimator;
use crate::tuning::{PIECES_BEFORE, Tuning};
use slots::UploadSlots;

/// Turns that may be offered or accepted in addition to the active uploads. The next piece is
/// requested while one is being sent, so the link never idles for a round trip.
pub const AHEAD: usize = 1;

/// Limit on queued peers per task: all neighbours, plus some that the home has referred.
pub const QUEUE_PER_TASK: usize = 64;

/// Limit on upload counters, one per task and peer. Exceeding it clears all of them.
const COUNTERS_MAX: usize = 8192;

/// Identifies a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The next step for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadStep {
    /// Offer the turn. Call [`Uploads::take`] when the peer picks a piece, or [`Uploads::finish`]
    /// if it passes.
    Offer(Ticket),
    /// Serve the chosen piece, then call [`Uploads::finish`].
    Serve(Ticket),
}

/// The uploads of this node.
#[derive(Debug)]
pub struct Uploads {
    next_ticket: u64,
    requests: BTreeMap<Ticket, UploadRequest>,
    /// Per task: when it last got a turn. A new task starts at the back of the queue.
    last_turn: BTreeMap<TaskId, u64>,
    /// The number of turns offered so far.
    turns_offered: u64,
    /// The number of pieces served, per task and peer.
    served_pieces: BTreeMap<(TaskId, NodeId), u32>,
    /// Suggestion state for requested tasks that this node is not pulling.
    suggestions: BTreeMap<TaskId, UnnamedPieces>,
    slots: UploadSlots,
    lag: LagEstimator,
}

#[derive(Debug)]
struct UploadRequest {
    task: TaskId,
    peer: NodeId,
    /// The number of pieces that the peer holds. Fewer means higher priority.
    holds: u32,
    /// The piece that was suggested to the peer, or that it chose.
    piece: Option<PieceIndex>,
    /// An upper bound on the size of the chosen piece.
    bytes: u32,
    state: UploadState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UploadState {
    Waiting,
    Offered,
    /// The peer has chosen a piece and is waiting for a slot.
    Ready,
    Active,
}

impl Default for Uploads {
    fn default() -> Self {
        Self::new(&Tuning::DEFAULT)
    }
}

impl Uploads {
    /// Creates an idle scheduler.
    #[must_use]
    pub fn new(tuning: &Tuning) -> Self {
        Self {
            next_ticket: 0,
            requests: BTreeMap::new(),
            last_turn: BTreeMap::new(),
            turns_offered: 0,
            served_pieces: BTreeMap::new(),
            suggestions: BTreeMap::new(),
            slots: UploadSlots::new(tuning),
            lag: LagEstimator::new(tuning.more_in_flight),
        }
    }

    /// Queues a peer that holds `holds` pieces of `task`. Returns `None` (busy) if the queue is
    /// full or the peer is already in it.
    pub fn request(
        &mut self,
        task: TaskId,
        peer: NodeId,
        holds: u32,
    ) -> Option<(Ticket, Vec<UploadStep>)> {
        let waiting = || {
            self.requests_for(&task)
                .filter(|request| request.state == UploadState::Waiting)
        };
        if waiting().count() >= QUEUE_PER_TASK || waiting().any(|request| request.peer == peer) {
            return None;
        }
        // A peer holds at least the pieces that this node has served it, whatever it claims.
        let holds = holds.max(
            self.served_pieces
                .get(&(task, peer))
                .copied()
                .unwrap_or_default(),
        );
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        self.requests.insert(
            ticket,
            UploadRequest {
                task,
                peer,
                holds,
                piece: None,
                bytes: 0,
                state: UploadState::Waiting,
            },
        );
        self.last_turn.entry(task).or_insert(self.turns_offered);
        Some((ticket, self.schedule()))
    }

    /// Records the peer's choice of a piece of at most `bytes`. `delay` is the time since the turn
    /// was offered. Returns no steps if the peer had no turn or must wait for a slot.
    pub fn take(
        &mut self,
        ticket: Ticket,
        piece: PieceIndex,
        bytes: u32,
        delay: Duration,
    ) -> Vec<UploadStep> {
        match self.requests.get_mut(&ticket) {
            Some(request) if request.state == UploadState::Offered => {
                (request.state, request.bytes) = (UploadState::Ready, bytes);
                let suggested = request.piece.replace(piece);
                if let Some(suggestion) = self.suggestions.get_mut(&request.task) {
                    suggestion.remaining.remove(piece);
                    // A peer that skips the suggested piece already has it, unless it chose the
                    // first piece instead.
                    if let Some(suggested) = suggested.filter(|_| piece.0 > 0) {
                        suggestion.remaining.remove(suggested);
                    }
                    suggestion.all_served |= suggestion.remaining.is_empty();
                }
                self.lag.record_response(request.peer, delay);
                let key = (request.task, request.peer);
                if self.served_pieces.len() >= COUNTERS_MAX
                    && !self.served_pieces.contains_key(&key)
                {
                    self.served_pieces.clear();
                }
                let share = self.served_pieces.entry(key).or_default();
                *share = share.saturating_add(1);
            }
            _ => return Vec::new(),
        }
        self.schedule()
    }

    /// Returns the piece to suggest with a turn, for a task that this node is not pulling. Each
    /// piece in `have` is suggested once before any is repeated.
    pub fn name(&mut self, ticket: Ticket, have: &Bitmap) -> Option<PieceIndex> {
        let task = self.requests.get(&ticket)?.task;
        let in_flight: BTreeSet<PieceIndex> = self
            .requests_for(&task)
            .filter_map(|request| request.piece)
            .collect();
        let suggestion = self
            .suggestions
            .entry(task)
            .or_insert_with(|| UnnamedPieces {
                remaining: have.clone(),
                all_served: false,
            });
        if suggestion.remaining.is_empty() {
            suggestion.remaining = have.clone();
        }
        let piece = suggestion
            .remaining
            .iter()
            .find(|piece| !in_flight.contains(piece));
        self.requests.get_mut(&ticket)?.piece = piece;
        piece
    }

    /// Ends an active or queued request and returns the steps for other requests.
    pub fn finish(&mut self, ticket: Ticket) -> Vec<UploadStep> {
        if let Some(request) = self.requests.remove(&ticket)
            && self.requests_for(&request.task).next().is_none()
        {
            self.last_turn.remove(&request.task);
            self.suggestions.remove(&request.task);
        }
        self.schedule()
    }

    /// Records that an upload of `bytes` completed in `duration`. Call this before
    /// [`Self::finish`]. `download_rate` is in bytes per second and comes from [`crate::intake`].
    pub fn gave(&mut self, bytes: u32, duration: Duration, download_rate: Option<u64>) {
        let active = self.active();
        self.lag.record_upload(duration, active);
        // For one response time, nothing was being sent and the acknowledgement was in transit.
        self.slots.record_upload(
            bytes,
            duration.saturating_sub(self.lag.response_time()),
            active,
            download_rate,
        );
    }

    /// The current number of upload slots.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.slots.allowed() + self.extra_slots()
    }

    /// The extra slots for high latency. They are capped by the byte limit, since pieces are held
    /// in memory.
    fn extra_slots(&self) -> usize {
        let bytes_max = self
            .requests
            .values()
            .map(|request| request.bytes)
            .max()
            .unwrap_or_default();
        let fit = usize::try_from(BYTES_MAX / u64::from(bytes_max.max(1))).unwrap_or(usize::MAX);
        self.lag
            .extra_pieces()
            .min(fit.saturating_sub(self.slots.max()))
    }

    /// The peers' response time, or zero if unknown. Pass it to [`crate::intake::Intake::widen`].
    #[must_use]
    pub fn answer(&self) -> Duration {
        self.lag.response_time()
    }

    /// The number of active uploads.
    #[must_use]
    pub fn active(&self) -> usize {
        self.requests
            .values()
            .filter(|request| request.state == UploadState::Active)
            .count()
    }

    fn requests_for<'a>(&'a self, task: &'a TaskId) -> impl Iterator<Item = &'a UploadRequest> {
        self.requests
            .values()
            .filter(move |request| request.task == *task)
    }

    /// Fills free slots with peers that have chosen a piece, then offers turns.
    fn schedule(&mut self) -> Vec<UploadStep> {
        let mut steps = Vec::new();
        // The loops below change neither value.
        let (slots, turns) = (
            self.slots(),
            AHEAD + self.lag.extra_turns().min(self.extra_slots()),
        );
        while self.active() < slots
            && let Some(ticket) = self.next_in_state(UploadState::Ready)
        {
            self.set_state(ticket, UploadState::Active);
            steps.push(UploadStep::Serve(ticket));
        }
        while self.dequeued() < slots + turns
            && let Some(ticket) = self.next_in_state(UploadState::Waiting)
        {
            self.set_state(ticket, UploadState::Offered);
            self.turns_offered += 1;
            if let Some(request) = self.requests.get(&ticket) {
                self.last_turn.insert(request.task, self.turns_offered);
            }
            steps.push(UploadStep::Offer(ticket));
        }
        steps
    }

    /// The number of requests that have left the queue.
    fn dequeued(&self) -> usize {
        self.requests
            .values()
            .filter(|request| request.state != UploadState::Waiting)
            .count()
    }

    fn set_state(&mut self, ticket: Ticket, state: UploadState) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.state = state;
        }
    }

    /// Returns the neediest peer of the task that has waited longest for a turn. A task whose
    /// pieces have all been served once is delayed by a few turns, since its receivers can spread
    /// it.
    fn next_in_state(&self, state: UploadState) -> Option<Ticket> {
        let candidates = self
            .requests
            .iter()
            .filter(|(_, request)| request.state == state);
        let last = |request: &UploadRequest| {
            let all_served = self
                .suggestions
                .get(&request.task)
                .is_some_and(|suggestion| suggestion.all_served);
            let penalty = if all_served {
                u64::from(PIECES_BEFORE)
            } else {
                0
            };
            self.last_turn
                .get(&request.task)
                .copied()
                .unwrap_or_default()
                + penalty
        };
        candidates
            .min_by_key(|(ticket, request)| (last(request), request.holds, **ticket))
            .map(|(ticket, _)| *ticket)
    }
}

/// The pieces that only this node has, which it suggests in rotation along with turns.
///
/// Peers choose independently. If each took a random rarest piece, many would take the same one: of
/// thirteen pieces, the last is expected on the forty-first turn. In a simulation with 16 nodes,
/// suggestions reduce the time from 1.091 to 1.062 times the bound.
#[derive(Debug, Default)]
pub struct UnsharedPieces {
    /// How often each piece was suggested.
    suggested: BTreeMap<PieceIndex, u32>,
}

impl UnsharedPieces {
    /// Limit on candidate pieces. It exceeds the number of concurrent turns, so each gets a
    /// different suggestion.
    pub const PIECES_MAX: usize = 32;

    /// Replaces the candidates. `pieces` must be sorted.
    pub fn set(&mut self, pieces: impl Iterator<Item = PieceIndex> + Clone) {
        // This runs after every event, and the set rarely changes.
        if self.suggested.keys().copied().eq(pieces.clone()) {
            return;
        }
        let suggested = |piece| {
            (
                piece,
                self.suggested.get(&piece).copied().unwrap_or_default(),
            )
        };
        self.suggested = pieces.map(suggested).collect();
    }

    /// Returns the piece that was suggested least often.
    pub fn name(&mut self) -> Option<PieceIndex> {
        let (piece, suggested) = self
            .suggested
            .iter_mut()
            .min_by_key(|(_, suggested)| **suggested)?;
        *suggested += 1;
        Some(*piece)
    }
}

/// Suggestion state for a task that this node is not pulling.
#[derive(Debug)]
struct UnnamedPieces {
    /// Pieces that no peer has taken in the current round.
    remaining: Bitmap,
    /// Whether every piece has been taken at least once.
    all_served: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use darter_tracker::Digest;

    fn task(byte: u8) -> TaskId {
        TaskId::blob(Digest::Sha256([byte; 32]))
    }

    fn peer(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    /// The peer immediately chooses a small piece.
    fn take(uploads: &mut Uploads, ticket: Ticket) -> Vec<UploadStep> {
        uploads.take(ticket, PieceIndex(0), 1, Duration::ZERO)
    }

    #[test]
    fn stored_pieces_are_suggested_once_per_round() {
        let (mut uploads, have) = (Uploads::default(), Bitmap::full(4));
        let (waits, _) = uploads.request(task(1), peer(2), 0).unwrap();
        let mut names = Vec::new();
        for takes in [Some(0), None, Some(1), Some(3), Some(0)] {
            let (ticket, _) = uploads.request(task(1), peer(1), 0).unwrap();
            names.push(uploads.name(ticket, &have).unwrap().0);
            if let Some(piece) = takes {
                uploads.take(ticket, PieceIndex(piece), 1, Duration::ZERO);
            }
            uploads.finish(ticket);
        }
        assert_eq!(
            names,
            [0, 1, 1, 2, 0],
            "a peer that skips a suggested piece already has it"
        );
        uploads.finish(waits);
        assert!(
            uploads.suggestions.is_empty(),
            "unrequested tasks are dropped"
        );
    }

    #[test]
    fn turns_go_to_the_neediest_and_uploads_are_limited() {
        let mut uploads = Uploads::default();
        let ask = |uploads: &mut Uploads, number: u8, holds| {
            uploads.request(task(1), peer(number), holds).unwrap()
        };
        let first: Vec<Ticket> = (0..Tuning::DEFAULT.uploads as u8)
            .map(|number| {
                let (ticket, steps) = ask(&mut uploads, number, 5);
                assert_eq!(steps, [UploadStep::Offer(ticket)]);
                assert_eq!(take(&mut uploads, ticket), [UploadStep::Serve(ticket)]);
                ticket
            })
            .collect();
        let (ahead, steps) = ask(&mut uploads, 100, 5);
        assert_eq!(
            steps,
            [UploadStep::Offer(ahead)],
            "one more says what it wants meanwhile"
        );
        let (rich, steps) = ask(&mut uploads, 101, 9);
        assert_eq!(steps, [], "its turn has not come");
        let (poor, _) = ask(&mut uploads, 102, 1);
        assert_eq!(
            uploads.request(task(1), peer(102), 0),
            None,
            "it waits already"
        );
        assert_eq!(take(&mut uploads, ahead), [], "enough are being served");
        assert_eq!(take(&mut uploads, rich), [], "it was not offered anything");
        assert_eq!(
            uploads.finish(first[0]),
            [UploadStep::Serve(ahead), UploadStep::Offer(poor)]
        );
        assert_eq!(
            uploads.finish(poor),
            [UploadStep::Offer(rich)],
            "a withdrawn turn goes to the next peer"
        );
        assert_eq!(uploads.active(), Tuning::DEFAULT.uploads);
    }

    #[test]
    fn a_peer_cannot_claim_fewer_pieces_than_it_was_served() {
        let mut uploads = Uploads::default();
        for _ in 0..10 {
            let (ticket, _) = uploads.request(task(1), peer(1), 0).unwrap();
            take(&mut uploads, ticket);
            uploads.finish(ticket);
        }
        let others: Vec<Ticket> = (0..=Tuning::DEFAULT.uploads as u8)
            .map(|number| uploads.request(task(1), peer(100 + number), 0).unwrap().0)
            .collect();
        let (greedy, _) = uploads.request(task(1), peer(1), 0).unwrap();
        let (poor, _) = uploads.request(task(1), peer(2), 9).unwrap();
        assert_eq!(uploads.finish(others[0]), [UploadStep::Offer(poor)]);
        assert_eq!(uploads.finish(others[1]), [UploadStep::Offer(greedy)]);
    }

    #[test]
    fn a_new_task_does_not_starve_a_nearly_finished_one() {
        let mut uploads = Uploads::default();
        let mut ask =
            |number: u8, of, holds| uploads.request(task(of), peer(number), holds).unwrap();
        let (first, _) = ask(0, 1, 60);
        for number in 1..=10 {
            ask(number, 1, 60);
            ask(number, 2, 0);
        }
        let mut served = BTreeMap::<TaskId, usize>::new();
        let mut steps = take(&mut uploads, first);
        while let Some(step) = steps.pop() {
            let (UploadStep::Offer(ticket) | UploadStep::Serve(ticket)) = step;
            if matches!(step, UploadStep::Offer(_)) {
                *served.entry(uploads.requests[&ticket].task).or_default() += 1;
            }
            steps.extend(uploads.finish(ticket));
            if served.values().sum::<usize>() == 10 {
                break;
            }
        }
        assert_eq!(served.into_values().collect::<Vec<_>>(), [5, 5]);
        assert_eq!(uploads.last_turn.len(), 2);
        let remaining: Vec<Ticket> = uploads.requests.keys().copied().collect();
        remaining
            .into_iter()
            .for_each(|ticket| drop(uploads.finish(ticket)));
        assert!(
            uploads.last_turn.is_empty(),
            "unrequested tasks are dropped"
        );
    }

    #[test]
    fn tasks_that_requeue_at_once_do_not_starve_others() {
        let mut uploads = Uploads::default();
        let mut steps = Vec::new();
        // One peer for each of the first tasks, and many peers with more pieces for the last.
        for number in 1..=20 {
            steps.extend(uploads.request(task(number), peer(number), 0).unwrap().1);
            steps.extend(uploads.request(task(99), peer(number), 60).unwrap().1);
        }
        let mut turns = [0; 2];
        while turns[0] + turns[1] < 210 {
            let step = steps.remove(0);
            let (UploadStep::Offer(ticket) | UploadStep::Serve(ticket)) = step;
            let UploadRequest {
                task, peer, holds, ..
            } = uploads.requests[&ticket];
            turns[usize::from(holds > 0)] += 1;
            steps.extend(uploads.finish(ticket));
            steps.extend(uploads.request(task, peer, holds).unwrap().1);
        }
        // Four or five of the 21 tasks have a turn at any moment, and the others wait.
        assert!((10..=15).contains(&turns[1]), "one in 16: {turns:?}");
    }

    #[test]
    fn unshared_pieces_are_suggested_in_rotation() {
        let mut unshared = UnsharedPieces::default();
        let mut name = |pieces: &[u32]| {
            unshared.set(pieces.iter().copied().map(PieceIndex));
            unshared.name().map(|piece| piece.0)
        };
        assert_eq!(name(&[]), None);
        assert_eq!(
            [name(&[3, 5]), name(&[3, 5]), name(&[3, 5])],
            [Some(3), Some(5), Some(3)]
        );
        assert_eq!(name(&[3, 5, 9]), Some(9), "a new piece comes first");
        assert_eq!(
            [name(&[3, 5, 9]), name(&[3, 9]), name(&[3, 9])],
            [Some(5), Some(9), Some(3)]
        );
        assert_eq!(name(&[]), None, "somebody has it");
        assert_eq!(name(&[5, 9]), Some(5));
    }

    #[test]
    fn tasks_share_the_link_and_the_queue_is_bounded() {
        let mut uploads = Uploads::default();
        let mut offered = 0;
        for number in 0..QUEUE_PER_TASK as u8 {
            for of in 1..=3 {
                let (_, steps) = uploads.request(task(of), peer(number), 0).unwrap();
                offered += steps.len();
            }
        }
        assert_eq!(offered, Tuning::DEFAULT.uploads + AHEAD);
        let more = (0..=QUEUE_PER_TASK as u8)
            .take_while(|number| uploads.request(task(1), peer(100 + number), 0).is_some());
        assert_eq!(
            more.count() + QUEUE_PER_TASK - 2,
            QUEUE_PER_TASK,
            "two of this task were offered a turn"
        );
    }

    /// Serves `pieces` of `bytes` each to peers that always want more and respond in
    /// `response_time`. The uplink sends one piece in `piece`. Returns the peak number of
    /// concurrent uploads.
    fn simulate(
        uploads: &mut Uploads,
        pieces: usize,
        bytes: u32,
        response_time: Duration,
        piece: Duration,
        download_rate: u64,
    ) -> usize {
        let (mut active, mut peak) = (VecDeque::new(), 0);
        let mut steps = Vec::new();
        for number in 0..30 {
            steps.extend(uploads.request(task(1), peer(number), 0).unwrap().1);
        }
        for _ in 0..pieces {
            while let Some(step) = steps.pop() {
                match step {
                    UploadStep::Offer(ticket) => {
                        steps.extend(uploads.take(ticket, PieceIndex(0), bytes, response_time))
                    }
                    UploadStep::Serve(ticket) => active.push_back(ticket),
                }
            }
            peak = peak.max(active.len());
            let (ticket, duration) = (
                active.pop_front().unwrap(),
                piece * (active.len() as u32 + 1) + response_time,
            );
            let peer = uploads.requests[&ticket].peer;
            uploads.gave(bytes, duration, Some(download_rate));
            steps.extend(uploads.finish(ticket));
            steps.extend(uploads.request(task(1), peer, 0).unwrap().1);
        }
        let remaining: Vec<Ticket> = uploads.requests.keys().copied().collect();
        remaining
            .into_iter()
            .for_each(|ticket| drop(uploads.finish(ticket)));
        peak
    }

    #[test]
    fn high_latency_adds_slots_unless_the_uplink_is_slow() {
        const PIECE: u32 = 256 * 1024;
        let (far, fast) = (Duration::from_millis(1), Duration::from_micros(210));
        let rate = u64::from(PIECE) * 1_000_000 / 210;
        let mut uploads = Uploads::default();
        // Five pieces fit in one response time.
        assert!(simulate(&mut uploads, 100, PIECE, far, fast, rate) >= Tuning::DEFAULT.uploads + 5);
        assert!(
            uploads.slots() >= Tuning::DEFAULT.uploads + 5,
            "{}",
            uploads.slots()
        );
        // The same peers, with a fifth of the upload rate.
        simulate(&mut uploads, 100, PIECE, far, fast * 5, rate);
        assert!(
            uploads.slots.allowed() < Tuning::DEFAULT.uploads
                && uploads.slots() <= Tuning::DEFAULT.uploads,
            "{}",
            uploads.slots()
        );
        assert!(simulate(&mut uploads, 100, PIECE, far, fast * 5, rate) <= Tuning::DEFAULT.uploads);
    }

    #[test]
    fn extra_slots_respect_the_byte_limit() {
        let mut uploads = Uploads::default();
        let (far, fast) = (Duration::from_millis(100), Duration::from_micros(210));
        assert_eq!(
            simulate(&mut uploads, 100, 1, far, fast, 0),
            Tuning::DEFAULT.uploads + 12
        );
        for (bytes, peak) in [
            (BYTES_MAX as u32 / 8, 8),
            (BYTES_MAX as u32, Tuning::DEFAULT.uploads),
        ] {
            assert_eq!(
                simulate(&mut uploads, 100, bytes, far, fast, 0),
                peak,
                "large ones come after small ones"
            );
        }
    }
}
