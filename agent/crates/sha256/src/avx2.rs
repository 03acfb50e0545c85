//! SHA-256's compression function (FIPS 180-4, section 6.2.2) with AVX2. A vector has eight *lanes*
//! of one word each, and each lane works on a different block. One-letter variables, `t1`, `t2` and
//! the sigmas in the rounds and the schedule are named as in the standard.
//!
//! The code uses intrinsics because the compiler does not vectorise plain loops over the rounds
//! with the settings of the Cargo profile `shipped`.

use std::arch::x86_64::{
    __m256i as Words, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_or_si256 as or,
    _mm256_set1_epi32, _mm256_shuffle_epi8, _mm256_slli_epi32 as shift_left,
    _mm256_srli_epi32 as shift_right, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64,
    _mm256_unpacklo_epi32, _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
};
use std::array::from_fn;

use bytemuck::{Zeroable as _, cast, cast_ref};

use crate::block::{Block, LANES, State};

/// The message schedule: one vector for each of the 64 rounds.
type Schedule = [Words; 64];

/// The first 32 bits of the fractional parts of the cube roots of the first 64 primes.
pub(crate) const ROUND_CONSTANTS: [u32; 64] = [
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
];

/// Rotates `$words` to the right by each of the given numbers of bits, and XORs the results.
macro_rules! xor_of_rotations {
    ($words:expr, $bits:literal) => {
        or(shift_right::<$bits>($words), shift_left::<{ 32 - $bits }>($words))
    };
    ($words:expr, $bits:literal, $($more:literal),+) => {
        xor(xor_of_rotations!($words, $bits), xor_of_rotations!($words, $($more),+))
    };
}

/// Hashes `blocks` in order, into one state. A block's message schedule does not depend on the
/// state, so eight schedules are computed at once. Only the rounds run one block at a time.
#[target_feature(enable = "avx2,bmi1,bmi2")]
pub(crate) fn compress(state: &mut State, blocks: &[Block]) {
    let mut schedule = Schedule::zeroed();
    for group in blocks.chunks(LANES) {
        // A short last group repeats its last block in the unused lanes.
        load_schedule(
            &mut schedule,
            from_fn(|lane| &group[lane.min(group.len() - 1)]),
        );
        expand_schedule(&mut schedule);
        for lane in 0..group.len() {
            run_rounds_of_lane(state, &schedule, lane);
        }
    }
}

/// Splits `blocks` into eight equal slices, and hashes each slice into one of `states`. The blocks
/// that remain after the eighth slice, at most seven, are left to the caller.
#[target_feature(enable = "avx2")]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    let blocks_per_lane = blocks.len() / LANES;
    let mut state_vectors = cast(transpose(*states));
    let mut schedule = Schedule::zeroed();
    for block_index in 0..blocks_per_lane {
        load_schedule(
            &mut schedule,
            from_fn(|lane| &blocks[lane * blocks_per_lane + block_index]),
        );
        expand_schedule(&mut schedule);
        run_rounds_of_all_lanes(&mut state_vectors, &schedule);
    }
    *states = transpose(cast(state_vectors));
}

/// Transposes an 8 x 8 matrix of words. This turns eight states into eight vectors, where vector
/// `i` has word `i` of every state. A second call turns them back.
fn transpose(states: [State; LANES]) -> [State; LANES] {
    from_fn(|word| states.map(|state| state[word]))
}

/// Fills the first 16 rounds of a schedule with the big-endian words of `blocks`, one block per
/// lane.
#[inline]
#[target_feature(enable = "avx2")]
fn load_schedule(schedule: &mut Schedule, blocks: [&Block; LANES]) {
    let byte_swap_mask: Words =
        cast([[3_u8, 2, 1, 0, 7, 6, 5, 4, 11, 10, 9, 8, 15, 14, 13, 12]; 2]);
    let (schedule_quarters, _) = schedule[..16].as_chunks_mut();
    for (quarter_index, words) in schedule_quarters.iter_mut().enumerate() {
        // Each iteration takes one quarter (four words) of every block, and transposes them into
        // four vectors.
        let quarter = |lane: usize| -> [u8; 16] {
            let (quarters, _) = blocks[lane].as_chunks();
            quarters[quarter_index]
        };
        // A row has four words of the block `lane` in its low half, and those of the block
        // `lane + 4` in its high half. The unpack instructions work on each half separately.
        let row =
            |lane| _mm256_shuffle_epi8(cast([quarter(lane), quarter(lane + 4)]), byte_swap_mask);
        let row_a = row(0);
        let row_b = row(1);
        let row_c = row(2);
        let row_d = row(3);
        let ab_low = _mm256_unpacklo_epi32(row_a, row_b);
        let cd_low = _mm256_unpacklo_epi32(row_c, row_d);
        let ab_high = _mm256_unpackhi_epi32(row_a, row_b);
        let cd_high = _mm256_unpackhi_epi32(row_c, row_d);
        *words = [
            _mm256_unpacklo_epi64(ab_low, cd_low),
            _mm256_unpackhi_epi64(ab_low, cd_low),
            _mm256_unpacklo_epi64(ab_high, cd_high),
            _mm256_unpackhi_epi64(ab_high, cd_high),
        ];
    }
}

/// Computes the other 48 rounds of a schedule, and adds the round constants to all 64.
#[inline]
#[target_feature(enable = "avx2")]
fn expand_schedule(schedule: &mut Schedule) {
    for round in 16..64 {
        let words_15_before = schedule[round - 15];
        let words_2_before = schedule[round - 2];
        let sigma0 = xor(
            xor_of_rotations!(words_15_before, 7, 18),
            shift_right::<3>(words_15_before),
        );
        let sigma1 = xor(
            xor_of_rotations!(words_2_before, 17, 19),
            shift_right::<10>(words_2_before),
        );
        schedule[round] = add(
            add(add(schedule[round - 16], schedule[round - 7]), sigma0),
            sigma1,
        );
    }
    for (words, constant) in schedule.iter_mut().zip(ROUND_CONSTANTS) {
        *words = add(*words, _mm256_set1_epi32(constant.cast_signed()));
    }
}

/// Runs the rounds of all lanes. `states` has one vector for each of the eight words of a state.
#[inline]
#[target_feature(enable = "avx2")]
fn run_rounds_of_all_lanes(states: &mut [Words; 8], schedule: &Schedule) {
    let round = |[a, b, c, d, e, f, g, h]: [Words; 8], words: Words| {
        let choice = xor(g, and(e, xor(f, g)));
        let majority = xor(b, and(xor(a, b), xor(b, c)));
        let t1 = add(add(add(h, words), choice), xor_of_rotations!(e, 6, 11, 25));
        let t2 = add(majority, xor_of_rotations!(a, 2, 13, 22));
        [add(t1, t2), a, b, c, add(t1, d), e, f, g]
    };
    let mut working_variables = *states;
    for words in schedule {
        working_variables = round(working_variables, *words);
    }
    for (state, words) in states.iter_mut().zip(working_variables) {
        *state = add(*state, words);
    }
}

/// Runs the rounds of one lane, without vector instructions.
#[inline(always)]
fn run_rounds_of_lane(state: &mut State, schedule: &Schedule, lane: usize) {
    let mut working_variables = *state;
    for sixteen_rounds in cast_ref::<_, [[[u32; LANES]; 16]; 4]>(schedule) {
        // The rounds are unrolled, so that the compiler renames the working variables instead of
        // moving them between registers.
        macro_rules! unroll {
            ($($round:literal)+) => {
                $(working_variables =
                    run_scalar_round(working_variables, sixteen_rounds[$round][lane]);)+
            };
        }
        unroll!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
    }
    *state = from_fn(|word| state[word].wrapping_add(working_variables[word]));
}

/// Runs one round. `word` already includes the round constant.
#[inline(always)]
fn run_scalar_round([a, b, c, d, e, f, g, h]: State, word: u32) -> State {
    let t1 = h
        .wrapping_add(word)
        .wrapping_add(g ^ (e & (f ^ g)))
        .wrapping_add(e.rotate_right(6) ^ e.rotate_right(11) ^ e.rotate_right(25));
    let t2 = (b ^ ((a ^ b) & (b ^ c)))
        .wrapping_add(a.rotate_right(2) ^ a.rotate_right(13) ^ a.rotate_right(22));
    let new_a = t1.wrapping_add(t2);
    let new_e = t1.wrapping_add(d);
    [new_a, a, b, c, new_e, e, f, g]
}
