//! The excerpt of a blob or file: a second task with the same bytes, in pieces as small as
//! possible.
//!
//! Peers share short ranges through the excerpt. A range is fetched in whole pieces, so with small
//! pieces the upstream sends little more than the range's length. The excerpt's pieces are never
//! copied into the blob, and only the module `audit` checks them against the blob's digest.

use darter_tracker::{Geometry, PieceSize, TaskId};

/// Separates the IDs of excerpts from every other use of BLAKE3. Agents of different releases must
/// agree on the pieces of a task with a given ID, so a change to `piece_size` needs a new value
/// here.
const ID_HASH_CONTEXT: &str = "darter: the excerpt of a blob or file";

/// These bytes replace the start of the hash in the ID of every excerpt, so that any node can
/// recognise an excerpt by its ID, and use the small piece size for it.
const ID_MARKER: [u8; 8] = [0xec; 8];

/// Returns the ID of a task's excerpt.
pub(super) fn excerpt_id_of(task: &TaskId) -> TaskId {
    let mut hash = blake3::derive_key(ID_HASH_CONTEXT, task.to_string().as_bytes());
    hash[..ID_MARKER.len()].copy_from_slice(&ID_MARKER);
    TaskId::file(hash)
}

pub(super) fn is_excerpt(task: &TaskId) -> bool {
    let id = task.digest();
    let has_content_digest = task.content().is_some();
    // `TaskId::file` puts a prefix of its own before the hash, so `ID_MARKER` is not at the start
    // of the ID.
    let mut windows = id.as_bytes().windows(ID_MARKER.len());
    !has_content_digest && windows.any(|window| window == ID_MARKER)
}

/// Returns the piece size of an excerpt: 4 KiB for a blob of up to 256 MiB. Beyond that, the piece
/// size doubles whenever the length does, because a task has at most `Geometry::PIECES_MAX` pieces.
pub(super) fn piece_size(length: u64) -> PieceSize {
    let piece_bytes_min = length.div_ceil(u64::from(Geometry::PIECES_MAX));
    PieceSize::clamped(piece_bytes_min.next_power_of_two())
}

#[cfg(test)]
mod tests {
    use darter_tracker::Digest;

    use super::*;

    #[test]
    fn an_excerpt_is_recognised_by_its_id_and_has_the_smallest_pieces() {
        // This blob's digest contains `ID_MARKER`, and yet the blob is no excerpt.
        let blob = TaskId::blob(Digest::Sha256([0xec; 32]));
        let file = TaskId::file([1; 32]);
        assert_ne!(excerpt_id_of(&blob), excerpt_id_of(&file));
        assert_eq!(
            [blob, file, excerpt_id_of(&blob), excerpt_id_of(&file)].map(|task| is_excerpt(&task)),
            [false, false, true, true]
        );
        assert_eq!(excerpt_id_of(&blob).content(), None);
        for (length, piece_kib) in [(1, 4), (256 << 20, 4), ((256 << 20) + 1, 8), (2 << 30, 32)] {
            assert_eq!(piece_size(length).bytes(), piece_kib << 10);
            assert!(Geometry::new(length, piece_size(length)).is_ok());
        }
    }
}
