//! Tests of lists, watches and their failures against a scripted API server.

#![allow(clippy::unwrap_used)]

mod server;

use kube::core::Status;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use super::api::classify_error;
use super::*;
use crate::fixed::SeedAddress;
use crate::testing::{self, DEADLINE, wait_for_first_round, wait_until};
use crate::{Discovery, SeedSource};
use server::{FakeApiServer, InjectedFault};

/// The time within which a change must take effect, even after a single failure.
const REACTION_MAX: Duration = Duration::from_secs(2);

/// A seed from another source, which these tests must never affect.
const OTHER: &str = "10.9.9.9:8002";

/// A slice with a port of the given name.
fn slice(name: &str, port: u16, ips: &[&str]) -> Value {
    json!({"addressType": "IPv4",
        "ports": [{"name": "peer", "port": 15001}, {"name": name, "port": port}],
        "endpoints": [{"addresses": ips, "conditions": {"ready": false}}]})
}

fn endpoints(ips: &[&str]) -> Value {
    slice("gossip", 9001, ips)
}

fn start(server: &FakeApiServer, what: WatchedKind) -> Discovery {
    let query = KubernetesQuery {
        what,
        port: 8002,
        kubeconfig: Some(server.kubeconfig()),
    };
    let other: SeedAddress = OTHER.parse().unwrap();
    let sources = vec![
        SeedSource::Fixed {
            addresses: vec![other],
        },
        SeedSource::Kubernetes(query),
    ];
    Discovery::start(sources, vec!["10.0.0.99:9001".parse().unwrap()])
}

fn service() -> WatchedKind {
    WatchedKind::Service {
        namespace: Some("kube-system".to_owned()),
        service: "darter".to_owned(),
    }
}

/// Waits for the `expected` seeds in addition to the other source's, and returns the time that it
/// took.
async fn until(seeds: &mut watch::Receiver<BTreeSet<SocketAddr>>, expected: &[&str]) -> Duration {
    testing::wait_for_seeds(seeds, &[expected, &[OTHER]].concat()).await
}

/// A server with one slice that an agent is watching.
async fn watched() -> (
    FakeApiServer,
    Discovery,
    watch::Receiver<BTreeSet<SocketAddr>>,
) {
    let server = FakeApiServer::start().await;
    server.put("darter-a", endpoints(&["10.0.0.1"]));
    let discovery = start(&server, service());
    let mut seeds = discovery.seeds.clone();
    until(&mut seeds, &["10.0.0.1:9001"]).await;
    wait_until(|| server.state().watches().len() == 1).await;
    (server, discovery, seeds)
}

#[test]
fn a_slice_yields_gossip_addresses() {
    let seeds = |slice: Value| {
        serde_json::from_value::<EndpointSlice>(slice)
            .unwrap()
            .seeds(8002)
    };
    let slice = json!({"addressType": "IPv4", "metadata": {"name": "a"},
    "ports": [{"name": "gossip", "port": 9001}],
    "endpoints": [
        {"addresses": ["10.0.0.1", "10.0.0.2"], "conditions": {"ready": true}},
        {"addresses": ["10.0.0.3"], "conditions": {"ready": false, "serving": false}},
        {"addresses": ["10.0.0.4"], "conditions": {"serving": true, "terminating": true}},
        {"addresses": ["10.0.0.5"], "conditions": {"serving": false, "terminating": true}},
        {"addresses": ["fd00::6"]},
        {"addresses": ["host.example.org"]},
    ]});
    let expected = [
        "10.0.0.1:9001",
        "10.0.0.2:9001",
        "10.0.0.3:9001",
        "10.0.0.4:9001",
        "[fd00::6]:9001",
    ];
    assert_eq!(seeds(slice.clone()), testing::seeds(&expected));
    for ports in [
        json!(null),
        json!([]),
        json!([{"name": "peer", "port": 1}]),
        json!([{"name": "gossip", "port": null}]),
    ] {
        let mut slice = slice.clone();
        slice["ports"] = ports.clone();
        assert!(
            seeds(slice).iter().all(|seed| seed.port() == 8002),
            "{ports}"
        );
    }
    assert_eq!(
        seeds(json!({"addressType": "IPv6", "metadata": {}, "endpoints": []})),
        testing::seeds(&[])
    );
}

#[test]
fn a_node_yields_its_internal_addresses() {
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": [
        {"type": "Hostname", "address": "n"}, {"type": "ExternalIP", "address": "192.0.2.1"},
        {"type": "InternalIP", "address": "10.0.0.1"}, {"type": "InternalIP", "address": "fd00::1"},
    ]}});
    let node: KubernetesNode = serde_json::from_value(node).unwrap();
    assert_eq!(
        node.seeds(8002),
        testing::seeds(&["10.0.0.1:8002", "[fd00::1]:8002"])
    );
    assert_eq!(KubernetesNode::default().seeds(8002), testing::seeds(&[]));
}

#[test]
fn refusals_are_told_apart() {
    let status = |reason: &str| Status {
        reason: reason.to_owned(),
        ..Status::default()
    };
    assert_eq!(
        classify_error(410, &status(""), None),
        RequestError::ResourceVersionExpired
    );
    assert_eq!(
        classify_error(0, &status("Expired"), None),
        RequestError::ResourceVersionExpired
    );
    assert!(matches!(
        classify_error(403, &status("Forbidden"), None),
        RequestError::Forbidden { code: 403, .. }
    ));
    let retry_after = Some(Duration::from_secs(3));
    assert_eq!(
        classify_error(429, &status("x"), retry_after),
        RequestError::OtherErrorStatus {
            code: 429,
            message: "x".into(),
            retry_after
        }
    );
}

#[tokio::test(start_paused = true)]
async fn slice_changes_are_applied() {
    tokio::spawn(darter_testing::bound_jumps());
    let (server, discovery, mut seeds) = watched().await;
    let first = server.state().asked[0].clone();
    assert_eq!(
        first.path,
        "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices"
    );
    assert_eq!(
        first.parameter("labelSelector"),
        Some("kubernetes.io%2Fservice-name%3Ddarter")
    );
    assert_eq!(first.authorization, "Bearer of-the-agent");
    let watch = server.state().watches()[0].clone();
    assert_eq!(watch.parameter("allowWatchBookmarks"), Some("true"));
    // An empty line is ignored.
    server.line("");
    // This includes the agent's own address.
    server.put("darter-b", endpoints(&["10.0.0.2", "10.0.0.99"]));
    let mut took = vec![until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await];
    server.put("darter-a", endpoints(&["10.0.0.3"]));
    took.push(until(&mut seeds, &["10.0.0.3:9001", "10.0.0.2:9001"]).await);
    server.delete("darter-b");
    took.push(until(&mut seeds, &["10.0.0.3:9001"]).await);
    server.delete("darter-a");
    took.push(until(&mut seeds, &[]).await);
    assert!(took.iter().all(|took| *took < REACTION_MAX), "{took:?}");
    assert_eq!(server.state().lists(), 1);
    assert_eq!(server.state().watches().len(), 1);
    discovery.shutdown().await;
}

#[tokio::test]
async fn nodes_are_seeds_and_lists_come_in_pages() {
    let server = FakeApiServer::start().await;
    server.page_max(2);
    let node = |ip: &str| json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}]}});
    for at in 1..=5 {
        server.put(&format!("node-{at}"), node(&format!("10.0.0.{at}")));
    }
    let discovery = start(&server, WatchedKind::Nodes);
    let mut seeds = discovery.seeds.clone();
    until(
        &mut seeds,
        &[
            "10.0.0.1:8002",
            "10.0.0.2:8002",
            "10.0.0.3:8002",
            "10.0.0.4:8002",
            "10.0.0.5:8002",
        ],
    )
    .await;
    wait_for_first_round(&discovery).await;
    let pages: Vec<_> = server
        .state()
        .asked
        .iter()
        .filter(|asked| !asked.is_watch())
        .cloned()
        .collect();
    assert_eq!(pages.len(), 3);
    assert!(
        pages
            .iter()
            .all(|page| page.path == "/api/v1/nodes" && page.parameter("limit") == Some("100"))
    );
    server.delete("node-5");
    until(
        &mut seeds,
        &[
            "10.0.0.1:8002",
            "10.0.0.2:8002",
            "10.0.0.3:8002",
            "10.0.0.4:8002",
        ],
    )
    .await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_zone_comes_from_the_node_label_with_retries() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeApiServer::start().await;
    let kubeconfig = server.kubeconfig();
    let zone = |node| tokio::time::timeout(DEADLINE, super::zone(node, Some(&kubeconfig)));
    server.put(
        "a",
        json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "eu-1a"}}}),
    );
    server.put(
        "b",
        json!({"metadata": {"labels": {"topology.kubernetes.io/region": "eu-1"}}}),
    );
    // Failed requests are retried.
    server.state().list_faults.extend([
        InjectedFault::Status(500),
        InjectedFault::Garbage,
        InjectedFault::Status(403),
    ]);
    assert_eq!(zone("a").await.unwrap().as_deref(), Some("eu-1a"));
    assert_eq!(server.state().asked.len(), 4);
    assert_eq!(zone("b").await.unwrap(), None);
    assert_eq!(server.state().asked.len(), 5);
    server
        .state()
        .list_faults
        .extend(vec![InjectedFault::Status(403); 5]);
    assert_eq!(zone("a").await.unwrap().as_deref(), Some("eu-1a"));
    assert_eq!(server.state().asked.len(), 11);
}

#[tokio::test]
async fn a_node_loses_its_startup_taint_and_no_other() {
    let server = FakeApiServer::start().await;
    let kubeconfig = server.kubeconfig();
    let untaint = |node| {
        tokio::time::timeout(
            DEADLINE,
            super::untaint(node, "example.org/wait", Some(&kubeconfig)),
        )
    };
    let taint = |key: &str, effect: &str| json!({"key": key, "value": "true", "effect": effect});
    let others = json!([
        taint("gpu", "NoSchedule"),
        taint("example.org/waits", "NoSchedule")
    ]);
    let mut taints = others.clone();
    taints.as_array_mut().unwrap().extend([
        taint("example.org/wait", "NoSchedule"),
        taint("example.org/wait", "NoExecute"),
    ]);
    server.put("a", json!({"spec": {"taints": taints}}));
    // First the read is refused, then the patch conflicts with a concurrent change.
    server.state().list_faults.extend([
        InjectedFault::Status(403),
        InjectedFault::None,
        InjectedFault::Status(409),
    ]);
    untaint("a").await.unwrap();
    assert_eq!(server.get("a")["spec"]["taints"], others);
    assert_eq!(server.state().asked.len(), 5);
    // A node without the taint is not patched.
    untaint("a").await.unwrap();
    assert_eq!(server.state().asked.len(), 6);
}

#[tokio::test]
async fn a_taint_that_returns_with_karpenters_registration_is_removed_again() {
    let server = FakeApiServer::start().await;
    let kubeconfig = server.kubeconfig();
    let [ours, theirs] = ["wait", "karpenter.sh/unregistered"].map(|key| json!({"key": key}));
    server.put("a", json!({"spec": {"taints": [ours, theirs]}}));
    let register = async {
        wait_until(|| server.get("a")["spec"]["taints"] == json!([theirs])).await;
        server.put("a", json!({"spec": {"taints": [ours]}}));
    };
    let both = async { tokio::join!(super::untaint("a", "wait", Some(&kubeconfig)), register) };
    tokio::time::timeout(DEADLINE, both).await.unwrap();
    assert_eq!(server.get("a")["spec"]["taints"], json!([]));
}

#[tokio::test]
async fn the_default_namespace_comes_from_the_credentials() {
    let server = FakeApiServer::start().await;
    let discovery = start(
        &server,
        WatchedKind::Service {
            namespace: None,
            service: "darter".to_owned(),
        },
    );
    wait_until(|| !server.state().asked.is_empty()).await;
    assert_eq!(
        server.state().asked[0].path,
        "/apis/discovery.k8s.io/v1/namespaces/of-the-pod/endpointslices"
    );
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_version_relists_once_and_keeps_the_seeds() {
    tokio::spawn(darter_testing::bound_jumps());
    for in_stream in [true, false] {
        let (server, discovery, mut seeds) = watched().await;
        // Record every value of the seeds from here on.
        let mut all = discovery.seeds.clone();
        all.mark_unchanged();
        let record = tokio::spawn(async move {
            let mut values = Vec::new();
            while all.changed().await.is_ok() {
                values.push(all.borrow_and_update().clone());
            }
            values
        });
        server
            .state()
            .watch_faults
            .push_back(InjectedFault::Status(500));
        server.cut();
        wait_until(|| server.state().watches().len() >= 2).await;
        // While no watch is open, an object changes and the history is lost.
        server.put("darter-b", endpoints(&["10.0.0.2"]));
        server.forget(in_stream);
        let took = until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await;
        assert!(took < REACTION_MAX, "{took:?}");
        assert_eq!(server.state().lists(), 2);
        // The watch resumes.
        server.put("darter-c", endpoints(&["10.0.0.3"]));
        assert!(
            until(
                &mut seeds,
                &["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"]
            )
            .await
                < REACTION_MAX
        );
        discovery.shutdown().await;
        drop(seeds);
        let values = tokio::time::timeout(DEADLINE, record)
            .await
            .unwrap()
            .unwrap();
        let kept = "10.0.0.1:9001".parse().unwrap();
        assert!(
            values.iter().all(|seeds| seeds.contains(&kept)),
            "{values:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_watch_resumes() {
    tokio::spawn(darter_testing::bound_jumps());
    let (server, discovery, mut seeds) = watched().await;
    server.put("darter-b", endpoints(&["10.0.0.2"]));
    until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await;
    let started = Instant::now();
    server.cut();
    server.delete("darter-b");
    until(&mut seeds, &["10.0.0.1:9001"]).await;
    assert!(started.elapsed() < REACTION_MAX, "{:?}", started.elapsed());
    let watches = server.state().watches();
    let versions: Vec<_> = watches
        .iter()
        .map(|watch| watch.parameter("resourceVersion").unwrap())
        .collect();
    assert_eq!(versions[..2], ["11", "12"]);
    assert_eq!(server.state().lists(), 1);
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_from_its_bookmark() {
    tokio::spawn(darter_testing::bound_jumps());
    let (server, discovery, mut seeds) = watched().await;
    server.bookmark(100);
    // A later change shows that the bookmark was read.
    server.put("darter-b", endpoints(&["10.0.0.2"]));
    until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await;
    server.bookmark(100);
    wait_until(|| server.state().all_sent()).await;
    // The history ends at the bookmark, so only a client that has seen it can resume without a
    // list.
    server.forget(true);
    server.cut();
    server.put("darter-c", endpoints(&["10.0.0.3"]));
    let took = until(
        &mut seeds,
        &["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"],
    )
    .await;
    assert!(took < REACTION_MAX, "{took:?}");
    assert_eq!(server.state().lists(), 1);
    assert_eq!(
        server.state().watches()[1].parameter("resourceVersion"),
        Some("212")
    );
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_malformed_event_triggers_a_relist() {
    tokio::spawn(darter_testing::bound_jumps());
    let unknown = json!({"type": "SURPRISE", "object": {}}).to_string();
    let unfit =
        json!({"type": "ADDED", "object": {"metadata": {"name": "x"}, "endpoints": 5}}).to_string();
    let error =
        json!({"type": "ERROR", "object": {"kind": "Status", "code": 500, "message": "etcd"}})
            .to_string();
    let endless = "x".repeat(3 << 20);
    for line in ["{\"type\": \"ADD", &unknown, &unfit, &error, &endless] {
        let (server, discovery, mut seeds) = watched().await;
        server.line(line);
        server.put("darter-b", endpoints(&["10.0.0.2"]));
        let took = until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await;
        assert!(took < REACTION_MAX, "{line:.80} {took:?}");
        assert_eq!(server.state().lists(), 2, "{line:.80}");
        discovery.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_server_is_retried() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeApiServer::start().await;
    server.put("darter-a", endpoints(&["10.0.0.1"]));
    server.state().list_faults.extend([
        InjectedFault::Status(500),
        InjectedFault::Garbage,
        InjectedFault::Status(503),
    ]);
    server
        .state()
        .watch_faults
        .extend([InjectedFault::Status(500), InjectedFault::Status(429)]);
    let discovery = start(&server, service());
    let mut seeds = discovery.seeds.clone();
    // The backoff is at most 0.25, 0.5 and 1 s.
    let took = until(&mut seeds, &["10.0.0.1:9001"]).await;
    assert!(took < REACTION_MAX, "{took:?}");
    server.put("darter-b", endpoints(&["10.0.0.2"]));
    until(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9001"]).await;
    assert_eq!(
        server.state().lists(),
        4,
        "what was listed is not listed again"
    );
    discovery.shutdown().await;
}

#[tokio::test]
async fn seeds_outlive_the_server_and_nothing_waits_for_it() {
    let (server, discovery, mut seeds) = watched().await;
    seeds.mark_unchanged();
    server
        .state()
        .watch_faults
        .extend(vec![InjectedFault::Status(500); 3]);
    server.cut();
    wait_until(|| server.state().watches().len() >= 4).await;
    assert!(!seeds.has_changed().unwrap());
    drop(server);
    // The server is gone for good, and shutdown does not wait for it.
    tokio::time::timeout(DEADLINE, discovery.shutdown())
        .await
        .unwrap();
    // A server that never existed delays the first round until its timeout, but no other source.
    let kubeconfig = Some(PathBuf::from("/nowhere/kubeconfig"));
    let gone = SeedSource::Kubernetes(KubernetesQuery {
        what: WatchedKind::Nodes,
        port: 8002,
        kubeconfig,
    });
    let discovery = Discovery::start(
        vec![
            gone,
            SeedSource::Fixed {
                addresses: vec![OTHER.parse().unwrap()],
            },
        ],
        Vec::new(),
    );
    until(&mut discovery.seeds.clone(), &[]).await;
    wait_for_first_round(&discovery).await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_times_out_and_is_retried() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeApiServer::start().await;
    server.put("darter-a", endpoints(&["10.0.0.1"]));
    server.state().list_faults.push_back(InjectedFault::Hangs);
    let discovery = start(&server, service());
    wait_for_first_round(&discovery).await;
    let took = until(&mut discovery.seeds.clone(), &["10.0.0.1:9001"]).await;
    assert!(took < api::RESPONSE_TIMEOUT + REACTION_MAX, "{took:?}");
    discovery.shutdown().await;
}

/// A node at 10.0.0.0 plus `at`. Images are the main contributor to a node's size.
fn node(at: u32, images: usize) -> Value {
    let images = vec![
        json!({"names": [format!("registry.example.org/app@sha256:{at:064}")], "sizeBytes": 1});
        images
    ];
    let ip = std::net::Ipv4Addr::from(0x0a00_0000 + at).to_string();
    json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}], "images": images}})
}

#[tokio::test(start_paused = true)]
async fn a_joined_agent_only_lists_every_half_hour() {
    const NODES: u32 = 500;
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeApiServer::start().await;
    let name = |number: u32| format!("node-{number:03}");
    for number in 1..=NODES {
        server.put(&name(number), node(100 + number, 50));
    }
    let discovery = start(&server, WatchedKind::Nodes);
    let mut seeds = discovery.seeds.clone();
    // A lone agent receives every change.
    wait_until(|| server.state().watching == 1).await;
    let listed = server.state().bytes;
    server.put(&name(1), node(101, 51));
    wait_until(|| server.state().bytes > listed).await;

    let link = crate::Seeds::from(&discovery);
    link.set_joined(true);
    wait_until(|| server.state().watching == 0).await;
    let cost = || {
        let state = server.state();
        (state.asked.len(), state.bytes)
    };
    let before = cost();
    for number in 1..=NODES {
        server.put(&name(number), node(100 + number, 52));
    }
    tokio::time::sleep(Duration::from_secs(29 * 60)).await;
    assert_eq!(cost(), before, "requests and bytes");
    tokio::time::sleep(Duration::from_secs(8 * 60)).await;
    // Three pages of a hundred nodes exceed the limit on seeds.
    let (requests, bytes) = cost();
    assert_eq!(requests - before.0, 3);
    assert!(
        bytes - before.1 < 110 * listed / 100,
        "{} bytes, {listed} at the start",
        bytes - before.1
    );
    assert_eq!(server.state().watching, 0);

    // An agent that is alone again lists immediately.
    server.put(&name(1), node(7, 1));
    link.set_joined(false);
    let moved = |seeds: &BTreeSet<SocketAddr>| seeds.contains(&"10.0.0.7:8002".parse().unwrap());
    let relisted = async {
        wait_until(|| server.state().asked.len() > requests).await;
        // The large pages take many round trips, and each could move the clock.
        darter_testing::frozen(seeds.wait_for(moved)).await.unwrap();
    };
    tokio::time::timeout(REACTION_MAX, relisted).await.unwrap();
    wait_until(|| server.state().watching == 1).await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_joined_agent_lists_once_for_many_viewers() {
    tokio::spawn(darter_testing::bound_jumps());
    let (server, discovery, mut seeds) = watched().await;
    let link = crate::Seeds::from(&discovery);
    link.set_joined(true);
    wait_until(|| server.state().watching == 0).await;
    server.put("darter-a", endpoints(&["10.0.0.2"]));
    tokio::time::advance(Duration::from_secs(10)).await;
    let before = server.state().asked.len();
    tokio::join!(link.refresh(), link.refresh());
    until(&mut seeds, &["10.0.0.2:9001"]).await;
    link.refresh().await;
    assert_eq!(server.state().asked.len(), before + 1);
    discovery.shutdown().await;
}
