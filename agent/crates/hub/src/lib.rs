//! The client of a model hub's API, for the commands and for the agent.
//!
//! This crate is internal: its items may change in any release.
//!
//! [`revision`] lists and selects the files of a model. [`user`] decides which hub a command asks,
//! and whether that hub gets the user's token.

pub mod revision;
pub mod user;
