//! A cluster with a full node goes from chart 0.5.0 to today's chart, and back.

use std::path::PathBuf;

use anyhow::Result;
use serde_json::json;

use super::release::{NAME, Release, push_agent, repository};
use super::site::Site;
use super::users::{self, ORDINARY, Residents};
use crate::lab::cases::releases;
use crate::lab::world::World;
use chaos_support::command::Invocation;

/// The commit of release 0.5.0.
const COMMIT: &str = "e74602bb";

/// The repository of that release's image.
const REPOSITORY: &str = "darter-earlier";

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    push_agent(world, site, &releases::program()?, REPOSITORY).await?;
    push_agent(world, site, &world.darter, NAME).await?;
    site.set_config_path()?;
    site.add_nodes(world, &ORDINARY).await?;
    users::add_small_node(world, site).await?;

    site.step("install 0.5.0")?;
    let mut earlier = Release::new(world, site)?;
    earlier.chart = chart(world).await?;
    earlier.values["image"]["repository"] = repository(REPOSITORY);
    earlier.deploy(site, "install").await?;
    let mut residents = Residents::default();
    users::fill(site, &mut residents).await?;

    site.step("upgrade")?;
    let mut today = Release::new(world, site)?;
    today.values = json!({
        "image": {"repository": repository(NAME)},
    });
    let upgrade = today.helm(site, "upgrade")?.arg("--reuse-values");
    upgrade.output().await?;
    today.rolled_out(site).await?;
    let upgraded = users::share_fresh(world, site, "upgraded").await?;
    residents.check_unharmed(site).await?;

    site.step("roll back")?;
    today.roll_back(site).await?;
    let restored = users::share_fresh(world, site, "restored").await?;
    residents.check_unharmed(site).await?;
    Ok(format!(
        "no pod evicted; two nodes take {upgraded:.3} copies after the upgrade, and \
         {restored:.3} after the rollback"
    ))
}

/// Extracts the earlier release's chart from git, and returns its directory.
async fn chart(world: &World) -> Result<PathBuf> {
    let dir = world.directory("earlier-chart")?;
    let archive = dir.join("chart.tar");
    let project = std::fs::canonicalize(PROJECT)?;
    // The lab runs as root, and the checkout may be another user's.
    let safe = format!("safe.directory={}", project.display());
    let git = Invocation::new("git").args(["-c", &safe, "-C"]);
    let git = git.arg(project).args(["archive", "--output"]).arg(&archive);
    git.args([COMMIT, "deploy/chart"]).output().await?;
    let tar = Invocation::new("tar").arg("-xf").arg(&archive);
    tar.arg("-C").arg(&dir).output().await?;
    Ok(dir.join("deploy/chart"))
}
