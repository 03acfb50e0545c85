//! The piece protocol as a foreign peer sees it (row 61): an agent serves pieces by number, with a
//! proof, and only for tasks that it holds.

use darter_swarm::identity::verify_piece;
use darter_tracker::{Digest, PieceDigest, PieceIndex, TaskId};

use crate::member::{TestMember, keys};
use crate::stage::{KIB, MIB, Stage, StagePlan, pieces};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_gets_each_piece_with_its_proof_and_nothing_else() {
    let plan = StagePlan {
        agents: 1,
        layers: vec![3 * MIB + 77],
        piece_bytes: Some(512 * KIB),
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    stage.pull([0]).await;
    let sent = stage.settled().await.blob_bytes();
    let blob = stage.image.layers()[0].clone();
    let (task, geometry) = (TaskId::blob(blob.digest()), stage.geometry(&blob));
    let keys = keys(&stage);

    let peer = TestMember::join(&stage, 0).await;
    let from = stage.agent(0).addresses().peer;
    let cut = pieces(geometry);
    assert_eq!(cut.len(), 7);
    // Request the pieces out of order. Each is a range of the blob.
    for at in [3, 0, 6, 5, 1, 4, 2, 3] {
        let (proof, bytes) = peer.take(from, task, at).await.unwrap();
        assert!(bytes == blob.read(cut[at as usize].clone()), "piece {at}");
        assert_eq!(proof.digest, PieceDigest::of(&bytes), "piece {at}");
        assert!(
            verify_piece(&keys, &task, &geometry, PieceIndex(at), &proof).is_ok(),
            "piece {at}"
        );
        // The proof is valid for this piece only.
        assert!(
            verify_piece(&keys, &task, &geometry, PieceIndex((at + 1) % 7), &proof).is_err(),
            "piece {at}"
        );
    }
    let unknown = TaskId::blob(Digest::Sha256([7; 32]));
    for (task, piece) in [(unknown, 0), (task, 7), (task, u32::MAX)] {
        assert!(
            peer.take(from, task, piece).await.is_none(),
            "piece {piece} of {task}"
        );
    }
    assert_eq!(
        stage.settled().await.blob_bytes(),
        sent,
        "nothing of that asked the registry"
    );
}
