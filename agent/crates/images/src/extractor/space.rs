//! The free space on the disk of containerd's snapshots. The kubelet frees space by deleting images,
//! and cannot delete the snapshots that were unpacked ahead, which belong to no image yet. So those
//! must leave more space free than the thresholds at which the kubelet deletes images or evicts pods.

use std::fs::File;
use std::io;
use std::path::Path;

use darter_store::DiskSpace;

use crate::plan::UnpackStep;

/// The share of inodes to leave free. It is twice the 5% at which the kubelet evicts pods by
/// default.
const INODES_FREE_PERCENT_MIN: u64 = 10;

/// The disk space that a layer usually needs per byte of its blob: one byte for the blob itself,
/// and three for the unpacked files. A manifest does not state the unpacked size, so the free space
/// is also checked while the layers are unpacked.
const SPACE_PER_LAYER_BYTE: u64 = 4;

#[derive(Clone, Copy)]
struct DiskUsage {
    free_bytes: u64,
    total_bytes: u64,
    free_inodes: u64,
    total_inodes: u64,
}

/// Returns whether the layers of `steps` are likely to fit on the disk of `folder`. If `steps` is
/// empty, returns whether `min_free` and `INODES_FREE_PERCENT_MIN` of the inodes are free now.
pub(super) fn has_room(
    folder: &Path,
    steps: &[UnpackStep<'_>],
    min_free: DiskSpace,
) -> io::Result<bool> {
    let lengths = steps.iter().map(|step| step.layer.length);
    let needed_bytes = lengths
        .fold(0, u64::saturating_add)
        .saturating_mul(SPACE_PER_LAYER_BYTE);
    Ok(DiskUsage::measure(folder)?.has_room(needed_bytes, min_free))
}

/// btrfs reports freed space only after it has committed a transaction.
pub(super) async fn count_freed_space(folder: &Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    Ok(tokio::task::spawn_blocking(|| rustix::fs::syncfs(folder)).await??)
}

impl DiskUsage {
    fn measure(folder: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(folder)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self {
            free_bytes: bytes(stat.f_bavail),
            total_bytes: bytes(stat.f_blocks),
            free_inodes: stat.f_favail,
            total_inodes: stat.f_files,
        })
    }

    fn has_room(self, needed_bytes: u64, min_free: DiskSpace) -> bool {
        self.free_bytes >= needed_bytes.saturating_add(min_free.bytes(self.total_bytes))
            && self.free_inodes >= self.total_inodes / 100 * INODES_FREE_PERCENT_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_inodes_must_stay_free() {
        // Of the 300 free bytes, 200 must stay free: 20% of the disk. `inodes` is (free, total).
        for (needed_bytes, inodes, fits) in [
            (100, (100, 1000), true),
            (101, (100, 1000), false),
            (u64::MAX, (100, 1000), false),
            (0, (99, 1000), false),
            // btrfs counts no inodes.
            (0, (0, 0), true),
        ] {
            let (free_inodes, total_inodes) = inodes;
            let usage = DiskUsage {
                free_bytes: 300,
                total_bytes: 1000,
                free_inodes,
                total_inodes,
            };
            let has_room = usage.has_room(needed_bytes, DiskSpace::Percent(20));
            assert_eq!(has_room, fits, "{needed} {inodes:?}", needed = needed_bytes);
        }
    }
}
