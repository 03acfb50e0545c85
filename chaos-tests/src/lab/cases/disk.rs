//! A disk stalls on writes, or is slow. The agent keeps uploading cached blobs, and its own clients
//! lose nothing.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::lab::agent::LabAgent;
use crate::lab::cluster::LabCluster;
use crate::lab::cpu;
use crate::lab::disk::LabDisk;
use crate::lab::image::{LabBlob, LabImage};
use crate::lab::origin::OriginServer;
use crate::lab::world::World;

pub(super) const TOOLS: &[&str] = &["mkfs.ext4", "mount", "umount", "fsfreeze"];

/// A layer that is pulled during the stall, and a smaller one that is cached before.
const LAYERS_BYTES: [usize; 2] = [(160 << 20) + 3, (96 << 20) + 1];

const DISK_BYTES: u64 = 1 << 30;

/// Layers that need more than twice the deadline at [`SLOW_RATE`].
const LARGE_LAYERS_BYTES: [usize; 2] = [(320 << 20) + 3, (300 << 20) + 1];

/// Its rest beyond a write buffer of three parts needs over twice the deadline.
const HERD_LAYER_BYTES: usize = (768 << 20) + 5;

const SLOW_RATE: u64 = 2_000_000;

const DIRTY_BYTES: u64 = 8 << 20;

/// The duration of the stall.
const STALL: Duration = Duration::from_secs(8);

/// Time limit for the other node to fetch the cached layer, well before the stall ends.
const UPLOAD_MAX: Duration = Duration::from_secs(5);

const PULL_DEADLINE: Duration = Duration::from_secs(60);

const HERD_DEADLINE: Duration = Duration::from_secs(90);

/// Limit on the agent's extra memory during the stall.
const MEMORY_MAX: u64 = 192 << 20;

pub(super) async fn stalls(world: &mut World) -> Result<String> {
    let image = LabImage::build(&world.directory("image")?, "disk", &LAYERS_BYTES)?;
    let mut layers: Vec<&LabBlob> = image.blobs.iter().collect();
    layers.sort_by_key(|blob| std::cmp::Reverse(blob.bytes));
    let [coming, held, ..] = layers[..] else {
        anyhow::bail!("layers are missing")
    };
    let origin = OriginServer::start(world, &image).await?;
    let hosts = [world.host("h1").await?, world.host("h2").await?];
    let disk = LabDisk::mount(&world.directory("h1-agent/cache")?, DISK_BYTES).await?;
    let on_disk = json!({"cache": {"write_delay": "0s"}});
    let cluster = LabCluster::on(world, &hosts, origin.route(), &on_disk).await?;
    let [slow, other] = &cluster.agents[..] else {
        anyhow::bail!("not two agents")
    };
    let files = world.directory("pulled")?;
    let pull = |agent: &LabAgent, digest: &str, name: &str| {
        agent
            .curl_mirrored(digest, &files.join(name))
            .within(PULL_DEADLINE)
            .output()
    };
    pull(slow, &held.digest, "first").await?;

    let before = cpu::memory_bytes(slow.pid()?)?;
    disk.freeze(true).await?;
    let began = Instant::now();
    let stalled = async {
        pull(slow, &coming.digest, "coming").await?;
        anyhow::Ok(began.elapsed())
    };
    let meanwhile = async {
        pull(other, &held.digest, "held").await?;
        let took = began.elapsed();
        let mut most = 0;
        while began.elapsed() < STALL {
            most = most.max(cpu::memory_bytes(slow.pid()?)?.saturating_sub(before));
            sleep(Duration::from_millis(100)).await;
        }
        disk.freeze(false).await?;
        anyhow::Ok((took, most))
    };
    let (took, (upload, memory)) = tokio::try_join!(stalled, meanwhile)?;
    held.verify(&files.join("held"))?;
    coming.verify(&files.join("coming"))?;
    let from_peers = other.metrics().await?.bytes_from_peers();
    ensure!(
        from_peers == held.bytes,
        "only {from_peers} bytes of {} came from the slow node",
        held.bytes
    );
    ensure!(
        upload < UPLOAD_MAX,
        "an upload took {upload:?} while the disk stood still"
    );
    ensure!(
        memory < MEMORY_MAX,
        "the agent took {memory} bytes more while the disk stood still"
    );
    Ok(format!(
        "an upload took {:.1} s while the disk stood still for {} s, and {} MiB of memory; its own \
         client had everything after {:.1} s",
        upload.as_secs_f64(),
        STALL.as_secs(),
        memory >> 20,
        took.as_secs_f64()
    ))
}

/// One node has a disk that would need minutes for each layer.
pub(super) async fn is_slow(world: &mut World) -> Result<String> {
    let image = LabImage::build(&world.directory("image")?, "disk", &LARGE_LAYERS_BYTES)?;
    let mut layers: Vec<&LabBlob> = image.blobs.iter().collect();
    layers.sort_by_key(|blob| std::cmp::Reverse(blob.bytes));
    let origin = OriginServer::start(world, &image).await?;
    let hosts = [world.host("h1").await?, world.host("h2").await?];
    let disk = LabDisk::mount(&world.directory("h1-agent/cache")?, DISK_BYTES).await?;
    let small_buffer = json!({"cache": {"write_buffer": "32MiB"}});
    let cluster = LabCluster::on(world, &hosts, origin.route(), &small_buffer).await?;
    let ([slow, other], &[cold, held, ..]) = (&cluster.agents[..], &layers[..]) else {
        anyhow::bail!("not two agents and layers")
    };
    let file = world.directory("pulled")?.join("layer");
    let pull = async |agent: &LabAgent, layer: &LabBlob| {
        let curl = agent.curl_mirrored(&layer.digest, &file);
        curl.within(PULL_DEADLINE).output().await?;
        layer.verify(&file)
    };
    pull(other, held).await?;
    disk.limit_dirty(DIRTY_BYTES)?;
    disk.limit(SLOW_RATE)?;
    let began = Instant::now();
    for layer in [cold, held] {
        pull(slow, layer).await?;
    }
    let took = began.elapsed();
    let before = slow.metrics().await?.bytes_from_peers();
    let start = std::fs::File::options().write(true).open(&file)?;
    start.set_len(held.bytes / 2)?;
    let resume = slow
        .curl_mirrored(&held.digest, &file)
        .args(["--continue-at", "-"]);
    resume.within(PULL_DEADLINE).output().await?;
    held.verify(&file)?;
    disk.limit(0)?;
    let from_peers = slow.metrics().await?.bytes_from_peers();
    ensure!(
        from_peers >= held.bytes,
        "only {from_peers} bytes came from the holder"
    );
    ensure!(
        from_peers == before,
        "the start of a resumed layer was fetched again"
    );
    // The slow node must not be taken for a holder.
    pull(other, cold).await?;
    Ok(format!("two layers passed the slow disk in {took:.1?}"))
}

/// Two downloads pass such a disk, break off and resume. The origin has damaged the start of one.
pub(super) async fn is_slow_for_resumption(world: &mut World) -> Result<String> {
    let image = LabImage::build(&world.directory("image")?, "disk", &LARGE_LAYERS_BYTES)?;
    let mut layers: Vec<&LabBlob> = image.blobs.iter().collect();
    layers.sort_by_key(|blob| std::cmp::Reverse(blob.bytes));
    let [damaged, intact, ..] = layers[..] else {
        anyhow::bail!("layers are missing")
    };
    let flip_first_byte = || {
        let mut bytes = std::fs::read(image.file(damaged))?;
        bytes[0] ^= 1;
        std::fs::write(image.file(damaged), bytes)
    };
    flip_first_byte()?;
    let origin = OriginServer::start(world, &image).await?;
    let hosts = [world.host("h1").await?];
    let disk = LabDisk::mount(&world.directory("h1-agent/cache")?, DISK_BYTES).await?;
    let small_buffer = json!({"cache": {"write_buffer": "32MiB"}});
    let cluster = LabCluster::on(world, &hosts, origin.route(), &small_buffer).await?;
    let agent = &cluster.agents[0];
    disk.limit_dirty(DIRTY_BYTES)?;
    disk.limit(SLOW_RATE)?;
    let files = world.directory("pulled")?;
    let file = |layer: &LabBlob| files.join(&layer.digest);
    for layer in [damaged, intact] {
        let script = format!("curl -s \"$0\" | head -c {} > \"$1\"", layer.bytes / 4 * 3);
        let start = agent
            .host
            .run("sh")
            .args(["-c", &script, &agent.mirrored_url(&layer.digest)]);
        start
            .arg(file(layer))
            .within(PULL_DEADLINE)
            .output()
            .await?;
    }
    flip_first_byte()?;
    let _origin = origin.reload(world, &image).await?;
    let resume = async |layer: &LabBlob| {
        let curl = agent.curl_mirrored(&layer.digest, &file(layer));
        curl.args(["--continue-at", "-"])
            .within(PULL_DEADLINE)
            .output()
            .await
    };
    resume(intact).await?;
    intact.verify(&file(intact))?;
    for _ in 0..2 {
        ensure!(
            resume(damaged).await.is_err(),
            "a download with a damaged start has succeeded"
        );
    }
    disk.limit(0)?;
    Ok("only the intact download was completed".to_owned())
}

/// All nodes have such disks, and one has two clients.
pub(super) async fn herd_is_slow(world: &mut World) -> Result<String> {
    let image = LabImage::build(&world.directory("image")?, "disk", &[HERD_LAYER_BYTES])?;
    let layer = image
        .blobs
        .iter()
        .max_by_key(|blob| blob.bytes)
        .context("no layer")?;
    let origin = OriginServer::start(world, &image).await?;
    let mut hosts = Vec::new();
    let mut disks = Vec::new();
    for name in ["h1", "h2", "h3"] {
        hosts.push(world.host(name).await?);
        let cache = world.directory(&format!("{name}-agent/cache"))?;
        disks.push(LabDisk::mount(&cache, 4 * DISK_BYTES).await?);
    }
    let buffer = json!({"cache": {"write_buffer": "384MiB"}});
    let cluster = LabCluster::on(world, &hosts, origin.route(), &buffer).await?;
    for disk in &disks {
        disk.limit_dirty(DIRTY_BYTES)?;
        disk.limit(SLOW_RATE)?;
    }
    let directory = world.directory("pulled")?;
    let files = ["a", "b", "c", "d"].map(|it| directory.join(it));
    let began = Instant::now();
    let pulls = cluster
        .agents
        .iter()
        .cycle()
        .zip(&files)
        .map(|(agent, file)| {
            agent
                .curl_mirrored(&layer.digest, file)
                .within(HERD_DEADLINE)
                .output()
        });
    try_join_all(pulls).await?;
    let took = began.elapsed();
    files.iter().try_for_each(|it| layer.verify(it))?;
    let again = origin
        .covered(std::slice::from_ref(layer))
        .await?
        .again_bytes();
    let copies = 1.0 + again as f64 / layer.bytes as f64;
    // Pieces that had arrived beyond the hashed start come again, as parts.
    ensure!(copies < 1.25, "the registry sent {copies:.2} copies");
    let records = try_join_all(cluster.agents.iter().map(LabAgent::pulls)).await?;
    let is_whole = |record: &Value| {
        let count = |key| record[key].as_u64().unwrap_or_default();
        count("bytes") == layer.bytes && count("from_peers") + count("from_source") >= layer.bytes
    };
    ensure!(
        records.iter().flatten().any(is_whole),
        "no summary covers the whole layer: {records:?}"
    );
    Ok(format!(
        "four clients passed three slow disks in {took:.1?}, with {copies:.2} copies"
    ))
}
