//! Small sizes, with which a content of the usual length takes the paths of a large one.

use std::num::NonZeroUsize;

use darter_common::sizes::BuiltInLimits;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::content::SHARED_BYTES_MIN;

/// The write buffer that goes with small sizes. Two layers of the usual length fill it.
pub(crate) const WRITE_BUFFER_BYTES: usize = 160 << 10;

/// The player finds this in an agent's metrics, since the journal misses the threads that write.
pub(crate) const BUFFER_IS_FULL: &str = "the write buffer is full";

/// The lines that every series must have in its journals.
pub(crate) const LARGE_CASES: [&str; 7] = [
    "reading in parts",
    "reading a long tail",
    "the cache of access results is full",
    "the table of hub grants is full",
    "the table of facts is full",
    "the limit on grants is reached",
    BUFFER_IS_FULL,
];

pub(crate) fn draw_small(rng: &mut StdRng, has_small_cache: bool) -> BuiltInLimits {
    let entries = |count| NonZeroUsize::new(count).unwrap();
    let mut built_in_limits = BuiltInLimits {
        unsplit_file_bytes_max: SHARED_BYTES_MIN as u64,
        part_bytes: *[24 << 10, 28 << 10, 48 << 10].choose(rng).unwrap(),
        short_range_bytes_max: *[24 << 10, 48 << 10].choose(rng).unwrap(),
        withheld_bytes: 1 << 10,
        buffered_blob_bytes_min: 4 << 10,
        access_results_max: entries(rng.random_range(4..=8)),
        hub_grants_max: entries(rng.random_range(1..=2)),
        ..BuiltInLimits::DEFAULT
    };
    // A node that forgets facts cannot cover every outage, and neither can a small cache.
    if has_small_cache {
        built_in_limits.facts_bytes_max = rng.random_range(24 << 10..32 << 10);
        built_in_limits.grants_per_repository_max = rng.random_range(3..=4);
    }
    built_in_limits
}
