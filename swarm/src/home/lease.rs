//! Origin leases of one task: which member may fetch which run of pieces from the registry, each piece once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::{Bitmap, Geometry, Lease, LeaseId, NodeId, PieceIndex, PieceRange};

use crate::patience::Patience;
use crate::times;
use crate::tuning::Tuning;

/// Pieces of one run that its fetcher reads ahead of what it has stored: the registry's bytes must not wait for its disk.
pub const LEAD: u32 = 2;

/// Runs that a member may read at a time while it is alone with the task. It opens another only if that raises the rate.
pub const RUNS_ALONE: usize = 8;

/// Runs of a large blob that a member reads that is alone in the cluster: few requests, of which several may be read at a time.
const PARTS_ALONE: u32 = 4;

/// The longest run: 16 MiB leave a joiner something to fetch and keep the order near the readers.
pub const RUN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Registry requests that a blob may cost beside one per [`RUN_BYTES_MAX`].
pub const REQUESTS_BASE: u64 = 8;

/// The runs that are being fetched.
#[derive(Debug)]
pub struct Leases {
    tuning: Tuning,
    held: BTreeMap<LeaseId, Held>,
    /// When the first was given.
    first: Option<Instant>,
    patience: Patience,
}

#[derive(Debug)]
struct Held {
    to: NodeId,
    /// Pieces of the run that were not reported yet.
    open: Bitmap,
    progress: Instant,
    /// When the fetcher last had a piece of it, or began.
    brought: Instant,
    /// When something last came from the fetcher.
    alive: Instant,
    /// Whether the fetcher had begun before it came here, under a lease of another home.
    adopted: bool,
    /// Whether it reads the one response that its registry gives, from the first byte to the last.
    whole: bool,
}

impl Leases {
    /// Nothing is lent.
    #[must_use]
    pub fn new(tuning: Tuning) -> Self {
        Self {
            tuning,
            held: BTreeMap::new(),
            first: None,
            patience: Patience::default(),
        }
    }

    /// Frees the leases of silent fetchers, and those that made no progress for [`times::TIMEOUT`]. Fetchers renew while bytes come, so a
    /// slow registry does not cost the lease.
    pub fn expire(&mut self, now: Instant) {
        self.patience.forget_the_gone(now);
        self.held.retain(|_, held| {
            let since = |at: Instant| now.saturating_duration_since(at);
            let silent = since(held.alive) >= self.patience.with(held.to, times::SILENCE);
            let alive = since(held.progress) < times::TIMEOUT && !silent;
            if silent {
                self.patience.give_up(held.to, held.alive, now);
            }
            if !alive {
                tracing::debug!(to = %held.to, open = held.open.count(), "a lease lapses");
            }
            alive
        });
    }

    /// Whether somebody who is not in `without` is fetching `piece`.
    #[must_use]
    pub fn covers(&self, piece: PieceIndex, without: &BTreeSet<NodeId>) -> bool {
        self.held
            .values()
            .any(|held| held.open.contains(piece) && !without.contains(&held.to))
    }

    /// Whether somebody who is not in `without` is about to bring `piece`, for which a reader waits. Whoever has renewed a lease for
    /// [`times::MEMORY`] and brought nothing is not.
    #[must_use]
    pub fn brings(&self, piece: PieceIndex, without: &BTreeSet<NodeId>, now: Instant) -> bool {
        let brings = |held: &&Held| now.saturating_duration_since(held.brought) < times::MEMORY;
        self.held
            .values()
            .filter(brings)
            .any(|held| held.open.contains(piece) && !without.contains(&held.to))
    }

    /// Whether `node`, from which something came last at `heard`, is silent.
    #[must_use]
    pub fn is_silence(&self, node: NodeId, heard: Instant, now: Instant) -> bool {
        now.saturating_duration_since(heard) >= self.patience.with(node, times::SILENCE)
    }

    /// Notes that something has come from `node`.
    pub fn heard(&mut self, node: NodeId, now: Instant) {
        let mut last = self.patience.take_back(node);
        for held in self.held.values_mut().filter(|held| held.to == node) {
            last = last.max(Some(std::mem::replace(&mut held.alive, now)));
        }
        if let Some(last) = last {
            self.patience
                .note(node, now.saturating_duration_since(last), now);
        }
    }

    /// Who is fetching.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.held.values().map(|held| held.to)
    }

    /// Whose signs of life count: who is fetching, and who was given up as silent.
    pub fn watched(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.holders().chain(self.patience.given_up())
    }

    /// What of each lease has not come yet.
    pub fn open(&self) -> impl Iterator<Item = &Bitmap> {
        self.held.values().map(|held| &held.open)
    }

    /// How many runs are being fetched.
    #[must_use]
    pub fn fetchers(&self) -> usize {
        self.held.len()
    }

    /// Whether it is so early that nobody shall fetch beside who does, if nothing of the task is held anywhere. Counted from the
    /// first lease of all: who takes one and gives it back again and again keeps nobody away.
    #[must_use]
    pub fn first_alone(&self, now: Instant) -> bool {
        let early = self
            .first
            .is_some_and(|first| now.saturating_duration_since(first) < self.tuning.first_alone);
        early && !self.held.is_empty()
    }

    /// Whether `node` has a lease.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.held.values().any(|held| held.to == node)
    }

    /// How many runs `node` reads, without those whose last pieces are on their way.
    #[must_use]
    pub fn read_by(&self, node: NodeId) -> usize {
        self.held
            .values()
            .filter(|held| held.to == node && held.open.count() > LEAD)
            .count()
    }

    /// Gives `pieces` to `node`.
    pub fn grant(
        &mut self,
        id: LeaseId,
        node: NodeId,
        pieces: PieceRange,
        total: u32,
        now: Instant,
    ) -> Lease {
        let mut open = Bitmap::new(total);
        for piece in pieces.iter() {
            open.insert(piece);
        }
        self.first.get_or_insert(now);
        self.held.insert(
            id,
            Held {
                to: node,
                open,
                progress: now,
                brought: now,
                alive: now,
                adopted: false,
                whole: false,
            },
        );
        Lease {
            id,
            pieces,
            lapse: times::TIMEOUT,
        }
    }

    /// Gives `pieces` to `node`, which is fetching them already.
    pub fn adopt(
        &mut self,
        id: LeaseId,
        node: NodeId,
        pieces: PieceRange,
        total: u32,
        now: Instant,
    ) -> Lease {
        let lease = self.grant(id, node, pieces, total, now);
        if let Some(held) = self.held.get_mut(&id) {
            held.adopted = true;
        }
        lease
    }

    /// Gives `node` what `lacks` of the blob, to be read in one response; `None` while somebody else reads it so.
    pub fn grant_whole(
        &mut self,
        id: LeaseId,
        node: NodeId,
        lacks: Bitmap,
        now: Instant,
    ) -> Option<Lease> {
        if self.held.values().any(|held| held.whole) {
            return None;
        }
        let all = PieceRange {
            first: PieceIndex(0),
            count: lacks.pieces(),
        };
        let lease = self.grant(id, node, all, lacks.pieces(), now);
        if let Some(held) = self.held.get_mut(&id) {
            (held.open, held.whole) = (lacks, true);
        }
        Some(lease)
    }

    /// Notes progress of `node`'s lease; `None` if it is over.
    pub fn renew(&mut self, id: LeaseId, node: NodeId, now: Instant) -> Option<()> {
        self.heard(node, now);
        self.held
            .get_mut(&id)
            .filter(|held| held.to == node)?
            .progress = now;
        Some(())
    }

    /// Notes that a piece arrived at `node`; a lease whose pieces have all arrived somewhere is over.
    pub fn landed(&mut self, piece: PieceIndex, node: NodeId, now: Instant) {
        for held in self.held.values_mut() {
            if held.open.remove(piece) && held.to == node {
                held.brought = now;
            }
        }
        self.end_empty();
    }

    /// Leaves to another home the pieces that it `claims` for the first time. An adopted lease goes on until that home's members
    /// `have` its pieces: its fetcher began under another home, most likely that one, which counts on it.
    pub fn leave(&mut self, claims: &Bitmap, have: &Bitmap) {
        for held in self.held.values_mut() {
            held.open
                .remove_all(if held.adopted { have } else { claims });
        }
        self.end_empty();
    }

    /// Frees what those of `members` fetch that are at another home now, and renew nothing here.
    pub fn left_by(&mut self, members: &[NodeId], now: Instant) {
        let renews = |held: &Held| now.saturating_duration_since(held.progress) < times::SILENCE;
        self.held
            .retain(|_, held| renews(held) || !members.contains(&held.to));
    }

    fn end_empty(&mut self) {
        self.held.retain(|_, held| !held.open.is_empty());
    }

    /// Takes a lease back from `node`.
    pub fn release(&mut self, id: LeaseId, node: NodeId) {
        if self.held.get(&id).is_some_and(|held| held.to == node) {
            let open = self.held.remove(&id).map(|held| held.open.count());
            tracing::debug!(%node, open, "a lease is given back");
        }
    }

    /// Takes every lease of `node` back.
    pub fn release_all(&mut self, node: NodeId) {
        self.held.retain(|_, held| held.to != node);
        tracing::debug!(%node, "all leases are taken back");
    }
}

/// How many pieces the next run shall have when `free` pieces are neither held nor leased.
///
/// Long runs first, shorter ones towards the end, so that the fetchers finish together; never so short that the blob costs the
/// registry more than [`REQUESTS_BASE`] + size / 16 MiB requests. A member that is alone in the cluster leaves nothing to others:
/// its runs are as long as they can be while several may be read at a time.
#[must_use]
pub fn run_length(tuning: &Tuning, geometry: &Geometry, free: u32, cluster_size: usize) -> u32 {
    let longest = (RUN_BYTES_MAX / u64::from(geometry.piece_size().bytes())).max(1);
    if cluster_size <= 1 {
        return geometry.pieces().div_ceil(PARTS_ALONE).max(longest as u32);
    }
    let requests = REQUESTS_BASE + geometry.length() / RUN_BYTES_MAX;
    let shortest = u64::from(geometry.pieces()).div_ceil(requests);
    let shares = 2 * tuning.fetchers as u64;
    // Bounded by the piece count, which is a u32.
    u64::from(free).div_ceil(shares).min(longest).max(shortest) as u32
}
