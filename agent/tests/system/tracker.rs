//! The tracker on real sockets passes the in-memory tracker's conformance suite, with each member
//! as the home (rows 1 to 4 and 7).

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use darter_common::rate::RateLimits;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::introductions::Introductions;
use darter_exchange::pull::{Context, Flights};
use darter_exchange::upload::Uploader;
use darter_swarm::identity::ClusterKeys;
use darter_tracker::conformance::{self, Subjects};
use darter_tracker::{NodeId, PieceSizeRule};
use darter_transport::Mode;
use darter_upstream::{Settings, Upstream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::member::Member;
use crate::wait::PATIENCE;

/// The components that handle a tracker call, wired as in the agent.
struct Node {
    member: Member,
    uploads: JoinHandle<()>,
    stopping: CancellationToken,
}

impl Node {
    fn start(mode: Mode, seeds: BTreeSet<SocketAddr>) -> Self {
        let keys = ClusterKeys::new("lab", &[[1; 32]]).unwrap();
        let member = Member::start(keys, Ipv4Addr::LOCALHOST.into(), mode, seeds);
        let upstream = Settings {
            policies: [].into(),
            listeners: Vec::new(),
            local_hosts: BTreeSet::new(),
        };
        let flights = Flights::new(Context {
            store: member.store.clone(),
            upstream: Arc::new(Upstream::new(upstream, member.metrics.clone()).unwrap()),
            tracker: Arc::new(member.tracker()),
            transport: Some(member.transport.clone()),
            gossip: Some(member.gossip.clone()),
            keys: member.keys.clone(),
            node: member.key.clone(),
            limits: RateLimits::new(0, 0, 0),
            piece_size: PieceSizeRule::Auto,
            metrics: member.metrics.clone(),
            tally: Arc::default(),
            traces: darter_exchange::traces::Traces::default(),
        });
        let stopping = CancellationToken::new();
        let members = (member.transport.clone(), member.gossip.roster());
        let introductions = Arc::new(Introductions::new(
            members,
            "subject".to_owned(),
            Arc::default(),
        ));
        let (store, home) = (member.store.clone(), member.home.clone());
        let uploader = Uploader::new(
            store,
            flights,
            home,
            introductions,
            Box::new(|_| Box::pin(async { Ok(()) })),
            member.metrics.clone(),
        );
        let uploads =
            tokio::spawn(uploader.run(member.transport.clone(), stopping.clone(), PATIENCE));
        Self {
            member,
            uploads,
            stopping,
        }
    }

    fn subject(&self) -> (NodeId, GossipTracker) {
        (self.member.id, self.member.tracker())
    }

    async fn stop(self) {
        self.stopping.cancel();
        self.uploads.await.unwrap();
        self.member.leave().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gossip_tracker_conforms() {
    conforms([Mode::Auto; 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gossip_tracker_conforms_over_tcp() {
    // The last member has no TCP.
    conforms([Mode::Tcp, Mode::Tcp, Mode::Quic]).await;
}

async fn conforms(modes: [Mode; 3]) {
    let first = Node::start(modes[0], BTreeSet::new());
    let seed = BTreeSet::from([first.member.gossip.local_addr()]);
    let nodes = [
        first,
        Node::start(modes[1], seed.clone()),
        Node::start(modes[2], seed),
    ];
    for node in &nodes {
        node.member.meets(2).await;
    }
    let ids = nodes.each_ref().map(|node| node.member.id);
    let mut subjects = Subjects {
        members: nodes.each_ref().map(Node::subject),
        home: ids[0],
    };
    for (salt, home) in (1..).zip(ids) {
        subjects.home = home;
        let outcome = tokio::time::timeout(PATIENCE, conformance::check(&subjects, salt))
            .await
            .expect("it ends");
        assert_eq!(outcome, Ok(()), "with member {salt} as the home");
    }
    // A call to a member that has left fails instead of hanging.
    let [_, _, gone] = nodes;
    subjects.home = gone.member.id;
    gone.stop().await;
    assert!(conformance::check(&subjects, 9).await.is_err());
}
