//! The command line: its arguments ([`args`]), and a module for each command that talks to a
//! running agent or helps to set one up.
//!
//! Most modules are named after their command. These are not:
//!
//! - `docker_credentials` finds the login that `darter preheat` sends.
//! - `help` lays out `darter --help`.
//! - `manual` generates the shell completions and the man page.
//! - `query` has what the commands that query an agent share.
//! - `snapshot` compares the commands' output with saved files, in tests.
//! - `words` formats names, durations, counts and tables.
//!
//! Some commands are implemented elsewhere: `darter agent` in [`crate::app`], `darter node` in the
//! crate `darter-runtimes`, `darter demo` in `darter-demo`, and `darter get`, `gen-ca` and `secret`
//! in `darter-tools`.

pub mod args;
pub mod config;
pub mod extractor;
pub mod forget;
pub mod help;
pub mod hold;
pub mod images;
pub mod manual;
pub mod pod;
pub mod preheat;
mod query;
pub mod reload;
#[cfg(test)]
mod snapshot;
pub mod status;
pub mod why;
mod words;

pub use args::{AgentArgs, Args, CliCommand, DemoArgs};
pub use config::ConfigCommand;
pub use darter_common::terminal::{EXIT_FAILED, fail, fail_as_usage_error, print};
pub use forget::ForgetArgs;
pub use pod::PodCommand;
pub use preheat::PreheatArgs;
pub use query::ListArgs;
pub use status::StatusArgs;
pub use why::WhyArgs;
