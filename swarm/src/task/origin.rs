//! The runs that this node fetches from the registry: what is known of each, and what the home is told of them. `runs` begins
//! and ends them.

mod runs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, Lease, LeaseId, LeaseState, NodeId, Pause, PieceIndex, PieceRange, RegistryTag,
};

use super::concurrency::Concurrency;
use super::link::Renewal;
use super::{Action, OriginFailure, RunId};
use crate::backoff::backoff;
use crate::times;

/// How long a registry that has given something of the blob may take to the first byte of another run (a cold object store behind two
/// redirects). Then silence costs the lease. Before it has given anything, [`times::WORK_MAX`] holds.
pub const FIRST_BYTE: Duration = Duration::from_secs(10);

/// What this node fetches.
#[derive(Debug, Default)]
pub(super) struct Origin {
    runs: BTreeMap<RunId, Run>,
    next_run: u64,
    /// Runs that this node's other tasks have.
    pub(super) fetching_elsewhere: usize,
    concurrency: Concurrency,
    /// Fetched and not passed on, since when. For [`times::GONE`], or neighbours that take nothing would keep this node from fetching.
    unpassed: BTreeMap<PieceIndex, Instant>,
    /// Held from before or fetched, not uploaded to anybody, and not known to be held by a neighbour.
    unshared: BTreeSet<PieceIndex>,
    refused: bool,
    /// The registry gives the blob only as a whole.
    whole_only: bool,
    /// The home is asked, or to be asked, to lend that to this node.
    pub(super) claims_whole: bool,
    /// Something has come from the registry.
    answered: bool,
    /// When the home last said that the registry works on another member's request.
    works_elsewhere: Option<Instant>,
    not_before: Option<Instant>,
    failures: u32,
    /// Leases that ended early and are owed back, with the pause that the registry asked for, and when.
    owed: VecDeque<Owed>,
}

#[derive(Debug)]
struct Owed {
    home: NodeId,
    lease: LeaseId,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct Run {
    /// The home that gave the lease; `None` for what was begun without one.
    lease: Option<(NodeId, LeaseId)>,
    pieces: PieceRange,
    /// The next piece to arrive.
    next: u32,
    /// Pieces that were allowed to be read and have not arrived.
    credit: u32,
    /// Pieces arrived since the last report.
    fresh: bool,
    reported: Instant,
    began: Instant,
    /// When bytes last came, or the run began, or was held up.
    alive: Instant,
    begun: bool,
    /// Whether the response has more pieces than are to be read of it.
    cut: bool,
    /// Whether it is the one response that a registry gives which takes no notice of ranges.
    whole: bool,
    /// Whether the registry has been asked and has not begun to answer, for longer than usual.
    works: bool,
}

impl Run {
    /// How long the registry may be silent.
    fn patience(&self) -> Duration {
        if self.begun {
            times::TIMEOUT
        } else {
            FIRST_BYTE
        }
    }

    /// Whether something that it has still to bring is wanted. One that brings the whole goes on while anything is.
    fn is_wanted(&self, unwanted: Option<&Bitmap>) -> bool {
        let Some(unwanted) = unwanted else {
            return true;
        };
        let mut left = (self.next + self.credit..self.pieces.end()).map(PieceIndex);
        if self.whole {
            !unwanted.is_full()
        } else {
            left.any(|piece| !unwanted.contains(piece))
        }
    }
}

impl Origin {
    /// Begins a run.
    pub(super) fn start(
        &mut self,
        lease: Option<(NodeId, LeaseId)>,
        pieces: PieceRange,
        now: Instant,
    ) -> Vec<Action> {
        self.next_run += 1;
        let run = RunId(self.next_run);
        self.runs.insert(
            run,
            Run {
                lease,
                pieces,
                next: pieces.first.0,
                credit: 0,
                fresh: false,
                reported: now,
                began: now,
                alive: now,
                begun: false,
                cut: false,
                whole: false,
                works: false,
            },
        );
        vec![Action::Fetch { run, pieces }]
    }

    /// Begins the one response that has all `pieces`. Its lease follows with [`Self::rebind`], if there is a home.
    pub(super) fn start_whole(&mut self, pieces: u32, now: Instant) -> Vec<Action> {
        let actions = self.start(
            None,
            PieceRange {
                first: PieceIndex(0),
                count: pieces,
            },
            now,
        );
        if let Some(run) = self.runs.get_mut(&RunId(self.next_run)) {
            run.whole = true;
        }
        actions
    }

    pub(super) fn whole_only(&self) -> bool {
        self.whole_only
    }

    /// Whether this node reads the one response that has everything.
    pub(super) fn reads_whole(&self) -> bool {
        self.runs.values().any(|run| run.whole)
    }

    /// The registry has been asked for a run and says nothing yet. Where it has given something of the blob before, it has the blob,
    /// and such silence is as any other.
    pub(super) fn works(&mut self, run: RunId, now: Instant) {
        if let Some(state) = self.runs.get_mut(&run).filter(|_| !self.answered) {
            (state.works, state.alive) = (true, now);
        }
    }

    /// Whether a registry works on its answer, to this node or to another.
    pub(super) fn waits_for_registry(&self, now: Instant) -> bool {
        let elsewhere = self
            .works_elsewhere
            .is_some_and(|at| now.saturating_duration_since(at) < times::TIMEOUT);
        elsewhere || self.runs.values().any(|run| run.works)
    }

    /// Gives back a lease that is of no use.
    pub(super) fn give_back(&mut self, lease: Option<(NodeId, LeaseId)>) {
        self.owe(lease, None);
    }

    /// Ends the runs of which nothing more is wanted, once what is on its way has come.
    fn end_unwanted(&mut self, unwanted: Option<&Bitmap>) -> Vec<Action> {
        let over =
            |run: &Run| run.credit == 0 && run.next < run.pieces.end() && !run.is_wanted(unwanted);
        let over: Vec<RunId> = self
            .runs
            .iter()
            .filter(|(_, run)| over(run))
            .map(|(id, _)| *id)
            .collect();
        for run in &over {
            let lease = self.runs.remove(run).and_then(|run| run.lease);
            self.owe(lease, None);
        }
        over.into_iter().map(|run| Action::Stop { run }).collect()
    }

    /// Nothing is fetched yet; this is `held` from before.
    pub(super) fn new(held: &Bitmap) -> Self {
        Self {
            unshared: held.iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn delivered(&mut self, run: RunId, piece: PieceIndex, now: Instant) {
        self.failures = 0;
        self.answered = true;
        self.unpassed.insert(piece, now);
        self.unshared.insert(piece);
        if let Some(state) = self.runs.get_mut(&run) {
            state.next = state.next.max(piece.0 + 1);
            state.credit = state.credit.saturating_sub(1);
            (state.fresh, state.begun, state.works, state.alive) = (true, true, false, now);
        }
    }

    pub(super) fn progress(&mut self, run: RunId, now: Instant) {
        self.answered = true;
        if let Some(state) = self.runs.get_mut(&run) {
            (state.begun, state.works, state.alive) = (true, false, now);
        }
    }

    pub(super) fn failed(&mut self, run: RunId, failure: OriginFailure, now: Instant) {
        let Some(state) = self.runs.remove(&run) else {
            return;
        };
        if failure == OriginFailure::WholeOnly {
            // Its lease ends when the home is asked for the whole.
            self.whole_only = true;
            return;
        }
        let pause = match failure {
            OriginFailure::Busy(pause) => Some(now + pause.min(times::PAUSE_MAX)),
            OriginFailure::Refused | OriginFailure::WholeOnly | OriginFailure::Transient => None,
        };
        self.owe(state.lease, pause);
        self.failures += 1;
        let backoff = backoff(times::PULSE, self.failures - 1, times::TIMEOUT);
        match failure {
            OriginFailure::Refused => self.refused = true,
            OriginFailure::Busy(pause) => self.not_before = Some(now + pause.max(backoff)),
            OriginFailure::Transient | OriginFailure::WholeOnly => {
                self.not_before = Some(now + backoff)
            }
        }
    }

    /// The home says that the registry is to be left alone. That is believed for [`times::STALE`] at most; the home is
    /// asked again before.
    pub(super) fn pause(&mut self, pause: Option<Pause>, now: Instant) {
        if let Some(pause) = pause {
            let until = now + pause.left.min(times::STALE);
            self.not_before = self.not_before.max(Some(until));
            if pause.left <= times::GONE {
                self.works_elsewhere = Some(now);
            }
        }
    }

    pub(super) fn offered(&mut self) {
        self.refused = false;
    }

    pub(super) fn refused(&self) -> bool {
        self.refused
    }

    /// What open runs have still to bring.
    pub(super) fn under_way(&self) -> Vec<PieceRange> {
        let left = |run: &Run| PieceRange {
            first: PieceIndex(run.next),
            count: run.pieces.end().saturating_sub(run.next),
        };
        self.runs
            .values()
            .map(left)
            .filter(|left| left.count > 0)
            .collect()
    }

    /// A home has taken over: runs go on under its `leases`, and end where those end. Others stop, and a lease for a run that has
    /// ended meanwhile is given back: the home would else wait for it until it lapses.
    pub(super) fn rebind(&mut self, home: NodeId, leases: &[Lease]) -> Vec<Action> {
        // Leases of a former home are not owed back to it.
        self.owed.clear();
        let mut stopped = Vec::new();
        self.runs.retain(|id, run| {
            // A run that has ended meanwhile is none that could stop.
            let finished = run.next >= run.pieces.end();
            let own =
                |lease: &&Lease| run.pieces.contains(lease.pieces.first) && lease.pieces.end() <= run.pieces.end();
            let Some(lease) = leases.iter().find(own).filter(|lease| finished || run.next < lease.pieces.end()) else {
                if !finished {
                    tracing::debug!(%home, run = ?id, "a run is stopped, since a new home does not lend it");
                    stopped.push(Action::Stop { run: *id });
                }
                return false;
            };
            run.lease = Some((home, lease.id));
            if !run.whole {
                run.cut |= lease.pieces.end() < run.pieces.end();
                run.pieces.count = lease.pieces.end() - run.pieces.first.0;
            }
            run.fresh = true;
            true
        });
        for lease in leases {
            let lease = Some((home, lease.id));
            if !self.runs.values().any(|run| run.lease == lease) {
                self.owe(lease, None);
            }
        }
        stopped
    }

    pub(super) fn passed_on(&mut self, piece: PieceIndex) {
        self.shared(piece);
        self.unpassed.remove(&piece);
    }

    /// Somebody else has `piece`.
    pub(super) fn shared(&mut self, piece: PieceIndex) {
        self.unshared.remove(&piece);
    }

    /// Whether a run that is open will bring `piece`.
    pub(super) fn covers(&self, piece: PieceIndex) -> bool {
        self.runs
            .values()
            .any(|run| run.pieces.contains(piece) && piece.0 >= run.next)
    }

    /// Whether the registry may be asked for another run. While the last pieces of one are on their way the next may
    /// be asked for, so that there is no gap.
    pub(super) fn can_start(&self, now: Instant) -> bool {
        self.may_ask(now) && self.open() < self.concurrency.runs()
    }

    /// Runs that may be read at a time.
    pub(super) fn concurrency(&self) -> usize {
        self.concurrency.runs()
    }

    /// Whether neighbours take each fetched piece `within` this time.
    pub(super) fn keeps_up(&self, within: Duration, now: Instant) -> bool {
        self.unpassed
            .values()
            .all(|since| now.saturating_duration_since(*since) < within)
    }

    /// Runs of which there is more to ask for.
    pub(super) fn open(&self) -> usize {
        self.runs
            .values()
            .filter(|run| run.next + run.credit < run.pieces.end())
            .count()
    }

    /// Whether something was fetched that no neighbour has taken yet.
    pub(super) fn waits_to_pass_on(&self) -> bool {
        !self.unpassed.is_empty()
    }

    /// Whether a run that is open was begun after `then`.
    pub(super) fn began_since(&self, then: Instant) -> bool {
        self.runs.values().any(|run| run.began > then)
    }

    /// Whether no response is open.
    pub(super) fn idle(&self) -> bool {
        self.runs.is_empty()
    }

    /// The pieces that open runs will bring.
    pub(super) fn covered(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        self.runs
            .values()
            .flat_map(|run| (run.next..run.pieces.end()).map(PieceIndex))
    }

    /// Whether the registry may be asked at all. A node may have one run beside those that it reads: the next is asked for while the last
    /// pieces of one come, and a reader may need something at once.
    pub(super) fn may_ask(&self, now: Instant) -> bool {
        !self.refused
            && self.runs.len() <= self.concurrency.runs()
            && self.not_before.is_none_or(|at| now >= at)
    }

    /// What became of a lease. The run that had it may have another by now, as a home that was left and is back gives a new one;
    /// what is said of the former one says nothing about it.
    pub(super) fn lease_state(
        &mut self,
        lease: (NodeId, LeaseId),
        state: LeaseState,
    ) -> Option<Action> {
        if state != LeaseState::Over {
            return None;
        }
        let run = self
            .runs
            .iter()
            .find(|(_, run)| run.lease == Some(lease))
            .map(|(id, _)| *id)?;
        // A run whose last piece has arrived is over anyway.
        let unfinished = self
            .runs
            .remove(&run)
            .is_some_and(|run| run.next < run.pieces.end());
        if unfinished {
            tracing::debug!(home = %lease.0, ?run, "a run is stopped, since its lease is over");
        }
        unfinished.then_some(Action::Stop { run })
    }

    pub(super) fn stop_all(&mut self, actions: &mut VecDeque<Action>) {
        for (run, state) in std::mem::take(&mut self.runs) {
            self.owe(state.lease.filter(|_| state.fresh), None);
            if state.next < state.pieces.end() || state.cut {
                actions.push_back(Action::Stop { run });
            }
        }
    }

    fn owe(&mut self, lease: Option<(NodeId, LeaseId)>, paused_until: Option<Instant>) {
        if let Some((home, lease)) = lease {
            self.owed.push_back(Owed {
                home,
                lease,
                paused_until,
            });
        }
    }

    /// The report that is due to `home`: pieces arrived, a lease wants renewal, or one is given back.
    pub(super) fn renewal(&mut self, home: NodeId, now: Instant) -> Option<Renewal> {
        // Leases of a former home are moot.
        self.owed.retain(|owed| owed.home == home);
        if let Some(Owed {
            lease,
            paused_until,
            ..
        }) = self.owed.pop_front()
        {
            let left = paused_until
                .map(|until| until.saturating_duration_since(now))
                .filter(|left| !left.is_zero());
            // Which registry it is, whoever carries the report out knows.
            let pause = left.map(|left| Pause {
                registry: RegistryTag::default(),
                left,
            });
            return Some(Renewal {
                lease: Some(lease),
                release: true,
                pause,
            });
        }
        for state in self.runs.values_mut() {
            let Some((to, lease)) = state.lease else {
                continue;
            };
            let alive = now.saturating_duration_since(state.alive) < times::SIGN_OF_LIFE * 2
                || !state.begun;
            let due = now.saturating_duration_since(state.reported) >= times::SIGN_OF_LIFE;
            if to == home && (state.fresh || due) {
                // A registry that pauses costs the lease in time; what still speaks for the fetcher is that it says something.
                let lease = Some(lease).filter(|_| state.fresh || alive);
                (state.fresh, state.reported) = (false, now);
                // So long others leave the registry alone, unless it is said again.
                let pause = state.works.then(|| Pause {
                    registry: RegistryTag::default(),
                    left: times::PAUSE,
                });
                return Some(Renewal {
                    lease,
                    release: false,
                    pause,
                });
            }
        }
        None
    }

    pub(super) fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> {
        // Both are points in time: one that moved with `now` would never come while something else happens more often.
        let runs = self.runs.values().flat_map(|run| {
            let renew = run.lease.map(|_| run.reported + times::SIGN_OF_LIFE);
            [renew, (run.credit > 0).then(|| run.alive + run.patience())]
        });
        let passed = self
            .unpassed
            .values()
            .min()
            .map(|since| *since + times::GONE);
        runs.chain([passed, self.not_before])
            .flatten()
            .filter(move |at| *at > now)
    }
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "a test needs some instant to start at"
    )]

    use super::*;

    #[test]
    fn what_was_fetched_is_unshared_until_somebody_has_it() {
        let (mut origin, now) = (Origin::default(), Instant::now());
        (3..7).for_each(|piece| origin.delivered(RunId(1), PieceIndex(piece), now));
        origin.passed_on(PieceIndex(4));
        origin.shared(PieceIndex(6));
        assert_eq!(
            origin
                .unshared
                .iter()
                .map(|piece| piece.0)
                .collect::<Vec<_>>(),
            [3, 5]
        );
    }

    #[test]
    fn nothing_new_is_fetched_while_a_piece_waits_for_a_neighbour() {
        let (mut origin, now) = (Origin::default(), Instant::now());
        origin.delivered(RunId(1), PieceIndex(1), now);
        let within = Duration::from_millis(100);
        assert!(origin.keeps_up(within, now) && !origin.keeps_up(within, now + within));
        origin.passed_on(PieceIndex(1));
        assert!(origin.keeps_up(within, now + within));
    }
}
