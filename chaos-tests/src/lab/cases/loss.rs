//! Agents are killed while ten nodes pull. All other clients finish, with little extra traffic at
//! the origin.

use anyhow::{Context as _, Result};

use super::crowd::Crowd;
use crate::lab::client::all_but;
use crate::lab::world::World;

/// Limit on the origin's traffic: one copy of the image, plus a tenth for lost pieces.
const ORIGIN_SHARE_MAX: f64 = 1.10;

/// The home of the largest layer dies.
pub(super) async fn home(world: &mut World) -> Result<String> {
    lose_homes(world, "loss-home", 1).await
}

/// The home of the largest layer and its first standby die together.
pub(super) async fn both(world: &mut World) -> Result<String> {
    lose_homes(world, "loss-home-and-standby", 2).await
}

/// Kills the `count` highest-ranked homes of the largest layer.
async fn lose_homes(world: &mut World, greeting: &str, count: usize) -> Result<String> {
    let (mut crowd, image) = Crowd::usual(world, greeting).await?;
    let mut victims = crowd.cluster.homes(&image.largest()?.digest).await?;
    victims.truncate(count);
    let mut pulls = crowd.pull(&image)?;
    let share = crowd.wait_for_middle(victims[0], &image).await?;
    crowd.cluster.kill(&victims).await?;
    pulls.finish(all_but(&victims)).await?;
    let figures = crowd
        .judge(&pulls, &image, all_but(&victims), ORIGIN_SHARE_MAX)
        .await?;
    Ok(format!("killed at {:.0} %: {figures}", share * 100.0))
}

/// The two busiest uploaders that are not homes die together.
pub(super) async fn peers(world: &mut World) -> Result<String> {
    let (mut crowd, image) = Crowd::usual(world, "loss-peers").await?;
    let mut spared = Vec::new();
    for blob in &image.blobs {
        spared.extend(crowd.cluster.homes(&blob.digest).await?.first());
    }
    let before = crowd.cluster.metrics().await?;
    let mut pulls = crowd.pull(&image)?;
    let watched = (0..crowd.cluster.agents.len())
        .find(|node| !spared.contains(node))
        .context("all are homes")?;
    let share = crowd.wait_for_middle(watched, &image).await?;
    let now = crowd
        .cluster
        .metrics()
        .await?
        .into_iter()
        .filter(|(node, _)| !spared.contains(node));
    let mut ranked: Vec<(u64, usize)> = now
        .map(|(node, now)| (now.since(&before[&node]).bytes_to_peers(), node))
        .collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    let victims: Vec<usize> = ranked.iter().take(2).map(|(_, node)| *node).collect();
    crowd.cluster.kill(&victims).await?;
    pulls.finish(all_but(&victims)).await?;
    let figures = crowd
        .judge(&pulls, &image, all_but(&victims), ORIGIN_SHARE_MAX)
        .await?;
    let mib: Vec<u64> = ranked
        .iter()
        .take(2)
        .map(|(bytes, _)| bytes >> 20)
        .collect();
    Ok(format!(
        "two that had served {mib:?} MiB killed at {:.0} %: {figures}",
        share * 100.0
    ))
}
