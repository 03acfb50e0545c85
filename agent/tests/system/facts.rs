//! The times of facts that a member sends late, or by a wrong clock. The newest fact decides what a
//! tag means in an outage, and whether a refusal holds.

use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_exchange::questions::Question as _;
use darter_facts::fact::{Fact, FactRequest, FactValue, Scope, Subject};
use darter_swarm::wire::{AnswerFrame, EncodedQuestion, OpeningFrame};
use darter_transport::Peer;

use crate::member::TestMember;
use crate::stage::{KIB, Stage, StagePlan};

/// The number of `FactPurpose::Store` on the wire.
const STORE: u8 = 0;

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
    let request = (
        STORE,
        Scope::for_server("https://registry:443"),
        facts,
        1_usize,
    );
    let question = OpeningFrame::Question(EncodedQuestion {
        name: FactRequest::NAME.to_owned(),
        body: postcard::to_vec(&request).unwrap(),
    });
    stream.send_last(&question).await.unwrap();
    loop {
        let frame: AnswerFrame<TimedFacts> = stream.receive().await.unwrap().unwrap();
        if let AnswerFrame::Answer((_, mut known)) = frame {
            return known.pop().map(|(_, fact)| fact);
        }
    }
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
            if let Some(OpeningFrame::Question(question)) = incoming.stream.receive().await?
                && question.name == FactRequest::NAME
            {
                let none: TimedFacts = (clock(), Vec::new());
                incoming
                    .stream
                    .send_last(&AnswerFrame::Answer(none))
                    .await?;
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
