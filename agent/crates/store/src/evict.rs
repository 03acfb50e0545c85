//! Chooses the blobs to evict: least recently used first, and never one that is in use or pinned.
//!
//! The cache admits no blob that would take it beyond `max_bytes`. It also leaves `min_free_bytes`
//! of the disk to other programs, with one exception, the *relay allowance*: a small amount of
//! space in which a node with a full disk briefly stores blobs, to pass them on to its peers. The
//! node then takes part in the swarm like any other node. The exception does little harm, because a
//! blob that a client pulls will use space on this disk anyway, once the runtime writes it.
//!
//! This module only decides. [`Store`](crate::context::Store) removes the files.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

/// An amount of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// The base size of the relay allowance. The largest layers of most images fit in it.
pub const RELAY_ALLOWANCE_BYTES: u64 = 1 << 30;

/// The relay allowance is at most the free space divided by this. The space of the unpinned blobs
/// counts as free here and for `LARGE_DISK_RELAY_DIVISOR`.
const RELAY_CAP_DIVISOR: u64 = 4;

/// On a large disk, the relay allowance grows to the free space divided by this. Machine learning
/// images have layers of several GiB, and their nodes have large disks.
const LARGE_DISK_RELAY_DIVISOR: u64 = 10;

/// Even if the cache exceeds its limits on space, the most recently used blobs that fit in the
/// relay allowance stay for this long after their last use. They are called *relayed* blobs. The
/// nodes of one rollout request a blob within this time.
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
    /// The limit on the total size of all blobs.
    pub(super) max_bytes: u64,
    /// The limit on the number of blobs.
    pub(super) max_blobs: usize,
    /// Bytes to leave free on the file system.
    pub(super) min_free_bytes: u64,
    /// The free bytes below which a kubelet deletes images and evicts pods.
    pub(super) kubelet_threshold_bytes: u64,
    /// How long an unpinned blob stays in the cache after its last use.
    pub(super) idle_timeout: Duration,
}

/// A blob that is considered for eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionCandidate {
    pub(super) task: TaskId,
    /// The space that the blob takes in the cache. It is 0 if the blob is worthless, or if it is
    /// a runtime blob, whose bytes are outside the cache.
    pub(super) bytes: u64,
    pub(super) idle_time: Duration,
    pub(super) in_use: bool,
    /// Whether the blob is pinned, because this node has to keep it for an image or for an entry of
    /// the `hold` list (see `pins`). It is evicted only if it is worthless.
    pub(super) pinned: bool,
    /// Whether the blob is worthless: it is poisoned (its bytes are wrong), or is still provisional
    /// (its length is unconfirmed; see `space`) and so has no bytes.
    pub(super) is_worthless: bool,
}

/// Returns the free bytes that a new blob of `needed_bytes` may count on.
///
/// `closing_bytes` belong to deleted files that are still open, and become free once those files
/// are closed. The blob itself and `min_free_bytes` must fit into the space that is free now.
/// `closing_bytes` may only make up the room for a second copy, which the blob's client may store
/// on the same disk (see `bytes_over_limits`).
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

/// Returns the blobs to evict so that `needed_bytes` fit within the limits on space, or else in the
/// relay allowance. Returns `None` if eviction cannot free enough, and then nothing should be
/// evicted.
pub(super) fn select_to_fit(
    needed_bytes: u64,
    candidates: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Option<Vec<TaskId>> {
    let evictable_bytes: u64 = candidates
        .iter()
        .filter(|blob| !blob.in_use && !blob.pinned)
        .map(|blob| blob.bytes)
        .sum();
    let excess_bytes =
        bytes_over_limits(needed_bytes, sum_of_bytes(&candidates), limits, free_bytes);
    let allowance_bytes = relay_allowance(limits, &candidates, free_bytes);
    let unpinned: Vec<_> = candidates.into_iter().filter(|blob| !blob.pinned).collect();
    let bytes_over_allowance = sum_of_bytes(&unpinned)
        .saturating_add(needed_bytes)
        .saturating_sub(allowance_bytes);
    // If eviction cannot restore the normal limits, the blob may still fit in the relay allowance.
    let excess_bytes = if excess_bytes <= evictable_bytes {
        excess_bytes
    } else {
        bytes_over_allowance
    };
    (excess_bytes <= evictable_bytes).then(|| select_lru(unpinned, excess_bytes))
}

/// Returns the blobs to evict so that `bytes` become free. Returns an empty list if all evictable
/// blobs together are too small.
pub(super) fn select_to_free(bytes: u64, mut candidates: Vec<EvictionCandidate>) -> Vec<TaskId> {
    candidates.retain(|blob| !blob.in_use && !blob.pinned);
    if sum_of_bytes(&candidates) >= bytes {
        select_lru(candidates, bytes)
    } else {
        Vec::new()
    }
}

/// Returns the blobs for a periodic sweep to evict: the worthless ones, the unpinned ones that have
/// been idle for longer than `idle_timeout`, and the least recently used beyond `max_blobs`. If the
/// cache then still exceeds a limit on space, further unpinned blobs follow.
pub(super) fn select_for_sweep(
    mut remaining_blobs: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Vec<TaskId> {
    // The expired blobs are moved out of `remaining_blobs` in place, because a copy of that list
    // takes 10 MB for 100,000 blobs.
    let has_expired = |blob: &mut EvictionCandidate| {
        !blob.in_use && (blob.is_worthless || !blob.pinned && blob.idle_time > limits.idle_timeout)
    };
    let mut expired: Vec<_> = remaining_blobs.extract_if(.., has_expired).collect();
    let surplus_count = remaining_blobs.len().saturating_sub(limits.max_blobs);
    if surplus_count > 0 {
        remaining_blobs.sort_unstable_by_key(|blob| Reverse(blob.idle_time));
        let oldest = remaining_blobs.extract_if(.., |blob| !blob.in_use && !blob.pinned);
        expired.extend(oldest.take(surplus_count));
    }
    let freed_bytes: u64 = expired.iter().map(|blob| blob.bytes).sum();
    let free_bytes = free_bytes.saturating_add(freed_bytes);
    let excess_bytes = bytes_over_limits(0, sum_of_bytes(&remaining_blobs), limits, free_bytes);
    let mut evicted: Vec<TaskId> = expired.into_iter().map(|blob| blob.task).collect();
    if excess_bytes == 0 {
        return evicted;
    }
    let evictable = without_pinned_and_relayed(remaining_blobs, limits, free_bytes);
    evicted.extend(select_lru(evictable, excess_bytes));
    evicted
}

/// Returns `candidates` without the pinned and the relayed blobs. The latter are the most recently
/// used blobs that fit in the relay allowance, and have been idle for less than
/// `RELAY_IDLE_TIMEOUT`.
fn without_pinned_and_relayed(
    mut candidates: Vec<EvictionCandidate>,
    limits: &CacheLimits,
    free_bytes: u64,
) -> Vec<EvictionCandidate> {
    let mut allowance_bytes = relay_allowance(limits, &candidates, free_bytes);
    candidates.retain(|blob| !blob.pinned);
    candidates.sort_by_key(|blob| blob.idle_time);
    candidates.retain(|blob| {
        let is_relayed = blob.idle_time < RELAY_IDLE_TIMEOUT && blob.bytes <= allowance_bytes;
        if is_relayed {
            allowance_bytes -= blob.bytes;
        }
        !is_relayed
    });
    candidates
}

/// Returns the total size that unpinned blobs may have regardless of `min_free_bytes`.
fn relay_allowance(limits: &CacheLimits, candidates: &[EvictionCandidate], free_bytes: u64) -> u64 {
    if limits.relay_allowance_bytes == 0 {
        return 0;
    }
    let pinned = candidates.iter().filter(|blob| blob.pinned);
    let pinned_bytes: u64 = pinned.map(|blob| blob.bytes).sum();
    // The space that would be free if the cache held only its pinned blobs.
    let free_with_only_pinned = free_bytes.saturating_add(sum_of_bytes(candidates) - pinned_bytes);
    let allowance_bytes = limits
        .relay_allowance_bytes
        .max(free_with_only_pinned / LARGE_DISK_RELAY_DIVISOR);
    let max_unpinned_bytes = limits.max_bytes.saturating_sub(pinned_bytes);
    // The allowance must not push the free space below the kubelet's threshold. If the free space
    // is below the threshold even without the unpinned blobs, a smaller allowance would not help,
    // so the threshold does not limit the allowance.
    let margin_bytes = limits.kubelet_threshold_bytes / THRESHOLD_MARGIN_DIVISOR;
    let max_bytes_for_kubelet =
        match free_with_only_pinned.checked_sub(limits.kubelet_threshold_bytes) {
            Some(above_threshold) => above_threshold.saturating_sub(margin_bytes),
            None => free_with_only_pinned,
        };
    allowance_bytes
        .min(free_with_only_pinned / RELAY_CAP_DIVISOR)
        .min(max_unpinned_bytes)
        .min(max_bytes_for_kubelet)
}

pub(super) fn sum_of_bytes(candidates: &[EvictionCandidate]) -> u64 {
    candidates
        .iter()
        .fold(0, |sum, blob| sum.saturating_add(blob.bytes))
}

/// Returns the number of bytes by which a cache of `cached_bytes` would exceed its limits on space
/// if `needed_bytes` were added. That is the larger of the excess over `max_bytes` and the lack of
/// free space. The relay allowance plays no role here.
pub(super) fn bytes_over_limits(
    needed_bytes: u64,
    cached_bytes: u64,
    limits: &CacheLimits,
    free_bytes: u64,
) -> u64 {
    let bytes_over_max = cached_bytes
        .saturating_add(needed_bytes)
        .saturating_sub(limits.max_bytes);
    // The blob's client may store its own copy of the blob on the same disk, so at least the blob's
    // size must stay free.
    let missing_free_bytes = limits
        .min_free_bytes
        .max(needed_bytes)
        .saturating_add(needed_bytes)
        .saturating_sub(free_bytes);
    bytes_over_max.max(missing_free_bytes)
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
        .map(|(index, blob)| (blob.idle_time, Reverse(index)))
        .collect();
    let mut evicted = Vec::new();
    while excess_bytes > 0
        && let Some((_, Reverse(index))) = oldest.pop()
    {
        excess_bytes = excess_bytes.saturating_sub(candidates[index].bytes);
        evicted.push(candidates[index].task);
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

    const IN_USE: bool = true;
    const UNUSED: bool = false;

    /// So much free space that `min_free_bytes` plays no role.
    const AMPLE_FREE_BYTES: u64 = 1000;

    fn blob(id: u8, bytes: u64, idle_seconds: u64, in_use: bool) -> EvictionCandidate {
        let task = TaskId::blob(Digest::Sha256([id; 32]));
        EvictionCandidate {
            task,
            bytes,
            idle_time: Duration::from_secs(idle_seconds),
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
    fn a_pinned_blob_stays_on_a_full_disk() {
        let cache = || {
            vec![
                EvictionCandidate {
                    pinned: true,
                    ..blob(1, 40, 9999, UNUSED)
                },
                blob(2, 40, 100, UNUSED),
            ]
        };
        assert!(select_for_sweep(cache(), &LIMITS, AMPLE_FREE_BYTES).is_empty());
        assert_eq!(
            select_to_fit(60, cache(), &LIMITS, AMPLE_FREE_BYTES).map(ids),
            Some(vec![2])
        );
        assert_eq!(select_to_fit(61, cache(), &LIMITS, AMPLE_FREE_BYTES), None);
        let pressured = CacheLimits {
            min_free_bytes: 100,
            ..LIMITS
        };
        let evicted_with_free_bytes =
            |free_bytes| ids(select_for_sweep(cache(), &pressured, free_bytes));
        assert_eq!(evicted_with_free_bytes(60), [2]);
        assert_eq!(evicted_with_free_bytes(0), [2]);
    }

    #[test]
    fn only_unused_and_unpinned_blobs_are_evicted_and_only_if_they_suffice() {
        let pinned = EvictionCandidate {
            pinned: true,
            ..blob(4, 40, 99, UNUSED)
        };
        let cache = vec![
            blob(1, 40, 5, UNUSED),
            blob(2, 40, 9, UNUSED),
            blob(3, 40, 50, IN_USE),
            pinned,
        ];
        for (bytes, evicted_ids) in [(40, vec![2]), (80, vec![2, 1]), (81, vec![])] {
            assert_eq!(ids(select_to_free(bytes, cache.clone())), evicted_ids);
        }
    }

    #[test]
    fn the_oldest_blobs_leave_a_cache_with_too_many() {
        let limits = CacheLimits {
            max_blobs: 2,
            ..LIMITS
        };
        let cache = [
            (1, 7, UNUSED),
            (2, 5, UNUSED),
            (3, 50, IN_USE),
            (4, 9, UNUSED),
        ];
        let cache = cache.map(|(id, idle_seconds, in_use)| blob(id, 0, idle_seconds, in_use));
        assert_eq!(
            ids(select_for_sweep(cache.into(), &limits, AMPLE_FREE_BYTES)),
            [4, 1]
        );
    }

    #[test]
    fn evicts_lru_first_and_only_as_needed() {
        let cache = || {
            vec![
                blob(1, 40, 5, UNUSED),
                blob(2, 40, 9, UNUSED),
                blob(3, 20, 50, IN_USE),
            ]
        };
        // `free` is the disk's free space in bytes.
        for (needed_bytes, free, evicted_ids) in [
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
                evicted_ids,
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
        let cache = || vec![blob(1, 30, 59, UNUSED), blob(2, 10, 5, IN_USE)];
        // `free` is the disk's free space in bytes.
        for (needed_bytes, free, evicted_ids) in [
            (10, 400, Some(vec![])),
            (11, 400, Some(vec![1])),
            (40, 400, Some(vec![1])),
            (41, 400, None),
            // The allowance is at most a quarter of the space that would be free without the cache.
            (5, 20, Some(vec![1])),
            (6, 20, None),
            // It grows to a tenth of that space if that is more than `relay_allowance_bytes`, but
            // not beyond `max_bytes`.
            (20, 560, Some(vec![])),
            (21, 560, Some(vec![1])),
            (60, 4000, Some(vec![])),
            (61, 4000, Some(vec![1])),
        ] {
            assert_eq!(
                select_to_fit(needed_bytes, cache(), &limits, free).map(ids),
                evicted_ids,
                "{needed_bytes} {free}"
            );
        }
        let free_bytes = 400;
        assert!(select_for_sweep(cache(), &limits, free_bytes).is_empty());
        let later = vec![
            blob(1, 30, 60, UNUSED),
            blob(2, 30, 59, UNUSED),
            blob(3, 30, 1, UNUSED),
        ];
        assert_eq!(
            ids(select_for_sweep(later, &limits, free_bytes)),
            [1, 2],
            "blob 1 has been idle for too long, and of the other two the allowance fits only one"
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
        // `free` is the disk's free space in bytes. 310 must stay free: the threshold and its
        // margin. With 280, the disk is below the threshold anyway, and a quarter of `free` fits.
        for (free, largest_fitting_bytes) in [(360, 50), (320, 10), (305, 0), (280, 70)] {
            let fits = |bytes| select_to_fit(bytes, Vec::new(), &limits, free).is_some();
            assert!(
                fits(largest_fitting_bytes) && !fits(largest_fitting_bytes + 1),
                "{free}"
            );
        }
    }

    #[test]
    fn the_space_of_closing_files_counts_only_if_the_blob_fits_above_min_free() {
        // `free` and `closing` are the `free_bytes` and `closing_bytes` of `expected_free_bytes`.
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
            let needed_bytes = 100;
            let expected_free = expected_free_bytes(needed_bytes, &limits, free, closing);
            let evicted = select_to_fit(needed_bytes, Vec::new(), &limits, expected_free);
            assert_eq!(evicted.is_some(), fits, "{free} {closing}");
        }
    }

    #[test]
    fn the_relay_allowance_stays_within_the_size_of_the_cache() {
        let limits = CacheLimits {
            relay_allowance_bytes: 1000,
            ..LIMITS
        };
        let pinned = EvictionCandidate {
            pinned: true,
            ..blob(1, 40, 9, UNUSED)
        };
        let free_bytes = 100_000;
        assert_eq!(select_to_fit(101, Vec::new(), &limits, free_bytes), None);
        assert_eq!(select_to_fit(61, vec![pinned], &limits, free_bytes), None);
        let recent = vec![pinned, blob(2, 40, 2, UNUSED), blob(3, 40, 1, UNUSED)];
        assert_eq!(ids(select_for_sweep(recent, &limits, free_bytes)), [2]);
    }

    #[test]
    fn sweep_evicts_idle_blobs() {
        const LIMITS: CacheLimits = CacheLimits {
            idle_timeout: Duration::from_secs(60),
            ..super::tests::LIMITS
        };
        let cache = vec![
            blob(1, 60, 61, UNUSED),
            blob(2, 60, 61, IN_USE),
            blob(3, 30, 60, UNUSED),
            blob(4, 30, 7, UNUSED),
        ];
        // Blob 1 has been idle for too long. The rest still exceeds `max_bytes`, so blob 3 goes.
        assert_eq!(
            ids(select_for_sweep(cache, &LIMITS, AMPLE_FREE_BYTES)),
            [1, 3]
        );
        let poisoned = EvictionCandidate {
            is_worthless: true,
            ..blob(1, 0, 0, UNUSED)
        };
        assert_eq!(
            ids(select_for_sweep(
                vec![poisoned, blob(2, 30, 0, UNUSED)],
                &LIMITS,
                AMPLE_FREE_BYTES
            )),
            [1]
        );
        // The disk is full, but evicting the idle blob restores `min_free_bytes`, so blob 2 stays.
        let free_bytes = 0;
        assert_eq!(
            ids(select_for_sweep(
                vec![blob(1, 60, 61, UNUSED), blob(2, 10, 1, UNUSED)],
                &LIMITS,
                free_bytes
            )),
            [1]
        );
    }

    proptest! {
        #[test]
        fn eviction_frees_just_enough_space(
            cache in prop::collection::vec((0..50u64, 0..100u64, any::<bool>()), 0..12),
            needed_bytes in 0..150u64, free_bytes in 0..300u64,
        ) {
            let cache: Vec<_> =
                cache.into_iter()
                    .zip(0u8..)
                    .map(|((bytes, idle_seconds, in_use), id)| {
                        blob(id, bytes, idle_seconds, in_use)
                    })
                    .collect();
            let fits = |evicted: &[TaskId]| {
                let (evicted_blobs, remaining_blobs): (Vec<EvictionCandidate>, Vec<_>) =
                    cache.iter().copied().partition(|blob| evicted.contains(&blob.task));
                let freed_bytes: u64 = evicted_blobs.iter().map(|blob| blob.bytes).sum();
                let remaining_bytes: u64 = remaining_blobs.iter().map(|blob| blob.bytes).sum();
                let bytes_to_leave_free = LIMITS.min_free_bytes.max(needed_bytes);
                remaining_bytes + needed_bytes <= LIMITS.max_bytes
                    && free_bytes + freed_bytes >= bytes_to_leave_free + needed_bytes
            };
            let evictable: Vec<_> =
                cache.iter().filter(|blob| !blob.in_use).map(|blob| blob.task).collect();
            match select_to_fit(needed_bytes, cache.clone(), &LIMITS, free_bytes) {
                Some(evicted) => {
                    prop_assert!(fits(&evicted));
                    prop_assert!(evicted.iter().all(|task| evictable.contains(task)));
                    if let Some((_, all_but_last)) = evicted.split_last() {
                        prop_assert!(!fits(all_but_last));
                    }
                }
                None => prop_assert!(!fits(&evictable)),
            }
        }
    }
}
