//! What the lab shares with the suites that the agent's own tests run.

#![cfg_attr(
    not(feature = "lab"),
    allow(dead_code, reason = "the lab uses the rest")
)]

pub(crate) mod command;
pub(crate) mod content;
pub(crate) mod daemon;
pub(crate) mod metrics;
pub(crate) mod server;
