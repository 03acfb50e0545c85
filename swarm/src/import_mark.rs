//! The mark with which a home tells a member to import pieces from another zone.
//!
//! A member opens a session with each holder that its home names, and then takes any piece from it.
//! An empty range before a holder's range tells it to take only that range. A member of an earlier
//! release ignores the mark.

use darter_tracker::{NodeId, PieceRange, PieceSource};

/// Marks each of `sources` as an import.
pub(crate) fn put(sources: Vec<PieceSource>) -> Vec<PieceSource> {
    let with_mark = |source: PieceSource| {
        let pieces = PieceRange {
            count: 0,
            ..source.pieces
        };
        [PieceSource { pieces, ..source }, source]
    };
    sources.into_iter().flat_map(with_mark).collect()
}

/// Whether `sources` marks the ranges of `holder` as imports.
pub(crate) fn is_on(sources: &[PieceSource], holder: NodeId) -> bool {
    sources
        .iter()
        .any(|source| source.node == holder && source.pieces.count == 0)
}
