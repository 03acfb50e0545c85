//! The times of facts that a member sends late, or by a wrong clock. The newest fact decides what a
//! tag means in an outage, and whether a refusal holds.

use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_swarm::wire::OpeningFrame;
use darter_transport::Peer;

use crate::member::TestMember;
use crate::stage::{KIB, Stage, StagePlan};

/// The numbers of `ImageRequest::Facts` and `FactPurpose::Store` on the wire.
const STORE: (u8, u8) = (5, 0);

type TimedFacts = (WallTime, Vec<(Subject, Fact)>);

/// Has an agent store a fact that was new at `sent_at`, and returns the fact that it had before.
async fn store(member: &TestMember, agent: Peer, tag: &str, sent_at: WallTime) -> Option<Fact> {
    let fact = Fact {
        last_value: Some(FactValue::Yes),
        confirmed_at: sent_at,
        ..Fact::default()
    };
    let facts: TimedFacts = (sent_at, vec![(Subject::Tag(tag.to_owned()), fact)]);
    let mut stream = member.transport.open(agent).await.unwrap();
    stream.send(&OpeningFrame::Images).await.unwrap();
    let request = (
        STORE,
        Scope::for_server("https://registry:443"),
        facts,
        1_usize,
    );
    stream.send_last(&request).await.unwrap();
    let (_, mut known): TimedFacts = stream.receive().await.unwrap().unwrap();
    known.pop().map(|(_, fact)| fact)
}

#[tokio::test(start_paused = true)]
async fn a_late_fact_keeps_its_age_whatever_the_senders_clock() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        ..StagePlan::default()
    })
    .await;
    let member = Arc::new(TestMember::join(&stage, 0).await);
    let agent = member.at(stage.agent(0).addresses().peer);
    for seconds in [[20, 0, 0], [20, 300, 0], [20, 0, 300], [0, 300, 0]] {
        let [delay, behind, ahead] = seconds.map(Duration::from_secs);
        let clock = move || WallTime::now().minus(behind).plus(ahead);
        let _serving = member.serve(move |_, mut incoming| async move {
            if let Some(OpeningFrame::Images) = incoming.stream.receive().await? {
                let _: Option<((u8, u8), Scope, TimedFacts, usize)> =
                    incoming.stream.receive().await?;
                let none: TimedFacts = (clock(), Vec::new());
                incoming.stream.send_last(&none).await?;
            }
            Ok(())
        });
        let tag = format!("{seconds:?}");
        let said_at = WallTime::now().minus(delay);
        store(&member, agent, &tag, clock().minus(delay)).await;
        let stored = store(&member, agent, &tag, clock()).await.unwrap();
        let error = stored.confirmed_at.distance(said_at);
        assert!(error <= Duration::from_secs(1), "{tag}: {error:?}");
    }
}
