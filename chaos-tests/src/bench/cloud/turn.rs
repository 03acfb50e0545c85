//! Measures the pulls of one turn, and the rate of unpacking to which the source is scaled.

use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::content::CloudContent;
use super::nodes::{CloudNodes, pullers};
use super::schedule::Turn;
use super::settings::{CloudCase, CloudSettings, ContentKind};
use super::source::CloudSource;
use crate::bench::args::{Contestant, name};
use crate::bench::contestants::{ContainerdSettings, NodeContainerd};
use crate::bench::figures::{GIB, MIB, rounded};
use crate::bench::usage::{DaemonUsage, UsageMeter};
use crate::lab::cpu::Ticks;
use crate::lab::world::World;
use chaos_support::memory;

/// The time in which a holder announces its blobs, and in which Spegel's nodes meet after their
/// start. Spegel reports neither.
const SETTLE: Duration = Duration::from_millis(1500);

/// A case fails if all its nodes together receive fewer bytes per second, after the slack. No
/// connection can be set to a lower rate.
const RATE_MIN: u64 = 1 << 20;
const DEADLINE_SLACK: Duration = Duration::from_secs(30);

/// A node writes about this many times an image's size: the blobs, and the unpacked files.
const IMAGE_WRITES: u64 = 3;

/// Returns the compressed bytes per second at which a default containerd unpacks the largest layer.
pub(super) async fn unpack_rate(
    world: &mut World,
    settings: &CloudSettings,
    content: &CloudContent,
) -> Result<f64> {
    let image = content.image(ContentKind::Image)?;
    let source = CloudSource::start(world, content, ContentKind::Image, None).await?;
    let host = world.host("node").await?;
    let defaults = ContainerdSettings {
        ca: Some(&source.ca),
        logs_unpacking: true,
        ..ContainerdSettings::default()
    };
    let containerd = NodeContainerd::start(world, &host, settings.containerd()?, defaults).await?;
    prepare_machine(content, ContentKind::Image, image.bytes()).await?;
    let name = source.image_name();
    containerd.pull(&name, deadline(image.bytes())).await?;
    let layer = image.largest()?;
    Ok(layer.bytes as f64 / containerd.unpack_time(&layer.digest)?.as_secs_f64())
}

/// Plays a turn in a new `world`, and returns the figures of each case. `connection_rate` is in
/// bytes per second.
pub(super) async fn play(
    world: &mut World,
    settings: &CloudSettings,
    content: &CloudContent,
    connection_rate: f64,
    turn: &Turn<'_>,
) -> Result<Vec<(CloudCase, Value)>> {
    let source = CloudSource::start(world, content, turn.content, Some(connection_rate)).await?;
    let nodes = CloudNodes::start(world, settings, turn, &source, content).await?;
    let bytes = content.bytes(turn.content)?;
    let mut pulls = Vec::new();
    let mut ready_at = Instant::now();
    if turn.entrant.contestant == Contestant::Spegel {
        ready_at += SETTLE;
    }
    for case in turn.cases.iter().copied() {
        sleep_until(ready_at).await;
        prepare_machine(content, turn.content, bytes * pullers(case).len() as u64).await?;
        let figures = measure(&source, &nodes, case, bytes).await;
        pulls.push((case, figures.with_context(|| name(&case))?));
        ready_at = Instant::now() + SETTLE;
        pullers(case).try_for_each(|node| nodes.verify_and_delete(node))?;
    }
    Ok(pulls)
}

/// Keeps earlier writes and the hypervisor's page faults out of a pull of `delivered_bytes`.
async fn prepare_machine(
    content: &CloudContent,
    kind: ContentKind,
    delivered_bytes: u64,
) -> Result<()> {
    rustix::fs::syncfs(File::open(&content.objects)?)?;
    let writes = if kind.is_image() { IMAGE_WRITES } else { 1 };
    memory::touch(delivered_bytes * writes).await
}

/// Has each puller of a case download `bytes`, and returns the figures.
async fn measure(
    source: &CloudSource,
    nodes: &CloudNodes<'_>,
    case: CloudCase,
    bytes: u64,
) -> Result<Value> {
    let delivered_bytes = bytes * pullers(case).len() as u64;
    let before = source.traffic().await?;
    let daemons = UsageMeter::start(&nodes.daemon_pids()?)?;
    let extractors = UsageMeter::start(&nodes.extractor_pids())?;
    let containerds = UsageMeter::start(&nodes.containerd_pids())?;
    let machine = Ticks::now()?;
    let started = Instant::now();
    try_join_all(pullers(case).map(|node| nodes.pull(node, deadline(delivered_bytes)))).await?;
    let last = started.elapsed();
    let machine_share = machine.busy_since()?;
    let machine_cpu = machine.used_since()?;
    let daemons = daemons.read();
    let extractors = extractors.read();
    let containerds = containerds.read();
    try_join_all(pullers(case).map(|node| nodes.finish_extraction(node))).await?;
    let stored = started.elapsed();
    let after = source.traffic().await?;

    let per_gib = |seconds: f64| rounded(seconds * GIB / delivered_bytes as f64);
    // A meter without processes has no peak.
    let cpu = |usage: DaemonUsage| usage.peak_memory_bytes.map(|_| per_gib(usage.cpu));
    let peak = |usage: DaemonUsage| usage.peak_memory_bytes.map(|it| rounded(it as f64 / MIB));
    Ok(json!({
        "wanted_bytes": bytes,
        "last_s": rounded(last.as_secs_f64()),
        "stored_s": rounded(stored.as_secs_f64()),
        "cpu_s_per_gib": cpu(daemons),
        "extractor_cpu_s_per_gib": cpu(extractors),
        "containerd_cpu_s_per_gib": cpu(containerds),
        "machine_cpu_s_per_gib": per_gib(machine_cpu),
        "machine_share": rounded(machine_share),
        "peak_rss_mib": peak(daemons),
        "extractor_peak_rss_mib": peak(extractors),
        "source_copies": rounded((after.bytes - before.bytes) as f64 / bytes as f64),
        "source_requests": after.requests - before.requests,
        "store_requests": after.store_requests - before.store_requests,
    }))
}

fn deadline(delivered_bytes: u64) -> Duration {
    DEADLINE_SLACK + Duration::from_secs(delivered_bytes / RATE_MIN)
}
