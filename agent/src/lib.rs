//! The program: it parses the command line, and starts the crates in `agent/crates/`.
//!
//! This crate is internal: its items may change in any release.
//!
//! [`app`] starts, replaces and stops the agent's components. [`cli`] defines the command line, and
//! [`program`] runs the command that it names. ARCHITECTURE.md has the map of all crates.

pub mod app;
pub mod cli;
pub mod program;
