//! Chooses the implementation of SHA-256's compression function for this processor.
//!
//! The crate sha2 0.11 uses the SHA instructions where they exist. Without them that crate has half
//! the speed of assembly, so such x86 processors use the module `avx2` instead. `multiversion`
//! compiles each function once per listed target, and runs the first variant that the processor
//! supports.

use multiversion::multiversion;
use sha2::block_api::compress256;

use crate::{Block, LANES, State};

/// Expands to `vectors`, a call of the module `avx2`, in a function's variant for AVX2. In all
/// other variants it expands to `library`, which does the same work with sha2.
///
/// A build that enables AVX2 globally always uses `library`. There every variant would match
/// `x86_64+avx2`, including those that lack the other features that `vectors` needs.
macro_rules! choose {
    ($vectors:expr, $library:expr) => {
        #[cfg(not(target_feature = "avx2"))]
        multiversion::target::match_target! { "x86_64+avx2" => $vectors, _ => $library, };
        #[cfg(target_feature = "avx2")]
        $library
    };
}

/// Returns whether this crate hashes about as fast on this processor as a SHA-256 that is written
/// in assembly. If not, midstates cost more than they save.
#[must_use]
pub fn is_fast_on_this_cpu() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("sha")
        || !cfg!(target_feature = "avx2")
            && is_x86_feature_detected!("avx2")
            && is_x86_feature_detected!("bmi1")
            && is_x86_feature_detected!("bmi2");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Hashes `blocks` in order.
#[multiversion(targets("x86_64+sha", "x86_64+avx2+bmi1+bmi2"))]
pub(crate) fn compress(state: &mut State, blocks: &[Block]) {
    choose!(
        crate::avx2::compress(state, blocks),
        compress256(state, blocks)
    );
}

/// Splits `blocks` into eight equal slices, and hashes each slice into one of `states`. Any
/// remaining blocks are left to the caller.
#[multiversion(targets("x86_64+sha", "x86_64+avx2+bmi1+bmi2"))]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    choose!(
        crate::avx2::compress_lanes(states, blocks),
        compress_each(states, blocks)
    );
}

/// Does the work of `compress_lanes` one slice at a time.
fn compress_each(states: &mut [State; LANES], blocks: &[Block]) {
    let blocks_per_lane = blocks.len() / LANES;
    for (lane, state) in states.iter_mut().enumerate() {
        compress256(state, &blocks[lane * blocks_per_lane..][..blocks_per_lane]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Hashes with the module `avx2`, even on a processor for which `compress` would choose the SHA
    /// instructions.
    #[multiversion(targets("x86_64+avx2+bmi1+bmi2"))]
    fn with_vectors(states: &mut [State; LANES], blocks: &[Block]) {
        choose!(
            {
                crate::avx2::compress_lanes(states, blocks);
                crate::avx2::compress(&mut states[0], blocks);
            },
            {
                compress_lanes(states, blocks);
                compress(&mut states[0], blocks);
            }
        );
    }

    proptest! {
        #[test]
        fn vectors_agree_with_the_library(states: [State; LANES], blocks: Vec<Block>) {
            let mut by_vectors = states;
            let mut by_library = states;
            with_vectors(&mut by_vectors, &blocks);
            compress_each(&mut by_library, &blocks);
            compress256(&mut by_library[0], &blocks);
            prop_assert_eq!(by_vectors, by_library);
        }
    }
}
