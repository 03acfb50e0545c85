//! Compares today's program with earlier releases.
//!
//! [`record`] stores what a release offers and what it leaves on disk, and checks today's program
//! against that without the earlier one. `mixed` runs both programs together.
//!
//! A file's task name depends on its URL, so all addresses are fixed. Earlier programs also have
//! public hosts as defaults. Everything here therefore runs in a network namespace of its own.

mod configure;
mod content;
mod hold;
mod mixed;
mod node;
mod outage;
pub mod record;
mod scene;
mod source;
mod surface;
mod tree;

use std::path::PathBuf;

use anyhow::Result;

pub use scene::ReleaseScene;

/// The work of one lab case.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum ReleaseWork {
    /// Upgrades, rollbacks and a mixed cluster.
    Mixed,
    /// An upgrade with a file and a model of 2 GiB.
    Large,
    /// Writes the release's record into the source tree.
    Record,
}

/// The arguments of a run inside the namespace.
#[derive(Debug, clap::Args)]
pub struct ReleaseArgs {
    work: ReleaseWork,
    directory: PathBuf,
    today: PathBuf,
    earlier: PathBuf,
}

/// Does the work and returns its figures.
pub async fn run(args: &ReleaseArgs) -> Result<String> {
    let scene = ReleaseScene::start(&args.directory).await?;
    let programs = [args.earlier.as_path(), &args.today];
    match args.work {
        ReleaseWork::Mixed => mixed::all(&scene, programs).await,
        ReleaseWork::Large => mixed::large(&scene, programs).await,
        ReleaseWork::Record => record::write(&scene, &args.earlier).await,
    }
}
