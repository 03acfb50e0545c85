//! What the agent remembers of earlier requests for files. None of it grants access.

use darter_common::table::LruTable;

/// The capacity of each table. The least recently used entry is forgotten.
const ENTRIES_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct FileChecks {
    /// Lets `file::access` predict a refusal, and check with a GET, because the refusal of a HEAD
    /// has no body to pass on. The hash of a host and credentials maps to `true` if the host has
    /// accepted those. The hash of a URL and credentials maps to `false` after a 401 or 403.
    pub(crate) head_or_get_hints: LruTable<blake3::Hash, bool, ENTRIES_MAX>,
    /// How far each download had got that a `VersionGuard` keeps from resuming.
    pub(crate) aborted_downloads: LruTable<blake3::Hash, u64, ENTRIES_MAX>,
}
