//! Deterministic mutation of seeds, like libFuzzer without coverage feedback.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Limit on changes per input.
const CHANGES_MAX: usize = 5;

/// Limit on bytes inserted or removed per change.
const RUN_MAX: usize = 24;

/// Boundary values for lengths, signs and text.
const EDGES: [u8; 12] = [
    0, 1, 0x7f, 0x80, 0xff, b' ', b'\n', b'/', b'%', b':', b'"', b'-',
];

/// Returns the mutation with this number.
#[must_use]
pub fn mutation(seeds: &[Vec<u8>], number: u64) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(number);
    let mut input = pick(seeds, &mut rng).to_vec();
    for _ in 0..rng.random_range(1..=CHANGES_MAX) {
        change(&mut input, seeds, &mut rng);
    }
    input
}

fn change(input: &mut Vec<u8>, seeds: &[Vec<u8>], rng: &mut StdRng) {
    let at = rng.random_range(0..=input.len());
    let run = at..input.len().min(at + rng.random_range(1..=RUN_MAX));
    match rng.random_range(0..7) {
        0 if at < input.len() => input[at] ^= 1 << rng.random_range(0..8),
        1 if at < input.len() => input[at] = EDGES[rng.random_range(0..EDGES.len())],
        2 => input.insert(at, EDGES[rng.random_range(0..EDGES.len())]),
        3 => drop(input.drain(run)),
        4 => {
            let again = input[run.clone()].to_vec();
            drop(input.splice(run.end..run.end, again));
        }
        5 => input.truncate(at),
        // Splice in part of a seed, which moves tokens to new positions.
        _ => {
            let other = pick(seeds, rng);
            let from = rng.random_range(0..=other.len());
            let part = other[from..other.len().min(from + RUN_MAX)].iter().copied();
            drop(input.splice(at..at, part));
        }
    }
}

fn pick<'a>(seeds: &'a [Vec<u8>], rng: &mut StdRng) -> &'a [u8] {
    &seeds[rng.random_range(0..seeds.len())]
}
