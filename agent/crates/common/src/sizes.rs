//! The size thresholds at which an agent handles content differently, and the limits of its main
//! tables.
//!
//! No configuration key sets them. Tests choose small ones, to reach every code path with few
//! bytes.

use std::num::NonZeroUsize;

/// The log target of the debug lines that report that one of the [`BuiltInLimits`] was reached.
/// They have a target of their own, so that a test can enable them without the other debug lines.
pub const LIMIT_REACHED_LOG_TARGET: &str = "darter_sizes";

/// The thresholds and limits of one agent. All members of a cluster must have the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BuiltInLimits {
    /// Files up to this length are one task. Longer ones are shared in *parts*, each of which is a
    /// task of its own.
    pub unsplit_file_bytes_max: u64,
    /// The length of every part but the last. All releases must split a file alike, so a new
    /// default needs new IDs for the parts. To get them, change `ID_HASH_CONTEXT` in
    /// `exchange::pull::parts`.
    pub part_bytes: u64,
    /// The length of a file's first segments. A *segment* is a slice of a file of unknown length,
    /// shared as a task of its own. The lengths of later segments are multiples of this. A new
    /// default needs new IDs for the segments. To get them, change the hash's context string in
    /// `exchange::pull::segments`.
    pub first_segment_bytes: u64,
    /// The longest range that counts as a lazy read, such as that of an archive's table of
    /// contents. The upstream serves it if the cluster cannot. A longer range counts as a chunk of
    /// a download, or as a resumed one.
    pub short_range_bytes_max: u64,
    /// The number of bytes at the end of a download that are withheld until the download has been
    /// verified. They include the footer of a zip or Parquet file. If a download is aborted as
    /// corrupt, its client thus resumes at an offset before the footer. The agent can refuse that
    /// request by its offset, however short it is, and still serve a client that only reads the
    /// footer. If a client downloads a whole blob that is not split into parts, the last piece is
    /// withheld instead.
    pub withheld_bytes: u64,
    /// The smallest blob that goes through the write buffer, the memory in which new blobs wait for
    /// the disk. Smaller ones cost the disk little, so they are written at once. Unlike larger
    /// ones, they are written even if the runtime has them, or if other nodes have enough copies
    /// (see `exchange::pull::redundant`).
    pub buffered_blob_bytes_min: u64,
    /// The number of registries' access decisions (grants and refusals) that are cached. Beyond it,
    /// the least recently used is evicted, and its registry is asked again.
    pub access_results_max: NonZeroUsize,
    /// The number of grants for a hub's files that are cached. Beyond it, the least recently used
    /// is evicted.
    pub hub_grants_max: NonZeroUsize,
    /// The memory for facts. Beyond it, facts are evicted until an eighth of it is free. While that
    /// eviction is pending, new facts are still accepted, up to twice this limit.
    pub facts_bytes_max: usize,
    /// The number of grants that are stored as facts for each repository, so that a flood of grants
    /// in one repository displaces no grant of another. Grants for single images are not counted,
    /// and are evicted together with the repository's grant to the same credentials.
    pub grants_per_repository_max: usize,
    /// The memory in KiB for Argon2id, the slow hash under which credentials are stored. A new
    /// value invalidates the stored hashes.
    pub credentials_hash_memory_kib: u32,
}

impl BuiltInLimits {
    /// The sizes of every shipped agent.
    pub const DEFAULT: Self = Self {
        unsplit_file_bytes_max: 1 << 30,
        part_bytes: 128 << 20,
        first_segment_bytes: 256 << 10,
        short_range_bytes_max: 8 << 20,
        withheld_bytes: 128 << 10,
        buffered_blob_bytes_min: 1 << 20,
        // Enough for 1000 images of 8 blobs in the minute that a grant is cached, in at most 32 MiB
        // of memory.
        access_results_max: NonZeroUsize::new(8192).unwrap(),
        // Enough for the files of several models.
        hub_grants_max: NonZeroUsize::new(4096).unwrap(),
        // About 130,000 facts of the usual size.
        facts_bytes_max: 32 << 20,
        grants_per_repository_max: 1024,
        // OWASP's figure for Argon2id with two passes.
        credentials_hash_memory_kib: 19 * 1024,
    };

    /// Returns whether a file of this length is normally shared in parts.
    #[must_use]
    pub fn exceeds_split_threshold(&self, length: u64) -> bool {
        length > self.unsplit_file_bytes_max
    }

    /// Returns whether a blob is longer than two parts. A reader of parts needs space for its
    /// current part and the next, so streaming such a blob in parts needs less space than storing
    /// it whole.
    #[must_use]
    pub fn is_longer_than_two_parts(&self, length: u64) -> bool {
        length > 2 * self.part_bytes
    }
}

impl Default for BuiltInLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
