//! The write buffer: pieces of new blobs that are in memory and not yet on disk.
//!
//! Dirty file pages cannot do this job. The kernel writes them when it chooses, and under a
//! container's memory limit the writing starts once a few dozen MiB are dirty.
//!
//! A piece is not copied: it stays in the memory in which it has arrived. Each blob has a
//! `WriteBuffer`, and they all share one *budget*, which limits their total bytes. A piece that
//! does not fit goes to its blob's file, so nothing ever waits for memory.
//!
//! Only blobs that are stream-only, or about to be, may exceed the budget. The excess is called the
//! *overdraft*. The cache does not store a stream-only blob, because the disk is too slow. There
//! are two kinds of stream-only blobs (see `stream_only`). A *transient* blob frees each piece once
//! it is read and hashed. A *truncated* blob takes no further pieces, so its readers get the rest
//! from other tasks, such as the blob's parts.
//!
//! The disk is *behind* while writes wait for it most of the time (see `disk_latency`). Otherwise
//! it *keeps up*.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_tracker::{PieceIndex, PieceProof, TaskId};

use super::verify::VerifiedPiece;

/// How much of a container's memory limit is reserved for the rest of the agent. The budget is at
/// most two thirds of the remainder.
const REST_OF_AGENT_BYTES: u64 = 256 << 20;

/// The budget is at most the machine's available memory divided by this.
const AVAILABLE_MEMORY_DIVISOR: u64 = 8;

/// While the disk keeps up, a piece of a task without a digest is buffered only if the total usage
/// stays within this, and within half of the budget. Such a task is a file whose digest is unknown,
/// or a *part*: a slice of a large file or layer.
const WITHOUT_DIGEST_BYTES_MAX: u64 = 256 << 20;

/// Limit on the bytes by which all stream-only blobs together may exceed the budget.
const OVERDRAFT_BYTES_MAX: u64 = 64 << 20;

/// The bytes in the buffers of all blobs.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferUsage {
    shared: Arc<BufferBytes>,
}

#[derive(Debug, Default)]
struct BufferBytes {
    used: AtomicU64,
    /// The budget, as computed when the newest `WriteBuffer` was created.
    budget: AtomicU64,
}

impl BufferUsage {
    pub(super) fn bytes(&self) -> u64 {
        self.shared.used.load(Ordering::Relaxed)
    }

    /// Returns the budget, without the overdraft.
    pub(super) fn budget_bytes(&self) -> u64 {
        self.shared.budget.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the usage, unless it would then exceed `bytes_max`. Returns whether they
    /// were added.
    fn try_grow(&self, bytes: u64, bytes_max: u64) -> bool {
        let add = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= bytes_max);
        let fits = self
            .shared
            .used
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        fits.is_ok()
    }
}

/// How many bytes the buffers of all blobs together may hold after a piece is added.
#[derive(Clone, Copy)]
pub(super) enum BufferFillLimit {
    /// At most half of the budget, for a blob that was passed to `Store::forbid_stream_only`. Such
    /// a blob cannot be dropped when other blobs need room, so it must not fill the buffer.
    HalfBudget,
    /// The blob's normal limit, `WriteBuffer::usual_bytes_max`.
    Usual,
    /// The whole budget, while the disk is behind.
    WholeBudget,
    /// The budget and three quarters of the overdraft, for a blob that is truncated or about to be.
    /// The last quarter is left for transient blobs.
    PartialOverdraft,
    /// The budget and the whole overdraft, for a transient blob. Its pieces must pass through even
    /// if other blobs have filled the buffer.
    FullOverdraft,
}

/// The buffered pieces of one blob.
pub(super) struct WriteBuffer {
    /// The total usage up to which this blob may add pieces while the disk keeps up.
    usual_bytes_max: u64,
    /// The whole budget, which applies while the disk is behind.
    budget_bytes: u64,
    usage: BufferUsage,
    pieces: Mutex<BufferedPieces>,
}

struct BufferedPieces {
    /// Whether the buffer takes more pieces.
    is_open: bool,
    buffered: BTreeMap<PieceIndex, BufferedPiece>,
    /// The proofs of the pieces that a transient blob has freed. They show who is to blame if the
    /// blob does not match its digest.
    freed: BTreeMap<PieceIndex, PieceProof>,
}

/// A piece that counts towards the budget.
struct BufferedPiece {
    piece: VerifiedPiece,
    usage: BufferUsage,
}

impl WriteBuffer {
    /// Creates the buffer for a new blob, with a budget of at most `configured_bytes`. Returns
    /// `None` if no memory is available for it. Blocking.
    pub(super) fn new(task: &TaskId, configured_bytes: u64, usage: &BufferUsage) -> Option<Self> {
        let budget_bytes = configured_bytes.min(memory_budget(Path::new("/"), usage.bytes()));
        usage.shared.budget.store(budget_bytes, Ordering::Relaxed);
        // A layer leaves the buffer as soon as the container runtime has stored its own copy (see
        // `writeback`). That never happens to a task without a digest, so a large file would fill
        // the buffer and stay there.
        let expected_digest = task.content();
        let usual_bytes_max = match expected_digest {
            Some(_) => budget_bytes,
            None => WITHOUT_DIGEST_BYTES_MAX.min(budget_bytes / 2),
        };
        (usual_bytes_max > 0).then(|| Self {
            usual_bytes_max,
            budget_bytes,
            usage: usage.clone(),
            pieces: Mutex::new(BufferedPieces {
                is_open: true,
                buffered: BTreeMap::new(),
                freed: BTreeMap::new(),
            }),
        })
    }

    /// Adds a piece to the buffer. Returns `false` if it has to go to disk instead.
    pub(super) fn try_store(&self, piece: &VerifiedPiece, fill_limit: BufferFillLimit) -> bool {
        let overdraft = OVERDRAFT_BYTES_MAX.min(self.budget_bytes / 4);
        let bytes_max = match fill_limit {
            BufferFillLimit::HalfBudget => self.usual_bytes_max.min(self.budget_bytes / 2),
            BufferFillLimit::Usual => self.usual_bytes_max,
            BufferFillLimit::WholeBudget => self.budget_bytes,
            BufferFillLimit::PartialOverdraft => self.budget_bytes + overdraft / 4 * 3,
            BufferFillLimit::FullOverdraft => self.budget_bytes + overdraft,
        };
        let mut pieces = lock(&self.pieces);
        let fits = pieces.is_open && self.usage.try_grow(piece.bytes().len() as u64, bytes_max);
        if fits {
            let piece = piece.clone();
            let usage = self.usage.clone();
            pieces
                .buffered
                .insert(piece.index(), BufferedPiece { piece, usage });
        }
        fits
    }

    pub(super) fn get(&self, piece: PieceIndex) -> Option<VerifiedPiece> {
        Some(lock(&self.pieces).buffered.get(&piece)?.piece.clone())
    }

    pub(super) fn proofs(&self) -> BTreeMap<PieceIndex, PieceProof> {
        let pieces = lock(&self.pieces);
        let proofs = pieces
            .buffered
            .iter()
            .map(|(index, buffered)| (*index, *buffered.piece.proof()));
        proofs.chain(pieces.freed.clone()).collect()
    }

    pub(super) fn proof(&self, piece: PieceIndex) -> Option<PieceProof> {
        let pieces = lock(&self.pieces);
        let entry = pieces.buffered.get(&piece);
        let proof = entry.map(|buffered| buffered.piece.proof());
        proof.or_else(|| pieces.freed.get(&piece)).copied()
    }

    /// Drops the bytes of the pieces before `end`, but not their proofs.
    pub(super) fn drop_bytes_before(&self, end: PieceIndex) {
        let mut pieces = lock(&self.pieces);
        let rest = pieces.buffered.split_off(&end);
        let freed = std::mem::replace(&mut pieces.buffered, rest);
        let proofs = freed
            .iter()
            .map(|(index, buffered)| (*index, *buffered.piece.proof()));
        pieces.freed.extend(proofs);
        // The lock is released first, so that it is not held while the memory of `freed` is
        // deallocated.
        drop(pieces);
    }

    pub(super) fn remove(&self, piece: PieceIndex) {
        let removed = lock(&self.pieces).buffered.remove(&piece);
        // The piece's memory is deallocated only here, after the lock has been released.
        drop(removed);
    }

    /// Refuses further pieces, and returns those in the buffer.
    pub(super) fn close(&self) -> Vec<PieceIndex> {
        let mut pieces = lock(&self.pieces);
        pieces.is_open = false;
        pieces.buffered.keys().copied().collect()
    }

    pub(super) fn is_open(&self) -> bool {
        lock(&self.pieces).is_open
    }

    pub(super) fn piece_count(&self) -> u32 {
        lock(&self.pieces).buffered.len() as u32
    }

    /// Returns whether the buffer is closed and empty.
    pub(super) fn is_flushed(&self) -> bool {
        let pieces = lock(&self.pieces);
        !pieces.is_open && pieces.buffered.is_empty()
    }
}

impl Drop for BufferedPiece {
    fn drop(&mut self) {
        let bytes = self.piece.bytes().len() as u64;
        self.usage.shared.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Returns the budget in bytes that the machine's memory and the container's limit allow. `root` is
/// the root of the file system, which tests replace. `used_bytes` is the memory that the buffer has
/// taken already. It counts as available, so that the budget does not shrink as the buffer fills.
fn memory_budget(root: &Path, used_bytes: u64) -> u64 {
    let by_machine = available_memory(root).map_or(0, |bytes| {
        bytes.saturating_add(used_bytes) / AVAILABLE_MEMORY_DIVISOR
    });
    let by_container = memory_limit(root).map_or(u64::MAX, |bytes| {
        bytes.saturating_sub(REST_OF_AGENT_BYTES) / 3 * 2
    });
    by_machine.min(by_container)
}

/// Returns the machine's available memory in bytes.
fn available_memory(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the lowest memory limit, in bytes, of this process's control group and of those above
/// it. In a container, the top directory of the cgroup file system is the container's own group.
fn memory_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mut limits = Vec::new();
    for line in groups.lines() {
        // A line without a controller belongs to cgroup v2, and one with `memory` to cgroup v1.
        let (mount_point, group, files): (_, _, &[&str]) =
            match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", group] => ("sys/fs/cgroup", group, &["memory.max", "memory.high"]),
                [_, "memory", group] => ("sys/fs/cgroup/memory", group, &["memory.limit_in_bytes"]),
                _ => continue,
            };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let read =
                |file| fs::read_to_string(root.join(mount_point).join(group).join(file)).ok();
            // A group without a limit has the word `max`.
            limits.extend(
                files
                    .iter()
                    .filter_map(|file| read(file)?.trim().parse::<u64>().ok()),
            );
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the budget in MiB of a machine with 16 GiB available, for a process with these lines
    /// in `/proc/self/cgroup` and these memory limits. Each limit is a path below `/sys/fs/cgroup`
    /// with that file's text.
    fn budget_mib(groups: &str, limits: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("proc/meminfo", "MemFree: 1 kB\nMemAvailable:   16777216 kB");
        write("proc/self/cgroup", groups);
        for (file, limit) in limits {
            write(&format!("sys/fs/cgroup/{file}"), limit);
        }
        memory_budget(root.path(), 0) / MIB
    }

    #[test]
    fn the_buffer_fits_the_lowest_memory_limit() {
        let gib = "1073741824";
        let quarter_gib = "268435456";
        assert_eq!(budget_mib("0::/", &[("memory.max", "max")]), 2048);
        assert_eq!(budget_mib("0::/", &[("memory.max", gib)]), 512);
        assert_eq!(budget_mib("0::/", &[("memory.max", quarter_gib)]), 0);
        let nested = [("a/b/memory.max", "max"), ("a/memory.high", gib)];
        assert_eq!(budget_mib("0::/a/b", &nested), 512);
        let cgroup_v1 = [("memory/memory.limit_in_bytes", gib)];
        assert_eq!(budget_mib("5:cpu:/\n4:memory:/pod/x", &cgroup_v1), 512);
    }

    #[test]
    fn the_budget_is_zero_if_the_available_memory_is_unknown() {
        assert_eq!(memory_budget(tempfile::tempdir().unwrap().path(), 0), 0);
    }
}
