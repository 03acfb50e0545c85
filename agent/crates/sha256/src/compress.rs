//! Chooses the implementation of SHA-256's compression function for this processor.
//!
//! The crate sha2 0.11 uses the SHA instructions where they exist. On a processor without them,
//! sha2 has half the speed of a SHA-256 in assembly, so such x86 processors use the module `avx2`
//! instead. `multiversion` compiles each function once per listed target, and runs the first
//! variant that the processor supports.
//!
//! A build that enables AVX2 globally always uses sha2. In such a build every variant would match
//! `x86_64+avx2`, including those that lack BMI1 and BMI2, which the module `avx2` also needs.

use multiversion::multiversion;
use sha2::block_api::compress256;

use crate::block::{Block, LANES, State};

/// Returns whether this crate hashes about as fast on this processor as the SHA-256 of aws-lc,
/// which is written in assembly. To use midstates, an agent must hash with this crate. So where
/// this crate is slower, midstates cost more than they save.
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
    #[cfg(not(target_feature = "avx2"))]
    multiversion::target::match_target! {
        "x86_64+avx2" => crate::avx2::compress(state, blocks),
        _ => compress256(state, blocks),
    };
    #[cfg(target_feature = "avx2")]
    compress256(state, blocks);
}

/// Splits `blocks` into `LANES` (eight) equal slices, and hashes each slice into one of `states`.
/// If the blocks do not divide evenly, those left over at the end are not hashed.
#[multiversion(targets("x86_64+sha+ssse3", "x86_64+avx2+bmi1+bmi2"))]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    #[cfg(not(target_feature = "avx2"))]
    multiversion::target::match_target! {
        "x86_64+sha+ssse3" => crate::sha_ni::compress_lanes(states, blocks),
        "x86_64+avx2" => crate::avx2::compress_lanes(states, blocks),
        _ => compress_lanes_serially(states, blocks),
    };
    #[cfg(target_feature = "avx2")]
    compress_lanes_serially(states, blocks);
}

/// Does the work of `compress_lanes` one slice at a time.
fn compress_lanes_serially(states: &mut [State; LANES], blocks: &[Block]) {
    let blocks_per_lane = blocks.len() / LANES;
    for (lane, state) in states.iter_mut().enumerate() {
        compress256(state, &blocks[lane * blocks_per_lane..][..blocks_per_lane]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Hashes `blocks` in lanes, and then all of them into the first state. It uses the module
    /// `avx2` if the processor allows that, even if `compress` would choose the SHA instructions.
    #[multiversion(targets("x86_64+avx2+bmi1+bmi2"))]
    // The variant for AVX2 returns early.
    #[allow(unreachable_code)]
    fn hash_with_avx2(states: &mut [State; LANES], blocks: &[Block]) {
        #[cfg(not(target_feature = "avx2"))]
        multiversion::target::match_target! {
            "x86_64+avx2" => {
                crate::avx2::compress_lanes(states, blocks);
                return crate::avx2::compress(&mut states[0], blocks);
            },
            _ => {},
        };
        compress_lanes(states, blocks);
        compress(&mut states[0], blocks);
    }

    proptest! {
        #[test]
        fn this_processors_lanes_agree_with_sha2(states: [State; LANES], blocks: Vec<Block>) {
            let mut at_once = states;
            let mut serially = states;
            compress_lanes(&mut at_once, &blocks);
            compress_lanes_serially(&mut serially, &blocks);
            prop_assert_eq!(at_once, serially);
        }

        #[test]
        fn avx2_agrees_with_sha2(states: [State; LANES], blocks: Vec<Block>) {
            let mut by_avx2 = states;
            let mut by_sha2 = states;
            hash_with_avx2(&mut by_avx2, &blocks);
            compress_lanes_serially(&mut by_sha2, &blocks);
            compress256(&mut by_sha2[0], &blocks);
            prop_assert_eq!(by_avx2, by_sha2);
        }
    }
}
