#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use proptest::sample::Index;
use sha2::Digest as _;

use super::*;

/// Its blocks do not divide evenly among the lanes.
const PIECE_BYTES: usize = 21 * BLOCK_BYTES;

fn reference(bytes: &[u8]) -> [u8; 32] {
    sha2::Sha256::digest(bytes).into()
}

fn message() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), PIECE_BYTES..5 * PIECE_BYTES)
}

fn holder(bytes: &[u8]) -> Vec<SliceStartStates> {
    let mut hasher = Sha256::default();
    let record = |piece| hasher.hash_recording_midstates(&[piece]).unwrap().starts;
    let (pieces, _) = bytes.as_chunks::<PIECE_BYTES>();
    pieces.iter().map(|piece| &piece[..]).map(record).collect()
}

/// Returns the digest, and the number of pieces that it has skipped.
fn receiver(bytes: &[u8], told: &[SliceStartStates]) -> ([u8; 32], usize) {
    let mut hasher = Sha256::default();
    let mut skipped = 0;
    for (at, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
        match told
            .get(at)
            .and_then(|it| Midstates::from_start_states(it, piece))
        {
            Some(midstates) if hasher.advance_by_midstates(&midstates) => skipped += 1,
            _ => hasher.update(piece),
        }
    }
    (hasher.finish(), skipped)
}

#[test]
fn every_length_is_padded() {
    let bytes: Vec<u8> = (0..=255).collect();
    for length in 0..=bytes.len() {
        let bytes = &bytes[..length];
        assert_eq!(receiver(bytes, &[]).0, reference(bytes), "{length}");
    }
}

#[test]
fn a_piece_off_the_borders_of_blocks_has_no_midstates() {
    let bytes = [7; PIECE_BYTES + 1];
    let midstates = Sha256::default()
        .hash_recording_midstates(&[&bytes[1..]])
        .unwrap();
    assert_eq!(
        Midstates::from_start_states(&midstates.starts, &bytes),
        None
    );
    assert_eq!(
        Midstates::from_start_states(&SliceStartStates::default(), &[]),
        None
    );
    let mut hasher = Sha256::default();
    assert_eq!(hasher.hash_recording_midstates(&[&bytes[..1]]), None);
    assert!(!hasher.advance_by_midstates(&midstates));
    assert_eq!(hasher.hash_recording_midstates(&[&bytes[1..]]), None);
    assert_eq!(hasher.finish(), reference(&bytes));
}

proptest! {
    #[test]
    fn chunks_change_neither_digest_nor_midstates(bytes in message(), size in 1..300_usize) {
        let (piece, rest) = bytes.split_at(PIECE_BYTES);
        let mut hasher = Sha256::default();
        let midstates = hasher.hash_recording_midstates(&Vec::from_iter(piece.chunks(size))).unwrap();
        prop_assert_eq!(Some(midstates), Midstates::from_start_states(&holder(piece)[0], piece));
        rest.chunks(size).for_each(|chunk| hasher.update(chunk));
        prop_assert_eq!(hasher.finish(), reference(&bytes));
    }

    #[test]
    fn a_receiver_skips_every_whole_piece(bytes in message()) {
        let told = holder(&bytes);
        prop_assert_eq!(receiver(&bytes, &told), (reference(&bytes), told.len()));
    }

    #[test]
    fn a_wrong_state_costs_only_its_piece(bytes in message(), at: Index) {
        let mut told = holder(&bytes);
        *at.get_mut(told.as_flattened_mut().as_flattened_mut()) ^= 1;
        prop_assert_eq!(receiver(&bytes, &told), (reference(&bytes), told.len() - 1));
    }

    #[test]
    fn no_states_hide_a_wrong_byte(bytes in message(), at: Index, honest_from: Index) {
        let mut wrong = bytes.clone();
        *at.get_mut(&mut wrong) ^= 1;
        let mut told = holder(&wrong);
let honest = holder(&bytes);
        let from = honest_from.index(told.len() * LANES);
        told.as_flattened_mut()[from..].copy_from_slice(&honest.as_flattened()[from..]);
        prop_assert_eq!(receiver(&wrong, &told).0, reference(&wrong));
    }
}
