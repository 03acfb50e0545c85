//! A pull as people watch it: which member has which pieces, and where each of them came from.
//!
//! A pull notes who fetched a piece from the registry, which its proof says, and what this node has given to whom. All else is put
//! together when somebody looks. What others hold is known as far as they have told it to this node, or had it from here.

use std::collections::BTreeMap;
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_tracker::{Bitmap, NodeId, PieceIndex};
use serde::Serialize;

/// Pieces of which a map tells, evenly spread over the blob: as many as can be told apart on a phone.
const CELLS_MAX: u32 = 128;

/// A pull, in progress or just ended.
#[derive(Clone, Debug, Serialize)]
pub struct Live {
    pub(super) task: String,
    /// The repository, or the file.
    pub(super) what: String,
    /// The same with its registry, and the tag where that is known.
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) pieces: u32,
    /// Since it began, or how long it took.
    pub(super) ms: u64,
    /// What came from the registry, or the file's source, and from other members.
    pub(super) from_source: u64,
    pub(super) from_peers: u64,
    /// This node, then those with which it exchanges pieces.
    pub(super) holders: Vec<Holder>,
    /// Why it ended early.
    pub(super) error: Option<String>,
}

/// A member and its pieces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Holder {
    /// As the log names it.
    node: String,
    /// How many pieces it has.
    held: u32,
    /// A letter for each piece that is told of, in their order; see [`Origin`].
    map: String,
}

/// Where a member has a piece from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// It does not have it.
    Missing,
    /// It fetched it from the registry.
    Registry,
    /// Another member gave it.
    Member,
    /// It was there before this pull began, or nobody has told.
    Unknown,
}

impl Origin {
    fn letter(self) -> char {
        match self {
            Self::Missing => '-',
            Self::Registry => 'r',
            Self::Member => 'm',
            Self::Unknown => 'u',
        }
    }
}

/// What one pull notes of its pieces: some bytes for each.
#[derive(Debug, Default)]
pub(super) struct Trail(Mutex<Noted>);

#[derive(Debug, Default)]
struct Noted {
    /// Who fetched them from the registry.
    fetchers: BTreeMap<PieceIndex, NodeId>,
    /// What this node gave.
    given: BTreeMap<NodeId, Bitmap>,
}

impl Trail {
    /// Notes that a piece has come that `fetcher` had from the registry.
    pub(super) fn came(&self, piece: PieceIndex, fetcher: NodeId) {
        lock(&self.0).fetchers.entry(piece).or_insert(fetcher);
    }

    /// Notes that `peer` has got a piece from here. `pieces` is how many the blob has.
    pub(super) fn gave(&self, peer: NodeId, piece: PieceIndex, pieces: u32) {
        lock(&self.0)
            .given
            .entry(peer)
            .or_insert_with(|| Bitmap::new(pieces))
            .insert(piece);
    }

    /// A member that is known to have the pieces `held`, if it has any.
    pub(super) fn holder(&self, node: NodeId, held: &Bitmap) -> Holder {
        let noted = lock(&self.0);
        let mut held = held.clone();
        for piece in noted.given.get(&node).into_iter().flat_map(Bitmap::iter) {
            held.insert(piece);
        }
        let origin = |piece| match noted.fetchers.get(&piece) {
            _ if !held.contains(piece) => Origin::Missing,
            Some(fetcher) if *fetcher == node => Origin::Registry,
            Some(_) => Origin::Member,
            None => Origin::Unknown,
        };
        let map = cells(held.pieces())
            .map(|piece| origin(piece).letter())
            .collect();
        Holder {
            node: node.to_string(),
            held: held.count(),
            map,
        }
    }
}

/// The pieces that a map tells of.
fn cells(pieces: u32) -> impl Iterator<Item = PieceIndex> {
    let cells = pieces.min(CELLS_MAX);
    (0..cells).map(move |cell| {
        PieceIndex((u64::from(cell) * u64::from(pieces) / u64::from(cells)) as u32)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(pieces: u32, of: &[u32]) -> Bitmap {
        let mut held = Bitmap::new(pieces);
        for piece in of {
            held.insert(PieceIndex(*piece));
        }
        held
    }

    #[test]
    fn each_piece_is_shown_as_what_it_was_to_that_member() {
        let [me, other] = [1, 2].map(|id| NodeId::from_bytes([id; 16]));
        let trail = Trail::default();
        trail.came(PieceIndex(0), me);
        trail.came(PieceIndex(1), other);
        trail.gave(other, PieceIndex(0), 5);
        let mine = trail.holder(me, &held(5, &[0, 1, 3]));
        assert_eq!((mine.held, mine.map.as_str()), (3, "rm-u-"));
        // It has told of two, and had one from here.
        let theirs = trail.holder(other, &held(5, &[1, 4]));
        assert_eq!((theirs.held, theirs.map.as_str()), (3, "mr--u"));
    }

    #[test]
    fn maps_of_large_blobs_tell_of_pieces_from_all_over_them() {
        for pieces in [1, 127, 128, 129, 65_536] {
            let told: Vec<u32> = cells(pieces).map(|piece| piece.0).collect();
            assert_eq!(told.len() as u32, pieces.min(CELLS_MAX));
            assert!(told[0] == 0 && told.is_sorted_by(|a, b| a < b));
            assert!(
                pieces - told[told.len() - 1] <= pieces.div_ceil(CELLS_MAX),
                "{pieces}"
            );
        }
    }
}
