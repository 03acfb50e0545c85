//! The leases of one task. They assign runs to fetchers so that each piece is fetched from the
//! registry once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::{Bitmap, Geometry, Lease, LeaseId, NodeId, PieceIndex, PieceRange};

use crate::patience::SilenceEstimator;
use crate::times;
use crate::tuning::Tuning;

/// Pieces that a fetcher reads ahead of its store in one run, so that the download does not wait
/// for the disk.
pub const LEAD: u32 = 2;

/// Concurrent runs allowed for a task's only member. It opens another only if that raises
/// throughput.
pub const RUNS_ALONE: usize = 8;

/// The number of runs for a large blob in a single-member cluster: few requests, but enough to read
/// several concurrently.
const PARTS_ALONE: u32 = 4;

/// Maximum run size. 16 MiB leaves work for a late joiner and keeps fetching close to the readers'
/// position.
pub const RUN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Registry requests allowed per blob, in addition to one per [`RUN_BYTES_MAX`].
pub const REQUESTS_BASE: u64 = 8;

/// The runs that are being fetched.
#[derive(Debug)]
pub struct Leases {
    tuning: Tuning,
    held: BTreeMap<LeaseId, ActiveLease>,
    /// When the first lease was granted.
    first: Option<Instant>,
    patience: SilenceEstimator,
}

#[derive(Debug)]
struct ActiveLease {
    to: NodeId,
    /// Pieces of the run that have not been reported yet.
    open: Bitmap,
    progress: Instant,
    /// When the fetcher last completed a piece of the run, or started it.
    brought: Instant,
    /// The fetcher's last sign of life.
    alive: Instant,
    /// Whether the run started under another home's lease.
    adopted: bool,
    /// Whether the fetcher reads the whole blob in one response, because its registry serves no
    /// ranges.
    whole: bool,
}

impl Leases {
    /// Creates an empty set of leases.
    #[must_use]
    pub fn new(tuning: Tuning) -> Self {
        Self {
            tuning,
            held: BTreeMap::new(),
            first: None,
            patience: SilenceEstimator::default(),
        }
    }

    /// Expires leases whose fetcher is silent or has made no progress for [`times::TIMEOUT`].
    /// Fetchers renew while bytes arrive, so a slow registry does not cost them the lease.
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
                tracing::debug!(to = %held.to, open = held.open.count(), "lease expired");
            }
            alive
        });
    }

    /// Whether a member outside `without` is fetching `piece`.
    #[must_use]
    pub fn covers(&self, piece: PieceIndex, without: &BTreeSet<NodeId>) -> bool {
        self.held
            .values()
            .any(|held| held.open.contains(piece) && !without.contains(&held.to))
    }

    /// Whether a member outside `without` is about to deliver `piece`, which a reader is waiting
    /// for. A lease that has been renewed for [`times::MEMORY`] without a completed piece does not
    /// count.
    #[must_use]
    pub fn brings(&self, piece: PieceIndex, without: &BTreeSet<NodeId>, now: Instant) -> bool {
        let brings =
            |held: &&ActiveLease| now.saturating_duration_since(held.brought) < times::MEMORY;
        self.held
            .values()
            .filter(brings)
            .any(|held| held.open.contains(piece) && !without.contains(&held.to))
    }

    /// Whether `node`, last seen at `heard`, counts as silent.
    #[must_use]
    pub fn is_silence(&self, node: NodeId, heard: Instant, now: Instant) -> bool {
        now.saturating_duration_since(heard) >= self.patience.with(node, times::SILENCE)
    }

    /// Records a sign of life from `node`.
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

    /// The lease holders.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.held.values().map(|held| held.to)
    }

    /// The members whose liveness matters: fetchers, and former fetchers that timed out as silent.
    pub fn watched(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.holders().chain(self.patience.given_up())
    }

    /// The outstanding pieces of each lease.
    pub fn open(&self) -> impl Iterator<Item = &Bitmap> {
        self.held.values().map(|held| &held.open)
    }

    /// The number of runs being fetched.
    #[must_use]
    pub fn fetchers(&self) -> usize {
        self.held.len()
    }

    /// Whether the first fetcher should still fetch alone, provided no member holds a piece. The
    /// period starts with the task's first lease, so a member cannot block others by repeatedly
    /// taking and releasing one.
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

    /// Counts the runs that `node` is reading, except those whose last pieces are in flight.
    #[must_use]
    pub fn read_by(&self, node: NodeId) -> usize {
        self.held
            .values()
            .filter(|held| held.to == node && held.open.count() > LEAD)
            .count()
    }

    /// Leases `pieces` to `node`.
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
            ActiveLease {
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

    /// Leases `pieces` to `node`, which is already fetching them.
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

    /// Leases the pieces in `lacks` to `node`, to be read in one response. Returns `None` while
    /// another such lease exists.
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

    /// Records progress on `node`'s lease. Returns `None` if the lease has ended.
    pub fn renew(&mut self, id: LeaseId, node: NodeId, now: Instant) -> Option<()> {
        self.heard(node, now);
        self.held
            .get_mut(&id)
            .filter(|held| held.to == node)?
            .progress = now;
        Some(())
    }

    /// Records that `node` has received a piece. A lease ends once each of its pieces has reached
    /// some member.
    pub fn landed(&mut self, piece: PieceIndex, node: NodeId, now: Instant) {
        for held in self.held.values_mut() {
            if held.open.remove(piece) && held.to == node {
                held.brought = now;
            }
        }
        self.end_empty();
    }

    /// Cedes the pieces that another home newly `claims`. An adopted lease continues until that
    /// home's members `have` its pieces, because the run probably started under that home, which
    /// relies on it.
    pub fn leave(&mut self, claims: &Bitmap, have: &Bitmap) {
        for held in self.held.values_mut() {
            held.open
                .remove_all(if held.adopted { have } else { claims });
        }
        self.end_empty();
    }

    /// Releases the leases of `members` that have moved to another home and stopped renewing here.
    pub fn left_by(&mut self, members: &[NodeId], now: Instant) {
        let renews =
            |held: &ActiveLease| now.saturating_duration_since(held.progress) < times::SILENCE;
        self.held
            .retain(|_, held| renews(held) || !members.contains(&held.to));
    }

    fn end_empty(&mut self) {
        self.held.retain(|_, held| !held.open.is_empty());
    }

    /// Releases a lease of `node`.
    pub fn release(&mut self, id: LeaseId, node: NodeId) {
        if self.held.get(&id).is_some_and(|held| held.to == node) {
            let open = self.held.remove(&id).map(|held| held.open.count());
            tracing::debug!(%node, open, "lease released");
        }
    }

    /// Releases all leases of `node`.
    pub fn release_all(&mut self, node: NodeId) {
        self.held.retain(|_, held| held.to != node);
        tracing::debug!(%node, "all leases revoked");
    }
}

/// Returns the length of the next run when `free` pieces are neither held nor leased.
///
/// Runs get shorter towards the end, so that the fetchers finish together. They are never so short
/// that the blob costs more than [`REQUESTS_BASE`] + size / 16 MiB registry requests. In a
/// single-member cluster, runs are as long as possible while still allowing several to be read
/// concurrently.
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
