//! SHA-256's compression function with x86's SHA instructions, for two slices at once.
//!
//! Each round waits for the previous one, which leaves the unit idle half of the time. The rounds of
//! an independent slice fill those gaps.

use std::arch::x86_64::{
    __m128i as Words, _mm_add_epi32 as add, _mm_alignr_epi8, _mm_sha256msg1_epu32,
    _mm_sha256msg2_epu32, _mm_sha256rnds2_epu32, _mm_shuffle_epi8, _mm_shuffle_epi32,
};

use bytemuck::cast;

use crate::avx2::ROUND_CONSTANTS;
use crate::block::{Block, LANES, State};

/// One slice's state in the order of the instructions, and its latest sixteen words of the schedule.
#[derive(Clone, Copy)]
struct Lane {
    abef: Words,
    cdgh: Words,
    schedule: [Words; 4],
}

/// Splits `blocks` into eight equal slices, and hashes each slice into one of `states`.
#[target_feature(enable = "sha,ssse3")]
pub(crate) fn compress_lanes(states: &mut [State; LANES], blocks: &[Block]) {
    let blocks_per_lane = blocks.len() / LANES;
    let slice = |lane: usize| &blocks[lane * blocks_per_lane..][..blocks_per_lane];
    for (index, pair) in states.as_chunks_mut::<2>().0.iter_mut().enumerate() {
        let mut lanes = pair.map(Lane::from_state);
        for (first, second) in slice(2 * index).iter().zip(slice(2 * index + 1)) {
            compress_pair(&mut lanes, [first, second]);
        }
        *pair = lanes.map(Lane::into_state);
    }
}

#[inline]
#[target_feature(enable = "sha,ssse3")]
fn compress_pair(lanes: &mut [Lane; 2], blocks: [&Block; 2]) {
    let before = *lanes;
    let constants: [Words; 16] = cast(ROUND_CONSTANTS);
    for (lane, block) in lanes.iter_mut().zip(blocks) {
        lane.load(block);
    }
    // A loop would not be unrolled, and would keep the schedules in memory.
    macro_rules! run_steps {
        ($($step:literal)+) => {$(
            lanes[0].run_four_rounds::<$step>(constants[$step]);
            lanes[1].run_four_rounds::<$step>(constants[$step]);
        )+};
    }
    run_steps!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
    for (lane, before) in lanes.iter_mut().zip(before) {
        lane.abef = add(lane.abef, before.abef);
        lane.cdgh = add(lane.cdgh, before.cdgh);
    }
}

impl Lane {
    fn from_state([a, b, c, d, e, f, g, h]: State) -> Self {
        Self {
            abef: cast([f, e, b, a]),
            cdgh: cast([h, g, d, c]),
            schedule: cast([0_u32; 16]),
        }
    }

    fn into_state(self) -> State {
        let [f, e, b, a]: [u32; 4] = cast(self.abef);
        let [h, g, d, c]: [u32; 4] = cast(self.cdgh);
        [a, b, c, d, e, f, g, h]
    }

    #[inline]
    #[target_feature(enable = "sha,ssse3")]
    fn load(&mut self, block: &Block) {
        let big_endian: [u8; 16] = [3, 2, 1, 0, 7, 6, 5, 4, 11, 10, 9, 8, 15, 14, 13, 12];
        self.schedule = cast(*block);
        for words in &mut self.schedule {
            *words = _mm_shuffle_epi8(*words, cast(big_endian));
        }
    }

    /// Runs the rounds from `4 * STEP` on.
    #[inline]
    #[target_feature(enable = "sha,ssse3")]
    fn run_four_rounds<const STEP: usize>(&mut self, constants: Words) {
        let [oldest, older, newer, newest] = self.schedule;
        let words = if STEP < 4 {
            oldest
        } else {
            let seven_back = _mm_alignr_epi8::<4>(newest, newer);
            _mm_sha256msg2_epu32(add(_mm_sha256msg1_epu32(oldest, older), seven_back), newest)
        };
        self.schedule = [older, newer, newest, words];
        let sums = add(words, constants);
        let upper_half = _mm_shuffle_epi32::<0b1110>(sums);
        self.cdgh = _mm_sha256rnds2_epu32(self.cdgh, self.abef, sums);
        self.abef = _mm_sha256rnds2_epu32(self.abef, self.cdgh, upper_half);
    }
}
