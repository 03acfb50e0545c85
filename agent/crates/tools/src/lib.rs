//! The commands that run outside the agent. [`get`] implements `darter get` and `dfget`, [`demo`]
//! runs a cluster and a registry on one machine, and [`client`] simulates a container runtime.
//!
//! This crate is internal: its items may change in any release.
//!
//! The commands talk to an agent like any other client. [`hub`] decides which model hub a command
//! asks. [`revision`] lists and selects the files of a model, for `get` and for the agent.
//!
//! [`keys`] implements `darter gen-ca` and `darter secret`. The commands share these helpers:
//! [`admin_client`], [`advice`], [`atomic_file`] and [`listening`].

pub mod admin_client;
pub mod advice;
pub mod atomic_file;
pub mod client;
pub mod demo;
pub mod get;
pub mod hub;
pub mod keys;
pub mod listening;
pub mod revision;
