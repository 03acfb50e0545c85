//! The benchmark. It compares the duration of a rollout with the bound set by the links, and with
//! other tools on the same links.
//!
//! - `args` parses the command line.
//! - `series` alternates the contestants and repeats runs during which the machine was too busy.
//! - `play` performs one run: a lab world, Debian's docker-registry, shaped links, one of the
//!   `contestants`, and clients that start together.
//! - `disk` performs one run on slow disks instead of slow links.
//! - `figures` turns measurements into ratios, which are comparable between machines.
//! - `fast` separately measures one node on unlimited links, and `links` the cost of the links
//!   alone.
//! - `model` measures large files on unlimited links.
//! - `cloud` measures images and models as cloud nodes pull them, from a source that limits each
//!   connection.
//!
//! The benchmark has no thresholds. These are its aims:
//!
//! | mode | aim |
//! |---|---|
//! | `cold` | 1.15 times the bound, or 1.20 with 50 nodes or in `slow`; 1.02 copies |
//! | `fail` | 1.3 times an undisturbed run; 1.10 copies |
//! | `single` | 1.05 times a direct pull; the first byte at most 20 ms later |
//! | `disk` | 1.15 times a direct pull, or 1.25 without containerd's store |
//! | `model` | 2.0 CPU s per GiB to receive, and 0.9 to send |
//! | `scale` | 1.15 times the bound and 1.05 copies with 200 nodes; 0.3 CPU s per agent with 100 |
//! | `race` | 1.3 times a direct pull, for one node |

mod args;
mod cloud;
pub(crate) mod command;
mod contestants;
mod course;
mod disk;
mod entrant;
mod fast;
mod figures;
pub(crate) mod join;
mod links;
mod model;
mod play;
mod series;
mod torrent;
pub(crate) mod tracker;
mod usage;

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};

use crate::lab::world;
use command::{BenchArgs, BenchCommand};

/// Runs the benchmark as the command line specifies.
pub async fn main() -> Result<ExitCode> {
    let BenchArgs { rollout, command } = BenchArgs::parse();
    match (rollout, command) {
        (Some(settings), _) => {
            exit_on_conflict(settings.check());
            world::clearing_up(series::all(settings)).await
        }
        (_, Some(BenchCommand::Cloud(settings))) => {
            exit_on_conflict(settings.check());
            world::clearing_up(cloud::cloud(&settings)).await
        }
        (_, Some(BenchCommand::Fast { runs, stages })) => {
            world::clearing_up(fast::fast(runs, &stages)).await
        }
        (_, Some(BenchCommand::Model(settings))) => {
            world::clearing_up(model::model(&settings)).await
        }
        (_, Some(BenchCommand::Links { mbps, streams })) => {
            world::clearing_up(links::links(mbps, streams)).await
        }
        (_, Some(BenchCommand::Inside(inside))) => inside.run().await,
        (None, None) => bail!("no mode is given"),
    }
}

/// Reports incompatible options as clap reports its own errors.
fn exit_on_conflict(checked: Result<()>) {
    if let Err(problem) = checked {
        BenchArgs::command()
            .error(ErrorKind::ArgumentConflict, problem)
            .exit();
    }
}
