//! Fuzz targets for untrusted input, one per kind of parser.
//!
//! A target accepts any bytes and panics if an invariant fails. The project's own encoders generate
//! the seeds. `main` runs the seeds and their mutations in the same order on every machine.
//!
//! Targets work only in memory or in their own temporary directory.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a target reports a failure by a panic"
)]

mod configure;
mod corpus;
mod frames;
mod gossip;
mod index;
mod journal;
mod layers;
mod manifest;
pub mod mutate;
mod names;
mod parsers;
mod questions;
mod ranges;
mod requests;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct FuzzTarget {
    /// Its name on the command line.
    pub name: &'static str,
    /// Panics if an invariant fails for these bytes.
    pub check: fn(&[u8]),
    /// Valid inputs and regression cases.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The default number of mutations, about two seconds' worth.
    pub mutations: u64,
}

/// All targets.
pub static TARGETS: [FuzzTarget; 10] = [
    FuzzTarget {
        name: "gossip",
        check: gossip::check,
        seeds: gossip::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "frames",
        check: frames::check,
        seeds: frames::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "http",
        check: requests::check,
        seeds: requests::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "ranges",
        check: ranges::check,
        seeds: ranges::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "names",
        check: names::check,
        seeds: names::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "manifest",
        check: manifest::check,
        seeds: manifest::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "index",
        check: index::check,
        seeds: index::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "journal",
        check: journal::check,
        seeds: journal::seeds,
        mutations: 10_000,
    },
    FuzzTarget {
        name: "configure",
        check: configure::check,
        seeds: configure::seeds,
        mutations: 1_000,
    },
    FuzzTarget {
        name: "layers",
        check: layers::check,
        seeds: layers::seeds,
        mutations: 300,
    },
];
