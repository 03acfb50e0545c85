//! The tracker on real sockets passes the in-memory tracker's conformance suite, with each member
//! as the home. Whole pulls run on the in-memory tracker.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use darter_common::rate::BandwidthLimits;
use darter_common::sizes::BuiltInLimits;
use darter_demo::image::DemoBlob;
use darter_exchange::claims::Claim;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::member_names::MemberNames;
use darter_exchange::pull::{BlobRequest, PullContext, Pulls};
use darter_exchange::questions::Answerers;
use darter_exchange::upload::PeerStreamServer;
use darter_swarm::identity::ClusterKeys;
use darter_swarm::wire::{Call, Reply};
use darter_testing::{ScriptedServer, SeenRequest, serve};
use darter_tracker::conformance::{self, Subjects};
use darter_tracker::memory::MemoryCluster;
use darter_tracker::{
    NodeId, PieceSizeRule, RegisterRequest, ReportPieceRequest, TaskId, Tracker as _, TrackerError,
};
use darter_transport::TransportMode;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::member::TestMember;
use crate::stage::MIB;
use crate::wait::PATIENCE;

/// The components that handle a tracker call, wired as in the agent.
struct TrackerNode {
    member: TestMember,
    pulls: Arc<Pulls>,
    uploads: JoinHandle<()>,
    stopping: CancellationToken,
}

impl TrackerNode {
    fn start(
        mode: TransportMode,
        seeds: BTreeSet<SocketAddr>,
        homes: Option<&MemoryCluster>,
    ) -> Self {
        let keys = ClusterKeys::new("lab", &[[1; 32]]).unwrap();
        let member = TestMember::start_with(keys, Ipv4Addr::LOCALHOST.into(), mode, seeds, homes);
        let pulls = Pulls::new(PullContext {
            store: member.store.clone(),
            upstream: darter_testing::upstream().0,
            queue: member.node.pulls.clone(),
            tracker: member.node.tracker.clone(),
            transport: Some(member.transport.clone()),
            gossip: Some(member.gossip.clone()),
            keys: member.keys.clone(),
            node_key: member.key.clone(),
            limits: BandwidthLimits::new(0, 0, 0),
            piece_size: PieceSizeRule::Auto,
            built_in_limits: BuiltInLimits::DEFAULT,
            metrics: member.metrics.clone(),
            traces: darter_exchange::traces::Traces::default(),
        });
        let stopping = CancellationToken::new();
        let member_names = Arc::new(MemberNames::new(
            member.transport.clone(),
            member.gossip.roster(),
            "subject".to_owned(),
            Arc::default(),
        ));
        let peers = member.node.peer_requests.clone();
        let uploader =
            PeerStreamServer::new(pulls.clone(), peers, member_names, Answerers::default());
        let uploads =
            tokio::spawn(uploader.run(member.transport.clone(), stopping.clone(), PATIENCE));
        Self {
            member,
            pulls,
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

#[tokio::test(start_paused = true)]
async fn the_gossip_tracker_conforms() {
    conforms([TransportMode::Auto; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn the_gossip_tracker_conforms_over_tcp() {
    // The last member has no TCP.
    conforms([TransportMode::Tcp, TransportMode::Tcp, TransportMode::Quic]).await;
}

async fn three_nodes(modes: [TransportMode; 3], homes: Option<&MemoryCluster>) -> [TrackerNode; 3] {
    tokio::spawn(darter_testing::bound_jumps());
    let first = TrackerNode::start(modes[0], BTreeSet::new(), homes);
    let seed = BTreeSet::from([first.member.gossip.local_addr()]);
    let nodes = [
        first,
        TrackerNode::start(modes[1], seed.clone(), homes),
        TrackerNode::start(modes[2], seed, homes),
    ];
    for node in &nodes {
        node.member.meets(2).await;
    }
    nodes
}

async fn conforms(modes: [TransportMode; 3]) {
    let nodes = three_nodes(modes, None).await;
    let ids = nodes.each_ref().map(|node| node.member.id);
    let mut subjects = Subjects {
        members: nodes.each_ref().map(TrackerNode::subject),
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

#[tokio::test(start_paused = true)]
async fn one_member_gets_a_claim_which_outlives_any_one_member() {
    let [first, second, third] = three_nodes([TransportMode::Auto; 3], None).await;
    let term = PATIENCE * 10;
    // With this many jobs, each member is likely to be the home of one.
    let jobs = Vec::from_iter((0..12).map(|number| format!("job {number}")));
    for job in &jobs {
        let claims = [&first, &second, &third].map(|node| node.pulls.claims.claim(job, term));
        let mut claims = join_all(claims).await;
        claims.retain(|claim| *claim != Claim::Taken);
        assert_eq!(claims, [Claim::Granted], "{job}");
    }
    let claims = &first.pulls.claims;
    assert_eq!(claims.claim("short", term).await, Claim::Granted);
    claims.finish("short").await;
    assert_eq!(second.pulls.claims.claim("short", term).await, Claim::Done);

    third.stop().await;
    for job in &jobs {
        assert_eq!(claims.claim(job, term).await, Claim::Taken, "{job}");
    }
}

#[tokio::test(start_paused = true)]
async fn whole_pulls_run_on_the_memory_tracker() {
    let homes = MemoryCluster::default();
    let nodes = three_nodes([TransportMode::Auto; 3], Some(&homes)).await;
    let blob = DemoBlob::layer(1, 3 * MIB);
    let task = TaskId::blob(blob.digest());
    let length = blob.length();
    let bytes = blob.read(0..length);
    let served = bytes.clone();
    let registry = ScriptedServer::start(move |seen| serve(seen, &served, &[])).await;
    let url = registry.url(&format!("/v2/app/blobs/{}", blob.digest()));
    let pull = async |node: &TrackerNode| {
        let request = BlobRequest::whole(task, length, darter_testing::origin(&url, &[]));
        let chunks = darter_exchange::pull::open(node.pulls.clone(), request)
            .await
            .unwrap()
            .try_collect::<Vec<_>>();
        let chunks = tokio::time::timeout(PATIENCE, chunks).await.unwrap();
        assert!(chunks.unwrap().concat() == bytes);
    };
    tokio::join!(pull(&nodes[0]), pull(&nodes[1]));
    pull(&nodes[2]).await;
    let ranges: Vec<_> = registry.seen().iter().map(SeenRequest::range).collect();
    let fetched = ranges
        .iter()
        .map(|it| it.clone().map_or(length, |it| it.len() as u64));
    assert_eq!(fetched.sum::<u64>(), length, "one copy: {ranges:?}");

    // The tracker in memory knows the task, and no member's home does.
    let asker = nodes[0].member.id;
    let request = RegisterRequest::new(task, None, None);
    let known = homes.node(asker).register(asker, request).await.unwrap();
    assert_eq!(known.geometry.map(|it| it.length()), Some(length));
    assert_eq!(known.neighbours.len(), 2);
    for node in &nodes {
        let call = Call::ReportPiece(ReportPieceRequest {
            task,
            lease: None,
            pieces: Vec::new(),
            release: false,
            pause: None,
        });
        let reply = node.member.answer(asker, call).await;
        assert_eq!(reply, Reply::Failed(TrackerError::NotRegistered { task }));
    }
}
