//! Each agent in turn goes down in the middle of a cold pull by all nodes.

use anyhow::{Result, ensure};

use super::crowd::{Crowd, NODES};
use crate::lab::client::all_but;
use crate::lab::image::LabImage;
use crate::lab::world::World;

/// The rate of every link, in each direction.
const MEGABITS: u32 = 100;

/// The random layers of each image. Ten images with busybox total 64 MiB.
const LAYERS_BYTES: [usize; 2] = [3 << 20, (1 << 20) + 4321];

/// Bytes of an image that a node receives before it goes down.
const MIDDLE_BYTES: u64 = 1 << 20;

/// Limit on the origin's traffic, in copies of the images. The images are small, so lost pieces
/// weigh more than in other cases: three pieces of 256 KiB are a tenth.
const ORIGIN_SHARE_MAX: f64 = 1.25;

/// How an agent goes down.
#[derive(Clone, Copy)]
enum Termination {
    /// SIGHUP, on which it leaves the cluster at once.
    HandOver,
    /// SIGTERM, on which it first finishes its transfers.
    Stop,
    /// SIGKILL.
    Kill,
}

/// Ten agents hand over or are restarted, as in an upgrade.
pub(super) async fn rolling(world: &mut World) -> Result<String> {
    each_in_turn(
        world,
        NODES,
        "rolling",
        &[Termination::HandOver, Termination::Stop],
    )
    .await
}

/// Every agent is killed and started again.
pub(super) async fn each_killed(world: &mut World, nodes: usize) -> Result<String> {
    each_in_turn(world, nodes, "each-killed", &[Termination::Kill]).await
}

/// Only the clients of an agent that exits may fail. In the end every node pulls every image.
async fn each_in_turn(
    world: &mut World,
    nodes: usize,
    name: &str,
    ends: &[Termination],
) -> Result<String> {
    let layout = world.directory("image")?;
    let images =
        (0..nodes).map(|turn| LabImage::build(&layout, &format!("{name} {turn}"), &LAYERS_BYTES));
    let images = images.collect::<Result<Vec<LabImage>>>()?;
    let mut crowd = Crowd::gather(world, nodes, MEGABITS, &images[0]).await?;
    for (victim, image) in images.iter().enumerate() {
        let before = crowd.received(victim).await?;
        let mut pulls = crowd.pull(image)?;
        crowd.wait_for_bytes(victim, before, MIDDLE_BYTES).await?;
        let agent = &mut crowd.cluster.agents[victim];
        match ends[victim % ends.len()] {
            Termination::HandOver => {
                agent.hand_over().await?;
                pulls.finish(|_| true).await?;
                continue;
            }
            Termination::Stop => agent.stop().await?,
            Termination::Kill => agent.kill().await?,
        }
        agent.resume().await?;
        pulls.finish(all_but(&[victim])).await?;
        if victim == 0 {
            // The others join through this agent, and it may have gone down before it saved their
            // addresses. Its client's retry leaves a copy that no later kill takes from memory.
            crowd.cluster.wait_for_members(nodes).await?;
            crowd.pull(image)?.finish(|_| true).await?;
        }
    }
    let mut shares = Vec::new();
    for image in &images {
        crowd.pull(image)?.finish(|_| true).await?;
        shares.push(crowd.origin_share(image).await?);
    }
    let share = shares.iter().sum::<f64>() / shares.len() as f64;
    let worst = shares.iter().copied().fold(0.0, f64::max);
    ensure!(
        share <= ORIGIN_SHARE_MAX,
        "the origin sent {share:.3} x the images: {shares:.3?}"
    );
    Ok(format!(
        "{nodes} agents in turn, all others finished, origin {share:.3} x the images, at most \
         {worst:.3} x one"
    ))
}
