//! The commands that run outside the agent. [`get`] implements `darter get` and its imitation of
//! Dragonfly's `dfget`, [`demo`] runs a cluster and a registry on one machine, and [`client`]
//! simulates a container runtime.
//!
//! This crate is internal: its items may change in any release.
//!
//! The commands download through an agent as any other client does. [`hub`] decides whether a
//! model comes from huggingface.co or from another hub. [`revision`] lists and selects the files of
//! a model, for `get` and for the agent.
//!
//! [`keys`] implements `darter gen-ca` and `darter secret`. All commands can use [`admin_client`]
//! for an agent's admin port, [`advice`] for the hints in error messages, [`usage_error`] to report
//! an invalid command line, and [`atomic_file`] to write files.

pub mod admin_client;
pub mod advice;
pub mod atomic_file;
pub mod client;
pub mod demo;
pub mod get;
pub mod hub;
pub mod keys;
pub mod revision;
pub mod usage_error;
