//! Searches over real sockets on loopback.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_metrics::PieceOrigin;
use darter_store::{DiskSpace, HashedBytes, Store, StoreSettings};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::wire::OpeningFrame;
use darter_tracker::{Geometry, PieceIndex, PieceSize, Role};
use darter_transport::{Transport, TransportMode};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;
use crate::gossip::{Gossip, GossipSettings};

const MEMBERS: u8 = DIRECT_MEMBERS_MAX as u8 + 8;

fn task(number: u8) -> TaskId {
    TaskId::file([number; 32])
}

fn geometry() -> Geometry {
    Geometry::new(1, PieceSize::new(1 << 18).unwrap()).unwrap()
}

fn store(dir: &Path, key: &NodeKey) -> Arc<Store> {
    let settings = StoreSettings {
        dir: dir.join(key.id().to_string()),
        runtime_blob_dir: None,
        max_size: DiskSpace::Bytes(1),
        min_free: DiskSpace::Bytes(0),
        relay_allowance_bytes: 0,
        idle_timeout: Duration::MAX,
        verify_before_stream: false,
        piece_cache_bytes: 0,
        write_buffer_bytes: 0,
        buffered_blob_bytes_min: 1 << 20,
        write_delay: Duration::ZERO,
    };
    Store::open(settings, Arc::default()).unwrap()
}

struct TestMember {
    key: Arc<NodeKey>,
    search: Arc<HolderSearch>,
}

impl TestMember {
    async fn add(&self, task: TaskId) {
        let piece = PieceIndex(0);
        let bytes = HashedBytes::hash_inline(Bytes::from("x"));
        let proof = self
            .key
            .sign_piece(&task, &geometry(), piece, bytes.digest());
        let blob = self
            .search
            .node_view
            .store
            .create(&task, geometry())
            .unwrap();
        blob.write(piece, &proof, bytes, PieceOrigin::Registry)
            .await
            .unwrap();
    }

    async fn holders_of(&self, task: TaskId) -> BTreeSet<NodeId> {
        let findings: Vec<_> = self.search.find(task, self.key.id()).collect().await;
        assert!(findings.contains(&SearchProgress::ResponsiveMembersAnswered));
        assert_eq!(findings.last(), Some(&SearchProgress::Over));
        let holders = findings.into_iter().filter_map(|finding| match finding {
            SearchProgress::Holder(holder) => Some(holder.member),
            _ => None,
        });
        holders.collect()
    }
}

/// One group, in the order of its IDs.
struct Cluster {
    members: Vec<TestMember>,
    /// The searches that all members have been sent.
    search_count: Arc<AtomicUsize>,
    _jobs: JoinSet<()>,
    _dir: tempfile::TempDir,
}

async fn answer(search: Arc<HolderSearch>, mut stream: PeerStream, count: Arc<AtomicUsize>) {
    let _ = match stream.receive().await {
        Ok(Some(OpeningFrame::Search { task, members })) => {
            count.fetch_add(1, Ordering::Relaxed);
            search.serve(task, members, stream).await
        }
        Ok(Some(OpeningFrame::Catalogue)) => {
            catalogue::serve(&search.node_view.store, stream).await
        }
        _ => Ok(()),
    };
}

/// The members at the positions in `mute` accept streams and never answer.
async fn cluster(mute: &[usize]) -> Cluster {
    tokio::spawn(darter_testing::bound_jumps());
    let dir = tempfile::tempdir().unwrap();
    let mut jobs = JoinSet::new();
    let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let node_key = |number| Arc::new(NodeKey::new(&keys, &[number; 32], 1).unwrap());
    let mut node_keys = Vec::from_iter((0..MEMBERS).map(node_key));
    node_keys.sort_by_key(|key| key.id());
    let search_count = Arc::new(AtomicUsize::new(0));
    let mut members = Vec::new();
    let mut seeds = BTreeSet::new();
    for (position, key) in node_keys.into_iter().enumerate() {
        let transport =
            Transport::bind(any, TransportMode::Quic, keys.clone(), &key, Arc::default());
        let transport = transport.unwrap();
        let settings = GossipSettings {
            listen: any,
            advertise: any.ip(),
            advertise_is_detected: false,
            falls_back_to_tcp: false,
            peer_port: transport.local_addr().port(),
            role: Role::Node,
            zone: 0,
        };
        let known = watch::channel(seeds.clone()).1;
        let gossip = Gossip::start(&settings, keys.clone(), key.clone(), known, Arc::default());
        let gossip = Arc::new(gossip.unwrap());
        seeds.insert(gossip.local_addr());
        let search = HolderSearch::new(Arc::new(AgentView {
            me: key.id(),
            store: store(dir.path(), &key),
            gossip_and_transport: Some((gossip, transport.clone())),
        }));
        members.push(TestMember {
            key,
            search: search.clone(),
        });
        let is_mute = mute.contains(&position);
        let count = search_count.clone();
        jobs.spawn(async move {
            let mut streams = JoinSet::new();
            let mut unanswered = Vec::new();
            while let Some(incoming) = transport.accept().await {
                if is_mute {
                    unanswered.push(incoming.stream);
                } else {
                    streams.spawn(answer(search.clone(), incoming.stream, count.clone()));
                }
            }
        });
    }
    for member in &members {
        let mut roster = member.search.node_view.gossip().unwrap().roster();
        let all = roster.wait_for(|roster| roster.other_members.len() + 1 == usize::from(MEMBERS));
        timeout(times::FORGET_AFTER, all).await.unwrap().unwrap();
    }
    Cluster {
        members,
        search_count,
        _jobs: jobs,
        _dir: dir,
    }
}

#[tokio::test(start_paused = true)]
async fn every_holder_is_found_past_mute_relays_and_members() {
    let cluster = cluster(&[0, 1, 20]).await;
    let mut holders = BTreeSet::new();
    for member in cluster.members[2..].iter().step_by(5) {
        member.add(task(7)).await;
        holders.insert(member.key.id());
    }
    let home = cluster.members.last().unwrap();
    for _ in 0..2 {
        assert_eq!(home.holders_of(task(7)).await, holders);
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_asks_only_the_relay_and_the_holders() {
    let cluster = cluster(&[]).await;
    let [_, early, late, home, other_home, ..] = &cluster.members[..] else {
        unreachable!()
    };
    let search = async |home: &TestMember, task| {
        let holders = home.holders_of(task).await;
        (
            Vec::from_iter(holders),
            cluster.search_count.swap(0, Ordering::Relaxed),
        )
    };
    let settles_at = async |home: &TestMember, task, expected: (Vec<NodeId>, usize)| {
        // A catalogue travels beside the searches, so the first may overtake it.
        for _ in 0..10 {
            if search(home, task).await == expected {
                return;
            }
        }
        panic!("no search has ended with {expected:?}");
    };
    early.add(task(1)).await;
    settles_at(home, task(0), (vec![], 1)).await;
    settles_at(other_home, task(0), (vec![], 1)).await;
    assert_eq!(search(home, task(1)).await, (vec![early.key.id()], 2));
    late.add(task(2)).await;
    settles_at(other_home, task(2), (vec![late.key.id()], 2)).await;
}

#[test]
fn a_thousand_members_have_sixteen_relays_that_outlast_a_change() {
    let id = |number: u16| {
        let prefix = (number * 65).to_be_bytes();
        NodeId::from_bytes(std::array::from_fn(|at| prefix[at % 2]))
    };
    let relays = |members: &[NodeId]| {
        let groups = ask::groups(members, members.len());
        assert!(groups.iter().flatten().eq(members));
        Vec::from_iter(groups.into_iter().map(|group| group[0]))
    };
    let mut members: Vec<NodeId> = (0..1000).map(id).collect();
    let before = relays(&members);
    assert_eq!(before.len(), 16);
    members.remove(1);
    assert_eq!(relays(&members), before);
}
