//! Splits large files into parts, each a task of its own. A node then needs space only for the
//! parts that its clients are reading. The members can thus share even a model that is larger than
//! any one cache.
//!
//! A file is large if it exceeds `BuiltInLimits::unsplit_file_bytes_max`. Any other file, and a
//! layer of any length, is normally one task. Such a task is nevertheless split if the cache has no
//! space for all of it, or if the cache's disk is too slow.
//!
//! This module computes the parts' task IDs, and `reader` streams the parts. The module `segments`
//! splits files of unknown length instead.

pub(super) mod reader;

use std::ops::Range;

use darter_common::sizes::BuiltInLimits;
use darter_tracker::TaskId;

/// Separates the IDs of parts from every other use of BLAKE3. Agents of different releases must
/// agree on the bytes of a part with a given ID, so a change to the length of parts needs a new
/// value here.
const ID_HASH_CONTEXT: &str = "darter: a part of a large file";

/// A range of one task.
pub(super) struct TaskRange {
    pub(super) task: TaskId,
    pub(super) task_length: u64,
    /// The offsets count from the start of the task, and not of the file that it may be a part of.
    pub(super) range: Range<u64>,
}

/// Returns the ID of the part that contains `offset`.
pub(super) fn part_at(file: &TaskId, offset: u64, built_in_limits: &BuiltInLimits) -> TaskId {
    part_id(file, part_start(offset, built_in_limits))
}

/// Returns the start of the part that contains `offset`.
fn part_start(offset: u64, built_in_limits: &BuiltInLimits) -> u64 {
    offset - offset % built_in_limits.part_bytes
}

/// Returns the end of the part that contains `offset`, ignoring the end of the file.
fn part_end(offset: u64, built_in_limits: &BuiltInLimits) -> u64 {
    part_start(offset, built_in_limits) + built_in_limits.part_bytes
}

/// Returns the tasks that normally store a file, with their lengths: the file itself, or its parts.
pub(crate) fn whole_or_part_tasks(
    file: TaskId,
    length: u64,
    built_in_limits: &BuiltInLimits,
) -> Vec<(TaskId, u64)> {
    if !built_in_limits.exceeds_split_threshold(length) {
        return vec![(file, length)];
    }
    parts_of(file, length, built_in_limits).collect()
}

/// Returns the task ID and the length of each part of a file, whether or not the file is large.
pub(super) fn parts_of(
    file: TaskId,
    length: u64,
    built_in_limits: &BuiltInLimits,
) -> impl Iterator<Item = (TaskId, u64)> {
    let starts = (0..length).step_by(built_in_limits.part_bytes as usize);
    starts.map(move |start| {
        (
            part_id(&file, start),
            built_in_limits.part_bytes.min(length - start),
        )
    })
}

/// Splits a range of a file into ranges of its parts.
pub(super) fn split_range(
    file: &TaskId,
    length: u64,
    range: &Range<u64>,
    built_in_limits: &BuiltInLimits,
) -> Vec<TaskRange> {
    let starts = (part_start(range.start, built_in_limits)..range.end)
        .step_by(built_in_limits.part_bytes as usize);
    let range_in_part = |start: u64| TaskRange {
        task: part_id(file, start),
        task_length: built_in_limits.part_bytes.min(length - start),
        range: range.start.saturating_sub(start)..built_in_limits.part_bytes.min(range.end - start),
    };
    starts.map(range_in_part).collect()
}

/// Returns the ID of the part that begins at `start`.
fn part_id(file: &TaskId, start: u64) -> TaskId {
    let mut hasher = blake3::Hasher::new_derive_key(ID_HASH_CONTEXT);
    hasher.update(file.to_string().as_bytes());
    hasher.update(&start.to_le_bytes());
    TaskId::file(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: &BuiltInLimits = &BuiltInLimits::DEFAULT;
    const PART_BYTES: u64 = SIZES.part_bytes;
    const UNSPLIT_BYTES_MAX: u64 = SIZES.unsplit_file_bytes_max;

    #[test]
    fn parts_are_contiguous_and_cover_the_file() {
        assert_eq!(
            [0, PART_BYTES - 1, PART_BYTES].map(|offset| part_end(offset, SIZES)),
            [PART_BYTES, PART_BYTES, 2 * PART_BYTES]
        );
        let file = TaskId::file([1; 32]);
        assert_eq!(
            whole_or_part_tasks(file, UNSPLIT_BYTES_MAX, SIZES),
            [(file, UNSPLIT_BYTES_MAX)]
        );
        let parts = whole_or_part_tasks(file, UNSPLIT_BYTES_MAX + 1, SIZES);
        assert_eq!(
            parts.iter().map(|(_, length)| length).sum::<u64>(),
            UNSPLIT_BYTES_MAX + 1
        );
        // `UNSPLIT_BYTES_MAX` fills eight parts, and the extra byte is the ninth.
        assert_eq!(parts.len(), 9);
        let (_, last_part_length) = parts[8];
        assert_eq!(last_part_length, 1);
        let distinct_ids: std::collections::BTreeSet<_> =
            parts.iter().map(|(task, _)| task).collect();
        assert_eq!(distinct_ids.len(), parts.len());
    }
}
