//! The piece protocol as a foreign peer sees it: an agent serves pieces by number, with a proof,
//! and only for tasks that it holds.

use darter_sha256::Midstates;
use darter_swarm::identity::verify_proof_signature;
use darter_swarm::voucher::PieceClaim;
use darter_swarm::wire::{OpeningFrame, PieceReply};
use darter_tracker::{Digest, PieceDigest, PieceIndex, PieceRange, TaskId};

use crate::member::{Liar, LiarBehaviour, TestMember, hear, keys, ticket};
use crate::stage::{KIB, MIB, Stage, StagePlan, pieces};
use crate::wait;

#[tokio::test(start_paused = true)]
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
    let task = TaskId::blob(blob.digest());
    let geometry = stage.geometry(&blob);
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
            verify_proof_signature(&keys, &task, &geometry, PieceIndex(at), &proof).is_ok(),
            "piece {at}"
        );
        // The proof is valid for this piece only.
        assert!(
            verify_proof_signature(&keys, &task, &geometry, PieceIndex((at + 1) % 7), &proof)
                .is_err(),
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

/// A layer of 512 small pieces, which allows batches of the greatest length.
fn many_pieces() -> StagePlan {
    StagePlan {
        agents: 1,
        layers: vec![2 * MIB],
        piece_bytes: Some(4 * KIB),
        ..StagePlan::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_ends_at_its_limit_or_with_the_blob() {
    let stage = Stage::start(many_pieces()).await;
    stage.pull([0]).await;
    let blob = stage.image.layers()[0].clone();
    let task = TaskId::blob(blob.digest());
    let cut = pieces(stage.geometry(&blob));
    let member = TestMember::join(&stage, 0).await;
    let agent = member.at(stage.agent(0).addresses().peer);
    for (first, count, expected) in [
        (105, 3, 3),
        (200, u32::MAX, 16),
        (510, 9, 2),
        (7, 0, 1),
        (u32::MAX, 2, 0),
    ] {
        let mut line = member.line(agent, task).await;
        let first = PieceIndex(first);
        let ticket = ticket(&mut line).await.unwrap();
        let pieces = PieceRange { first, count };
        let asks = count == 3;
        let mut stream = member.transport.open_for_piece(agent).await.unwrap();
        stream
            .send_last(&OpeningFrame::Batch {
                task,
                pieces,
                ticket,
                midstates: asks,
            })
            .await
            .unwrap();
        let mut came = 0;
        while let Some(PieceReply::Piece {
            proof,
            length,
            shortcuts,
        }) = hear(&mut stream).await
        {
            assert!(asks || shortcuts.midstates.is_none());
            let bytes = stream.receive_bytes(length as usize).await.unwrap();
            assert!(bytes == blob.read(cut[first.0 as usize + came].clone()));
            assert_eq!(proof.digest, PieceDigest::of(&bytes));
            came += 1;
        }
        assert_eq!(came, expected, "{pieces:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_signature_covers_a_batch_and_travels_on_with_it() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        ..many_pieces()
    })
    .await;
    stage.make_home(0).await;
    let blob = stage.image.layers()[0].clone();
    let task = TaskId::blob(blob.digest());
    let geometry = stage.geometry(&blob);
    let member = TestMember::join(&stage, 0).await;
    let agents = [0, 1].map(|at| member.at(stage.agent(at).addresses().peer));
    for (at, agent) in agents.into_iter().enumerate() {
        stage.get(at, &blob).await;
        let mut line = member.line(agent, task).await;
        let pieces = PieceRange {
            first: PieceIndex(32),
            count: 16,
        };
        let open = OpeningFrame::Batch {
            task,
            pieces,
            ticket: ticket(&mut line).await.unwrap(),
            midstates: true,
        };
        let mut stream = member.transport.open_for_piece(agent).await.unwrap();
        stream.send_last(&open).await.unwrap();
        let mut claims = Vec::new();
        let mut vouchers = Vec::new();
        for piece in pieces.iter() {
            let Some(PieceReply::Piece {
                proof,
                length,
                shortcuts,
            }) = hear(&mut stream).await
            else {
                panic!("no {piece:?}");
            };
            let bytes = stream.receive_bytes(length as usize).await;
            let states = shortcuts
                .midstates
                .and_then(|it| Midstates::from_start_states(&it, &bytes.unwrap()));
            assert_eq!(states.is_some(), darter_sha256::is_fast_on_this_cpu());
            let borders = states.map(|it| [it.starts[0], it.end]);
            claims.push(PieceClaim::new(&task, &geometry, piece, &proof, borders));
            vouchers.extend(shortcuts.vouchers);
        }
        assert_eq!(vouchers.len(), 1);
        assert_eq!(vouchers[0].verify(&member.keys), Ok(()));
        assert_eq!(vouchers[0].claims, claims);
        assert_eq!(vouchers[0].signer.node(), agents[0].id);
    }
}

#[tokio::test(start_paused = true)]
async fn every_piece_of_a_batch_is_checked() {
    // One complaint does not delist the liar, so the rest comes from the registry piece by piece.
    let layers = vec![384 * KIB];
    let mut stage = Stage::start(StagePlan {
        layers,
        ..many_pieces()
    })
    .await;
    stage.make_home(0).await;
    let blob = stage.image.layers()[0].clone();
    let task = TaskId::blob(blob.digest());
    let geometry = stage.geometry(&blob);
    let liar = TestMember::join(&stage, 0).await;
    let witness = TestMember::join(&stage, 1).await;
    liar.register(task, geometry, true).await;
    let manner = LiarBehaviour::WrongLaterInBatch;
    let (liar, _serving) = Liar::start(liar, manner, blob.clone(), geometry);
    wait::until("the home sends others to the liar", async || {
        witness.is_sent_to(liar.member.id, task, geometry).await
    })
    .await;
    stage.get(0, &blob).await;
    let wrong = stage.sum("darter_peer_wrong_bytes_total").await;
    assert!(wrong >= 8 * KIB, "{wrong} wrong bytes\n{}", stage.logs());
    assert_eq!(stage.sum("darter_poisoned_blobs_total").await, 0);
}
