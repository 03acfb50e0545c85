//! The downloader of one task: what to ask of whom, and when to stop waiting.
//!
//! Owned by one loop that feeds it events and executes the [`Action`]s it gives:
//!
//! ```text
//! loop { event -> task.handle_*(.., now); while let Some(action) = task.poll_action() { execute }; sleep until task.poll_timeout() }
//! ```
//!
//! - [`action`] lists what it may ask for;
//! - [`link`] keeps in touch with the present home;
//! - `acquaint` meets neighbours and hears what they offer;
//! - [`neighbour`] is what it knows of one peer, [`pick`] which piece to ask it for;
//! - [`origin`] paces the runs that this node fetches from the registry, `concurrency` says how many at a time;
//! - `pieces` is which are held and wanted, `news` what neighbours are told of them;
//! - `whole` is for registries that give a blob only as a whole;
//! - [`fallback`] is the one place that decides that a reader has waited long enough;
//! - `alarm` is when to look at it all again.
//!
//! Not here: bytes. A piece is reported after the shell has checked and stored it.

mod acquaint;
pub mod action;
mod alarm;
mod concurrency;
pub mod fallback;
pub mod link;
pub mod neighbour;
mod news;
pub mod origin;
pub mod pick;
mod pieces;
mod whole;

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use darter_tracker::{
    Bitmap, ClientErrorRequest, ErrorKind, Geometry, LeaseId, LeaseState, NodeId, PieceIndex,
    PieceRange, PullPieceResponse, RegisterResponse, ReportPieceResponse, TaskId, TrackerError,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

pub use self::action::{Action, Fallback, OriginFailure, ReaderId, RunId};
use self::alarm::Alarm;
use self::fallback::Stranded;
use self::link::Link;
use self::neighbour::Neighbour;
use self::news::News;
use self::origin::Origin;
use self::pick::Questions;
use self::pieces::Pieces;
use crate::patience::Patience;
use crate::times;
use crate::tuning::Tuning;

/// The downloader of one task.
#[derive(Debug)]
pub struct Task {
    id: TaskId,
    tuning: Tuning,
    geometry: Geometry,
    pieces: Pieces,
    neighbours: BTreeMap<NodeId, Neighbour>,
    link: Link,
    origin: Origin,
    questions: Questions,
    readers: Readers,
    stranded: Stranded,
    patience: Patience,
    news: News,
    alarm: Alarm,
    actions: VecDeque<Action>,
    rng: StdRng,
}

/// The clients of this node that read the blob.
#[derive(Debug, Default)]
struct Readers {
    waiting: BTreeMap<ReaderId, Waiting>,
    /// It is fetched ahead of anybody's reading.
    background: bool,
}

/// What a client of this node waits for.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    piece: PieceIndex,
    since: Instant,
}

impl Task {
    /// A downloader that holds `have` of the blob. `homes` are the members to ask, best first, the last of them this
    /// node itself, since a node that reaches nobody is its own home. Where there are none, nobody is asked and
    /// everything comes from the registry. `seed` feeds the tie-breaks.
    #[must_use]
    pub fn new(
        id: TaskId,
        geometry: Geometry,
        have: Bitmap,
        homes: Vec<NodeId>,
        seed: u64,
        now: Instant,
    ) -> Self {
        let mut task = Self {
            id,
            tuning: Tuning::DEFAULT,
            geometry,
            origin: Origin::new(&have),
            pieces: Pieces::new(have),
            neighbours: BTreeMap::new(),
            link: Link::new(homes, now),
            questions: Questions::default(),
            readers: Readers::default(),
            stranded: Stranded::default(),
            patience: Patience::default(),
            news: News::default(),
            alarm: Alarm::new(now),
            actions: VecDeque::new(),
            rng: StdRng::seed_from_u64(seed),
        };
        task.advance(now);
        task
    }

    /// Other numbers than [`Tuning::DEFAULT`], before anything has happened.
    pub fn set_tuning(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// Its name.
    #[must_use]
    pub fn id(&self) -> TaskId {
        self.id
    }

    /// What is held, verified and stored.
    #[must_use]
    pub fn have(&self) -> &Bitmap {
        self.pieces.held()
    }

    /// The cut of the blob.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// Who is dealt with, and which pieces each of them offers.
    pub fn neighbours(&self) -> impl Iterator<Item = (NodeId, &Bitmap)> {
        self.neighbours
            .iter()
            .map(|(peer, neighbour)| (*peer, neighbour.offered()))
    }

    /// The member that is asked at present.
    #[must_use]
    pub fn home(&self) -> Option<NodeId> {
        self.link.home()
    }

    /// The home that has this node on its list.
    #[must_use]
    pub fn registered_home(&self) -> Option<NodeId> {
        self.link.registered_home()
    }

    /// Whether every piece is held.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.pieces.held().is_full()
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When to call [`Self::handle_timeout`] if nothing happens before.
    pub fn poll_timeout(&mut self, now: Instant) -> Instant {
        let deadline = self
            .alarm
            .deadline()
            .unwrap_or_else(|| self.next_deadline(now));
        self.alarm.set(deadline)
    }

    // === inputs: the home ===

    /// The home answered a Register.
    pub(crate) fn handle_registered(
        &mut self,
        home: NodeId,
        response: &RegisterResponse,
        now: Instant,
    ) {
        let began_since = |sent| self.origin.began_since(sent);
        if self
            .link
            .registered(home, self.pieces.held(), began_since, now)
        {
            self.begin_whole(&response.leases, now);
            let stopped = self.origin.rebind(home, &response.leases);
            self.actions.extend(stopped);
            self.meet(&response.neighbours, now);
        }
        self.advance(now);
    }

    /// The home answered a PullPiece.
    pub(crate) fn handle_pulled(
        &mut self,
        home: NodeId,
        response: PullPieceResponse,
        now: Instant,
    ) {
        let current = self.link.pulled(home, now);
        match response {
            // Anything that a former home says is moot. A lease of its lapses; it is taken back at once by one that is asked again.
            _ if !current => {}
            PullPieceResponse::Lease(lease) => {
                let again = self.lent(home, lease, now);
                self.link.pull_at(again);
            }
            PullPieceResponse::Pieces(sources) => {
                self.meet_sources(&sources, now);
                self.link
                    .pulls
                    .names_peers(&sources, self.tuning.named_pause, now);
                self.link.pull_at(now + times::PULSE);
            }
            PullPieceResponse::Wait {
                retry_after,
                neighbours,
                paused,
            } => {
                self.origin.pause(paused.0, now);
                self.meet(&neighbours, now);
                let pause = retry_after.clamp(times::MOMENT, times::GONE);
                // What it was not asked for is asked for at once.
                let at_once = self.link.pulls.held_back && self.may_fetch_more();
                self.link.pull_at(if at_once { now } else { now + pause });
            }
            PullPieceResponse::Finish { .. } => self.link.pull_at(now + times::GONE),
        }
        self.advance(now);
    }

    /// The home answered a ReportPiece that named this lease.
    pub(crate) fn handle_reported(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        response: ReportPieceResponse,
        now: Instant,
    ) {
        let current = self.link.reported(home, now);
        if let Some(lease) = lease {
            let stopped = self.origin.lease_state((home, lease), response.lease);
            self.actions.extend(stopped);
            if current && response.lease == LeaseState::Over {
                // Free for the next run.
                self.link.pull_at(now);
            }
        }
        self.advance(now);
    }

    /// A call to the home failed.
    pub(crate) fn handle_home_failed(&mut self, home: NodeId, error: &TrackerError, now: Instant) {
        self.link.failed(home, error, now);
        self.advance(now);
    }

    // === inputs: pieces ===

    /// A piece came from a peer and is stored.
    pub fn handle_piece(&mut self, peer: NodeId, piece: PieceIndex, now: Instant) {
        if let Some(since) = self
            .neighbours
            .get_mut(&peer)
            .and_then(|neighbour| neighbour.delivered(piece))
        {
            self.stranded.came(now.saturating_duration_since(since));
        }
        self.arrived(piece, now);
        self.advance(now);
    }

    /// Whose signs of life count: the home that owes an answer, every neighbour that was asked for a turn or a piece, and those
    /// that were given up as silent.
    #[must_use]
    pub(crate) fn debtors(&self) -> Vec<NodeId> {
        let asked = self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| !neighbour.owes_nothing())
            .map(|(peer, _)| *peer);
        asked
            .chain(self.link.debtor())
            .chain(self.patience.given_up())
            .collect()
    }

    /// Something has come from a member that owes an answer, so it is alive.
    pub(crate) fn handle_alive(&mut self, peer: NodeId, now: Instant) {
        let waited = self
            .neighbours
            .get_mut(&peer)
            .and_then(|neighbour| neighbour.heard(now));
        let last = [
            waited,
            self.link.heard(peer, now),
            self.patience.take_back(peer),
        ]
        .into_iter()
        .flatten()
        .min();
        if let Some(last) = last
            && self
                .patience
                .note(peer, now.saturating_duration_since(last), now)
        {
            for (peer, neighbour) in &mut self.neighbours {
                neighbour.set_silence(self.patience.with(*peer, times::SILENCE));
            }
        }
        self.alarm.reset();
    }

    /// A peer did not give a piece. `kind` is `None` if it was merely busy.
    pub fn handle_piece_failed(
        &mut self,
        peer: NodeId,
        piece: PieceIndex,
        kind: Option<ErrorKind>,
        now: Instant,
    ) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        // An answer to a request that was cancelled or has timed out says nothing new.
        if !neighbour.fail(piece, kind, now, &mut self.rng) {
            return;
        }
        if kind == Some(ErrorKind::NotFound) && neighbour.withdraw(piece) {
            self.pieces.withdrawn(piece);
        }
        self.want_again(piece);
        if kind == Some(ErrorKind::Mismatch) {
            self.forget_offers(peer);
        }
        if let Some(kind) = kind {
            self.blame(
                peer,
                vec![PieceRange {
                    first: piece,
                    count: 1,
                }],
                kind,
            );
        }
        self.advance(now);
    }

    /// A piece of a run came from the registry and is stored.
    pub fn handle_origin_piece(&mut self, run: RunId, piece: PieceIndex, now: Instant) {
        self.origin.delivered(run, piece, now);
        self.widen(piece, now);
        self.arrived(piece, now);
        self.news.tell_by(now);
        self.advance(now);
    }

    /// Bytes of a run came, though no whole piece yet.
    pub fn handle_origin_progress(&mut self, run: RunId, now: Instant) {
        self.origin.progress(run, now);
        self.advance(now);
    }

    /// The registry has been asked for a run and has not begun to answer. To be told again within [`origin::FIRST_BYTE`].
    pub fn handle_origin_works(&mut self, run: RunId, now: Instant) {
        self.origin.works(run, now);
        self.advance(now);
    }

    /// Whether a registry works on an answer, here or for another member.
    #[must_use]
    pub fn registry_works(&self, now: Instant) -> bool {
        self.origin.waits_for_registry(now)
    }

    /// A run ended before its last piece.
    pub fn handle_origin_failed(&mut self, run: RunId, failure: OriginFailure, now: Instant) {
        self.origin.failed(run, failure, now);
        if failure == OriginFailure::WholeOnly {
            self.ask_for_whole();
        }
        self.advance(now);
    }

    /// A client with other credentials has come: the registry may be asked again.
    pub fn handle_origin_offered(&mut self, now: Instant) {
        self.origin.offered();
        self.advance(now);
    }

    /// Whether the registry has refused every client of this node.
    #[must_use]
    pub fn origin_refused(&self) -> bool {
        self.origin.refused()
    }

    /// A piece was uploaded to a neighbour.
    pub fn handle_uploaded(&mut self, piece: PieceIndex, now: Instant) {
        self.origin.passed_on(piece);
        self.advance(now);
    }

    // === inputs: readers and time ===

    /// A client of this node waits for `piece`.
    pub fn handle_reader(&mut self, reader: ReaderId, piece: PieceIndex, now: Instant) {
        let waiting = self
            .readers
            .waiting
            .entry(reader)
            .or_insert(Waiting { piece, since: now });
        if waiting.piece != piece {
            *waiting = Waiting { piece, since: now };
        }
        self.advance(now);
    }

    /// A client has what it wanted, or went away.
    pub fn handle_reader_gone(&mut self, reader: ReaderId, now: Instant) {
        self.readers.waiting.remove(&reader);
        self.advance(now);
    }

    /// Whether the blob is fetched ahead of anybody's reading it: then it takes little from peers, whose links and this node's
    /// are for what is read.
    pub fn handle_background(&mut self, background: bool, now: Instant) {
        if self.readers.background != background {
            self.readers.background = background;
            self.advance(now);
        }
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.advance(now);
    }

    // === what follows from any input ===

    fn arrived(&mut self, piece: PieceIndex, now: Instant) {
        for (peer, neighbour) in &mut self.neighbours {
            if neighbour.cancel(piece) {
                self.actions
                    .push_back(Action::Cancel { peer: *peer, piece });
            }
        }
        if self.pieces.arrived(piece) {
            self.news.add(piece, now + self.tuning.news_batch);
            self.link.unreported(piece);
        }
    }

    /// Restores what must hold after every event: calls are out, slots are used, runs go on, nobody waits in vain.
    fn advance(&mut self, now: Instant) {
        self.alarm.look(now);
        if self.is_complete() {
            self.origin.stop_all(&mut self.actions);
            for (peer, neighbour) in &mut self.neighbours {
                if neighbour.leave_line() {
                    self.actions.push_back(Action::Decline { peer: *peer });
                }
            }
        }
        self.expire_requests(now);
        self.tell_neighbours(now);
        self.drive_fallback(now);
        self.drive_requests(now);
        self.drive_origin(now);
        self.drive_link(now);
    }

    /// The part of a run from the wire that this blob has.
    fn existing(&self, run: PieceRange) -> Option<PieceRange> {
        let count = run
            .end()
            .min(self.geometry.pieces())
            .saturating_sub(run.first.0);
        (count > 0).then_some(PieceRange {
            first: run.first,
            count,
        })
    }

    fn blame(&mut self, peer: NodeId, pieces: Vec<PieceRange>, kind: ErrorKind) {
        // A home that cannot be reached cannot be told so. One that lacks what it offers must be: nobody else can take it
        // off its own list of holders, and without that it would lend the piece to nobody.
        let hears = |home: &NodeId| {
            *home != peer || !matches!(kind, ErrorKind::Unreachable | ErrorKind::Silent)
        };
        if let Some(home) = self.link.registered_home().filter(hears) {
            let request = ClientErrorRequest {
                task: self.id,
                peer,
                pieces,
                kind,
            };
            self.actions.push_back(Action::Blame { home, request });
        }
    }

    /// Others are judged only by a node that is not late itself.
    fn may_judge(&self, now: Instant) -> bool {
        self.alarm.grace(now).is_none()
    }

    fn next_deadline(&self, now: Instant) -> Instant {
        let far = now + times::TIMEOUT;
        if self.is_complete() && self.news.is_empty() {
            return far;
        }
        let requests = self
            .neighbours
            .values()
            .flat_map(|neighbour| neighbour.deadlines(now));
        let fallbacks = self
            .readers
            .waiting
            .values()
            .filter_map(|waiting| fallback::deadline(waiting.since, now));
        [Some(far), self.news.due(), self.alarm.grace(now)]
            .into_iter()
            .flatten()
            .chain(requests)
            .chain(fallbacks)
            .chain(self.stranded.deadline(&self.tuning).filter(|at| *at > now))
            .chain(self.link.deadlines(&self.patience, now))
            .chain(self.origin.deadlines(now))
            .min()
            .unwrap_or(far)
    }
}

#[cfg(test)]
mod tests;
