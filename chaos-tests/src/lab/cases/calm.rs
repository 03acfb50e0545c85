//! Many nodes behind slow links pull one image, and nothing happens to them: the origin sends it once, and the last node has
//! it not much later than one node alone would have.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::crowd::{Crowd, LAYERS_BYTES, MEGABITS, NODES, Served};
use crate::lab::agent::Metrics;
use crate::lab::image::Image;
use crate::lab::netns::seconds;
use crate::lab::world::World;

/// What the origin may send, over the image.
const ORIGIN_SHARE_MAX: f64 = 1.02;

/// The same for fifty clients on two cores.
const ORIGIN_SHARE_OF_FIFTY_MAX: f64 = 1.05;

/// The usual crowd, its image, its links.
pub(super) async fn calm(world: &mut World) -> Result<String> {
    undisturbed(world, NODES, MEGABITS, &LAYERS_BYTES, ORIGIN_SHARE_MAX).await
}

/// Links on which a piece takes a tenth of a second, and the machine is idle: what goes wrong is not for want of CPU.
pub(super) async fn slow(world: &mut World) -> Result<String> {
    undisturbed(world, 10, 20, &[32 << 20], ORIGIN_SHARE_MAX).await
}

/// As many nodes as two cores carry.
pub(super) async fn many(world: &mut World) -> Result<String> {
    undisturbed(world, 50, 20, &[32 << 20], ORIGIN_SHARE_MAX).await
}

/// As many on slower links. Without a limit, or with 10 Mb/s beside other work, fifty agents and clients on two cores are not a
/// network but a queue for the cores: pieces come so late that agents turn to the origin, as they should then.
pub(super) async fn one_blob(world: &mut World) -> Result<String> {
    undisturbed(
        world,
        50,
        5,
        &[(32 << 20) + 4321],
        ORIGIN_SHARE_OF_FIFTY_MAX,
    )
    .await
}

async fn undisturbed(
    world: &mut World,
    nodes: usize,
    megabits: u32,
    layers: &[usize],
    share_max: f64,
) -> Result<String> {
    let image = Image::build(&world.directory("image")?, "calm", layers)?;
    let crowd = Crowd::gather(world, nodes, megabits, &image).await?;
    let begin = Instant::now();
    let mut pulls = crowd.pull(&image)?;
    pulls.finish(|_| true).await?;
    let (took, busy) = (
        begin.elapsed().as_secs_f64(),
        pulls.began.busy_since()? * 100.0,
    );
    // Registry and nodes have the same links, so the slowest is the one that the image has to come through once.
    let bound = seconds(image.bytes(), f64::from(megabits));
    let by_origin = crowd.origin.covered(&image.blobs).await?;
    let (share, again) = (
        by_origin.sent_bytes as f64 / image.bytes() as f64,
        by_origin.again_bytes(),
    );
    let served = Served::of(&pulls, |_| true)?;
    let counted = crowd.cluster.metrics().await?;
    let all = |count: fn(&Metrics) -> u64| counted.values().map(count).sum::<u64>() as f64;
    let figures = format!(
        "{nodes} nodes at {megabits} Mb/s: origin {share:.3} x the image in {} responses, {again} bytes of them \
         again; the last after {:.2} x the bound of {bound:.1} s ({took:.1} s with the start of the clients); {served}; \
         peers sent {:.3} x what arrived; cores {busy:.0} % busy",
        by_origin.responses,
        served.took.as_secs_f64() / bound,
        all(Metrics::bytes_to_peers) / all(Metrics::bytes_from_peers),
    );
    ensure!(
        share <= share_max,
        "the origin sent more than {share_max} x the image: {figures}"
    );
    Ok(figures)
}
