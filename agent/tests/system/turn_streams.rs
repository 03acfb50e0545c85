//! Consecutive turns from one peer share a stream.

use darter_demo::image::DemoBlob;
use darter_swarm::times;
use darter_swarm::tuning::Tuning;
use darter_swarm::upload::TURNS_AHEAD;
use darter_swarm::wire::{PieceReply, TurnFrame, TurnReply};
use darter_tracker::TaskId;
use darter_transport::{Peer, PeerStream};

use crate::member::{TestMember, hear, ticket};
use crate::stage::{MIB, Stage, StagePlan};
use crate::wait;

const PIECE_BYTES: u64 = MIB;

/// An agent that holds a blob, and a member that downloads it.
struct Given {
    stage: Stage,
    member: TestMember,
    giver: Peer,
    blob: DemoBlob,
}

impl Given {
    async fn start() -> Self {
        let plan = StagePlan {
            agents: 2,
            layers: vec![5 * MIB],
            piece_bytes: Some(PIECE_BYTES),
            ..StagePlan::default()
        };
        let stage = Stage::start(plan).await;
        let blob = stage.image.layers()[0].clone();
        stage.get(0, &blob).await;
        let member = TestMember::join(&stage, 0).await;
        let giver = member.at(stage.agent(0).addresses().peer);
        Self {
            stage,
            member,
            giver,
            blob,
        }
    }

    /// Opens a stream and requests a turn on it.
    async fn line(&self) -> PeerStream {
        self.member
            .line(self.giver, TaskId::blob(self.blob.digest()))
            .await
    }

    /// Returns whether the agent serves a piece for this ticket.
    async fn take(&self, piece: u32, ticket: u64) -> bool {
        match self
            .member
            .piece(self.giver, TaskId::blob(self.blob.digest()), piece, ticket)
            .await
        {
            (PieceReply::Piece { length, .. }, mut stream) => {
                let bytes = stream.receive_bytes(length as usize).await.unwrap();
                let start = u64::from(piece) * PIECE_BYTES;
                assert!(bytes == self.blob.read(start..start + PIECE_BYTES));
                true
            }
            (PieceReply::Busy, _) => false,
            (other, _) => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn turns_follow_each_other_on_one_stream() {
    let given = Given::start().await;
    let mut line = given.line().await;
    let first = ticket(&mut line).await.unwrap();
    // Requesting the next turn before the piece keeps the first turn valid.
    line.send(&TurnFrame::RequestNextTurn {
        stored_piece_count: 0,
    })
    .await
    .unwrap();
    let second = ticket(&mut line).await.unwrap();
    assert!(given.take(0, first).await && given.take(1, second).await);
    assert!(!given.take(2, first).await, "each turn is for one piece");

    line.send(&TurnFrame::RequestNextTurn {
        stored_piece_count: 2,
    })
    .await
    .unwrap();
    let third = ticket(&mut line).await.unwrap();
    line.send(&TurnFrame::Pass).await.unwrap();
    line.send(&TurnFrame::RequestNextTurn {
        stored_piece_count: 2,
    })
    .await
    .unwrap();
    let fourth = ticket(&mut line).await.unwrap();
    assert!(!given.take(2, third).await, "it was left to others");
    assert!(given.take(2, fourth).await);

    // The agent closes an idle stream. A stream that the requester closes releases its turn.
    let idle_time_max = times::FORGET_AFTER + times::GONE;
    let end = tokio::time::timeout(idle_time_max, line.receive::<TurnReply>()).await;
    assert_eq!(end.unwrap().unwrap(), None);
    let mut other = given.line().await;
    let left = ticket(&mut other).await.unwrap();
    drop(other);
    wait::until("the turn is over", async || !given.take(3, left).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_turn_leaves_the_previous_one_intact() {
    let given = Given::start().await;
    // One member cannot hold all turns, so another takes the rest.
    let other = TestMember::join(&given.stage, 1).await;
    let mut lines = Vec::new();
    for _ in 0..Tuning::DEFAULT.uploads {
        let mut line = given.line().await;
        let offered = ticket(&mut line).await.unwrap();
        lines.push((line, offered));
    }
    let mut others = Vec::new();
    for _ in 0..TURNS_AHEAD {
        let mut line = other
            .line(given.giver, TaskId::blob(given.blob.digest()))
            .await;
        ticket(&mut line).await.unwrap();
        others.push(line);
    }
    // All turns are taken, so this request is queued. A member cannot be queued twice.
    let mut waits = given.line().await;
    let early = tokio::time::timeout(times::SILENCE / 2, waits.receive::<TurnReply>());
    assert!(early.await.is_err());
    let (line, offered) = &mut lines[0];
    line.send(&TurnFrame::RequestNextTurn {
        stored_piece_count: 0,
    })
    .await
    .unwrap();
    assert_eq!(hear(line).await, Some(TurnReply::Busy));
    assert_eq!(hear::<TurnReply>(line).await, None);
    assert!(given.take(0, *offered).await);
    ticket(&mut waits).await.unwrap();
}
