//! Agents freeze for a while and then resume with their old connections and state.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::crowd::{Crowd, NODES, until};
use crate::lab::client::all_but;
use crate::lab::world::World;

/// The minimum freeze, long enough for the agents to be declared dead and to find that out.
const FROZEN: Duration = Duration::from_secs(20);

/// Limit on the origin's traffic, in copies of the image. It is higher than for a kill, because a
/// frozen agent's kernel keeps filling its receive buffers with bytes that others must refetch.
/// Twelve runs of this case alone, with a debug build on two cores, gave 1.04 to 1.10.
const ORIGIN_SHARE_MAX: f64 = 1.20;

/// Three of ten agents freeze, including the home of the largest layer. The other clients finish
/// during the freeze, and theirs finish after it.
pub(super) async fn freeze(world: &mut World) -> Result<String> {
    let (crowd, image) = Crowd::usual(world, "freeze").await?;
    let home = *crowd
        .cluster
        .homes(&image.largest()?.digest)
        .await?
        .first()
        .context("no home")?;
    let frozen = [home, (home + 1) % NODES, (home + 2) % NODES];
    let mut pulls = crowd.pull(&image)?;
    let share = crowd.wait_for_middle(home, &image).await?;
    for node in frozen {
        crowd.cluster.agents[node].freeze(true)?;
    }
    let since = Instant::now();
    pulls
        .finish(all_but(&frozen))
        .await
        .context("while three were frozen")?;
    let others = crowd
        .judge(&pulls, &image, all_but(&frozen), ORIGIN_SHARE_MAX)
        .await?;
    until(since, FROZEN).await;
    let lasted = since.elapsed();
    for node in frozen {
        crowd.cluster.agents[node].freeze(false)?;
    }
    let thawed = Instant::now();
    pulls.finish(|_| true).await.context("after the thaw")?;
    let took = thawed.elapsed().as_secs_f64();
    let share_after = crowd.origin_share(&image).await?;
    anyhow::ensure!(
        share_after <= ORIGIN_SHARE_MAX,
        "origin {share_after:.3} x after the thaw, before: {others}"
    );
    Ok(format!(
        "three frozen at {:.0} % for {:.0} s: {others}; they finished {took:.1} s later, origin \
         {share_after:.3} x",
        share * 100.0,
        lasted.as_secs_f64()
    ))
}
