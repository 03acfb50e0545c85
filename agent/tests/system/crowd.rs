//! Many clients on one agent: a shared pull, bounded memory for stalled clients, and the connection
//! limit.

use darter_demo::image::DemoBlob;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::shapes::{MEMORY_BYTES_MAX, memory_peak};
use crate::stage::{MIB, Stage, StagePlan, at_rate, metric};
use crate::wait;
use crate::wire::{self, StreamingReply};

const CROWD: usize = 1000;

/// Concurrent handshakes, few enough that none runs into the agent's timeout.
const HANDSHAKES: usize = 16;

/// Clients that do not read. Their kernel buffers do not count as the agent's memory.
const SLOW: usize = 200;

/// Limit on the agent's memory per stalled client.
const SLOW_BYTES_MAX: u64 = MIB;

/// The agent's connection limit.
const CONNECTIONS_MAX: usize = 1024;

/// Waits until the first agent stops sending to clients, and returns the bytes sent since `before`.
pub(crate) async fn sent_at_last(stage: &Stage, before: u64) -> u64 {
    let mut last = before;
    let mut same = 0;
    wait::until("no more is sent", async || {
        let sent = metric(stage.agent(0), "darter_client_sent_bytes_total").await;
        same = if sent == last && sent > before {
            same + 1
        } else {
            0
        };
        last = sent;
        same > 20
    })
    .await;
    last - before
}

/// Starts a stage after raising the open file limit of this process and its agents to the maximum.
async fn stage(plan: StagePlan) -> Stage {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )
    .unwrap();
    Stage::start(plan).await
}

/// Sends `clients` requests and returns the responses with their bodies unread.
async fn begun(stage: &Stage, blob: &DemoBlob, clients: usize) -> Vec<StreamingReply> {
    let way = stage.through(0);
    let path = stage.blob_path(&blob.digest());
    stream::iter(0..clients)
        .map(|_| wire::get(&way, &path, &[]))
        .buffered(HANDSHAKES)
        .collect()
        .await
}

/// Also checks the memory budget at the number of clients that it is designed for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_clients_share_one_pull() {
    let stage = stage(StagePlan {
        agents: 1,
        layers: vec![MIB / 2],
        registry: at_rate(MIB),
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].clone();
    // Every client has an unfinished response.
    let begun = begun(&stage, &layer, CROWD).await;
    let whole = layer.read(0..layer.length());
    for bytes in join_all(begun.into_iter().map(StreamingReply::whole)).await {
        assert!(bytes == whole);
    }
    let sent = stage.settled().await.blobs[&layer.digest()].clone();
    assert_eq!(
        (sent.body_bytes, sent.repeated_bytes()),
        (layer.length(), 0)
    );
    assert_eq!(
        metric(stage.agent(0), "darter_client_sent_bytes_total").await,
        CROWD as u64 * layer.length()
    );
    let peak = memory_peak(stage.agent(0));
    println!("{CROWD} clients: {} MiB at the most", peak / MIB);
    assert!(peak <= MEMORY_BYTES_MAX, "{} MiB", peak / MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_read_nothing_cost_little_memory() {
    let stage = stage(StagePlan {
        agents: 1,
        layers: vec![32 * MIB],
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].clone();
    stage.get(0, &layer).await;
    let before = memory_peak(stage.agent(0));
    let held = begun(&stage, &layer, SLOW).await;
    sent_at_last(&stage, layer.length()).await;
    let grown = memory_peak(stage.agent(0)).saturating_sub(before);
    println!(
        "{SLOW} clients that read nothing: {} KiB each",
        (grown >> 10) / SLOW as u64
    );
    assert!(grown <= SLOW as u64 * SLOW_BYTES_MAX, "{} MiB", grown / MIB);
    // Other clients are still served.
    stage.get(0, &layer).await;
    drop(held);
}

/// Silent clients hold their slots until the header timeout, and new clients wait until then.
#[tokio::test(start_paused = true)]
async fn a_client_waits_when_all_slots_are_taken() {
    let stage = stage(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let proxy = stage.agent(0).addresses().proxy;
    let mut silent = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        silent.push(TcpStream::connect(proxy).await.unwrap());
    }
    let way = stage.through(0);
    let path = stage.manifest_path();
    let mut answer = Box::pin(wire::get(&way, &path, &[]));
    let first = &mut silent[0];
    tokio::select! {
        _ = &mut answer => panic!("there was a place"),
        ended = first.read_u8() => assert!(ended.is_err(), "the first silent client is let go"),
    }
    assert!(answer.await.whole().await == stage.image.manifest());
}
