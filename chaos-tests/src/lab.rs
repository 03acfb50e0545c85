//! The lab: many hosts on one machine.
//!
//! Each case gets a `World`: a router in its own network namespace, one namespace per host, and a
//! directory for all files. Hosts run a registry, agents and clients. The `oracle` checks the
//! counters against the design's promises.
//!
//! A world stops everything that it started, even after a failure or Ctrl-C. The next run cleans up
//! after a `kill -9`. Every name contains the process ID, so two labs can share a machine.
//!
//! The simulator, with virtual time and thousands of nodes, is in `sim`.

pub(crate) mod cases;
pub(crate) mod ports;
pub(crate) mod runner;

pub(crate) mod world;

pub(crate) mod agent;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod containerd;
pub(crate) mod containers;
pub(crate) mod cri;
pub(crate) mod crio;
pub(crate) mod debian;
pub(crate) mod disk;
pub(crate) mod dnsmasq;
pub(crate) mod docker;
pub(crate) mod kubernetes;
pub(crate) mod node;
pub(crate) mod origin;
pub(crate) mod prometheus;
pub(crate) mod registry;
pub(crate) mod runtime;
pub(crate) mod skopeo;
pub(crate) mod systemd;
pub(crate) mod watch;

pub(crate) mod image;
pub(crate) mod oracle;

pub(crate) mod capture;
pub(crate) mod certificates;
pub(crate) mod cpu;
pub(crate) mod etc;
pub(crate) mod netns;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::inside::Inside;
use chaos_support::command::{absolute, beside};

/// Run real clients against real agents in network namespaces. Needs root
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
struct LabArgs {
    /// Run only the on-demand case of this name, or else the cases whose names contain this; by
    /// default all except the on-demand ones
    #[arg(default_value = "")]
    filter: String,
    /// Path of the agent binary
    #[arg(
        long,
        value_name = "FILE",
        default_value_os_t = beside("darter"),
        value_parser = absolute
    )]
    darter: PathBuf,
    #[command(subcommand)]
    inside: Option<Inside>,
}

/// Runs the lab as the command line specifies.
pub async fn main() -> Result<ExitCode> {
    let arguments = LabArgs::parse();
    match arguments.inside {
        Some(inside) => inside.run().await,
        None => world::clearing_up(runner::run(&arguments.filter, &arguments.darter)).await,
    }
}
