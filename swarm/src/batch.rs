//! Batches: consecutive pieces that travel on one turn.
//!
//! A turn lets a peer download one piece, and the peer may extend that piece to a batch. A run also
//! reads its pieces from the upstream in batches.
//!
//! On a fast link, a turn costs more CPU time than the bytes of a small piece. The piece layout
//! cannot adapt to a link's speed, because all members must agree on it. So a receiver takes as
//! many pieces at once as its peer delivers in
//! [`Tuning::batch_time`](crate::tuning::Tuning::batch_time). `task::pick` keeps each batch within
//! an aligned group of pieces: the group's piece count is a power of two, and its first index is a
//! multiple of that count, as with pieces 8 to 11. Members thus cut their batches at the same
//! places, and the pieces of a batch stay together as they pass from member to member.

use std::time::Duration;

use darter_tracker::{Geometry, PieceIndex, PieceRange, PieceSizeRule};

/// Limit on the bytes of a batch of several pieces. A receiver holds them all in memory.
pub const BYTES_MAX: u32 = 4 * 1024 * 1024;

/// Limit on the bytes of a batch that a run reads from an upstream, unless the batch has only one
/// piece. Many runs may each have a batch in memory at the same time. The limit is the size of one
/// of the kernel's huge pages. Faulting in one huge page costs less CPU time than faulting in the
/// same memory in small pages.
const RUN_BATCH_BYTES_MAX: u32 = 2 * 1024 * 1024;

/// Limit on the pieces of a batch. Longer batches save no noticeable time.
pub const PIECES_MAX: u32 = 16;

/// A blob is divided into at least this many batches, unless it has fewer pieces. A receiver can
/// then pass pieces on while most of the blob has yet to arrive.
const BATCHES_PER_BLOB_MIN: u32 = 32;

/// Returns the batch that consists of `piece`.
#[must_use]
pub fn single(piece: PieceIndex) -> PieceRange {
    PieceRange {
        first: piece,
        count: 1,
    }
}

/// Returns the length of a batch in bytes. The batch must be within this module's limits.
#[must_use]
pub fn length_in_bytes(geometry: &Geometry, batch: PieceRange) -> u32 {
    batch.iter().map(|piece| geometry.piece_length(piece)).sum()
}

/// Returns the most pieces that a batch of this blob may have.
#[must_use]
pub fn piece_count_max(geometry: &Geometry) -> u32 {
    (BYTES_MAX / geometry.piece_size().bytes())
        .min(geometry.pieces() / BATCHES_PER_BLOB_MIN)
        .clamp(1, PIECES_MAX)
}

/// Returns the fewest pieces that a batch should have, for a part of a file of `file_length` bytes.
///
/// A *part* is a slice of a large file that is shared as a task of its own. Piece sizes grow with a
/// task's length, so a part has smaller pieces than the whole file would have, and needs more
/// turns. The part's piece size cannot change, because stored parts have it.
/// Instead, the part's batches should be at least as large as one piece of the whole file would be.
pub(crate) fn piece_count_min_for_part(geometry: &Geometry, file_length: u64) -> u32 {
    let file_piece_bytes = PieceSizeRule::Auto.piece_size(file_length).bytes();
    allowed_piece_count(geometry, file_piece_bytes / geometry.piece_size().bytes())
}

/// Returns the most pieces that a run of this blob may read as one batch.
pub(crate) fn piece_count_max_within_run(geometry: &Geometry) -> u32 {
    allowed_piece_count(
        geometry,
        RUN_BATCH_BYTES_MAX / geometry.piece_size().bytes(),
    )
}

/// Returns the size of a batch in pieces: the largest power of two that is at most `count` and
/// within the limits for this blob.
pub(crate) fn allowed_piece_count(geometry: &Geometry, count: u32) -> u32 {
    1 << count.clamp(1, piece_count_max(geometry)).ilog2()
}

/// Shortens a batch to the limits, and ends it before the first piece that `is_usable` rejects. The
/// batch always keeps its first piece, which is not checked.
pub(crate) fn trim(
    geometry: &Geometry,
    batch: PieceRange,
    is_usable: impl Fn(PieceIndex) -> bool,
) -> PieceRange {
    let further_pieces = batch
        .iter()
        .take(piece_count_max(geometry) as usize)
        .skip(1);
    let usable = further_pieces.take_while(|piece| geometry.contains(*piece) && is_usable(*piece));
    PieceRange {
        first: batch.first,
        count: 1 + usable.count() as u32,
    }
}

/// Returns the number of pieces for the next batch from a peer that has delivered `delivered_count`
/// pieces in `duration`. At that rate, the next batch should take `target_duration`. The result is
/// at most twice `previous_count`, which is this function's previous result for the peer. The
/// delivered batch need not have had that many pieces.
pub(crate) fn next_piece_count(
    previous_count: u32,
    delivered_count: u32,
    duration: Duration,
    target_duration: Duration,
) -> u32 {
    let fitting_count =
        (target_duration * delivered_count).as_micros() / duration.as_micros().max(1);
    let count_max = (2 * previous_count).min(PIECES_MAX);
    u32::try_from(fitting_count).map_or(count_max, |count| count.clamp(1, count_max))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_tracker::PieceSize;

    use super::*;

    #[test]
    fn a_batch_stays_within_the_limits_and_the_blob() {
        let unusable_piece = PieceIndex(100);
        // `first` and `count` describe the batch before it is trimmed.
        let trimmed_count = |blob_pieces: u64, piece_kib: u32, first, count| {
            let size = PieceSize::new(piece_kib << 10).unwrap();
            let geometry = Geometry::new(blob_pieces * u64::from(size.bytes()), size).unwrap();
            let first = PieceIndex(first);
            trim(&geometry, PieceRange { first, count }, |piece| {
                piece != unusable_piece
            })
            .count
        };
        assert_eq!(trimmed_count(512, 256, 0, u32::MAX), 16);
        assert_eq!(trimmed_count(512, 256, 0, 0), 1);
        assert_eq!(
            trimmed_count(512, 256, 97, 16),
            3,
            "up to an unusable piece"
        );
        assert_eq!(trimmed_count(512, 256, 510, 16), 2, "up to the end");
        assert_eq!(trimmed_count(512, 256, u32::MAX, 16), 1);
        assert_eq!(trimmed_count(1024, 2048, 0, 16), 2, "large pieces");
        assert_eq!(trimmed_count(1024, 16384, 0, 16), 1);
        assert_eq!(trimmed_count(63, 256, 0, 16), 1, "a small blob");
    }

    #[test]
    fn the_batches_of_a_part_match_the_pieces_of_its_file() {
        let count_min = |part_mib: u64, piece_kib: u32, file_gib: u64| {
            let size = PieceSize::new(piece_kib << 10).unwrap();
            piece_count_min_for_part(
                &Geometry::new(part_mib << 20, size).unwrap(),
                file_gib << 30,
            )
        };
        assert_eq!(count_min(128, 256, 2), 8);
        assert_eq!(count_min(128, 256, 100), PIECES_MAX);
        assert_eq!(count_min(128, 8192, 2), 1, "a configured piece size");
        assert_eq!(count_min(4, 256, 2), 1, "a short last part");
    }

    #[test]
    fn batch_sizes_follow_the_speed_of_the_link() {
        // Returns the pieces per batch after eight batches, if each piece takes `piece_micros`.
        let settled_count = |piece_micros: u32| {
            (0..8).fold(1, |count, _| {
                let duration = Duration::from_micros(1) * piece_micros * count;
                next_piece_count(count, count, duration, Duration::from_millis(25))
            })
        };
        assert_eq!([21_000, 8_400, 210, 0].map(settled_count), [1, 2, 16, 16]);
        let second = Duration::from_secs(1);
        assert_eq!(
            next_piece_count(16, 16, second, second / 40),
            1,
            "a slow delivery shrinks the next batch"
        );
        assert_eq!(next_piece_count(1, 1, Duration::ZERO, second), 2);
    }
}
