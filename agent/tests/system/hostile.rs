//! A member with the secret announces a blob but sends wrong bytes or none. Clients still receive
//! the right bytes, and peers soon avoid that member.

use std::sync::Arc;
use std::time::Duration;

use darter_demo::image::DemoBlob;
use darter_swarm::task::neighbour::BATCHES_PER_PEER_MAX;
use darter_tracker::TaskId;
use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::member::{Liar, LiarBehaviour, TestMember};
use crate::stage::{KIB, LocalLog, MIB, Stage, StagePlan, metric};
use crate::wait;
use crate::wire;

/// Small enough that a downloader requests pieces from every holder.
const PIECE_BYTES: u64 = 128 * KIB;

/// Pieces that the registry may send twice.
const AGAIN_MAX: u64 = 2;

/// Initial backoff from a peer that broke off, doubled each time (`swarm/src/task/neighbour.rs`).
const PAUSE: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_peer_that_sends_corrupt_data_is_not_used_again() {
    let asked_max = |_| BATCHES_PER_PEER_MAX;
    lied_to(LiarBehaviour::WrongBytes, asked_max).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_aborts_is_rarely_retried_and_avoided_by_others() {
    let asked_max = |pulled: Duration| {
        let pauses = (0..).scan(Duration::ZERO, |sum, at| {
            *sum += PAUSE * 2u32.pow(at);
            Some(*sum)
        });
        BATCHES_PER_PEER_MAX * (1 + pauses.take_while(|sum| *sum <= pulled).count())
    };
    lied_to(LiarBehaviour::BreaksOff, asked_max).await;
}

/// A cluster whose first agent is the home and holder of a blob. A liar claims to hold it too.
struct LiarScene {
    stage: Stage,
    blob: DemoBlob,
    liar: Arc<Liar>,
    witness: TestMember,
    _serving: AbortOnDropHandle<()>,
}

impl LiarScene {
    async fn start(agents: usize, bytes: u64, manner: LiarBehaviour) -> Self {
        let plan = StagePlan {
            agents,
            layers: vec![bytes],
            piece_bytes: Some(PIECE_BYTES),
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        stage.make_home(0).await;
        let blob = stage.image.layers()[0].clone();
        stage.get(0, &blob).await;
        let liar = TestMember::join(&stage, 0).await;
        let witness = TestMember::join(&stage, 1).await;
        let geometry = stage.geometry(&blob);
        liar.register(TaskId::blob(blob.digest()), geometry, true)
            .await;
        let (liar, _serving) = Liar::start(liar, manner, blob.clone(), geometry);
        Self {
            stage,
            blob,
            liar,
            witness,
            _serving,
        }
    }

    /// Returns the number of requests that an agent has sent to the liar.
    fn asked_by(&self, at: usize) -> usize {
        self.liar.asked_by(self.stage.agent(at).addresses().peer)
    }

    /// Returns whether the home introduces newcomers to the liar.
    async fn is_named(&self) -> bool {
        let task = TaskId::blob(self.blob.digest());
        self.witness
            .is_sent_to(self.liar.member.id, task, self.stage.geometry(&self.blob))
            .await
    }

    /// Asserts that an agent that starts after the complaint is never introduced to the liar.
    async fn spares(&self, late: usize) {
        wait::until("the home sends nobody to the liar", async || {
            !self.is_named().await
        })
        .await;
        self.stage.get(late, &self.blob).await;
        assert_eq!(self.asked_by(late), 0, "the latecomer asked it");
    }
}

/// Has two agents pull from a liar and an honest holder. `asked_max` maps the duration of the pull
/// to the number of requests that each may send to the liar.
async fn lied_to(manner: LiarBehaviour, asked_max: impl Fn(Duration) -> usize) {
    let scene = LiarScene::start(4, 12 * MIB, manner).await;
    let stage = &scene.stage;
    let victims = [1, 2];
    wait::until("the home sends others to the liar", async || {
        scene.is_named().await
    })
    .await;

    let log = LocalLog::capture("darter=info");
    let begun = Instant::now();
    join_all(victims.map(|at| stage.get(at, &scene.blob))).await;
    let pulled = begun.elapsed();
    for at in victims {
        let asked = scene.asked_by(at);
        assert!(
            (1..=asked_max(pulled)).contains(&asked),
            "agent {at} asked it {asked} times in {pulled:?}"
        );
        if manner == LiarBehaviour::WrongBytes {
            assert!(metric(stage.agent(at), "darter_peer_wrong_bytes_total").await >= PIECE_BYTES);
            let log = log.text();
            let complaints = log.matches("a peer sent a wrong piece").count();
            let wrong = stage.sum("darter_peer_wrong_bytes_total").await;
            assert_eq!(complaints as u64, wrong / PIECE_BYTES, "{log}");
        }
    }
    // Other peers supplied the pieces that the liar did not.
    let again = stage.sent(&scene.blob).repeated_bytes();
    assert!(
        again <= AGAIN_MAX * PIECE_BYTES,
        "{again} bytes again\n{}",
        stage.logs()
    );
    assert_eq!(stage.sum("darter_poisoned_blobs_total").await, 0);
    scene.spares(3).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_signs_corrupt_data_is_named() {
    is_named_in_the_end(LiarBehaviour::SignsWrongBytes).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_vouches_for_corrupt_data_is_named() {
    if darter_sha256::is_fast_on_this_cpu() {
        is_named_in_the_end(LiarBehaviour::VouchesForWrongBytes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_vouches_for_a_forged_proof_is_named() {
    is_named_in_the_end(LiarBehaviour::VouchesForWrongProof).await;
}

/// Only the digest of the whole blob exposes wrong bytes with a valid signature. The agent aborts
/// the response, refetches the blob from the registry, identifies the culprit and reports it.
async fn is_named_in_the_end(manner: LiarBehaviour) {
    let scene = LiarScene::start(3, 12 * MIB, manner).await;
    let stage = &scene.stage;
    let blob = &scene.blob;
    let victim = 1;
    let late = 2;
    let path = stage.blob_path(&blob.digest());
    let ended = wire::get(&stage.through(victim), &path, &[])
        .await
        .end()
        .await;
    assert!(scene.asked_by(victim) > 0, "it was lied to");
    assert!(ended.cut, "{} bytes as the whole blob", ended.bytes.len());
    assert!((ended.bytes.len() as u64) < blob.length());
    assert_eq!(
        metric(stage.agent(victim), "darter_poisoned_blobs_total").await,
        1
    );

    stage.get(victim, blob).await;
    scene.spares(late).await;
    assert_eq!(
        metric(stage.agent(late), "darter_poisoned_blobs_total").await,
        0
    );
}
