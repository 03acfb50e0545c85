//! Chooses SHA-256's compression for the processor.
//!
//! The crate sha2 uses SHA instructions. Without them, `vectors` is faster.

use multiversion::multiversion;
use sha2::block_api::compress256;

use crate::{Block, LANES, State, vectors};

fn has_sha_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("sha");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Hashes `blocks` in order.
#[multiversion(targets("x86_64+avx2+bmi1+bmi2"))]
pub(crate) fn compress(state: &mut State, blocks: &[Block]) {
    match has_sha_instructions() {
        true => compress256(state, blocks),
        false => vectors::compress(state, blocks),
    }
}

/// Hashes an equal share of `blocks` into each of `states`, and leaves out the remainder.
#[multiversion(targets("x86_64+avx2+bmi1+bmi2"))]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    match has_sha_instructions() {
        true => compress_each(states, blocks),
        false => vectors::compress_lanes(states, blocks),
    }
}

fn compress_each(states: &mut [State; LANES], blocks: &[Block]) {
    let share = blocks.len() / LANES;
    for (lane, state) in states.iter_mut().enumerate() {
        compress256(state, &blocks[lane * share..][..share]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn vectors_agree_with_the_library(states: [State; LANES], blocks: Vec<Block>) {
            let (mut ours, mut theirs) = (states, states);
            vectors::compress_lanes(&mut ours, &blocks);
            vectors::compress(&mut ours[0], &blocks);
            compress_each(&mut theirs, &blocks);
            compress256(&mut theirs[0], &blocks);
            prop_assert_eq!(ours, theirs);
        }
    }
}
