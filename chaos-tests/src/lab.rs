//! The lab: one machine, many hosts.
//!
//! A `World` is what one case needs: a router in a namespace of its own, a namespace per host, a directory for everything that
//! is written. Hosts run a registry, agents and clients; the `oracle` says whether what was counted is what the design
//! promises. Everything that a world starts ends with it, also after a failure, Ctrl-C or, at the next run, a `kill -9`; two
//! labs on one machine do not meet, since every name holds the process id.
//!
//! Simulation (virtual time, thousands of nodes) is in `sim`.

pub(crate) mod cases;
pub(crate) mod runner;

pub(crate) mod world;

pub(crate) mod agent;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod containerd;
pub(crate) mod containers;
pub(crate) mod debian;
pub(crate) mod docker;
pub(crate) mod kubernetes;
pub(crate) mod node;
pub(crate) mod origin;
pub(crate) mod registry;
pub(crate) mod runtime;
pub(crate) mod server;
pub(crate) mod skopeo;
pub(crate) mod systemd;
pub(crate) mod watch;

pub(crate) mod image;
pub(crate) mod oracle;

pub(crate) mod capture;
pub(crate) mod certificates;
pub(crate) mod command;
pub(crate) mod cpu;
pub(crate) mod daemon;
pub(crate) mod etc;
pub(crate) mod netns;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::inside::Inside;
use command::{absolute, beside};

/// Real clients against real agents, in network namespaces. Runs as root
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
struct Arguments {
    /// Runs the cases whose names contain this; without it all but those on demand
    #[arg(default_value = "")]
    filter: String,
    /// The agent
    #[arg(long, value_name = "FILE", default_value_os_t = beside("darter"), value_parser = absolute)]
    darter: PathBuf,
    #[command(subcommand)]
    inside: Option<Inside>,
}

/// Does what the command line asks for.
pub async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    match arguments.inside {
        Some(inside) => inside.run().await,
        None => world::clearing_up(runner::run(&arguments.filter, &arguments.darter)).await,
    }
}
