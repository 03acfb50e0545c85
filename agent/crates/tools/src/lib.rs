//! The commands that run outside the agent, and what all commands share.
//!
//! This crate is internal: its items may change in any release.
//!
//! [`get`] implements `darter get` and its imitation of Dragonfly's `dfget`, and [`client`]
//! simulates a container runtime. Both download through an agent as any other client does. [`keys`]
//! implements `darter gen-ca` and `darter secret`.
//!
//! All commands can use [`admin_client`] for an agent's admin port, [`advice`] for the hints in
//! error messages, [`usage_error`] to report an invalid command line, [`atomic_file`] to write
//! files, and [`progress`] and [`signals`] while they work.

pub mod admin_client;
pub mod advice;
pub mod atomic_file;
pub mod client;
pub mod docker_credentials;
pub mod get;
pub mod keys;
pub mod progress;
pub mod signals;
pub mod usage_error;
