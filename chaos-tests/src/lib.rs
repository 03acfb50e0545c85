//! Multi-process tests: real agents, a real registry and real clients, each in a network namespace.
//!
//! This crate is internal: its items may change in any release.
//!
//! Nothing here is linked into the agent, which is only used as a binary. The `lab` checks the
//! agent's promises, and `bench` measures its performance. Both need the feature `lab`. The
//! [`conformance`] suite works with any registry.
//! A [`recording`] lists the requests of a real client. [`releases`] compares the agent with
//! earlier ones.

#[cfg(feature = "lab")]
pub mod bench;
pub mod conformance;
#[cfg(feature = "lab")]
mod inside;
#[cfg(feature = "lab")]
pub mod lab;
pub mod memory;
pub mod recording;
pub mod releases;
pub mod sim;
mod support;
