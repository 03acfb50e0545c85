//! The leases of one task. They assign runs to fetchers so that each piece is fetched from the
//! registry once.
//!
//! A *run* is a range of consecutive pieces that is fetched with one request, and its *fetcher* is
//! the member that has the lease. A piece of a lease is *outstanding* until a member has told the
//! home that it has the piece. A fetcher is *silent* if it has shown no sign of life for too long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, Geometry, Lease, LeaseId, NodeId, PieceIndex, PieceRange, UpstreamKey,
};

use crate::silence::SilenceEstimator;
use crate::speedup::{self, Speedup};
use crate::times;
use crate::tuning::Tuning;

/// A fetcher reads a run from the upstream's response, a few pieces at a time. It starts the next
/// read while fewer than this many pieces of its earlier reads have yet to be stored. For the home,
/// a run with no more than this many outstanding pieces is about to end.
pub const READ_AHEAD_PIECES: u32 = 2;

/// Concurrent runs allowed for a member that is the only one to download a task. It opens that many
/// only if they raise throughput.
pub const SOLE_DOWNLOADER_RUNS_MAX: usize = 16;

/// The number of runs for a large blob in a single-member cluster: few requests, but enough to read
/// several concurrently.
const RUNS_PER_BLOB_ALONE: u32 = 4;

/// The usual limit on the size of a run. A fetcher may ask for more if its upstream is far away. 16
/// MiB leaves work for a late joiner and keeps fetching close to the readers' position.
pub const RUN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Registry requests allowed per blob, in addition to one per [`RUN_BYTES_MAX`].
pub const REQUESTS_BASE: u64 = 8;

/// The runs that are being fetched.
#[derive(Debug)]
pub struct Leases {
    tuning: Tuning,
    active: BTreeMap<LeaseId, ActiveLease>,
    /// When the first lease was granted.
    first_granted_at: Option<Instant>,
    silence: SilenceEstimator,
    speedup: Speedup,
    /// Whether the upstream has asked a fetcher for a pause: a backoff, usually with `Retry-After`.
    has_backed_off: bool,
}

#[derive(Debug)]
struct ActiveLease {
    fetcher: NodeId,
    /// The outstanding pieces of the run.
    open: Bitmap,
    granted_at: Instant,
    /// The number of pieces that the fetcher has reported.
    delivered: u32,
    /// When the fetcher last reported progress.
    renewed_at: Instant,
    /// When the fetcher last completed a piece of the run, or started it.
    last_piece_at: Instant,
    /// The fetcher's last sign of life.
    last_seen: Instant,
    /// Whether the run had started before this lease, under another home's lease or without one.
    adopted: bool,
    /// Whether the fetcher reads the whole blob in one response, because its registry serves no
    /// ranges.
    whole: bool,
    /// The fetcher's registry, while the fetcher waits for it to begin its response.
    awaits: Option<UpstreamKey>,
}

impl Leases {
    /// Creates an empty set of leases.
    #[must_use]
    pub fn new(tuning: Tuning) -> Self {
        Self {
            tuning,
            active: BTreeMap::new(),
            first_granted_at: None,
            silence: SilenceEstimator::default(),
            speedup: Speedup::default(),
            has_backed_off: false,
        }
    }

    /// Expires leases whose fetcher is silent or has made no progress for [`times::TIMEOUT`].
    /// Fetchers renew while bytes arrive, so a slow registry does not cost them the lease.
    pub fn expire(&mut self, now: Instant) {
        self.silence.prune(now);
        self.active.retain(|_, lease| {
            let since = |at: Instant| now.saturating_duration_since(at);
            let silent =
                since(lease.last_seen) >= self.silence.timeout(lease.fetcher, times::SILENCE);
            let alive = since(lease.renewed_at) < times::TIMEOUT && !silent;
            if silent {
                self.silence
                    .record_timeout(lease.fetcher, lease.last_seen, now);
            }
            if !alive {
                tracing::debug!(to = %lease.fetcher, open = lease.open.count(), "lease expired");
            }
            alive
        });
    }

    /// Whether a member outside `excluded` is fetching `piece`.
    #[must_use]
    pub fn is_leased_excluding(&self, piece: PieceIndex, excluded: &BTreeSet<NodeId>) -> bool {
        self.active
            .values()
            .any(|lease| lease.open.contains(piece) && !excluded.contains(&lease.fetcher))
    }

    /// Whether a member outside `excluded` is about to deliver `piece`, which a reader is waiting
    /// for. A lease that has been renewed for [`times::FORGET_AFTER`] without a completed piece
    /// does not count, or a fetcher could block the reader forever by renewing.
    #[must_use]
    pub fn will_deliver(
        &self,
        piece: PieceIndex,
        excluded: &BTreeSet<NodeId>,
        now: Instant,
    ) -> bool {
        let productive = |lease: &&ActiveLease| {
            now.saturating_duration_since(lease.last_piece_at) < times::FORGET_AFTER
        };
        self.active
            .values()
            .filter(productive)
            .any(|lease| lease.open.contains(piece) && !excluded.contains(&lease.fetcher))
    }

    /// Records the `registry` for whose response the fetcher of a lease is waiting. `None` means
    /// that it is not waiting.
    pub fn set_awaited_registry(&mut self, id: LeaseId, registry: Option<UpstreamKey>) {
        if let Some(lease) = self.active.get_mut(&id) {
            lease.awaits = registry;
        }
    }

    /// Returns the fetcher of each lease that has waited [`times::GONE`] for a response from a
    /// registry other than `registry`. Such a lease must not hold up members whose own registry may
    /// work. If `registry` is `None`, which means unknown, no fetcher is returned. `GONE` is used
    /// only for its length.
    pub fn fetchers_stuck_on_other_registry(
        &self,
        registry: Option<UpstreamKey>,
        now: Instant,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let is_stuck = move |lease: &&ActiveLease| {
            let both = lease.awaits.zip(registry);
            both.is_some_and(|(theirs, ours)| theirs != ours)
                && now >= lease.last_piece_at + times::GONE
        };
        let stuck = self.active.values().filter(is_stuck);
        stuck.map(|lease| lease.fetcher)
    }

    /// Whether `node` counts as silent, given its last sign of life.
    #[must_use]
    pub fn is_silent(&self, node: NodeId, last_seen: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last_seen) >= self.silence.timeout(node, times::SILENCE)
    }

    /// Records a sign of life from `node`.
    pub fn mark_alive(&mut self, node: NodeId, now: Instant) {
        // `last` becomes the previous sign of life. The estimator has it if `node` has timed out,
        // and its leases have it otherwise. The estimator adapts its timeouts to such gaps.
        let mut last = self.silence.take_last_seen_if_timed_out(node);
        for lease in self
            .active
            .values_mut()
            .filter(|lease| lease.fetcher == node)
        {
            last = last.max(Some(std::mem::replace(&mut lease.last_seen, now)));
        }
        if let Some(last) = last {
            self.silence
                .record_gap(node, now.saturating_duration_since(last), now);
        }
    }

    /// The members that have a lease.
    pub fn fetchers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.active.values().map(|lease| lease.fetcher)
    }

    /// The members whose liveness matters: fetchers, and former fetchers that timed out as silent.
    pub fn members_to_watch(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.fetchers().chain(self.silence.timed_out())
    }

    /// The outstanding pieces of each lease.
    pub fn outstanding_pieces(&self) -> impl Iterator<Item = &Bitmap> {
        self.active.values().map(|lease| &lease.open)
    }

    /// The number of runs being fetched.
    #[must_use]
    pub fn run_count(&self) -> usize {
        self.active.len()
    }

    /// Whether several runs have been much faster together than any one of them (`speedup`), and
    /// the upstream accepts them.
    #[must_use]
    pub fn gains_from_more_runs(&self) -> bool {
        !self.has_backed_off && self.speedup.significant_factor().is_some()
    }

    /// Records that the upstream has asked for a pause. The members of a task then get no extra
    /// runs, even if more runs were faster. A task's only member reduces its runs by itself
    /// (`concurrency`).
    pub fn forbid_extra_runs(&mut self) {
        self.has_backed_off = true;
    }

    /// Returns the longest delay after which a member that got no lease should ask again, because
    /// the limit on concurrent runs may have risen by then. Returns `None` if no rise is expected.
    /// Runs show early whether more of them are faster, so a rise becomes less likely as time
    /// passes. The delay therefore grows with the age of the first lease.
    #[must_use]
    pub fn retry_delay_max(&self, now: Instant) -> Option<Duration> {
        if self.has_backed_off || !(1..self.tuning.fetchers_max).contains(&self.active.len()) {
            return None;
        }
        let age = now.saturating_duration_since(self.first_granted_at?);
        Some((age / 4).max(times::REPEAT_DELAY_MIN))
    }

    /// Whether the first fetcher should still fetch alone. The caller must also check that no
    /// member holds a piece. Every client waits for the first piece, and other runs would share the
    /// upstream's link with it. The period starts with the task's first lease, so a member cannot
    /// block others by repeatedly taking and releasing one.
    #[must_use]
    pub fn is_in_lone_fetcher_period(&self, now: Instant) -> bool {
        let early = self.first_granted_at.is_some_and(|first| {
            now.saturating_duration_since(first) < self.tuning.lone_fetcher_period
        });
        early && !self.active.is_empty()
    }

    /// Whether `node` has a lease.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.active.values().any(|lease| lease.fetcher == node)
    }

    /// Counts the runs that `node` is reading, except those that are about to end (see
    /// `READ_AHEAD_PIECES`).
    #[must_use]
    pub fn count_runs_not_ending(&self, node: NodeId) -> usize {
        self.active
            .values()
            .filter(|lease| lease.fetcher == node && lease.open.count() > READ_AHEAD_PIECES)
            .count()
    }

    /// Leases `pieces` to `node`. `total` is the number of pieces in the blob.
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
        self.first_granted_at.get_or_insert(now);
        self.active.insert(
            id,
            ActiveLease {
                fetcher: node,
                open,
                granted_at: now,
                delivered: 0,
                renewed_at: now,
                last_piece_at: now,
                last_seen: now,
                adopted: false,
                whole: false,
                awaits: None,
            },
        );
        Lease {
            id,
            pieces,
            lapse: times::TIMEOUT,
        }
    }

    /// Reduces the outstanding pieces of a new lease to `pieces`, for a fetcher that skips the gaps
    /// between the ranges that it wants (`scatter`).
    pub fn narrow(&mut self, id: LeaseId, pieces: impl Iterator<Item = PieceIndex>) {
        if let Some(lease) = self.active.get_mut(&id) {
            lease.open = Bitmap::new(lease.open.pieces());
            for piece in pieces {
                lease.open.insert(piece);
            }
        }
    }

    /// Leases `pieces` to `node`, which is already fetching them, under another home's lease or
    /// without one.
    pub fn grant_for_run_in_progress(
        &mut self,
        id: LeaseId,
        node: NodeId,
        pieces: PieceRange,
        total: u32,
        now: Instant,
    ) -> Lease {
        let lease = self.grant(id, node, pieces, total, now);
        if let Some(lease) = self.active.get_mut(&id) {
            lease.adopted = true;
        }
        lease
    }

    /// Leases the pieces in `missing` to `node`, to be read in one response. Returns `None` while
    /// another such lease exists.
    pub fn grant_all_missing_pieces(
        &mut self,
        id: LeaseId,
        node: NodeId,
        missing: Bitmap,
        now: Instant,
    ) -> Option<Lease> {
        if self.active.values().any(|lease| lease.whole) {
            return None;
        }
        let all = PieceRange {
            first: PieceIndex(0),
            count: missing.pieces(),
        };
        let lease = self.grant(id, node, all, missing.pieces(), now);
        if let Some(lease) = self.active.get_mut(&id) {
            lease.open = missing;
            lease.whole = true;
        }
        Some(lease)
    }

    /// Records progress on `node`'s lease. Returns `None` if the lease has ended.
    pub fn renew(&mut self, id: LeaseId, node: NodeId, now: Instant) -> Option<()> {
        self.mark_alive(node, now);
        let lease = self
            .active
            .get_mut(&id)
            .filter(|lease| lease.fetcher == node)?;
        lease.renewed_at = now;
        Some(())
    }

    /// Records that `node` has received a piece. A lease ends once each of its pieces has reached
    /// some member.
    pub fn record_piece(&mut self, piece: PieceIndex, node: NodeId, now: Instant) {
        for lease in self.active.values_mut() {
            if lease.open.remove(piece) && lease.fetcher == node {
                lease.last_piece_at = now;
                lease.delivered += 1;
            }
        }
        // An adopted run has begun before its lease, so its rate is unknown.
        let measured = self.active.values().filter(|lease| !lease.adopted);
        self.speedup.record(measured.map(|lease| {
            let elapsed = lease
                .last_piece_at
                .saturating_duration_since(lease.granted_at);
            speedup::pieces_per_second(lease.delivered, elapsed)
        }));
        self.remove_finished();
    }

    /// A task has several homes while members disagree about which is its home. This removes from
    /// the leases the pieces that another such home newly `claims`, as held or leased by its
    /// members, so that they are not fetched twice. A lease from
    /// [`Self::grant_for_run_in_progress`] continues until that home's members `have` its pieces,
    /// because the run probably started under that home, which relies on it.
    pub fn cede_to_other_home(&mut self, claims: &Bitmap, have: &Bitmap) {
        for lease in self.active.values_mut() {
            lease
                .open
                .remove_all(if lease.adopted { have } else { claims });
        }
        self.remove_finished();
    }

    /// Takes the `members` that another home lists, and releases those of their leases that have
    /// not been renewed here for [`times::SILENCE`]. Such a fetcher has moved to the other home.
    pub fn release_moved_fetchers(&mut self, members: &[NodeId], now: Instant) {
        let renews =
            |lease: &ActiveLease| now.saturating_duration_since(lease.renewed_at) < times::SILENCE;
        self.active
            .retain(|_, lease| renews(lease) || !members.contains(&lease.fetcher));
    }

    fn remove_finished(&mut self) {
        self.active.retain(|_, lease| !lease.open.is_empty());
    }

    /// Releases a lease of `node`.
    pub fn release(&mut self, id: LeaseId, node: NodeId) {
        if self
            .active
            .get(&id)
            .is_some_and(|lease| lease.fetcher == node)
        {
            let open = self.active.remove(&id).map(|lease| lease.open.count());
            tracing::debug!(%node, open, "lease released");
        }
    }

    /// Releases all leases of `node`.
    pub fn release_all(&mut self, node: NodeId) {
        self.active.retain(|_, lease| lease.fetcher != node);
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
    let length_max = (RUN_BYTES_MAX / u64::from(geometry.piece_size().bytes())).max(1);
    if cluster_size <= 1 {
        return geometry
            .pieces()
            .div_ceil(RUNS_PER_BLOB_ALONE)
            .max(length_max as u32);
    }
    let requests = REQUESTS_BASE + geometry.length() / RUN_BYTES_MAX;
    let length_min = u64::from(geometry.pieces()).div_ceil(requests);
    // Each fetcher takes half of an equal share, which leaves the other half for later and shorter
    // runs.
    let shares = 2 * tuning.fetchers_max as u64;
    // Bounded by the piece count, which is a u32.
    u64::from(free)
        .div_ceil(shares)
        .min(length_max)
        .max(length_min) as u32
}
