//! The mark with which a home tells a member to import pieces from another zone.
//!
//! A member normally opens a session with each holder that its home names, learns all of the
//! holder's pieces on it, and then takes any of them. An empty range before a holder's range is the
//! mark. It tells the member to open no session, and to take only that range. A member of an
//! earlier release ignores the mark.

use darter_tracker::{NodeId, PieceIndex, PieceRange, PieceSource};

/// Marks each of `sources` as an import.
pub(crate) fn add_to_each(sources: Vec<PieceSource>) -> Vec<PieceSource> {
    let with_mark = |source: PieceSource| {
        let pieces = PieceRange {
            count: 0,
            ..source.pieces
        };
        [PieceSource { pieces, ..source }, source]
    };
    sources.into_iter().flat_map(with_mark).collect()
}

/// Returns a mark without pieces. It only tells a member that `node`, which is in another zone,
/// takes part in the task.
pub(crate) fn without_pieces(node: NodeId) -> Vec<PieceSource> {
    let pieces = PieceRange {
        first: PieceIndex(0),
        count: 0,
    };
    vec![PieceSource { node, pieces }]
}

/// Whether `sources` marks the ranges of `holder` as imports.
pub(crate) fn is_exporter(sources: &[PieceSource], holder: NodeId) -> bool {
    sources
        .iter()
        .any(|source| source.node == holder && source.pieces.count == 0)
}
