//! The leases of one task. They assign runs to fetchers so that each piece is fetched from the
//! registry once.
//!
//! A piece of a lease is *outstanding* until a member has told the home that it has the piece.

mod rivalry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, Geometry, Lease, LeaseId, NodeId, PieceIndex, PieceRange, UpstreamKey,
};

use crate::speedup::{self, Speedup};
use crate::times;
use crate::tuning::Tuning;

/// A fetcher reads a run from the upstream's response, a few pieces at a time. It starts the next
/// read while fewer than this many pieces of its earlier reads have yet to be stored. For the home,
/// a run with no more than this many outstanding pieces is about to end.
pub const READ_AHEAD_PIECES: u32 = 2;

/// The limit on the concurrent runs of a member that is the only one to download a task. It starts
/// that many only if they raise throughput.
pub const SOLE_DOWNLOADER_RUNS_MAX: usize = 16;

/// The number of runs for a large blob in a single-member cluster: few requests, but enough for
/// several runs to be read concurrently.
const RUNS_PER_BLOB_ALONE: u32 = 4;

/// The usual limit on the size of a run. A fetcher may ask for more if much of a run's time would
/// be spent waiting for the response to begin (`run_length`). As a rule, longer runs would leave no
/// work for a member that joins late, and would take the fetchers far from the pieces that the
/// readers need next.
pub const RUN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The number of registry requests that a blob may cost, in addition to one for each
/// [`RUN_BYTES_MAX`] of its length.
pub const REQUESTS_BASE: u64 = 8;

/// The runs that are being fetched.
#[derive(Debug)]
pub struct Leases {
    tuning: Tuning,
    active: BTreeMap<LeaseId, ActiveLease>,
    /// When the first lease was granted.
    first_granted_at: Option<Instant>,
    /// The node's `Liveness::slack`.
    pub(super) slack: Duration,
    /// The only member that has had a lease so far.
    only_fetcher: Option<NodeId>,
    /// The pieces per second of each member's fastest run.
    best_rates: BTreeMap<NodeId, f64>,
    /// Measures whether concurrent runs are faster together than a single one.
    speedup: Speedup,
    /// Whether the upstream has asked any fetcher for a pause.
    was_pause_requested: bool,
}

#[derive(Debug)]
struct ActiveLease {
    fetcher: NodeId,
    outstanding: Bitmap,
    granted_at: Instant,
    /// The number of pieces that the fetcher has reported.
    delivered_piece_count: u32,
    /// The number of pieces from which the run's rate counts against other fetchers.
    rival_piece_count: u32,
    /// When the fetcher last reported progress.
    renewed_at: Instant,
    /// When the fetcher last completed a piece of the run. Until its first piece, this is
    /// `granted_at`.
    last_piece_at: Instant,
    first_piece_at: Option<Instant>,
    /// The other member with the fastest run that has ended during this one, and its pieces per
    /// second.
    ended_rival: Option<(NodeId, f64)>,
    /// Whether the run had started before this lease, under another home's lease or without one.
    run_predates_lease: bool,
    /// Whether the fetcher reads the whole blob in one response, because its registry serves no
    /// ranges.
    reads_whole_blob: bool,
    /// The fetcher's registry, while the fetcher waits for that registry to begin its response.
    awaited_registry: Option<UpstreamKey>,
}

impl Leases {
    /// Creates an empty set of leases.
    #[must_use]
    pub fn new(tuning: Tuning) -> Self {
        Self {
            tuning,
            active: BTreeMap::new(),
            first_granted_at: None,
            slack: Duration::ZERO,
            only_fetcher: None,
            best_rates: BTreeMap::new(),
            speedup: Speedup::default(),
            was_pause_requested: false,
        }
    }

    /// Expires the leases that have made no progress for [`times::TIMEOUT`]. Fetchers renew their
    /// leases while bytes arrive, so a slow registry does not cost them the lease.
    pub fn expire(&mut self, now: Instant) {
        self.active.retain(|_, lease| {
            let is_valid = now < lease.renewed_at + times::TIMEOUT + self.slack;
            if !is_valid {
                tracing::debug!(to = %lease.fetcher, open = lease.outstanding.count(), "lease expired");
            }
            is_valid
        });
    }

    /// Whether a member outside `excluded` is fetching `piece`.
    #[must_use]
    pub fn is_leased_to_anyone_except(
        &self,
        piece: PieceIndex,
        excluded: &BTreeSet<NodeId>,
    ) -> bool {
        self.active
            .values()
            .any(|lease| lease.outstanding.contains(piece) && !excluded.contains(&lease.fetcher))
    }

    /// Whether a member outside `excluded` is about to deliver `piece`, which a reader is waiting
    /// for. A lease does not count if its fetcher has completed no piece for
    /// [`times::FORGET_AFTER`]. Otherwise a fetcher could block the reader forever by only renewing
    /// its lease.
    #[must_use]
    pub fn has_lease_with_recent_progress_on(
        &self,
        piece: PieceIndex,
        excluded: &BTreeSet<NodeId>,
        now: Instant,
    ) -> bool {
        let has_recent_progress = |lease: &&ActiveLease| {
            now.saturating_duration_since(lease.last_piece_at) < times::FORGET_AFTER
        };
        self.active
            .values()
            .filter(has_recent_progress)
            .any(|lease| lease.outstanding.contains(piece) && !excluded.contains(&lease.fetcher))
    }

    /// Records the `registry` for whose response the fetcher of a lease is waiting. `None` means
    /// that it is not waiting.
    pub fn set_awaited_registry(&mut self, id: LeaseId, registry: Option<UpstreamKey>) {
        if let Some(lease) = self.active.get_mut(&id) {
            lease.awaited_registry = registry;
        }
    }

    /// Returns the fetcher of each lease that is waiting for a response from a registry other than
    /// `caller_registry`, and has completed no piece for [`times::GONE`]. Such a lease must not
    /// hold up the calling member, whose own registry may work. If `caller_registry` is unknown, no
    /// fetcher is returned.
    pub fn fetchers_stuck_on_other_registry(
        &self,
        caller_registry: Option<UpstreamKey>,
        now: Instant,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let is_stuck = move |lease: &&ActiveLease| {
            let registries = lease.awaited_registry.zip(caller_registry);
            registries.is_some_and(|(awaited, of_caller)| awaited != of_caller)
                && now >= lease.last_piece_at + times::GONE
        };
        let stuck = self.active.values().filter(is_stuck);
        stuck.map(|lease| lease.fetcher)
    }

    /// The members that have a lease.
    pub fn fetchers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.active.values().map(|lease| lease.fetcher)
    }

    /// The outstanding pieces of each lease.
    pub fn outstanding_pieces(&self) -> impl Iterator<Item = &Bitmap> {
        self.active.values().map(|lease| &lease.outstanding)
    }

    /// The number of runs being fetched.
    #[must_use]
    pub fn run_count(&self) -> usize {
        self.active.len()
    }

    /// The number of runs. If one member has had all leases, at most `share` of them count, because
    /// it may be the slowest of all.
    #[must_use]
    pub fn run_count_within_share(&self, share: usize) -> usize {
        match self.only_fetcher {
            Some(_) => self.run_count().min(share),
            None => self.run_count(),
        }
    }

    fn run_count_of(&self, node: NodeId) -> usize {
        self.fetchers().filter(|fetcher| *fetcher == node).count()
    }

    /// Whether several runs have been at least twice as fast together as the fastest single run
    /// (`speedup`), and the upstream has not asked for a pause.
    #[must_use]
    pub fn gains_from_more_runs(&self) -> bool {
        !self.was_pause_requested && self.speedup.significant_factor().is_some()
    }

    /// Records that the upstream has asked for a pause. The task's limit on concurrent runs is then
    /// not raised, even if more runs have been faster. If the task has only one member, that member
    /// reduces its runs by itself (`concurrency`).
    pub fn stop_raising_concurrency(&mut self) {
        self.was_pause_requested = true;
    }

    /// Whether the first fetcher should still fetch alone. The caller must also check that no
    /// member has a piece yet. Every client waits for the first piece, and other runs would share
    /// the upstream's link with that piece. The fetcher is alone for at most `lone_fetcher_period`,
    /// counted from the task's first lease, so a member cannot block others by repeatedly taking
    /// and releasing a lease.
    #[must_use]
    pub fn is_in_lone_fetcher_period(&self, now: Instant) -> bool {
        let is_early = self.first_granted_at.is_some_and(|first| {
            now.saturating_duration_since(first) < self.tuning.lone_fetcher_period
        });
        is_early && !self.active.is_empty()
    }

    /// Whether `node` has a lease.
    #[must_use]
    pub fn has_lease(&self, node: NodeId) -> bool {
        self.active.values().any(|lease| lease.fetcher == node)
    }

    /// Counts the runs that `node` is reading, except those that are about to end (see
    /// `READ_AHEAD_PIECES`).
    #[must_use]
    pub fn count_runs_not_ending(&self, node: NodeId) -> usize {
        self.active
            .values()
            .filter(|lease| lease.fetcher == node && lease.outstanding.count() > READ_AHEAD_PIECES)
            .count()
    }

    /// Leases `pieces` to `node`.
    pub fn grant(
        &mut self,
        id: LeaseId,
        node: NodeId,
        pieces: PieceRange,
        blob_piece_count: u32,
        now: Instant,
    ) -> Lease {
        let mut outstanding = Bitmap::new(blob_piece_count);
        for piece in pieces.iter() {
            outstanding.insert(piece);
        }
        let is_only_fetcher = self.first_granted_at.is_none() || self.only_fetcher == Some(node);
        self.only_fetcher = is_only_fetcher.then_some(node);
        self.first_granted_at.get_or_insert(now);
        self.active.insert(
            id,
            ActiveLease {
                fetcher: node,
                outstanding,
                granted_at: now,
                delivered_piece_count: 0,
                rival_piece_count: rivalry::rival_piece_count(pieces, blob_piece_count),
                renewed_at: now,
                last_piece_at: now,
                first_piece_at: None,
                ended_rival: None,
                run_predates_lease: false,
                reads_whole_blob: false,
                awaited_registry: None,
            },
        );
        Lease {
            id,
            pieces,
            // The lease expires if it is not renewed for this long.
            lapse: times::TIMEOUT,
        }
    }

    /// Leases `pieces` to `node`, which is already fetching them, under another home's lease or
    /// without one.
    pub fn grant_for_run_in_progress(
        &mut self,
        id: LeaseId,
        node: NodeId,
        pieces: PieceRange,
        blob_piece_count: u32,
        now: Instant,
    ) -> Lease {
        let lease = self.grant(id, node, pieces, blob_piece_count, now);
        if let Some(lease) = self.active.get_mut(&id) {
            lease.run_predates_lease = true;
        }
        lease
    }

    /// Leases the pieces in `missing` to `node`, to be read in one response, because the registry
    /// of `node` serves no ranges. Returns `None` while another such lease exists.
    pub fn grant_all_missing_pieces(
        &mut self,
        id: LeaseId,
        node: NodeId,
        missing: Bitmap,
        now: Instant,
    ) -> Option<Lease> {
        if self.active.values().any(|lease| lease.reads_whole_blob) {
            return None;
        }
        let blob_piece_count = missing.pieces();
        let all = PieceRange {
            first: PieceIndex(0),
            count: blob_piece_count,
        };
        let lease = self.grant(id, node, all, blob_piece_count, now);
        if let Some(lease) = self.active.get_mut(&id) {
            lease.outstanding = missing;
            lease.reads_whole_blob = true;
        }
        Some(lease)
    }

    /// Records progress on `node`'s lease. Returns `None` if the lease has ended, or belongs to
    /// another member.
    pub fn renew(&mut self, id: LeaseId, node: NodeId, now: Instant) -> Option<()> {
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
            if lease.outstanding.remove(piece) && lease.fetcher == node {
                lease.last_piece_at = now;
                lease.first_piece_at.get_or_insert(now);
                lease.delivered_piece_count += 1;
            }
        }
        self.record_as_rival(node, now);
        // The rate of a run that has begun before its lease is unknown.
        let measured = self
            .active
            .values()
            .filter(|lease| !lease.run_predates_lease);
        self.speedup.record(measured.map(|lease| {
            let elapsed = lease
                .last_piece_at
                .saturating_duration_since(lease.granted_at);
            speedup::pieces_per_second(lease.delivered_piece_count, elapsed)
        }));
        self.remove_finished();
    }

    /// Removes from the leases the pieces that another home has newly `claimed`, which means that
    /// its members have them or are fetching them, so that they are not fetched twice. Several
    /// homes coordinate one task while members disagree about which is its home. A lease from
    /// [`Self::grant_for_run_in_progress`] loses only the pieces that are already `stored` by the
    /// other home's members, because the run probably started under that home, which still expects
    /// the run's other pieces from the fetcher.
    pub fn cede_to_other_home(&mut self, claimed: &Bitmap, stored: &Bitmap) {
        for lease in self.active.values_mut() {
            lease.outstanding.remove_all(if lease.run_predates_lease {
                stored
            } else {
                claimed
            });
        }
        self.remove_finished();
    }

    /// Releases each lease whose fetcher has moved to another home: it is among
    /// `other_home_members`, and has not renewed the lease here for [`times::SILENCE`].
    pub fn release_moved_fetchers(&mut self, other_home_members: &[NodeId], now: Instant) {
        let is_renewed =
            |lease: &ActiveLease| now.saturating_duration_since(lease.renewed_at) < times::SILENCE;
        self.active
            .retain(|_, lease| is_renewed(lease) || !other_home_members.contains(&lease.fetcher));
    }

    fn remove_finished(&mut self) {
        self.active.retain(|_, lease| !lease.outstanding.is_empty());
    }

    /// Releases a lease of `node`.
    pub fn release(&mut self, id: LeaseId, node: NodeId) {
        if self
            .active
            .get(&id)
            .is_some_and(|lease| lease.fetcher == node)
        {
            let outstanding_count = self
                .active
                .remove(&id)
                .map(|lease| lease.outstanding.count());
            tracing::debug!(%node, open = outstanding_count, "lease released");
        }
    }

    /// Releases all leases of `node`.
    pub fn release_all(&mut self, node: NodeId) {
        self.active.retain(|_, lease| lease.fetcher != node);
        tracing::debug!(%node, "all leases revoked");
    }
}

/// Returns the number of pieces for the next run. `unassigned_count` is the number of pieces that
/// no member has or is fetching.
///
/// Runs get shorter towards the end of the download, so that the fetchers finish together. They are
/// never so short that the blob costs more than [`REQUESTS_BASE`] + size / 16 MiB registry
/// requests. In a single-member cluster, a large blob is split into only `RUNS_PER_BLOB_ALONE`
/// runs.
#[must_use]
pub fn next_run_piece_count(
    tuning: &Tuning,
    geometry: &Geometry,
    unassigned_count: u32,
    cluster_size: usize,
) -> u32 {
    let piece_count_max = (RUN_BYTES_MAX / u64::from(geometry.piece_size().bytes())).max(1);
    if cluster_size <= 1 {
        return geometry
            .pieces()
            .div_ceil(RUNS_PER_BLOB_ALONE)
            .max(piece_count_max as u32);
    }
    let requests_max = REQUESTS_BASE + geometry.length() / RUN_BYTES_MAX;
    let piece_count_min = u64::from(geometry.pieces()).div_ceil(requests_max);
    // The unassigned pieces are divided equally among the highest possible number of concurrent
    // runs. A run gets half of such a share, which leaves the other half for later and shorter
    // runs.
    let shares = 2 * tuning.fetchers_max as u64;
    // The cast is safe, because the result is bounded by the blob's piece count, which is a `u32`.
    u64::from(unassigned_count)
        .div_ceil(shares)
        .min(piece_count_max)
        .max(piece_count_min) as u32
}
