//! SHA-256 whose *midstates*, its internal states partway through the input, let pieces be hashed
//! in any order.
//!
//! This crate is internal: its items may change in any release.
//!
//! SHA-256 carries one state through its input, so the first node that hashes a blob must do so on
//! one core, with the bytes in order. That node can [record](Sha256::hash_recording_midstates) the
//! states within each piece. With those, any core can [hash](Midstates::from_start_states) any
//! piece, and can work on its eight *slices* at once. The digest of the whole blob then
//! [skips](Sha256::advance_by_midstates) from piece to piece, without hashing the bytes again.
//!
//! Wrong states from a peer cannot falsify the digest. A piece is skipped only if this node has
//! hashed its bytes starting from exactly the state that the running digest has reached. The result
//! is therefore always the true SHA-256 of the bytes.

#[cfg(all(target_arch = "x86_64", not(target_feature = "avx2")))]
mod avx2;
mod block;
mod compress;
#[cfg(all(target_arch = "x86_64", not(target_feature = "avx2")))]
mod sha_ni;
#[cfg(test)]
mod tests;

use block::{BLOCK_BYTES, Block, LANES, State};
pub use compress::is_fast_on_this_cpu;
use compress::{compress, compress_lanes};

/// A state in the byte order of a digest.
pub type StateBytes = [u8; 32];

/// The state before each of a piece's eight slices. A slice is an eighth of the piece, rounded down
/// to whole blocks, and the last slice also has the remainder.
pub type SliceStartStates = [StateBytes; LANES];

/// The first 32 bits of the fractional parts of the square roots of the first eight primes.
const INITIAL_STATE: State = [
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
];

/// The states of SHA-256 at the borders of one piece's eight slices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Midstates {
    /// The state before each slice.
    pub starts: SliceStartStates,
    /// The state after the piece.
    pub end: StateBytes,
    /// The length of the piece in bytes.
    pub length: usize,
}

impl Midstates {
    /// Hashes the eight slices of a piece in parallel, each from its state in `starts`. Returns
    /// `None` unless each slice ends in the state with which the next one starts. Also returns
    /// `None` if the piece ends within a block, or has fewer than eight blocks.
    #[must_use]
    pub fn from_start_states(starts: &SliceStartStates, piece: &[u8]) -> Option<Self> {
        let remainder = &piece[LANES * slice_length(piece.len())?..];
        let mut states = starts.map(state_from_bytes);
        let (blocks, _) = piece.as_chunks();
        // This divides the blocks evenly among the eight states, and skips the blocks that are left
        // over.
        compress_lanes(&mut states, blocks);
        // The blocks that do not divide evenly belong to the last slice.
        let (remaining_blocks, _) = remainder.as_chunks();
        compress(&mut states[LANES - 1], remaining_blocks);
        let [inner_end_states @ .., end] = states.map(state_to_bytes);
        (inner_end_states == starts[1..]).then_some(Self {
            starts: *starts,
            end,
            length: piece.len(),
        })
    }

    /// Returns whether hashing `piece` from `starts[0]` yields the other `starts` and `end`.
    #[must_use]
    pub fn matches(&self, piece: &[u8]) -> bool {
        Self::from_start_states(&self.starts, piece).as_ref() == Some(self)
    }
}

/// A running SHA-256.
#[derive(Clone, Debug)]
pub struct Sha256 {
    state: State,
    input_bytes: u64,
    /// The input that does not fill a block yet. Only the first `pending_bytes()` bytes are valid.
    pending: Block,
}

impl Default for Sha256 {
    fn default() -> Self {
        Self {
            state: INITIAL_STATE,
            input_bytes: 0,
            pending: [0; BLOCK_BYTES],
        }
    }
}

impl Sha256 {
    /// Hashes the next bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        let pending_bytes = self.pending_bytes();
        self.input_bytes += bytes.len() as u64;
        if pending_bytes > 0 {
            let head;
            (head, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - pending_bytes));
            self.pending[pending_bytes..][..head.len()].copy_from_slice(head);
            if pending_bytes + head.len() == BLOCK_BYTES {
                compress(&mut self.state, &[self.pending]);
            }
        }
        let (blocks, rest) = bytes.as_chunks();
        compress(&mut self.state, blocks);
        self.pending[..rest.len()].copy_from_slice(rest);
    }

    /// Hashes the next piece, which consists of `chunks`, and returns its midstates. Returns `None`
    /// if the piece starts or ends within a block, or has fewer than eight blocks. The piece is
    /// hashed in those cases too.
    pub fn hash_recording_midstates(&mut self, chunks: &[impl AsRef<[u8]>]) -> Option<Midstates> {
        let chunks = chunks.iter().map(AsRef::as_ref);
        let length = chunks.clone().map(<[u8]>::len).sum();
        let Some(bytes_per_slice) = slice_length(length).filter(|_| self.pending_bytes() == 0)
        else {
            chunks.for_each(|chunk| self.update(chunk));
            return None;
        };
        let mut starts = SliceStartStates::default();
        let mut offset = 0;
        for mut chunk in chunks {
            while !chunk.is_empty() {
                if offset % bytes_per_slice == 0 && offset / bytes_per_slice < LANES {
                    starts[offset / bytes_per_slice] = state_to_bytes(self.state);
                }
                let head;
                (head, chunk) =
                    chunk.split_at(chunk.len().min(bytes_per_slice - offset % bytes_per_slice));
                self.update(head);
                offset += head.len();
            }
        }
        let end = state_to_bytes(self.state);
        Some(Midstates {
            starts,
            end,
            length,
        })
    }

    /// Advances over the next piece without hashing it. `midstates` must have been computed from
    /// that piece's bytes. Returns `false`, and changes nothing, if the midstates do not start from
    /// this hasher's current state.
    #[must_use]
    pub fn advance_by_midstates(&mut self, midstates: &Midstates) -> bool {
        let starts_at_current_state =
            self.pending_bytes() == 0 && midstates.starts[0] == state_to_bytes(self.state);
        if starts_at_current_state {
            self.state = state_from_bytes(midstates.end);
            self.input_bytes += midstates.length as u64;
        }
        starts_at_current_state
    }

    /// Returns the digest.
    #[must_use]
    pub fn finish(mut self) -> [u8; 32] {
        // The padding of FIPS 180-4, section 5.1.1: a one bit, zeros, and the length in bits.
        let encoded_bit_length = (self.input_bytes * 8).to_be_bytes();
        self.update(&[0x80]);
        let zero_count =
            (2 * BLOCK_BYTES - encoded_bit_length.len() - self.pending_bytes()) % BLOCK_BYTES;
        self.update(&[0; BLOCK_BYTES][..zero_count]);
        self.update(&encoded_bit_length);
        state_to_bytes(self.state)
    }

    fn pending_bytes(&self) -> usize {
        (self.input_bytes % BLOCK_BYTES as u64) as usize
    }
}

/// Returns the length of the slices of a piece of `length` bytes. The last slice may be longer.
/// Returns `None` if the piece ends within a block, or has fewer than eight blocks.
fn slice_length(length: usize) -> Option<usize> {
    let blocks_per_slice = length / BLOCK_BYTES / LANES;
    (blocks_per_slice > 0 && length.is_multiple_of(BLOCK_BYTES))
        .then_some(blocks_per_slice * BLOCK_BYTES)
}

fn state_to_bytes(state: State) -> StateBytes {
    bytemuck::cast(state.map(u32::to_be))
}

fn state_from_bytes(bytes: StateBytes) -> State {
    bytemuck::cast::<_, State>(bytes).map(u32::from_be)
}
