//! SHA-256 whose *midstates*, its internal states partway through the input, let pieces be hashed
//! in any order.
//!
//! This crate is internal: its items may change in any release.
//!
//! SHA-256 carries one state through its input, so the first node that hashes a blob needs one core
//! and the bytes in order. That node can [record](Sha256::hash_recording_midstates) the states
//! within each piece. With those, any core can [hash](Midstates::from_start_states) any piece,
//! several slices at once. The digest of the whole blob then [skips](Sha256::advance_by_midstates)
//! from piece to piece, without hashing the bytes again.
//!
//! States that come from a peer need not be trusted. A piece is skipped only if its bytes were
//! hashed from the very state that the digest has reached, so the result is always their true
//! SHA-256.

#[cfg(all(target_arch = "x86_64", not(target_feature = "avx2")))]
mod avx2;
mod compress;
#[cfg(test)]
mod tests;

pub use compress::is_fast_on_this_cpu;
use compress::{compress, compress_lanes};

/// The number of slices into which a piece is divided, to be hashed in parallel.
const LANES: usize = 8;

const BLOCK_BYTES: usize = 64;

type Block = [u8; BLOCK_BYTES];

type State = [u32; 8];

/// A state in the byte order of a digest.
pub type StateBytes = [u8; 32];

/// The state before each of a piece's eight slices. A slice is an eighth of the piece, rounded down
/// to whole blocks, and the last slice also has the remainder.
pub type SliceStartStates = [StateBytes; LANES];

/// The initial state: the first 32 bits of the fractional parts of the square roots of the first
/// eight primes.
const INITIAL: State = [
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
];

/// The states of SHA-256 at the borders of one piece's eight slices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Midstates {
    /// The states before its slices.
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
        let remainder = &piece[LANES * slice_bytes(piece.len())?..];
        let mut states = starts.map(decode);
        let (blocks, _) = piece.as_chunks();
        compress_lanes(&mut states, blocks);
        // The blocks that do not divide evenly belong to the last slice.
        let (remaining_blocks, _) = remainder.as_chunks();
        compress(&mut states[LANES - 1], remaining_blocks);
        let [borders @ .., end] = states.map(encode);
        (borders == starts[1..]).then_some(Self {
            starts: *starts,
            end,
            length: piece.len(),
        })
    }

    /// Returns whether hashing `piece` from the first state yields all these states.
    #[must_use]
    pub fn matches(&self, piece: &[u8]) -> bool {
        Self::from_start_states(&self.starts, piece).as_ref() == Some(self)
    }
}

/// A running SHA-256.
#[derive(Clone, Debug)]
pub struct Sha256 {
    state: State,
    length: u64,
    /// The input that does not fill a block yet. Only the first `pending_bytes()` bytes are valid.
    pending: Block,
}

impl Default for Sha256 {
    fn default() -> Self {
        Self {
            state: INITIAL,
            length: 0,
            pending: [0; BLOCK_BYTES],
        }
    }
}

impl Sha256 {
    /// Hashes the next bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        let filled = self.pending_bytes();
        self.length += bytes.len() as u64;
        if filled > 0 {
            let head;
            (head, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - filled));
            self.pending[filled..][..head.len()].copy_from_slice(head);
            if filled + head.len() == BLOCK_BYTES {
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
        let Some(slice) = slice_bytes(length).filter(|_| self.pending_bytes() == 0) else {
            chunks.for_each(|chunk| self.update(chunk));
            return None;
        };
        let mut starts = SliceStartStates::default();
        let mut at = 0;
        for mut chunk in chunks {
            while !chunk.is_empty() {
                if at % slice == 0 && at / slice < LANES {
                    starts[at / slice] = encode(self.state);
                }
                let head;
                (head, chunk) = chunk.split_at(chunk.len().min(slice - at % slice));
                self.update(head);
                at += head.len();
            }
        }
        let end = encode(self.state);
        Some(Midstates {
            starts,
            end,
            length,
        })
    }

    /// Advances over the next piece without hashing it. `midstates` must have been computed from
    /// that piece's bytes. Returns `false`, and changes nothing, if they start from another state.
    #[must_use]
    pub fn advance_by_midstates(&mut self, midstates: &Midstates) -> bool {
        let fits = self.pending_bytes() == 0 && midstates.starts[0] == encode(self.state);
        if fits {
            self.state = decode(midstates.end);
            self.length += midstates.length as u64;
        }
        fits
    }

    /// Returns the digest.
    #[must_use]
    pub fn finish(mut self) -> [u8; 32] {
        // The padding of FIPS 180-4, section 5.1.1: a one bit, zeros, and the length in bits.
        let bits = (self.length * 8).to_be_bytes();
        self.update(&[0x80]);
        let zeros = (2 * BLOCK_BYTES - bits.len() - self.pending_bytes()) % BLOCK_BYTES;
        self.update(&[0; BLOCK_BYTES][..zeros]);
        self.update(&bits);
        encode(self.state)
    }

    fn pending_bytes(&self) -> usize {
        (self.length % BLOCK_BYTES as u64) as usize
    }
}

/// Returns the length of the slices of a piece of `length` bytes. The last slice may be longer.
/// Returns `None` if the piece ends within a block, or has fewer than eight blocks.
fn slice_bytes(length: usize) -> Option<usize> {
    let blocks = length / BLOCK_BYTES / LANES;
    (blocks > 0 && length.is_multiple_of(BLOCK_BYTES)).then_some(blocks * BLOCK_BYTES)
}

fn encode(state: State) -> StateBytes {
    bytemuck::cast(state.map(u32::to_be))
}

fn decode(bytes: StateBytes) -> State {
    bytemuck::cast::<_, State>(bytes).map(u32::from_be)
}
