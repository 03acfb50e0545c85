//! Pins blobs on behalf of *owners*, so that they stay in the cache. The *kept images*, which the
//! cluster keeps on a number of nodes (see `placement::keep`), are together one owner. Each entry
//! of the configuration's `hold` list, which names the content that a node must always have, is
//! another owner.
//!
//! Unless it is poisoned or has no bytes yet, a pinned blob is evicted only on request
//! (`Store::remove_unless_in_use`). It stays however full the disk becomes, because it may be the
//! only copy. A node that lacks room declines new pins instead.

use std::collections::BTreeSet;

use darter_common::lock::lock;
use darter_tracker::TaskId;

use super::context::Store;

/// The owner's name for the kept images. Each other owner has the name of its entry in the `hold`
/// list, which is never empty, so the names cannot collide.
const KEPT_IMAGES_OWNER: &str = "";

impl Store {
    /// Replaces the pinned blobs of the kept images.
    pub fn replace_kept_image_pins(&self, tasks: BTreeSet<TaskId>) {
        self.replace_pins_of(KEPT_IMAGES_OWNER, tasks);
    }

    /// Replaces the pinned blobs of one owner.
    pub fn replace_pins_of(&self, owner: &str, tasks: BTreeSet<TaskId>) {
        let mut pins = lock(&self.pins_by_owner);
        pins.insert(owner.to_owned(), tasks);
        *lock(&self.pinned) = pins.values().flatten().copied().collect();
    }

    /// Returns whether any owner has pinned this blob.
    #[must_use]
    pub fn is_pinned(&self, task: &TaskId) -> bool {
        lock(&self.pinned).contains(task)
    }

    /// Returns whether any blob is pinned.
    #[must_use]
    pub fn has_pinned(&self) -> bool {
        !lock(&self.pinned).is_empty()
    }

    /// Returns whether there is room to pin `bytes` in total for the kept images.
    #[must_use]
    pub fn has_room_for_kept_images(&self, bytes: u64) -> bool {
        bytes <= self.pin_quota_bytes(KEPT_IMAGES_OWNER)
    }

    /// Returns the bytes that one owner may pin in total, including what it has pinned already. All
    /// owners together may use half of the cache's size limit, but none of the disk space that must
    /// stay free. The quota always covers what the owner has pinned already.
    #[must_use]
    pub fn pin_quota_bytes(&self, owner: &str) -> u64 {
        let (limits, free_bytes) = self.limits_and_free_bytes();
        let owner_pins = lock(&self.pins_by_owner)
            .get(owner)
            .cloned()
            .unwrap_or_default();
        let mut cached_bytes = 0;
        let mut bytes_pinned_by_owner = 0;
        let mut bytes_pinned_by_others = 0;
        for (task, blob) in &*lock(&self.index) {
            let bytes = blob.allocated_bytes();
            cached_bytes += bytes;
            if owner_pins.contains(task) {
                bytes_pinned_by_owner += blob.geometry().length();
            } else if self.is_pinned(task) {
                bytes_pinned_by_others += bytes;
            }
        }
        let usable_disk_bytes = free_bytes
            .saturating_add(cached_bytes)
            .saturating_sub(limits.min_free_bytes);
        usable_disk_bytes
            .min(limits.max_bytes / 2)
            .saturating_sub(bytes_pinned_by_others)
            .max(bytes_pinned_by_owner)
    }
}
