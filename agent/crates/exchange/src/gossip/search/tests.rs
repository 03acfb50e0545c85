//! Searches over real sockets on loopback.

#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use darter_metrics::PieceOrigin;
use darter_store::{DiskSpace, HashedBytes, Store, StoreSettings};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::{Bitmap, Geometry, PieceIndex, PieceSize, Role};
use darter_transport::{Transport, TransportMode};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;
use crate::gossip::{Gossip, GossipSettings};

/// How a member answers.
#[derive(Clone, Copy, PartialEq)]
enum Manner {
    Current,
    /// It does not know the question.
    Earlier,
    Mute,
}

fn task() -> TaskId {
    TaskId::file([7; 32])
}

fn geometry() -> Geometry {
    Geometry::new(1, PieceSize::new(1 << 18).unwrap()).unwrap()
}

async fn store(dir: &Path, key: &NodeKey, holds: bool) -> Arc<Store> {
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
    let store = Store::open(settings, Arc::default()).unwrap();
    if holds {
        let piece = PieceIndex(0);
        let bytes = HashedBytes::hash_inline(Bytes::from("x"));
        let proof = key.sign_piece(&task(), &geometry(), piece, bytes.digest());
        let blob = store.create(&task(), geometry()).unwrap();
        blob.write(piece, &proof, bytes, PieceOrigin::Registry)
            .await
            .unwrap();
    }
    store
}

async fn answer(search: Arc<HolderSearch>, mut stream: PeerStream, manner: Manner) {
    let _ = match (stream.receive().await, manner) {
        (_, Manner::Mute) => std::future::pending().await,
        (Ok(Some(OpeningFrame::Search { task, members })), Manner::Current) => {
            search.serve(task, members, stream).await
        }
        _ => Ok(()),
    };
}

/// Every third member holds the task. With so many members, each relay asks one other.
#[tokio::test(start_paused = true)]
async fn every_holder_is_found_past_earlier_and_mute_members() {
    const MEMBERS: u8 = FAN_OUT as u8 + 5;
    tokio::spawn(darter_testing::bound_jumps());
    let dir = tempfile::tempdir().unwrap();
    let mut jobs = JoinSet::new();
    let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let mut searches = Vec::new();
    let mut seeds = BTreeSet::new();
    let mut holders = BTreeSet::new();
    let mut mute = BTreeSet::new();
    for number in 0..MEMBERS {
        let key = Arc::new(NodeKey::new(&keys, &[number; 32], 1).unwrap());
        let manner = match (number % 2, number % 9) {
            (_, 4) => Manner::Mute,
            (1, _) => Manner::Earlier,
            _ => Manner::Current,
        };
        holders.extend((number % 3 == 0 && manner == Manner::Current).then(|| key.id()));
        mute.extend((manner == Manner::Mute).then(|| key.id()));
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
        let store = store(dir.path(), &key, number % 3 == 0).await;
        let view = AgentView {
            me: key.id(),
            store,
            gossip_and_transport: Some((gossip, transport.clone())),
        };
        let search = HolderSearch::new(Arc::new(view));
        searches.push(search.clone());
        jobs.spawn(async move {
            let mut streams = JoinSet::new();
            while let Some(incoming) = transport.accept().await {
                streams.spawn(answer(search.clone(), incoming.stream, manner));
            }
        });
    }
    for search in &searches {
        let mut roster = search.node_view.gossip().unwrap().roster();
        let all = roster.wait_for(|roster| roster.other_members.len() + 1 == usize::from(MEMBERS));
        timeout(times::FORGET_AFTER, all).await.unwrap().unwrap();
    }
    let home = &searches[0];
    let findings: Vec<_> = home.find(task(), home.node_view.me).collect().await;
    let found = findings.iter().filter_map(|finding| match finding {
        SearchProgress::Holder(holder) if holder.have == Bitmap::full(1) => Some(holder.member),
        _ => None,
    });
    assert_eq!(found.collect::<BTreeSet<_>>(), holders);
    assert_eq!(findings.last(), Some(&SearchProgress::Over));
    assert_eq!(
        *lock(&home.silent),
        mute,
        "the next search does not wait for them"
    );
}

#[test]
fn a_thousand_members_are_two_steps_away() {
    let id =
        |number: u16| NodeId::from_bytes(std::array::from_fn(|at| number.to_le_bytes()[at % 2]));
    let members: Vec<NodeId> = (0..1000).map(id).collect();
    let mut relays = BTreeSet::new();
    for me in &members {
        let groups = groups(*me, &members);
        assert!(groups.len() <= FAN_OUT && groups.iter().all(|it| it.1.len() <= FAN_OUT + 1));
        assert!(groups.iter().flat_map(|it| &it.1).eq(&members));
        relays.extend(groups.iter().map(|it| it.0));
    }
    assert_eq!(relays.len(), members.len(), "all share the work");
}
