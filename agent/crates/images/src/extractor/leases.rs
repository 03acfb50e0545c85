//! Tells from containerd's leases whether containerd is pulling an image, and which of the
//! extractor's own leases are no longer needed. These leases protect snapshots and layers from
//! containerd's garbage collection, and have nothing to do with a home's leases.
//!
//! A running job has a *pull lease* if containerd waits for it, and otherwise a *work lease*. An
//! *image lease* protects an image that was unpacked ahead until its pull, at most for `unpack.ttl`.
//! The image is identified by the chain ID of its *top snapshot*, that of its last layer.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use darter_tracker::Digest;

use crate::containerd::ContainerdLease;

const IMAGE_PREFIX: &str = "darter-image-";
const WORK_PREFIX: &str = "darter-work-";
const PULL_PREFIX: &str = "darter-pull-";

/// A lease of this age or more does not count as a pull. It may be the lease of a killed pull,
/// which containerd deletes only after a day.
const PULL_AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// The limit on the unpacked images that containerd has not pulled yet. Beyond it, the oldest image
/// leases are deleted.
const IMAGES_MAX: usize = 128;

/// The leases at one moment.
pub(super) struct LeaseView {
    /// Oldest first.
    leases: Vec<ContainerdLease>,
    now: SystemTime,
}

impl LeaseView {
    pub(super) fn new(mut leases: Vec<ContainerdLease>, now: SystemTime) -> Self {
        leases.sort_by_key(|lease| lease.created_at);
        Self { leases, now }
    }

    /// Returns the ID of the lease to delete next: first those of jobs, then those of images that
    /// containerd has pulled, then the oldest image lease. The oldest image lease is returned
    /// only if it has outlived `ttl`, or the disk is full, or there are more than `IMAGES_MAX`
    /// image leases. The view must lack the leases of running jobs.
    ///
    /// The disk counts as *full* if it has less free space than `unpack.min_free`, or less than
    /// `space::INODES_FREE_PERCENT_MIN` percent of its inodes are free.
    ///
    /// With containerd 1.6, deleting a lease can make a running pull fail. So while a pull may be
    /// running, a lease is returned only if the disk is full, and never a pull lease.
    pub(super) fn next_to_delete(
        &self,
        ttl: Duration,
        pulled_top_snapshots: &BTreeSet<Digest>,
        is_disk_full: bool,
    ) -> Option<String> {
        let of_pulls = match self.may_be_pulling() {
            false => self.ids_with_prefix(PULL_PREFIX, Duration::ZERO),
            true if is_disk_full => Vec::new(),
            true => return None,
        };
        let ignores_ttl = is_disk_full || self.image_lease_ids(Duration::ZERO).len() > IMAGES_MAX;
        let expired = self.image_lease_ids(if ignores_ttl { Duration::ZERO } else { ttl });
        let of_pulled_images = pulled_top_snapshots
            .iter()
            .flat_map(|top| self.lease_ids_of_image(*top));
        let work = self.ids_with_prefix(WORK_PREFIX, Duration::ZERO);
        work.into_iter()
            .chain(of_pulls)
            .chain(of_pulled_images)
            .chain(expired)
            .next()
    }

    /// Returns whether another program has a lease that is younger than `PULL_AGE_MAX`.
    fn may_be_pulling(&self) -> bool {
        self.leases.iter().any(|lease| {
            let prefixes = [IMAGE_PREFIX, WORK_PREFIX, PULL_PREFIX];
            let is_own = prefixes.iter().any(|prefix| lease.id.starts_with(prefix));
            !is_own && self.age(lease) < PULL_AGE_MAX
        })
    }

    /// Returns the image leases of at least this age, oldest first.
    pub(super) fn image_lease_ids(&self, age_min: Duration) -> Vec<String> {
        self.ids_with_prefix(IMAGE_PREFIX, age_min)
    }

    /// Returns the IDs of the leases of the image with this top snapshot.
    pub(super) fn lease_ids_of_image(&self, chain_id: Digest) -> Vec<String> {
        self.ids_with_prefix(&image_prefix(chain_id), Duration::ZERO)
    }

    fn ids_with_prefix(&self, prefix: &str, age_min: Duration) -> Vec<String> {
        let leases = self.leases.iter();
        let leases =
            leases.filter(|lease| lease.id.starts_with(prefix) && self.age(lease) >= age_min);
        leases.map(|lease| lease.id.clone()).collect()
    }

    fn age(&self, lease: &ContainerdLease) -> Duration {
        let age = self.now.duration_since(lease.created_at);
        age.unwrap_or_default()
    }
}

pub(super) fn new_image_lease_id(chain_id: Digest) -> String {
    image_prefix(chain_id) + &unique_suffix()
}

pub(super) fn new_work_lease_id() -> String {
    WORK_PREFIX.to_owned() + &unique_suffix()
}

pub(super) fn new_pull_lease_id() -> String {
    PULL_PREFIX.to_owned() + &unique_suffix()
}

fn image_prefix(chain_id: Digest) -> String {
    format!("{IMAGE_PREFIX}{:.32}-", chain_id.hex())
}

fn unique_suffix() -> String {
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    format!("{:x}", time.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(ids_and_ages_ms: &[(&str, u64)]) -> LeaseView {
        let now = SystemTime::now();
        let lease = |&(id, age_ms): &(&str, u64)| ContainerdLease {
            id: id.to_owned(),
            created_at: now - Duration::from_millis(age_ms),
        };
        LeaseView::new(ids_and_ages_ms.iter().map(lease).collect(), now)
    }

    #[test]
    fn only_a_recent_lease_of_another_program_is_a_pull() {
        let image = new_image_lease_id(Digest::Sha256([1; 32]));
        let work = new_work_lease_id();
        for (id, age_ms, expected) in [
            ("123-abcd", 10, true),
            ("123-abcd", 3_600_000, false),
            (&image, 1000, false),
            (&work, 1000, false),
            (&new_pull_lease_id(), 1000, false),
        ] {
            assert_eq!(view(&[(id, age_ms)]).may_be_pulling(), expected, "{id}");
        }
    }

    #[test]
    fn leases_are_deleted_in_order_and_during_a_pull_only_if_the_disk_is_full() {
        let chain_ids = [1, 2].map(|byte| Digest::Sha256([byte; 32]));
        let [new, old] = chain_ids.map(new_image_lease_id);
        let work = new_work_lease_id();
        // Each lease is its ID and its age in milliseconds.
        let new = (&*new, 1000);
        let old = (&*old, 5000);
        let work = (&*work, 10);
        let of_pull = new_pull_lease_id();
        let of_pull = (&*of_pull, 10);
        let pull = ("pull", 10);
        let killed_pull = ("killed-pull", 3_600_000);
        for (leases, ttl_seconds, pulled_chain_id, is_disk_full, next_deleted) in [
            (vec![new, old, killed_pull], 9, None, false, None),
            (vec![new, old, killed_pull], 2, None, false, Some(old)),
            (vec![new, old], 9, Some(chain_ids[0]), false, Some(new)),
            (vec![new, old, work], 2, None, false, Some(work)),
            (vec![new, old, work, pull], 2, None, false, None),
            (vec![new, old, work, pull], 9, None, true, Some(work)),
            (vec![new, old, pull], 9, None, true, Some(old)),
            (vec![of_pull, pull], 9, None, true, None),
            (vec![of_pull], 9, None, false, Some(of_pull)),
            (vec![pull, killed_pull], 0, None, true, None),
            (vec![new; IMAGES_MAX], 9, None, false, None),
            (vec![new; IMAGES_MAX + 1], 9, None, false, Some(new)),
        ] {
            let ttl = Duration::from_secs(ttl_seconds);
            let pulled = BTreeSet::from_iter(pulled_chain_id);
            let next = view(&leases).next_to_delete(ttl, &pulled, is_disk_full);
            assert_eq!(
                next.as_deref(),
                next_deleted.map(|(id, _)| id),
                "{leases:?}"
            );
        }
    }
}
