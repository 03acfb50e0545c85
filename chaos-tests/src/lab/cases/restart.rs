//! An agent that is killed repeatedly resumes from the data on its disk.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;

use crate::lab::agent::LabAgent;
use crate::lab::cluster::LabCluster;
use crate::lab::image::{LabBlob, LabImage};
use crate::lab::origin::{Coverage, OriginServer, Response};
use crate::lab::world::World;
use chaos_support::command::wait_for;

const KILLS: u64 = 20;

/// Three layers that download concurrently.
const LAYERS_BYTES: [usize; 3] = [(96 << 20) + 99, (64 << 20) + 7, (48 << 20) + 1];

/// The origin's rate, so that kills hit at many offsets.
const ORIGIN_MEGABITS: u32 = 160;

/// Large enough to dwarf socket buffers.
const PIECE_BYTES: u64 = 4 << 20;

/// Bytes that are sent but unread at a kill: the socket buffers on both sides of a connection.
const SOCKET_BYTES: u64 = 1 << 20;

/// Keeps the buffers within `SOCKET_BYTES`. By default, the kernel accepts several MiB while the
/// agent stores a piece, and the origin counts them as sent.
const RECEIVE_BUFFER_BYTES: usize = 256 << 10;

/// Time limit for the origin to reach the next offset.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(30);

/// Time limit for the final, undisturbed pull.
const PULL_DEADLINE: Duration = Duration::from_secs(90);

/// Sends `kill -9` at twenty random offsets. A kill costs at most the current piece of each open
/// response. The agent may have several responses of one layer open, but on average a kill costs at
/// most one piece of each layer.
pub(super) async fn restart(world: &mut World) -> Result<String> {
    let image = LabImage::build(&world.directory("image")?, "restart", &LAYERS_BYTES)?;
    let mut layers: Vec<LabBlob> = image.blobs.clone();
    layers.sort_by_key(|blob| std::cmp::Reverse(blob.bytes));
    layers.truncate(LAYERS_BYTES.len());
    let origin = OriginServer::start(world, &image).await?;
    let piece_size = format!("{}MiB", PIECE_BYTES >> 20);
    let on_disk = json!({"piece_size": piece_size, "cache": {"write_delay": "0s"}});
    let mut cluster = LabCluster::start(world, origin.route(), 1, &on_disk).await?;
    let agent = cluster.agents.first_mut().context("a cluster of none")?;
    origin.host.limit_egress(ORIGIN_MEGABITS).await?;
    let host = &agent.host;
    host.limit_receive_buffers(RECEIVE_BUFFER_BYTES).await?;
    let files = world.directory("pulled")?;

    let seed = rand::random();
    let total_bytes: u64 = layers.iter().map(|blob| blob.bytes).sum();
    for offset in offsets(seed, total_bytes) {
        interrupt(agent, &origin, &layers, &files, offset)
            .await
            .with_context(|| format!("seed {seed}"))?;
        agent.resume().await?;
    }
    try_join_all(layers.iter().map(|blob| async {
        agent
            .curl_mirrored(&blob.digest, &files.join(&blob.digest))
            .within(PULL_DEADLINE)
            .output()
            .await?;
        blob.verify(&files.join(&blob.digest))
    }))
    .await?;

    let sent = origin.sent().await?;
    let losses = sent.values().flat_map(|responses| lost_bytes(responses));
    let worst = losses.max().unwrap_or(0);
    ensure!(
        worst <= PIECE_BYTES + SOCKET_BYTES,
        "{worst} bytes of one response were fetched again, seed {seed}"
    );
    let again = origin.covered(&layers).await?.again_bytes();
    let most = KILLS * layers.len() as u64 * (PIECE_BYTES + SOCKET_BYTES);
    ensure!(
        again <= most,
        "{again} bytes were fetched again in all, seed {seed}"
    );
    let per_kill = again as f64 / KILLS as f64 / f64::from(1 << 20);
    Ok(format!(
        "{KILLS} kills, fetched again {per_kill:.2} MiB a kill, at most {:.2} MiB a response",
        worst as f64 / f64::from(1 << 20)
    ))
}

/// Returns, for each response of one blob, how many of its bytes a later response has repeated.
fn lost_bytes(responses: &[Response]) -> impl Iterator<Item = u64> {
    let repeated_from = |index: usize| Coverage::of(&responses[index..]).again_bytes();
    (0..responses.len()).map(move |index| repeated_from(index) - repeated_from(index + 1))
}

/// Pulls all layers at once until the origin has sent `offset` distinct bytes, then kills the
/// agent.
async fn interrupt(
    agent: &mut LabAgent,
    origin: &OriginServer,
    layers: &[LabBlob],
    files: &std::path::Path,
    offset: u64,
) -> Result<()> {
    let pulls: Vec<_> = layers
        .iter()
        .map(|blob| {
            agent
                .curl_mirrored(&blob.digest, &files.join(&blob.digest))
                .within(PULL_DEADLINE)
                .finish()
        })
        .collect();
    let kill = async {
        let reached = || async {
            origin
                .covered(layers)
                .await
                .is_ok_and(|sent| sent.distinct_bytes >= offset)
        };
        wait_for(
            &format!("the origin to send {offset} bytes"),
            PROGRESS_DEADLINE,
            reached,
        )
        .await?;
        agent.kill().await
    };
    // The clients' results do not matter, since their agent is killed.
    let (killed, _) = futures_util::future::join(kill, join_all(pulls)).await;
    killed
}

/// Returns increasing offsets, one at random in each twentieth of the total.
fn offsets(seed: u64, total_bytes: u64) -> Vec<u64> {
    let mut rng = StdRng::seed_from_u64(seed);
    let step = total_bytes / (KILLS + 1);
    (0..KILLS)
        .map(|kill| kill * step + rng.random_range(0..step))
        .collect()
}
