#![allow(clippy::unwrap_used)]

//! Gossip over real sockets on loopback.

use std::collections::BTreeSet;
use std::io::Write;

use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::{Digest, PieceSize};

use super::*;

/// The timeout for every wait. Each takes well under a second on an idle machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(8);

struct GossipNode {
    gossip: Gossip,
    id: NodeId,
    metrics: Arc<Metrics>,
    seeds: watch::Sender<BTreeSet<SocketAddr>>,
}

fn start(cluster: &str, number: u8, seeds: BTreeSet<SocketAddr>) -> GossipNode {
    let keys = Arc::new(ClusterKeys::new(cluster, &[[1; 32]]).unwrap());
    let node = Arc::new(NodeKey::new(&keys, &[number; 32], 1).unwrap());
    let settings = GossipSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: "127.0.0.1".parse().unwrap(),
        advertise_is_detected: false,
        falls_back_to_tcp: true,
        peer_port: 1000 + u16::from(number),
        role: Role::Node,
        zone: 0,
    };
    let id = node.id();
    let metrics = Arc::new(Metrics::default());
    let (seeds, followed) = watch::channel(seeds);
    let gossip = Gossip::start(&settings, keys, node, followed, metrics.clone()).unwrap();
    GossipNode {
        gossip,
        id,
        metrics,
        seeds,
    }
}

async fn until(node: &GossipNode, what: &str, done: impl Fn(&Roster) -> bool) {
    let mut roster = node.gossip.roster();
    let waited = tokio::time::timeout(TEST_TIMEOUT, roster.wait_for(|roster| done(roster))).await;
    assert!(
        waited.is_ok_and(|seen| seen.is_ok()),
        "{what}: {:?}",
        node.gossip.roster().borrow()
    );
}

/// Waits for events until `done` is true.
async fn until_event(node: &GossipNode, done: impl Fn(&Gossip) -> bool) {
    let mut events = node.gossip.subscribe_to_membership();
    let waiting = async {
        while !done(&node.gossip) {
            events.recv().await.unwrap();
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn five_nodes_join_gossip_and_leave() {
    tokio::spawn(darter_testing::bound_jumps());
    let first = start("lab", 1, BTreeSet::new());
    let seed = first.gossip.local_addr();
    let mut nodes = vec![first];
    nodes.extend((2..=5).map(|number| start("lab", number, BTreeSet::from([seed]))));
    let all: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    for node in &nodes {
        until(node, "convergence", |roster| {
            let mut view: BTreeSet<NodeId> = roster.other_members.keys().copied().collect();
            view.insert(roster.me.id);
            view == all
        })
        .await;
        assert_eq!(
            (node.metrics.members.get(), node.metrics.members_lost.get()),
            (5, 0)
        );
    }
    let peer = nodes[0].gossip.roster().borrow().other_members[&nodes[3].id].peer_address;
    assert_eq!(peer, "127.0.0.1:1004".parse().unwrap());

    let task = TaskId::blob(Digest::Sha256([7; 32]));
    let geometry = Geometry::new(1 << 20, PieceSize::new(1 << 18).unwrap()).unwrap();
    nodes[2].gossip.announce(task, geometry, 4);
    for node in [0, 1, 3, 4].map(|at| &nodes[at]) {
        until_event(node, |gossip| {
            gossip.announced_quarters_by_peer(&task) == [(nodes[2].id, 4)]
        })
        .await;
        until_event(node, |gossip| gossip.geometry(&task) == Some(geometry)).await;
    }
    assert_eq!(
        nodes[2].gossip.announced_quarters_by_peer(&task),
        [],
        "the others', not one's own"
    );

    let leaver = nodes.remove(2);
    let began = tokio::time::Instant::now();
    leaver.gossip.leave().await;
    assert!(began.elapsed() < LEAVE_TIMEOUT);
    leaver.gossip.leave().await;
    for node in &nodes {
        until(node, "departure", |roster| {
            !roster.other_members.contains_key(&leaver.id)
        })
        .await;
        assert_eq!(node.gossip.announced_quarters_by_peer(&task), []);
        assert_eq!(
            (node.metrics.members.get(), node.metrics.members_lost.get()),
            (4, 1)
        );
    }
}

#[tokio::test]
async fn follows_seed_changes_and_ignores_own_address() {
    let first = start("lab", 1, BTreeSet::new());
    let second = start("lab", 2, BTreeSet::new());
    second.seeds.send_replace(BTreeSet::from([
        second.gossip.local_addr(),
        first.gossip.local_addr(),
    ]));
    until(&first, "joined", |roster| {
        roster.other_members.contains_key(&second.id)
    })
    .await;
    until(&second, "joined", |roster| {
        roster.other_members.contains_key(&first.id)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn foreign_cluster_is_counted_and_ignored() {
    tokio::spawn(darter_testing::bound_jumps());
    let first = start("lab", 1, BTreeSet::new());
    let stranger = start("other", 2, BTreeSet::from([first.gossip.local_addr()]));
    let reason = metrics_label();
    let waiting = async {
        while first.metrics.gossip_dropped.get_or_create(&reason).get() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
    assert!(first.gossip.roster().borrow().other_members.is_empty());
    assert!(stranger.gossip.roster().borrow().other_members.is_empty());
}

#[tokio::test(start_paused = true)]
async fn another_version_is_not_taken_for_another_secret() {
    tokio::spawn(darter_testing::bound_jumps());
    let node = start("lab", 1, BTreeSet::new());
    let keys = ClusterKeys::new("lab", &[[1; 32]]).unwrap();
    let mut sealer = darter_swarm::membership::seal::Sealer::new(&keys, [7; 16]).unwrap();
    let mut datagram = sealer.seal(b"x").unwrap();
    datagram[0] -= 1;
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(&datagram, node.gossip.local_addr()).unwrap();
    let status = || node.gossip.alone_status().unwrap().to_string();
    let waiting = async {
        while !status().contains("another protocol") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
    assert!(!status().contains("secret"), "{}", status());
    assert_eq!(node.metrics.other_cluster_gossip_at(), None);
}

fn metrics_label() -> darter_metrics::DatagramDropLabel {
    darter_metrics::DatagramDropLabel {
        reason: darter_metrics::DatagramDropReason::OtherCluster,
    }
}

#[tokio::test]
async fn address_in_use_is_an_error() {
    let first = start("lab", 1, BTreeSet::new());
    let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
    let node = Arc::new(NodeKey::new(&keys, &[2; 32], 1).unwrap());
    let mut settings = GossipSettings {
        listen: first.gossip.local_addr(),
        advertise: "127.0.0.1".parse().unwrap(),
        advertise_is_detected: false,
        falls_back_to_tcp: true,
        peer_port: 1,
        role: Role::Node,
        zone: 0,
    };
    let (_, seeds) = watch::channel(BTreeSet::<SocketAddr>::new());
    let start = |settings: &GossipSettings| {
        Gossip::start(
            settings,
            keys.clone(),
            node.clone(),
            seeds.clone(),
            Arc::default(),
        )
        .err()
    };
    assert!(matches!(start(&settings), Some(GossipError::Bind { .. })));
    settings.advertise = "0.0.0.0".parse().unwrap();
    assert!(matches!(start(&settings), Some(GossipError::Advertise(_))));
}

/// Captures the lines that this thread logs.
#[derive(Clone, Default)]
struct CapturedLog(Arc<std::sync::Mutex<Vec<u8>>>);

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CapturedLog {
    fn capture(&self) -> tracing::subscriber::DefaultGuard {
        let log = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || log.clone())
            .finish();
        tracing::subscriber::set_default(subscriber)
    }

    fn lines_with(&self, text: &str) -> Vec<String> {
        let bytes = self.0.lock().unwrap().clone();
        String::from_utf8(bytes)
            .unwrap()
            .lines()
            .filter(|line| line.contains(text))
            .map(str::to_owned)
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn lone_node_warns_rarely_and_logs_joining_once() {
    let log = CapturedLog::default();
    let _captured = log.capture();
    // A seed that receives datagrams but never responds.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let asked = silent.local_addr().unwrap();
    let node = start("lab", 1, BTreeSet::from([asked]));
    let begin = tokio::time::Instant::now();
    let alone = node.gossip.alone_status().unwrap();
    assert_eq!(
        (alone.bootstrap_addresses, alone.empty_sources),
        (BTreeSet::from([asked]), Vec::new())
    );
    let warning = format!("no member has answered: asked {asked}");
    for (minutes, count) in [(0, 0), (1, 1), (29, 1), (31, 2), (89, 2), (91, 3)] {
        tokio::time::sleep_until(begin + Duration::from_secs(5 + 60 * minutes)).await;
        let lines = log.lines_with(&warning);
        assert_eq!(lines.len(), count, "after {minutes} minutes: {lines:#?}");
        assert!(lines.iter().all(|line| line.contains("WARN")));
    }
    let other = start("lab", 2, BTreeSet::from([node.gossip.local_addr()]));
    until(&node, "joined", |roster| {
        roster.other_members.contains_key(&other.id)
    })
    .await;
    assert_eq!(node.gossip.alone_status(), None);
    assert_eq!(
        log.lines_with("a member has answered").len(),
        1,
        "{:#?}",
        log.lines_with("")
    );
}

#[tokio::test(start_paused = true)]
async fn node_without_seeds_does_not_warn() {
    let log = CapturedLog::default();
    let _captured = log.capture();
    let node = start("lab", 1, BTreeSet::new());
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(!node.gossip.alone_status().unwrap().expects_members());
    let mut warnings = log.lines_with("WARN");
    // Another process may have the TCP port with the number of the UDP port.
    warnings.retain(|it| !it.contains("cannot listen for gossip on TCP"));
    assert_eq!(warnings, [""; 0]);
}
