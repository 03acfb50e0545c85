//! Translates the byte ranges of readers into the pieces that a pull must fetch.

use std::ops::Range;
use std::sync::Arc;

use darter_tracker::{Bitmap, Geometry, PieceIndex, PieceRange};

/// The pieces that a client reads, or `None` for the whole blob.
pub(super) type WantedPieces = Option<Arc<[PieceRange]>>;

/// Returns the pieces that a range lies in.
pub(super) fn pieces_of(geometry: &Geometry, bytes: &Range<u64>) -> PieceRange {
    let PieceIndex(first) = geometry.piece_at(bytes.start);
    let PieceIndex(last) = geometry.piece_at(bytes.end.saturating_sub(1));
    PieceRange {
        first: PieceIndex(first),
        count: (last + 1).saturating_sub(first),
    }
}

/// Returns the bytes of consecutive pieces.
pub(super) fn bytes_of(pieces: PieceRange, geometry: &Geometry) -> Range<u64> {
    let last = PieceIndex(pieces.end() - 1);
    geometry.offset(pieces.first)..geometry.offset(last) + u64::from(geometry.piece_length(last))
}

/// Returns whether a copy with the pieces `held` is `length` bytes long, and has all of a range.
pub(super) fn has_range(
    geometry: &Geometry,
    held: &Bitmap,
    length: u64,
    bytes: &Range<u64>,
) -> bool {
    let is_held = |piece| held.contains(piece);
    geometry.length() == length && pieces_of(geometry, bytes).iter().all(is_held)
}

/// Returns the pieces that any of the readers wants, or `None` for the whole blob.
pub(super) fn wanted_by_any_reader<'a>(
    piece_count: u32,
    readers: impl IntoIterator<Item = &'a WantedPieces>,
) -> Option<Bitmap> {
    let mut wanted = Bitmap::new(piece_count);
    for ranges in readers {
        for piece in ranges.as_ref()?.iter().flat_map(|range| range.iter()) {
            wanted.insert(piece);
        }
    }
    Some(wanted)
}
