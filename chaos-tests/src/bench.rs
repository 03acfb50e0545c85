//! The benchmark: how long a rollout takes, against the bound that its links set and against others on the same links.
//!
//! `args` says what is asked for, `series` lets the contestants take turns and repeats what the machine was too busy for, `play`
//! is one run: a world of the lab, Debian's docker-registry, shaped links, one team of `contestants`, clients that begin
//! together. `figures` turns what was measured into ratios, for nothing else can be compared between machines.
//!
//! Two are apart from all that: `fast` is one node on links that hold nobody back; `links` is what the links cost by
//! themselves.
//!
//! Not here: thresholds. What the figures should be stands in `docs/benchmarks.md`, and a machine with two cores misses some
//! of it for want of cores.

mod args;
mod contestants;
mod course;
mod fast;
mod figures;
pub(crate) mod join;
mod links;
pub mod memory;
mod play;
mod series;
mod torrent;
pub(crate) mod tracker;

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};

use crate::lab::world;
use args::{Arguments, Command};

/// Does what the command line asks for.
pub async fn main() -> Result<ExitCode> {
    let Arguments { rollout, command } = Arguments::parse();
    match (rollout, command) {
        (Some(settings), _) => {
            if let Err(problem) = settings.check() {
                Arguments::command()
                    .error(ErrorKind::ArgumentConflict, problem)
                    .exit();
            }
            world::clearing_up(series::series(&settings)).await
        }
        (_, Some(Command::Fast { runs, stages })) => {
            world::clearing_up(fast::fast(runs, &stages)).await
        }
        (_, Some(Command::Links { mbps, streams })) => {
            world::clearing_up(links::links(mbps, streams)).await
        }
        (_, Some(Command::Inside(inside))) => inside.run().await,
        (None, None) => bail!("no mode is given"),
    }
}
