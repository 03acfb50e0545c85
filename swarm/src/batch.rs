//! Batches: consecutive pieces that travel on one turn.
//!
//! A *turn* is a sender's offer to upload to one peer now. A *run*, which is one range request to
//! an upstream, also reads its pieces in batches.
//!
//! On a fast link, a turn costs more CPU time than the bytes of a small piece. The piece layout
//! cannot follow the link, because all members must agree on it. So a receiver takes as many pieces
//! at once as its peer delivers in [`Tuning::batch_time`](crate::tuning::Tuning::batch_time). A
//! batch lies within a group of pieces whose size is a power of two, and which starts at a multiple
//! of that size. Its pieces thus stay together as they pass from member to member.

use std::time::Duration;

use darter_tracker::{Geometry, PieceIndex, PieceRange, PieceSizeRule};

/// Limit on the bytes of a batch of several pieces. A receiver holds them all in memory.
pub const BYTES_MAX: u32 = 4 * 1024 * 1024;

/// Limit on the bytes of a batch that a run reads from an upstream. Many runs may each have a batch
/// in memory at the same time. The limit is the size of a huge page, which costs less CPU time than
/// as many small pages.
const RUN_BATCH_BYTES_MAX: u32 = 2 * 1024 * 1024;

/// Limit on the pieces of a batch. More save no noticeable time.
pub const PIECES_MAX: u32 = 16;

/// Batches are so small that a blob has at least this many, unless it has fewer pieces. Its
/// receivers can then pass pieces on early.
const BATCHES_MIN: u32 = 32;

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
        .min(geometry.pieces() / BATCHES_MIN)
        .clamp(1, PIECES_MAX)
}

/// Returns the fewest pieces that a batch should have, for a part of a file of `file_length` bytes.
///
/// A *part* is a slice of a large file that is shared as a task of its own. It has the small pieces
/// that suit its own length, and members of earlier releases rely on that layout. A part's batches
/// are therefore as large as the pieces that the whole file would have.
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
    let further = batch
        .iter()
        .take(piece_count_max(geometry) as usize)
        .skip(1);
    let further = further.take_while(|piece| geometry.contains(*piece) && is_usable(*piece));
    PieceRange {
        first: batch.first,
        count: 1 + further.count() as u32,
    }
}

/// Returns the size of the next batch from a peer that has delivered `count` pieces in `duration`.
/// The batch should take `target`. It is at most twice the `previous` size.
pub(crate) fn next_piece_count(
    previous: u32,
    count: u32,
    duration: Duration,
    target: Duration,
) -> u32 {
    let fit = (target * count).as_micros() / duration.as_micros().max(1);
    let size_max = (2 * previous).min(PIECES_MAX);
    u32::try_from(fit).map_or(size_max, |fit| fit.clamp(1, size_max))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_tracker::PieceSize;

    use super::*;

    #[test]
    fn a_batch_stays_within_the_limits_and_the_blob() {
        let count = |pieces: u64, piece_kib: u32, first, count| {
            let size = PieceSize::new(piece_kib << 10).unwrap();
            let geometry = Geometry::new(pieces * u64::from(size.bytes()), size).unwrap();
            let first = PieceIndex(first);
            trim(&geometry, PieceRange { first, count }, |piece| {
                piece.0 != 100
            })
            .count
        };
        assert_eq!(count(512, 256, 0, u32::MAX), 16);
        assert_eq!(count(512, 256, 0, 0), 1);
        assert_eq!(count(512, 256, 97, 16), 3, "up to an unusable piece");
        assert_eq!(count(512, 256, 510, 16), 2, "up to the end");
        assert_eq!(count(512, 256, u32::MAX, 16), 1);
        assert_eq!(count(1024, 2048, 0, 16), 2, "large pieces");
        assert_eq!(count(1024, 16384, 0, 16), 1);
        assert_eq!(count(63, 256, 0, 16), 1, "a small blob");
    }

    #[test]
    fn the_batches_of_a_part_match_the_pieces_of_its_file() {
        let count = |part_mib: u64, piece_kib: u32, file_gib: u64| {
            let size = PieceSize::new(piece_kib << 10).unwrap();
            piece_count_min_for_part(
                &Geometry::new(part_mib << 20, size).unwrap(),
                file_gib << 30,
            )
        };
        assert_eq!(count(128, 256, 2), 8);
        assert_eq!(count(128, 256, 100), PIECES_MAX);
        assert_eq!(count(128, 8192, 2), 1, "a configured piece size");
        assert_eq!(count(4, 256, 2), 1, "a short last part");
    }

    #[test]
    fn batches_grow_with_the_link() {
        let settled = |piece_micros: u32| {
            (0..8).fold(1, |size, _| {
                let duration = Duration::from_micros(1) * piece_micros * size;
                next_piece_count(size, size, duration, Duration::from_millis(25))
            })
        };
        assert_eq!([21_000, 8_400, 210, 0].map(settled), [1, 2, 16, 16]);
        let second = Duration::from_secs(1);
        assert_eq!(
            next_piece_count(16, 16, second, second / 40),
            1,
            "and shrink"
        );
        assert_eq!(next_piece_count(1, 1, Duration::ZERO, second), 2);
    }
}
