//! The excerpt of a blob or file: a second task with the same bytes, in pieces as small as
//! possible.
//!
//! Short ranges are shared through it. A range is fetched in whole pieces, so with small pieces the
//! upstream sends little more than the range's length. The excerpt's pieces never become part of
//! the blob, and only `audit` checks them against a digest.

use darter_tracker::{Geometry, PieceSize, TaskId};

/// Separates the IDs of excerpts from every other use of the hash. All releases must split excerpts
/// alike, so a change of the piece size needs a new value here.
const CONTEXT: &str = "darter: the excerpt of a blob or file";

/// Begins the hash in the ID of every excerpt, so that any node can recognise an excerpt by its ID,
/// and use the small piece size for it.
const PREFIX: [u8; 8] = [0xec; 8];

/// Returns the ID of a task's excerpt.
pub(super) fn excerpt_id_of(task: &TaskId) -> TaskId {
    let mut name = blake3::derive_key(CONTEXT, task.to_string().as_bytes());
    name[..PREFIX.len()].copy_from_slice(&PREFIX);
    TaskId::file(name)
}

pub(super) fn is_excerpt(task: &TaskId) -> bool {
    // `TaskId::file` puts a prefix of its own before the hash, so `PREFIX` is not at the start.
    // `content` is the task's expected digest, and an excerpt has none.
    let mut windows = task.digest().as_bytes().windows(PREFIX.len());
    task.content().is_none() && windows.any(|window| window == PREFIX)
}

/// Returns the piece size of an excerpt: 4 KiB for a blob of up to 256 MiB. Beyond that, the piece
/// size doubles whenever the length does.
pub(super) fn piece_size(length: u64) -> PieceSize {
    let bytes = length.div_ceil(u64::from(Geometry::PIECES_MAX));
    PieceSize::clamped(bytes.next_power_of_two())
}

#[cfg(test)]
mod tests {
    use darter_tracker::Digest;

    use super::*;

    #[test]
    fn an_excerpt_is_recognised_by_its_id_and_has_the_smallest_pieces() {
        let blob = TaskId::blob(Digest::Sha256([0xec; 32]));
        let file = TaskId::file([1; 32]);
        assert_ne!(excerpt_id_of(&blob), excerpt_id_of(&file));
        assert_eq!(
            [blob, file, excerpt_id_of(&blob), excerpt_id_of(&file)].map(|it| is_excerpt(&it)),
            [false, false, true, true]
        );
        assert_eq!(excerpt_id_of(&blob).content(), None);
        for (length, kib) in [(1, 4), (256 << 20, 4), ((256 << 20) + 1, 8), (2 << 30, 32)] {
            assert_eq!(piece_size(length).bytes(), kib << 10);
            assert!(Geometry::new(length, piece_size(length)).is_ok());
        }
    }
}
