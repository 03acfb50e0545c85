//! The mode `disk`: nodes as clouds sell them, with fast links and a disk that writes slowly.
//!
//! Each node has containerd and the agent's cache on one ext4 file system, in memory, behind the
//! kernel's limit on writes. The links are not limited. One more node pulls late, and shows whether
//! the others have kept the image.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use serde_json::{Value, json};

use super::args::{Contestant, RolloutSettings, RuntimeStore, name};
use super::contestants::{Team, containerd_var};
use super::course::RolloutCourse;
use super::figures::{median, rounded};
use crate::lab::client::{ClientPulls, CompletedPull};
use crate::lab::disk::LabDisk;
use crate::lab::image::LabImage;
use crate::lab::world::World;
use chaos_support::command::wait_for;
use chaos_support::memory;

/// Room for the file system's own structures.
const SPARE_BYTES: u64 = 1 << 30;

/// The pause in which daemons finish their start.
const SETTLE: Duration = Duration::from_secs(3);

/// Lead time for the client processes to start.
const LEAD: Duration = Duration::from_secs(1);

const DEADLINE: Duration = Duration::from_secs(3600);

const DISCARD_DEADLINE: Duration = Duration::from_secs(60);

/// Runs a contestant in a fresh `world` and returns the fields of its output line.
pub(super) async fn play(
    world: &mut World,
    settings: &RolloutSettings,
    image: &LabImage,
    contestant: Contestant,
    program: &Path,
) -> Result<Value> {
    let options = &settings.disk;
    let late = settings.nodes;
    let mut course = RolloutCourse::set(world, settings, image).await?;
    let bytes = course.image.bytes();
    // The layers twice, and unpacked.
    let node_bytes = bytes * (2 + u64::from(options.unpacked));
    let mut disks = Vec::new();
    for host in &course.hosts[..late] {
        let at = containerd_var(world, host)?;
        let disk = LabDisk::mount(&at, node_bytes + bytes + SPARE_BYTES).await?;
        disk.limit(options.disk_rate * 1_000_000)?;
        disks.push(disk);
    }
    let containerd = settings.client.containerd();
    let team = Team::ready(contestant, program, containerd, world, &course).await?;
    tokio::time::sleep(SETTLE).await;
    memory::touch(node_bytes * late as u64).await?;

    let written_before = written(&disks).await?;
    let sent_before = course.count().await?;
    let at = SystemTime::now() + LEAD;
    let client = |node| {
        Ok((
            node,
            team.client(&course, node, Some(at), false)?
                .within(DEADLINE),
        ))
    };
    let mut pulls = ClientPulls::begin((0..late).map(client).collect::<Result<_>>()?, None)?;
    pulls.finish(|_| true).await?;
    let pulls = pulls.finished(|_| true);
    let times: Vec<f64> = pulls.iter().map(|it| it.took.as_secs_f64()).collect();
    for node in 0..late {
        team.finish_extraction(node, image).await?;
    }
    let sent = course.count().await?;
    if options.store == RuntimeStore::Discarded {
        let layer = &course.image.largest()?.digest;
        let is_gone = || async { !team.stores(layer) };
        wait_for(
            "containerd to discard the layers",
            DISCARD_DEADLINE,
            is_gone,
        )
        .await?;
    }
    // Without daemons, nothing happens later.
    if contestant != Contestant::Direct {
        tokio::time::sleep(Duration::from_secs(options.after)).await;
    }
    let written_bytes = written(&disks).await? - written_before;
    let mut sent_late = None;
    if options.after > 0 {
        CompletedPull::by(team.client(&course, late, None, false)?.within(DEADLINE)).await?;
        sent_late = Some(course.count().await?.since(&sent));
    }
    let copies = |of: u64| rounded(of as f64 / bytes as f64);
    Ok(json!({
        "disk_rate_mb_s": options.disk_rate,
        "unpacked": options.unpacked,
        "store": name(&options.store),
        "last_s": rounded(times.iter().copied().fold(0.0, f64::max)),
        "median_s": median(&times).map(rounded),
        "written_copies": copies(written_bytes / late as u64),
        "registry_copies": copies(sent.since(&sent_before).logged.blob_bytes),
        "late_registry_copies": sent_late.map(|it| copies(it.logged.blob_bytes)),
    }))
}

/// Syncs the disks, and returns the bytes that have been written to them.
async fn written(disks: &[LabDisk]) -> Result<u64> {
    let each = futures_util::future::try_join_all(disks.iter().map(LabDisk::written));
    Ok(each.await?.into_iter().sum())
}
