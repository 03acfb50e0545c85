//! SHA-256's compression (FIPS 180-4, 6.2.2) for processors without SHA instructions.
//!
//! The compiler turns each loop over the lanes into vector instructions. Everything is inlined, so
//! that it may use those of the caller's variant.

use std::array::from_fn;

use crate::{Block, LANES, State};

/// A word for each lane.
type Words = [u32; LANES];

/// The word of each round, for one block per lane.
type Schedule = [Words; 64];

/// The first 32 bits of the fractions of the first primes' cube roots.
const ROUND_CONSTANTS: [u32; 64] = [
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
];

/// Hashes `blocks` in order. Their schedules do not depend on the state, so those share vectors.
#[inline(always)]
pub(crate) fn compress(state: &mut State, blocks: &[Block]) {
    let mut schedule = [[0; LANES]; 64];
    for group in blocks.chunks(LANES) {
        expand(&mut schedule, from_fn(|it| &group[it.min(group.len() - 1)]));
        for lane in 0..group.len() {
            let mut work = *state;
            for words in schedule.as_chunks().0 {
                work = rounds(work, words, lane);
            }
            *state = from_fn(|at| state[at].wrapping_add(work[at]));
        }
    }
}

/// Hashes an equal share of `blocks` into each of `states`.
#[inline(always)]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    let share = blocks.len() / LANES;
    let (mut vectors, mut schedule) = (transpose(*states), [[0; LANES]; 64]);
    for at in 0..share {
        expand(&mut schedule, from_fn(|lane| &blocks[lane * share + at]));
        let mut work = vectors;
        for words in schedule.as_chunks().0 {
            for lane in 0..LANES {
                let state = rounds(from_fn(|word| work[word][lane]), words, lane);
                for (words, word) in work.iter_mut().zip(state) {
                    words[lane] = word;
                }
            }
        }
        for (sum, word) in vectors
            .as_flattened_mut()
            .iter_mut()
            .zip(work.as_flattened())
        {
            *sum = sum.wrapping_add(*word);
        }
    }
    *states = transpose(vectors);
}

/// Turns a state per lane into a vector per word, or back.
fn transpose(states: [State; LANES]) -> [State; LANES] {
    from_fn(|word| states.map(|state| state[word]))
}

/// Computes the schedule of `blocks`, with the constants added.
#[inline(always)]
fn expand(schedule: &mut Schedule, blocks: [&Block; LANES]) {
    for (at, words) in schedule[..16].iter_mut().enumerate() {
        *words = from_fn(|lane| u32::from_be_bytes(blocks[lane].as_chunks().0[at]));
    }
    let words = schedule.as_flattened_mut();
    for at in 16 * LANES..words.len() {
        let (far, near) = (words[at - 15 * LANES], words[at - 2 * LANES]);
        words[at] = words[at - 16 * LANES]
            .wrapping_add(words[at - 7 * LANES])
            .wrapping_add(far.rotate_right(7) ^ far.rotate_right(18) ^ (far >> 3))
            .wrapping_add(near.rotate_right(17) ^ near.rotate_right(19) ^ (near >> 10));
    }
    for (words, constant) in schedule.iter_mut().zip(ROUND_CONSTANTS) {
        words
            .iter_mut()
            .for_each(|it| *it = it.wrapping_add(constant));
    }
}

/// Runs sixteen rounds of one lane.
#[inline(always)]
fn rounds(mut work: State, words: &[Words; 16], lane: usize) -> State {
    // Without a loop, the variables change their names instead of their registers.
    macro_rules! unroll {
        ($($at:literal)+) => { $(work = round(work, words[$at][lane]);)+ };
    }
    unroll!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
    work
}

#[inline(always)]
fn round([a, b, c, d, e, f, g, h]: State, word: u32) -> State {
    let first = h
        .wrapping_add(word)
        .wrapping_add(g ^ (e & (f ^ g)))
        .wrapping_add(e.rotate_right(6) ^ e.rotate_right(11) ^ e.rotate_right(25));
    let second = (b ^ ((a ^ b) & (b ^ c)))
        .wrapping_add(a.rotate_right(2) ^ a.rotate_right(13) ^ a.rotate_right(22));
    let (top, middle) = (first.wrapping_add(second), first.wrapping_add(d));
    [top, a, b, c, middle, e, f, g]
}
