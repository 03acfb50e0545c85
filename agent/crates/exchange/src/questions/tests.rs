//! Questions between two members on loopback, over both transports.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::wire::OpeningFrame;
use darter_tracker::{NodeId, Role};
use darter_transport::{Load, Transport, TransportMode};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{Answerers, AskError, MemberClient, Question};
use crate::gossip::{Member, Roster};

const NO_ZONE: u16 = 0;

/// Asks for the asker's id, after a delay.
#[derive(Serialize, Deserialize)]
struct WhoAmI(Duration);

impl Question for WhoAmI {
    const NAME: &str = "who am I";
    const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
    type Answer = NodeId;
}

#[derive(Serialize, Deserialize)]
struct CountTo(u8);

impl Question for CountTo {
    const NAME: &str = "count to";
    type Answer = u8;
}

#[derive(Serialize, Deserialize)]
struct Unknown;

impl Question for Unknown {
    const NAME: &str = "unknown";
    type Answer = ();
}

/// Creates a member that listens on loopback.
fn member(key_seed: u8, mode: TransportMode) -> (Transport, Member) {
    let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
    let epoch = 1;
    let key = NodeKey::new(&keys, &[key_seed; 32], epoch).unwrap();
    let transport =
        Transport::bind(([127, 0, 0, 1], 0).into(), mode, keys, &key, Arc::default()).unwrap();
    let address = transport.local_addr();
    let member = Member {
        id: key.id(),
        gossip_address: address,
        peer_address: address,
        epoch,
        role: Role::Node,
        zone: NO_ZONE,
    };
    (transport, member)
}

struct Pair {
    client: MemberClient,
    me: Member,
    other: Member,
    _serving: AbortOnDropHandle<()>,
}

fn pair(mode: TransportMode) -> Pair {
    let (own_transport, me) = member(1, mode);
    let (other_transport, other) = member(2, mode);
    let mut answerers = Answerers::default();
    let owner = Arc::new(());
    answerers.register(&owner, |_, asker, WhoAmI(delay)| async move {
        sleep(delay).await;
        asker
    });
    answerers.register_series(&owner, |_, CountTo(last), answers| async move {
        answers.send_all((1..=last).collect()).await;
    });
    let serving = tokio::spawn(async move {
        while let Some(mut incoming) = other_transport.accept().await {
            if let Ok(Some(OpeningFrame::Question(question))) = incoming.stream.receive().await {
                let _ = answerers
                    .answer(incoming.peer, question, incoming.stream)
                    .await;
            }
        }
    });
    let roster = Roster {
        me,
        other_members: BTreeMap::from([(other.id, other)]),
    };
    let roster = watch::channel(Arc::new(roster)).1;
    Pair {
        client: MemberClient::new(Some((own_transport, roster))),
        me,
        other,
        _serving: AbortOnDropHandle::new(serving),
    }
}

#[tokio::test]
async fn a_question_gets_one_answer_a_series_or_none() {
    for mode in [TransportMode::Quic, TransportMode::Tcp] {
        let pair = pair(mode);
        let declined = pair.client.ask(pair.other, &Unknown).await;
        assert!(
            matches!(declined, Err(AskError::Declined)),
            "{mode:?}: {declined:?}"
        );

        let answers = pair.client.ask_all(&WhoAmI(Duration::ZERO)).await;
        assert_eq!(answers, [(pair.other, Some(pair.me.id))]);

        let mut series = pair
            .client
            .ask_for_series(pair.other, &CountTo(200))
            .await
            .unwrap();
        for expected in 1..=200 {
            assert_eq!(series.next().await.unwrap(), Some(expected));
        }
        assert_eq!(series.next().await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_grows_with_an_overload_that_begins_during_it() {
    let second = Duration::from_secs(1);
    for (slack, is_in_time) in [(second, false), (3 * second, true)] {
        let (transport, me) = member(1, TransportMode::Quic);
        let other_members = BTreeMap::new();
        let roster = watch::channel(Arc::new(Roster { me, other_members })).1;
        let client = MemberClient::new(Some((transport.clone(), roster)));
        let work = async {
            sleep(second).await;
            let herd_time = Duration::ZERO;
            transport.set_load(Load { herd_time, slack });
            sleep(3 * second).await;
        };
        let result = client.timeout_under_load(2 * second, work).await;
        assert_eq!(result.is_ok(), is_in_time, "{slack:?}");
    }
}

#[tokio::test]
async fn keepalives_carry_a_slow_answer_past_the_silence_timeout() {
    let pair = pair(TransportMode::Quic);
    let question = WhoAmI(WhoAmI::SILENCE_TIMEOUT + Duration::from_millis(200));
    let answer = pair.client.ask(pair.other, &question).await;
    assert_eq!(answer.unwrap(), pair.me.id);
}
