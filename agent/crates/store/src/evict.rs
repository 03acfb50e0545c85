//! Chooses the blobs to evict: least recently used first, and never one that is in use.
//!
//! The cache admits no blob that would exceed its size limit. It also leaves `min_free` bytes of
//! the disk to other programs, with one exception, the *relay allowance*: a small amount of space
//! in which a node with a full disk briefly stores blobs, to pass them on to its peers. The node
//! then takes part in the swarm like any other node. The exception does little harm, because a blob
//! that a client pulls will use space on this disk anyway, once the runtime writes it.
//!
//! This module only decides. [`Store`](crate::context::Store) removes the files.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use darter_tracker::TaskId;

/// An amount of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskSpace {
    /// Bytes.
    Bytes(u64),
    /// Percent of the file system that the cache is on, 0 to 100.
    Percent(u8),
}

impl DiskSpace {
    /// Returns the amount in bytes on a file system of `total_bytes`.
    #[must_use]
    pub fn bytes(self, total_bytes: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            // Divide first: the product could overflow, and a hundredth of a disk is precise
            // enough.
            Self::Percent(percent) => total_bytes / 100 * u64::from(percent),
        }
    }
}

/// The base size of the relay allowance, which applies regardless of the space to leave free. It
/// fits the largest layers of most images.
pub const RELAY_ALLOWANCE_BYTES: u64 = 1 << 30;

/// The relay allowance is at most the free space divided by this.
const RELAY_DIVISOR: u64 = 4;

/// On a large disk, the relay allowance grows to the free space divided by this. Machine learning
/// images have layers of several GiB, and their nodes have disks to match.
const LARGE_RELAY_DIVISOR: u64 = 10;

/// How long a *relayed* blob, which is one that only the relay allowance keeps in the cache, stays
/// after its last use. The nodes of one rollout request it within this time.
const RELAY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The free space below which a kubelet deletes images and evicts pods. It is the default of
/// `imagefs.available` in Kubernetes 1.33:
/// <https://github.com/kubernetes/kubernetes/blob/v1.33.0/pkg/kubelet/eviction/defaults_linux.go>
pub(super) const KUBELET_EVICTION_THRESHOLD: DiskSpace = DiskSpace::Percent(15);

/// Relayed blobs leave a margin of free space above [`KUBELET_EVICTION_THRESHOLD`]. The margin is
/// the threshold divided by this number.
const THRESHOLD_MARGIN_DIVISOR: u64 = 30;

/// The most blobs that a *sweep*, the store's periodic clean-up, leaves in the cache, unless more
/// are pinned or in use. Each takes memory and inodes, however small it is.
pub(super) const BLOBS_MAX: usize = 1 << 17;

/// The cache limits, resolved for the current disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct CacheLimits {
    /// The base size of the relay allowance (see `relay_allowance`). 0 disables the allowance.
    pub(super) relay_allowance_bytes: u64,
    /// The total size of all blobs.
    pub(super) max_bytes: u64,
    /// The number of blobs.
    pub(super) max_blobs: usize,
    /// Bytes to leave free on the file system.
    pub(super) min_free_bytes: u64,
    /// The free bytes below which a kubelet deletes images and evicts pods.
    pub(super) kubelet_threshold_bytes: u64,
    /// How long an unused blob is kept.
    pub(super) idle_timeout: Duration,
}

/// A blob that is considered for eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionCandidate {
    pub(super) task: TaskId,
    /// The space that the blob takes in the cache. It is 0 if the blob is worthless, or if its
    /// bytes are outside the cache.
    pub(super) bytes: u64,
    pub(super) idle_time: Duration,
    /// Whether the blob is in use.
    pub(super) in_use: bool,
    /// Whether the blob is pinned, because this node has to keep it for an image or for an entry of
    /// the `hold` list (see `pins`).
    pub(super) pinned: bool,
    /// Whether the blob is worthless: it is poisoned (its bytes are wrong), or is still provisional
    /// (its length is unconfirmed; see `space`) and so has no bytes.
    pub(super) is_worthless: bool,
}

/// Returns the free bytes that a new blob of `needed_bytes` may count on.
///
/// `closing_bytes` will be free once some deleted files are closed. They count only if the blob
/// fits above `min_free` without them. A new blob also needs free space for its client's own copy
/// (see `bytes_over_limits`), and that is the only room that `closing_bytes` can provide.
pub(super) fn expected_free_bytes(
    needed_bytes: u64,
    limits: &CacheLimits,
    free_bytes: u64,
    closing_bytes: u64,
) -> u64 {
    if free_bytes >= needed_bytes.saturating_add(limits.min_free_bytes) {
        free_bytes.saturating_add(closing_bytes)
    } else {
        free_bytes
    }
}

/// Returns the blobs to evict so that `needed_bytes` fit. Returns `None` if eviction cannot free
/// enough, and then nothing should be evicted.
pub(super) fn select_to_fit(
    needed_bytes: u64,
    candidates: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Option<Vec<TaskId>> {
    let evictable: u64 = candidates
        .iter()
        .filter(|blob| !blob.in_use && !blob.pinned)
        .map(|blob| blob.bytes)
        .sum();
    let excess_bytes = bytes_over_limits(needed_bytes, size_total(&candidates), limits, free_bytes);
    let allowance = relay_allowance(limits, &candidates, free_bytes);
    let candidates: Vec<_> = candidates.into_iter().filter(|blob| !blob.pinned).collect();
    let over_allowance = size_total(&candidates)
        .saturating_add(needed_bytes)
        .saturating_sub(allowance);
    // If eviction cannot restore the normal limits, the blob may still fit in the relay allowance.
    let excess_bytes = if excess_bytes <= evictable {
        excess_bytes
    } else {
        over_allowance
    };
    (excess_bytes <= evictable).then(|| select_lru(candidates, excess_bytes))
}

/// Returns the blobs to evict so that `bytes` become free. Returns an empty list if all evictable
/// blobs together are too small.
pub(super) fn select_to_free(bytes: u64, mut candidates: Vec<EvictionCandidate>) -> Vec<TaskId> {
    candidates.retain(|blob| !blob.in_use && !blob.pinned);
    if size_total(&candidates) >= bytes {
        select_lru(candidates, bytes)
    } else {
        Vec::new()
    }
}

/// Returns the blobs for a periodic sweep to evict: the worthless ones, those idle for too long,
/// and the oldest beyond `max_blobs`. Further blobs follow, to free as much of the excess over the
/// limits on space as possible.
pub(super) fn select_for_sweep(
    mut remaining_blobs: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Vec<TaskId> {
    // The list is split in place, because a copy takes 10 MB for 100,000 blobs.
    let has_expired = |blob: &mut EvictionCandidate| {
        !blob.in_use && (blob.is_worthless || !blob.pinned && blob.idle_time > limits.idle_timeout)
    };
    let mut expired: Vec<_> = remaining_blobs.extract_if(.., has_expired).collect();
    let surplus = remaining_blobs.len().saturating_sub(limits.max_blobs);
    if surplus > 0 {
        remaining_blobs.sort_unstable_by_key(|blob| Reverse(blob.idle_time));
        let oldest = remaining_blobs.extract_if(.., |blob| !blob.in_use && !blob.pinned);
        expired.extend(oldest.take(surplus));
    }
    let freed: u64 = expired.iter().map(|blob| blob.bytes).sum();
    let free_bytes = free_bytes.saturating_add(freed);
    let excess_bytes = bytes_over_limits(0, size_total(&remaining_blobs), limits, free_bytes);
    let mut evicted: Vec<TaskId> = expired.into_iter().map(|blob| blob.task).collect();
    if excess_bytes == 0 {
        return evicted;
    }
    // Pinned blobs are evicted only for the excess that all unpinned blobs together cannot cover.
    // The relayed blobs count among the unpinned ones although they stay for now, because they
    // expire within a minute.
    let unpinned: u64 = remaining_blobs
        .iter()
        .filter(|blob| !blob.pinned)
        .map(|blob| blob.bytes)
        .sum();
    let mut non_relayed = without_relayed(remaining_blobs, limits, free_bytes);
    let pinned = non_relayed.extract_if(.., |blob| blob.pinned).collect();
    evicted.extend(select_lru(non_relayed, excess_bytes));
    evicted.extend(select_lru(pinned, excess_bytes.saturating_sub(unpinned)));
    evicted
}

/// Removes the blobs that the relay allowance protects from `candidates`: the most recently used
/// ones that fit in it, as long as peers may still request them.
fn without_relayed(
    mut candidates: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Vec<EvictionCandidate> {
    let mut allowance = relay_allowance(limits, &candidates, free_bytes);
    candidates.sort_by_key(|blob| blob.idle_time);
    candidates.retain(|blob| {
        let is_relayed = blob.idle_time < RELAY_IDLE_TIMEOUT && blob.bytes <= allowance;
        if is_relayed {
            allowance -= blob.bytes;
        }
        !is_relayed
    });
    candidates
}

/// Returns the total size that unpinned blobs may have regardless of the space to leave free.
fn relay_allowance(limits: &CacheLimits, candidates: &[EvictionCandidate], free_bytes: u64) -> u64 {
    if limits.relay_allowance_bytes == 0 {
        return 0;
    }
    let pinned = candidates.iter().filter(|blob| blob.pinned);
    let pinned: u64 = pinned.map(|blob| blob.bytes).sum();
    // The space that would be free if the cache held only its pinned blobs.
    let free = free_bytes.saturating_add(size_total(candidates) - pinned);
    let allowance = limits.relay_allowance_bytes.max(free / LARGE_RELAY_DIVISOR);
    let room = limits.max_bytes.saturating_sub(pinned);
    // The allowance must not push the free space below the kubelet's threshold. If the free space
    // is below the threshold even without the cache, that limit does not apply.
    let margin = limits.kubelet_threshold_bytes / THRESHOLD_MARGIN_DIVISOR;
    let headroom = match free.checked_sub(limits.kubelet_threshold_bytes) {
        Some(above_threshold) => above_threshold.saturating_sub(margin),
        None => free,
    };
    allowance.min(free / RELAY_DIVISOR).min(room).min(headroom)
}

pub(super) fn size_total(candidates: &[EvictionCandidate]) -> u64 {
    candidates
        .iter()
        .fold(0, |sum, blob| sum.saturating_add(blob.bytes))
}

/// Returns the number of bytes by which a cache of `cached_bytes` would exceed one of its limits if
/// `needed_bytes` were added.
pub(super) fn bytes_over_limits(
    needed_bytes: u64,
    cached_bytes: u64,
    limits: &CacheLimits,
    free_bytes: u64,
) -> u64 {
    let over_size = cached_bytes
        .saturating_add(needed_bytes)
        .saturating_sub(limits.max_bytes);
    // The blob's client may store its own copy on the same disk, so at least the blob's size must
    // stay free.
    let over_free = limits
        .min_free_bytes
        .max(needed_bytes)
        .saturating_add(needed_bytes)
        .saturating_sub(free_bytes);
    over_size.max(over_free)
}

/// Returns the least recently used blobs that together free `excess_bytes`, or all unused ones if
/// those free less.
fn select_lru(candidates: Vec<EvictionCandidate>, mut excess_bytes: u64) -> Vec<TaskId> {
    if excess_bytes == 0 {
        return Vec::new();
    }
    // A heap avoids sorting very many blobs when only a few are needed.
    let mut oldest: BinaryHeap<_> = candidates
        .iter()
        .enumerate()
        .filter(|(_, blob)| !blob.in_use && blob.bytes > 0)
        .map(|(at, blob)| (blob.idle_time, Reverse(at)))
        .collect();
    let mut evicted = Vec::new();
    while excess_bytes > 0
        && let Some((_, Reverse(at))) = oldest.pop()
    {
        excess_bytes = excess_bytes.saturating_sub(candidates[at].bytes);
        evicted.push(candidates[at].task);
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;
    use darter_tracker::Digest;
    use proptest::prelude::*;

    const LIMITS: CacheLimits = CacheLimits {
        relay_allowance_bytes: 0,
        max_bytes: 100,
        max_blobs: BLOBS_MAX,
        min_free_bytes: 10,
        kubelet_threshold_bytes: 0,
        idle_timeout: Duration::from_secs(3600),
    };

    fn blob(id: u8, bytes: u64, idle: u64, in_use: bool) -> EvictionCandidate {
        let task = TaskId::blob(Digest::Sha256([id; 32]));
        EvictionCandidate {
            task,
            bytes,
            idle_time: Duration::from_secs(idle),
            in_use,
            pinned: false,
            is_worthless: false,
        }
    }

    fn ids(tasks: Vec<TaskId>) -> Vec<u8> {
        tasks
            .iter()
            .map(|task| task.digest().as_bytes()[0])
            .collect()
    }

    #[test]
    fn pinned_blob_is_evicted_only_under_disk_pressure() {
        let cache = || {
            vec![
                EvictionCandidate {
                    pinned: true,
                    ..blob(1, 40, 9999, false)
                },
                blob(2, 40, 100, false),
            ]
        };
        assert!(select_for_sweep(cache(), &LIMITS, 1000).is_empty());
        assert_eq!(
            select_to_fit(60, cache(), &LIMITS, 1000).map(ids),
            Some(vec![2])
        );
        assert_eq!(select_to_fit(61, cache(), &LIMITS, 1000), None);
        let pressured = CacheLimits {
            min_free_bytes: 100,
            ..LIMITS
        };
        assert_eq!(ids(select_for_sweep(cache(), &pressured, 60)), [2]);
        assert_eq!(ids(select_for_sweep(cache(), &pressured, 59)), [2, 1]);
    }

    #[test]
    fn only_unused_and_unpinned_blobs_make_way_and_only_if_they_suffice() {
        let pinned = EvictionCandidate {
            pinned: true,
            ..blob(4, 40, 99, false)
        };
        let cache = vec![
            blob(1, 40, 5, false),
            blob(2, 40, 9, false),
            blob(3, 40, 50, true),
            pinned,
        ];
        for (bytes, evicted) in [(40, vec![2]), (80, vec![2, 1]), (81, vec![])] {
            assert_eq!(ids(select_to_free(bytes, cache.clone())), evicted);
        }
    }

    #[test]
    fn the_oldest_blobs_leave_a_cache_with_too_many() {
        let limits = CacheLimits {
            max_blobs: 2,
            ..LIMITS
        };
        let cache = [(1, 7, false), (2, 5, false), (3, 50, true), (4, 9, false)];
        let cache = cache.map(|(id, idle, in_use)| blob(id, 0, idle, in_use));
        assert_eq!(ids(select_for_sweep(cache.into(), &limits, 1000)), [4, 1]);
    }

    #[test]
    fn evicts_lru_first_and_only_as_needed() {
        let cache = || {
            vec![
                blob(1, 40, 5, false),
                blob(2, 40, 9, false),
                blob(3, 20, 50, true),
            ]
        };
        for (needed_bytes, free, evicted) in [
            (0, 1000, Some(vec![])),
            (1, 1000, Some(vec![2])),
            (40, 1000, Some(vec![2])),
            (41, 1000, Some(vec![2, 1])),
            (80, 1000, Some(vec![2, 1])),
            (81, 1000, None),
            (0, 9, Some(vec![2])),
            (10, 20, Some(vec![2])),
            (40, 40, Some(vec![2])),
            (40, 39, Some(vec![2, 1])),
            (80, 9, None),
            (u64::MAX, 1000, None),
        ] {
            assert_eq!(
                select_to_fit(needed_bytes, cache(), &LIMITS, free).map(ids),
                evicted,
                "{needed_bytes} {free}"
            );
        }
    }

    #[test]
    fn relay_allowance_applies_on_a_full_disk() {
        let limits = CacheLimits {
            relay_allowance_bytes: 50,
            min_free_bytes: 5000,
            ..LIMITS
        };
        let cache = || vec![blob(1, 30, 59, false), blob(2, 10, 5, true)];
        for (needed_bytes, free, evicted) in [
            (10, 400, Some(vec![])),
            (11, 400, Some(vec![1])),
            (40, 400, Some(vec![1])),
            (41, 400, None),
            // A quarter of the space that would be free without the cache.
            (5, 20, Some(vec![1])),
            (6, 20, None),
            // A tenth of that space if it exceeds `relay_allowance_bytes`, capped at the size of
            // the cache.
            (20, 560, Some(vec![])),
            (21, 560, Some(vec![1])),
            (60, 4000, Some(vec![])),
            (61, 4000, Some(vec![1])),
        ] {
            assert_eq!(
                select_to_fit(needed_bytes, cache(), &limits, free).map(ids),
                evicted,
                "{needed_bytes} {free}"
            );
        }
        assert!(select_for_sweep(cache(), &limits, 400).is_empty());
        let later = vec![
            blob(1, 30, 60, false),
            blob(2, 30, 59, false),
            blob(3, 30, 1, false),
        ];
        assert_eq!(
            ids(select_for_sweep(later, &limits, 400)),
            [1, 2],
            "there is room for one"
        );
    }

    #[test]
    fn the_relay_allowance_does_not_cross_the_kubelets_threshold() {
        let limits = CacheLimits {
            relay_allowance_bytes: 100,
            min_free_bytes: 340,
            kubelet_threshold_bytes: 300,
            ..LIMITS
        };
        for (free, most) in [(360, 50), (320, 10), (305, 0), (280, 70)] {
            let fits = |bytes| select_to_fit(bytes, Vec::new(), &limits, free).is_some();
            assert!(fits(most) && !fits(most + 1), "{free}");
        }
    }

    #[test]
    fn the_space_of_closing_files_counts_only_if_the_blob_fits_above_min_free() {
        for (min_free_bytes, free, closing, fits) in [
            (10, 199, 0, false),
            (10, 199, 1, true),
            (10, 109, 500, false),
            (10, 110, 90, true),
            (340, 439, 500, false),
            (340, 440, 0, true),
        ] {
            let limits = CacheLimits {
                min_free_bytes,
                kubelet_threshold_bytes: 300,
                ..LIMITS
            };
            let soon = expected_free_bytes(100, &limits, free, closing);
            let evicted = select_to_fit(100, Vec::new(), &limits, soon);
            assert_eq!(evicted.is_some(), fits, "{free} {closing}");
        }
    }

    #[test]
    fn the_relay_allowance_stays_within_the_size_of_the_cache() {
        let limits = CacheLimits {
            relay_allowance_bytes: 1000,
            ..LIMITS
        };
        let kept = EvictionCandidate {
            pinned: true,
            ..blob(1, 40, 9, false)
        };
        assert_eq!(select_to_fit(101, Vec::new(), &limits, 100_000), None);
        assert_eq!(select_to_fit(61, vec![kept], &limits, 100_000), None);
        let recent = vec![kept, blob(2, 40, 2, false), blob(3, 40, 1, false)];
        assert_eq!(ids(select_for_sweep(recent, &limits, 100_000)), [2]);
    }

    #[test]
    fn sweep_evicts_idle_blobs() {
        const LIMITS: CacheLimits = CacheLimits {
            idle_timeout: Duration::from_secs(60),
            ..super::tests::LIMITS
        };
        let cache = vec![
            blob(1, 60, 61, false),
            blob(2, 60, 61, true),
            blob(3, 30, 60, false),
            blob(4, 30, 7, false),
        ];
        assert_eq!(ids(select_for_sweep(cache, &LIMITS, 1000)), [1, 3]);
        let poisoned = EvictionCandidate {
            is_worthless: true,
            ..blob(1, 0, 0, false)
        };
        assert_eq!(
            ids(select_for_sweep(
                vec![poisoned, blob(2, 30, 0, false)],
                &LIMITS,
                1000
            )),
            [1]
        );
        assert_eq!(
            ids(select_for_sweep(
                vec![blob(1, 60, 61, false), blob(2, 10, 1, false)],
                &LIMITS,
                0
            )),
            [1]
        );
    }

    proptest! {
        #[test]
        fn eviction_frees_just_enough_space(
            cache in prop::collection::vec((0..50u64, 0..100u64, any::<bool>()), 0..12),
            needed_bytes in 0..150u64, free in 0..300u64,
        ) {
            let cache: Vec<_> =
                cache.into_iter()
                    .zip(0u8..)
                    .map(|((bytes, idle, used), id)| blob(id, bytes, idle, used))
                    .collect();
            let fits = |evicted: &[TaskId]| {
                let (out, stay): (Vec<EvictionCandidate>, Vec<EvictionCandidate>) =
                    cache.iter().copied().partition(|blob| evicted.contains(&blob.task));
                let freed: u64 = out.iter().map(|blob| blob.bytes).sum();
                let kept: u64 = stay.iter().map(|blob| blob.bytes).sum();
                let to_leave = LIMITS.min_free_bytes.max(needed_bytes);
                kept + needed_bytes <= LIMITS.max_bytes && free + freed >= to_leave + needed_bytes
            };
            let evictable: Vec<_> =
                cache.iter().filter(|blob| !blob.in_use).map(|blob| blob.task).collect();
            match select_to_fit(needed_bytes, cache.clone(), &LIMITS, free) {
                Some(evicted) => {
                    prop_assert!(fits(&evicted));
                    prop_assert!(evicted.iter().all(|task| evictable.contains(task)));
                    if let Some((_, fewer)) = evicted.split_last() {
                        prop_assert!(!fits(fewer));
                    }
                }
                None => prop_assert!(!fits(&evictable)),
            }
        }
    }
}
