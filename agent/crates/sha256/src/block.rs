//! The units in which SHA-256 works.

/// The number of slices into which a piece is divided, to be hashed in parallel. With SIMD, each
/// slice takes one lane of a vector.
pub(crate) const LANES: usize = 8;

pub(crate) const BLOCK_BYTES: usize = 64;

pub(crate) type Block = [u8; BLOCK_BYTES];

pub(crate) type State = [u32; 8];
