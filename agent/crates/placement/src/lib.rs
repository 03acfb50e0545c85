//! Places content on nodes: a [`preheat`] fetches it once, and [`hold`] keeps it there.
//!
//! This crate is internal: its items may change in any release.

pub mod hold;
pub mod keep;
pub mod preheat;
mod ranking;
