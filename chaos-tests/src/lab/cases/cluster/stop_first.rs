//! A release whose user has chosen that the old pod stops before the new one starts.

use anyhow::{Result, ensure};
use serde_json::json;

use super::crash;
use super::release::{NAME, Release, push_agent};
use super::site::Site;
use super::users::{self, ORDINARY, Residents};
use crate::lab::world::World;

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    site.set_config_path()?;
    site.add_nodes(world, &ORDINARY).await?;
    push_agent(world, site, &world.darter, NAME).await?;
    crash::push_image(world, site).await?;
    let mut release = Release::new(world, site)?;
    release.unset("models");
    release.unset("minReadySeconds");
    release.values["config"]["endpoints"] = json!({});
    release.values["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": 1}});
    release.deploy(site, "install").await?;

    site.step("upgrade to a crashing image")?;
    let reached = crash::upgrade(site, &mut release).await?;
    let pods = release.pods(site).await?;
    ensure!(pods.len() == ORDINARY.len(), "a node has two agent pods");
    users::pull_fresh(world, site, "during").await?;

    site.step("roll back")?;
    release.roll_back(site).await?;
    let copies = users::share_fresh(world, site, "after").await?;
    let wait = release.darter(site, ORDINARY[0], &["hold", "--wait", "1m"]);
    let held = wait.await?.output().await?;
    ensure!(held.contains("no entries"), "darter hold printed {held:?}");
    let said = release.uninstall(site).await?;
    ensure!(said.contains("2 nodes were cleaned"), "Helm said {said}");
    Residents::default().check_unharmed(site).await?;
    Ok(format!(
        "the crashing image reached only {}, and no pull failed; after the rollback, two nodes \
         take {copies:.3} copies",
        reached[0]
    ))
}
