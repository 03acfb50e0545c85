//! Corrupt bytes from the registry or from disk never reach a client as a complete blob.

use std::path::{Path, PathBuf};

use darter_demo::image::DemoBlob;
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::json;

use crate::stage::{MIB, Stage, StagePlan, homes, metric, pieces, published, written_at_once};
use crate::wait;
use crate::wire;

#[tokio::test(start_paused = true)]
async fn corrupt_registry_data_is_rejected() {
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![MIB, 8 * MIB + 5],
        overrides: written_at_once(),
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[1].clone();
    stage.registry.corrupt(blob.digest());

    // Single agents first, then all at once: bad bytes must not spread between agents.
    for agents in [vec![0], vec![1], vec![0, 1, 2]] {
        let path = stage.blob_path(&blob.digest());
        let gets = agents.iter().map(|&at| {
            let way = stage.through(at);
            let path = path.clone();
            async move { (at, wire::get(&way, &path, &[]).await.end().await) }
        });
        for (at, ended) in join_all(gets).await {
            let name = stage.agent(at).name();
            assert!(
                ended.cut,
                "{name} gave {} of {} bytes as a whole",
                ended.bytes.len(),
                blob.length()
            );
            let withheld = pieces(stage.geometry(&blob)).pop().unwrap();
            assert!(
                ended.bytes.len() as u64 <= withheld.start,
                "{name} gave the last piece away"
            );
        }
        for agent in stage.agents() {
            assert!(
                !published(agent, &blob.digest()).exists(),
                "{} published it",
                agent.name()
            );
        }
    }
    assert!(stage.sum("darter_poisoned_blobs_total").await >= 3);
    let pulled = stage.try_pull(2).await;
    assert!(pulled.is_err(), "{pulled:?}");

    stage.registry.heal(&blob.digest());
    wait::until("a pull succeeds again", async || {
        stage.try_pull(0).await.is_ok()
    })
    .await;
    stage.pull_all().await;
    for agent in stage.agents() {
        let path = published(agent, &blob.digest());
        wait::until("the blob is published", async || path.exists()).await;
        assert_eq!(
            std::fs::read(&path).unwrap(),
            blob.read(0..blob.length()),
            "{}",
            agent.name()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_byte_of_a_corrupt_single_piece_blob_is_served() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![100_000],
        ..StagePlan::default()
    })
    .await;
    let blob = &stage.image.layers()[0];
    assert_eq!(stage.geometry(blob).pieces(), 1);
    stage.registry.corrupt(blob.digest());
    let ways = [stage.through(0), stage.through(1)];
    let path = stage.blob_path(&blob.digest());
    for reply in join_all(ways.iter().map(|way| wire::get(way, &path, &[]))).await {
        let status = reply.status;
        let ended = reply.end().await;
        let nothing = status == StatusCode::BAD_GATEWAY || ended.cut && ended.bytes.is_empty();
        assert!(
            nothing,
            "{status}, {} bytes, cut: {}",
            ended.bytes.len(),
            ended.cut
        );
    }
    stage.registry.heal(&blob.digest());
    wait::until("a pull succeeds again", async || {
        stage.try_pull(0).await.is_ok()
    })
    .await;
    stage.pull_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_cache_does_not_affect_clients() {
    rotten_cache(false).await;
}

/// The home counts itself as a holder until it learns otherwise.
#[tokio::test(start_paused = true)]
async fn a_corrupt_cache_on_the_home_does_not_affect_clients() {
    rotten_cache(true).await;
}

/// Flips a bit in the only copy of a blob, which is on the home or on another agent.
async fn rotten_cache(of_home: bool) {
    let stage = Stage::start(StagePlan {
        agents: 4,
        layers: vec![2 * MIB, 12 * MIB],
        overrides: written_at_once(),
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[1].clone();
    let home = homes(stage.agent(0), blob.digest()).await[0];
    let (is_home, others): (Vec<usize>, Vec<usize>) =
        (0..4).partition(|at| stage.agent(*at).addresses().peer == home);
    let holder = if of_home { is_home[0] } else { others[0] };
    let others = || (0..4).filter(move |at| *at != holder);
    stage.pull([holder]).await;
    let path = published(stage.agent(holder), &blob.digest());
    // An agent verifies a piece again only after it has closed the file.
    wait::until("the blob is at rest", async || {
        path.exists() && !is_open(&path)
    })
    .await;
    let rotten = blob.length() / 2;
    flip(&path, rotten);

    // The others still receive the right bytes. The registry sends little but the corrupt piece.
    stage.pull(others()).await;
    let again = stage.settled().await.blob_bytes() - stage.image.blob_bytes();
    let piece = u64::from(stage.geometry(&blob).piece_size().bytes());
    assert!(
        (piece..=blob.length() / 4).contains(&again),
        "{again} bytes were sent again\n{}",
        stage.logs()
    );
    assert_eq!(stage.sum("darter_poisoned_blobs_total").await, 0);
    for at in others() {
        assert!(metric(stage.agent(at), "darter_peer_received_bytes_total").await > 0);
    }

    stage.get(holder, &blob).await;
}

#[tokio::test(start_paused = true)]
async fn the_source_replaces_a_corrupt_piece_during_a_response() {
    for has_ranges in [true, false] {
        let mut plan = StagePlan {
            agents: 1,
            layers: vec![12 * MIB],
            overrides: written_at_once(),
            ..StagePlan::default()
        };
        plan.registry.supports_ranges = has_ranges;
        let stage = Stage::start(plan).await;
        let blob = &stage.image.layers()[0];
        stage.pull([0]).await;
        let path = published(stage.agent(0), &blob.digest());
        wait::until("the blob is at rest", async || {
            path.exists() && !is_open(&path)
        })
        .await;
        flip(&path, blob.length() / 2);
        let reply = wire::get(&stage.through(0), &stage.blob_path(&blob.digest()), &[]).await;
        assert!(reply.whole().await == blob.read(0..blob.length()));
        let again = stage.settled().await.blob_bytes() - stage.image.blob_bytes();
        assert!(again > 0 && (again <= MIB || !has_ranges), "{again}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_replaces_corrupt_pieces_during_a_response_in_an_outage() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![12 * MIB],
        overrides: written_at_once(),
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[0].clone();
    stage.pull_all().await;
    let path = published(stage.agent(0), &blob.digest());
    wait::until("the blob is at rest", async || {
        path.exists() && !is_open(&path)
    })
    .await;
    for at in [blob.length() / 2, blob.length() - 1] {
        flip(&path, at);
    }
    let way = stage.through(0);
    let url = stage.blob_path(&blob.digest());
    stage.registry.stop().await;
    let reply = wire::get(&way, &url, &[]).await;
    assert!(reply.whole().await == blob.read(0..blob.length()));
}

/// Returns whether a process has this file open.
fn is_open(path: &Path) -> bool {
    let entries = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files = entries("/proc".into()).flat_map(|it| entries(it.path().join("fd")));
    files.any(|it| std::fs::read_link(it.path()).is_ok_and(|it| it == path))
}

/// The scrubber finds the flipped bit, and peers supply the piece again.
#[tokio::test(start_paused = true)]
async fn scrubbing_replaces_a_corrupt_piece() {
    let overrides = json!({"cache": {"scrub": "1s", "write_delay": "0s"}});
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![12 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[0].clone();
    stage.pull_all().await;
    let path = published(stage.agent(1), &blob.digest());
    wait::until("the blob is published", async || path.exists()).await;
    let sent = stage.settled().await.blob_bytes();
    let whole = blob.read(0..blob.length());
    flip(&path, blob.length() / 2);
    let is_right = async || std::fs::read(&path).is_ok_and(|bytes| bytes == whole);
    wait::until("the piece is found and replaced", is_right).await;
    assert_eq!(
        stage.settled().await.blob_bytes(),
        sent,
        "peers have it\n{}",
        stage.logs()
    );
}

/// The only holder's cache files are deleted while another node pulls from it.
#[tokio::test(start_paused = true)]
async fn a_pull_outlives_its_source_files() {
    let overrides = json!({"limits": {"upload": "3M"}, "cache": {"write_delay": "0s"}});
    let stage = Stage::start(StagePlan {
        layers: vec![12 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].digest();
    stage.pull([0]).await;
    let path = published(stage.agent(0), &layer);
    wait::until("the layer is published", async || path.exists()).await;
    let lose = async {
        let come = async || metric(stage.agent(1), "darter_peer_received_bytes_total").await;
        wait::until("some of the layer has come", async || come().await > MIB).await;
        let come = come().await;
        std::fs::remove_file(&path).unwrap();
        std::fs::remove_file(path.with_extension("pieces")).unwrap();
        assert!(come < 10 * MIB, "too late: {come}");
    };
    tokio::join!(stage.pull([1]), lose);
}

/// Flips one bit of a file.
fn flip(path: &Path, at: u64) {
    use std::os::unix::fs::FileExt as _;
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
    file.sync_all().unwrap();
}

/// Checks the helper that the tests above depend on.
#[test]
fn a_flipped_bit_is_detected() {
    let blob = DemoBlob::layer(1, 1000);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("blob");
    std::fs::write(&path, blob.read(0..1000)).unwrap();
    flip(&path, 500);
    assert_ne!(std::fs::read(&path).unwrap(), blob.read(0..1000));
}
