//! Lists the files of a bucket's prefix, or of an artifact in a registry, for the commands and for
//! the agent. Each result is a [`darter_hub::revision::Revision`], like that of a hub's model.
//!
//! This crate is internal: its items may change in any release.
//!
//! > It downloads no file.

pub mod artifact;
pub mod bucket;
