//! The latest release beside today's program. [`chaos_releases`] does the work.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::lab::world::World;
use chaos_support::command::{Invocation, absolute};

const DEADLINE: Duration = Duration::from_secs(850);

/// Does `work` in a network that has only loopback.
pub(super) async fn run(world: &mut World, work: &str) -> Result<String> {
    let inside = Invocation::new("unshare")
        .args(["--net", "--pid", "--kill-child"])
        .arg(std::env::current_exe()?)
        .args(["earlier-release", work])
        .arg(world.directory("releases")?)
        .args([&world.darter, &program()?]);
    let found = inside.within(DEADLINE).output().await?;
    Ok(found.trim_end().to_owned())
}

/// Returns the program of the latest release.
pub(super) fn program() -> Result<PathBuf> {
    let path = std::env::var("EARLIER").context("set EARLIER=PROGRAM")?;
    Ok(absolute(&path)?)
}
