//! The SHA-256 [`Midstates`] of pieces, and their format on disk.
//!
//! Once this node has a piece's midstates, the SHA-256 of the whole blob can skip that piece
//! instead of hashing its bytes again. Peers that receive the midstates can hash pieces in
//! parallel. A part of a large file has no digest of its own, so its midstates are states of the
//! SHA-256 of the whole file that it belongs to.
//!
//! The encoded midstates of one piece are a *record*. A new record is only in memory, and is lost
//! if the blob's files are closed before it is saved. Records are saved at the end of the blob's
//! journal, after the proofs.
//!
//! Each piece has a fixed slot in the journal for its record: the state before each eighth of the
//! piece, the final state, a little-endian CRC-32 of the piece's bytes (0 unless the piece belongs
//! to a part), and a checksum of the record. The checksum is keyed with the piece's digest. So a
//! record counts as missing if its slot was never written or only partly written, or if the piece
//! has since been replaced with other bytes. A missing record only means that its piece is hashed
//! again.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_sha256::{Midstates, SliceStartStates, StateBytes};
use darter_tracker::{PieceDigest, PieceIndex};

const CRC_BYTES: usize = size_of::<u32>();
const CHECKSUM_BYTES: usize = 16;

pub(super) const RECORD_BYTES: usize =
    size_of::<SliceStartStates>() + size_of::<StateBytes>() + CRC_BYTES + CHECKSUM_BYTES;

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
    pub(super) fn of_piece_of_whole_blob(states: Midstates) -> Self {
        Self { states, crc: 0 }
    }

    /// Wraps the midstates of a piece of a part. The piece consists of `chunks`.
    #[must_use]
    pub fn of_piece_of_part(states: Midstates, chunks: &[Bytes]) -> Self {
        let crc = crc(chunks);
        Self { states, crc }
    }

    /// Returns whether `chunks` are still the bytes from which these midstates were computed. It is
    /// only for the pieces of a part. A caller needs this cheap check before it uses the midstates
    /// instead of hashing the bytes, because the store may not have noticed damage on disk. The
    /// store does not hash a piece on every read (see the module `checks`).
    #[must_use]
    pub fn matches_bytes(&self, chunks: &[Bytes]) -> bool {
        let length: usize = chunks.iter().map(Bytes::len).sum();
        length == self.states.length && crc(chunks) == self.crc
    }

    /// Returns the state before each eighth of the piece, with which a peer can hash the eighths in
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

    /// Decodes the record of a piece of `length` bytes. Returns `None` unless its checksum is the
    /// right one for a piece with this `digest`.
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
            let offset = piece.0 as usize * RECORD_BYTES;
            slots.resize(slots.len().max(offset + RECORD_BYTES), 0);
            slots[offset..offset + RECORD_BYTES].copy_from_slice(record);
        }
        slots
    }
}
