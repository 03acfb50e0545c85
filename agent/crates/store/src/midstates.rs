//! The SHA-256 [`Midstates`] of pieces, and their format on disk. With them this node hashes each
//! piece only once, and its peers can hash pieces in parallel. A *part* is a slice of a large file
//! that is shared as a task of its own. It has no digest of its own, so its midstates are states of
//! the SHA-256 of the whole file that it belongs to.
//!
//! The encoded midstates of one piece are a *record*. Records are at first in memory, where they
//! last only while the blob's files are open. They are saved in the blob's journal (see `journal`)
//! after the proofs, where earlier releases do not read. Each piece has a fixed slot with its eight
//! starting states, its final state, a little-endian CRC-32 and a checksum. The checksum is keyed
//! with the piece's digest, so a hole, a torn record or the record of replaced bytes reads as
//! missing. A missing record only means that its piece is hashed again.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_sha256::{Midstates, SliceStartStates, StateBytes};
use darter_tracker::{PieceDigest, PieceIndex};

const CHECKSUM_BYTES: usize = 16;

pub(super) const RECORD_BYTES: usize =
    size_of::<SliceStartStates>() + size_of::<StateBytes>() + 4 + CHECKSUM_BYTES;

/// The midstates that this node has computed from the bytes of a piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceMidstates {
    pub(super) states: Midstates,
    /// The CRC-32 of the piece, for [`Self::matches_bytes`]. It is 0 unless the piece belongs to a
    /// part.
    crc: u32,
}

impl PieceMidstates {
    /// Wraps the midstates of a piece of a blob that has a digest of its own.
    pub(super) fn for_blob(states: Midstates) -> Self {
        Self { states, crc: 0 }
    }

    /// Wraps the midstates of a piece of a part. The piece consists of `chunks`.
    #[must_use]
    pub fn for_part(states: Midstates, chunks: &[Bytes]) -> Self {
        let crc = crc(chunks);
        Self { states, crc }
    }

    /// Returns whether `chunks`, as read from this piece of a part, are still the bytes that were
    /// hashed. A caller needs this cheap check before it uses the midstates instead of hashing the
    /// bytes, because the store does not notice damage on disk while it trusts an earlier
    /// verification of the piece (see `checks`).
    #[must_use]
    pub fn matches_bytes(&self, chunks: &[Bytes]) -> bool {
        let length: usize = chunks.iter().map(Bytes::len).sum();
        length == self.states.length && crc(chunks) == self.crc
    }

    /// Returns the state before each eighth of the piece, which a peer needs to hash them in
    /// parallel.
    #[must_use]
    pub fn slice_start_states(&self) -> SliceStartStates {
        self.states.starts
    }

    /// Returns the states before and after the piece.
    #[must_use]
    pub fn boundary_states(&self) -> [StateBytes; 2] {
        [self.states.starts[0], self.states.end]
    }

    fn encode(&self, digest: &PieceDigest) -> Vec<u8> {
        let Midstates { starts, end, .. } = &self.states;
        let body = [starts.as_flattened(), end, &self.crc.to_le_bytes()].concat();
        let checksum = blake3::keyed_hash(digest.as_bytes(), &body);
        [&body, &checksum.as_bytes()[..CHECKSUM_BYTES]].concat()
    }

    /// Decodes the record of a piece of `length` bytes. Returns `None` unless its checksum matches
    /// `digest`.
    pub(super) fn decode(record: &[u8], digest: &PieceDigest, length: usize) -> Option<Self> {
        let (states, rest) = record.as_chunks();
        let (&end, starts) = states.split_last()?;
        let starts = starts.try_into().ok()?;
        let decoded = Self {
            states: Midstates {
                starts,
                end,
                length,
            },
            crc: u32::from_le_bytes(*rest.first_chunk()?),
        };
        (decoded.encode(digest) == record).then_some(decoded)
    }
}

fn crc(chunks: &[Bytes]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    chunks.iter().for_each(|chunk| hasher.update(chunk));
    hasher.finalize()
}

/// The encoded records that are not in the journal yet.
#[derive(Default)]
pub(super) struct UnsavedMidstateRecords {
    pub(super) by_piece: BTreeMap<PieceIndex, Vec<u8>>,
}

impl UnsavedMidstateRecords {
    pub(super) fn insert(
        &mut self,
        piece: PieceIndex,
        digest: &PieceDigest,
        midstates: &PieceMidstates,
    ) {
        self.by_piece.insert(piece, midstates.encode(digest));
    }

    pub(super) fn remove(&mut self, piece: PieceIndex) {
        self.by_piece.remove(&piece);
    }

    /// Writes these records into `slots`, which is the section of a journal that has the midstates,
    /// and returns the result.
    pub(super) fn write_into(&self, mut slots: Vec<u8>) -> Vec<u8> {
        for (piece, record) in &self.by_piece {
            let at = piece.0 as usize * RECORD_BYTES;
            slots.resize(slots.len().max(at + RECORD_BYTES), 0);
            slots[at..at + RECORD_BYTES].copy_from_slice(record);
        }
        slots
    }
}
