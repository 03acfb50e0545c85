//! The agent, assembled from its crates.
//!
//! This crate is internal: its items may change in any release.
//!
//! The libraries are in `crates/`. `proxy` accepts a request. `exchange` pulls the data, from other
//! members through `transport` and from registries through `upstream`. `store` verifies and caches
//! it. `config` parses the configuration, and `runtimes` configures container runtimes. `tools` has
//! the commands that run outside the agent and the helpers that commands share, and `common` has
//! utilities for all crates.
//!
//! In this crate, [`app`] starts and stops the components, [`admin`] serves operators and their
//! tools, [`preheat`] fetches images ahead of time, and [`hold`] keeps on the node the images,
//! models and files that the configuration lists. `rollout` reads the state of the agents' pods
//! from Kubernetes. [`cli`] defines the command line, and [`program`] dispatches it.

pub mod admin;
pub mod app;
pub mod cli;
pub mod hold;
pub mod preheat;
pub mod program;
mod rollout;
