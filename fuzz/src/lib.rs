//! What has to hold for whatever bytes others send: one target for each kind of parser.
//!
//! A target takes any bytes and panics where something does not hold. Its seeds are made here, by the project's own encoders.
//! `main` tries the seeds and mutations of them, on any machine and in the same order each time.
//!
//! Everything happens in memory, or in a folder of the target's own.

mod configure;
mod frames;
mod gossip;
mod index;
mod journal;
mod manifest;
pub mod mutate;
mod names;
mod parsers;
mod ranges;
mod requests;

/// A kind of parser, and what has to hold for it.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// What it is called on the command line.
    pub name: &'static str,
    /// Panics where something does not hold for these bytes.
    pub check: fn(&[u8]),
    /// Good inputs, and those that once were not.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Mutations that are replayed: about two seconds' worth.
    pub mutations: u64,
}

/// All of them.
pub static TARGETS: [Target; 9] = [
    Target {
        name: "gossip",
        check: gossip::check,
        seeds: gossip::seeds,
        mutations: 10_000,
    },
    Target {
        name: "frames",
        check: frames::check,
        seeds: frames::seeds,
        mutations: 10_000,
    },
    Target {
        name: "http",
        check: requests::check,
        seeds: requests::seeds,
        mutations: 10_000,
    },
    Target {
        name: "ranges",
        check: ranges::check,
        seeds: ranges::seeds,
        mutations: 10_000,
    },
    Target {
        name: "names",
        check: names::check,
        seeds: names::seeds,
        mutations: 10_000,
    },
    Target {
        name: "manifest",
        check: manifest::check,
        seeds: manifest::seeds,
        mutations: 10_000,
    },
    Target {
        name: "index",
        check: index::check,
        seeds: index::seeds,
        mutations: 10_000,
    },
    Target {
        name: "journal",
        check: journal::check,
        seeds: journal::seeds,
        mutations: 10_000,
    },
    Target {
        name: "configure",
        check: configure::check,
        seeds: configure::seeds,
        mutations: 1_000,
    },
];

/// Texts as inputs.
fn texts<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> Vec<Vec<u8>> {
    texts
        .into_iter()
        .map(|text| text.as_ref().as_bytes().to_vec())
        .collect()
}
