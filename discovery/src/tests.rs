//! End-to-end tests of discovery, with names that resolve without a network.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::testing::{DEADLINE, seeds, wait_for_first_round, wait_for_seeds};

fn fixed(addresses: &[&str]) -> SeedSource {
    SeedSource::Fixed {
        addresses: addresses
            .iter()
            .map(|address| address.parse().unwrap())
            .collect(),
    }
}

/// An own loopback address that no test uses. It makes other loopback addresses count.
fn local() -> Vec<SocketAddr> {
    vec!["127.0.0.1:9".parse().unwrap()]
}

#[tokio::test]
async fn without_sources_the_first_round_is_over_at_once() {
    let discovery = Discovery::start(Vec::new(), Vec::new());
    assert!(*discovery.first_round.borrow());
    wait_for_first_round(&discovery).await;
    assert!(discovery.seeds.borrow().is_empty());
    discovery.shutdown().await;
}

#[tokio::test]
async fn literals_are_seeds_except_own_addresses() {
    let sources = vec![
        fixed(&["10.0.0.1:8002", "10.0.0.2:8002"]),
        fixed(&["[fd00::3]:8002"]),
        fixed(&[]),
    ];
    let discovery = Discovery::start(sources, vec!["10.0.0.1:8002".parse().unwrap()]);
    wait_for_first_round(&discovery).await;
    assert_eq!(
        *discovery.seeds.borrow(),
        seeds(&["10.0.0.2:8002", "[fd00::3]:8002"])
    );
    discovery.shutdown().await;
}

#[tokio::test]
async fn an_agent_that_listens_everywhere_is_not_its_own_seed() {
    // Loopback is the only address that every host has. The second entry makes it count.
    let own = vec![
        "0.0.0.0:8002".parse().unwrap(),
        "127.0.0.1:9".parse().unwrap(),
    ];
    let said = fixed(&["127.0.0.1:8002", "127.0.0.1:8003", "192.0.2.1:8002"]);
    let discovery = Discovery::start(vec![said], own);
    wait_for_first_round(&discovery).await;
    assert_eq!(
        *discovery.seeds.borrow(),
        seeds(&["127.0.0.1:8003", "192.0.2.1:8002"])
    );
    discovery.shutdown().await;
}

#[tokio::test]
async fn names_are_looked_up() {
    let discovery = Discovery::start(vec![fixed(&["localhost:8002", "10.0.0.2:8002"])], local());
    let mut updates = discovery.seeds.clone();
    let local = |set: &BTreeSet<SocketAddr>| {
        set.iter()
            .any(|seed| seed.ip().is_loopback() && seed.port() == 8002)
    };
    let found = tokio::time::timeout(DEADLINE, updates.wait_for(local))
        .await
        .unwrap()
        .unwrap()
        .clone();
    assert!(found.contains(&"10.0.0.2:8002".parse().unwrap()));
    wait_for_first_round(&discovery).await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_unresolvable_name_does_not_block_discovery() {
    tokio::spawn(darter_testing::bound_jumps());
    if !darter_testing::is_confined() {
        return;
    }
    let started = Instant::now();
    let discovery = Discovery::start(
        vec![fixed(&["10.0.0.2:8002", "nowhere.invalid:8002"])],
        Vec::new(),
    );
    let mut updates = discovery.seeds.clone();
    tokio::time::timeout(DEADLINE, updates.wait_for(|set| !set.is_empty()))
        .await
        .unwrap()
        .unwrap();
    assert!(!*discovery.first_round.borrow());
    wait_for_first_round(&discovery).await;
    assert!(started.elapsed() >= FIRST_ROUND_TIMEOUT);
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn remembered_members_are_seeds_but_do_not_count_as_found() {
    tokio::spawn(darter_testing::bound_jumps());
    let remembered = SeedSource::Remembered {
        addresses: vec!["10.0.0.2:8002".parse().unwrap()],
    };
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("peers");
    let sources = vec![
        SeedSource::File { path: path.clone() },
        remembered,
        fixed(&["10.0.0.1:8002"]),
    ];
    let discovery = Discovery::start(sources, vec!["10.0.0.1:8002".parse().unwrap()]);
    let mut link = Seeds::from(&discovery);
    wait_for_first_round(&discovery).await;
    assert_eq!(link.take(), seeds(&["10.0.0.2:8002"]));
    // The list names this node, which may be the first. The file names none.
    assert_eq!(
        (link.found(), link.silent()),
        (0, vec![format!("the file {}", path.display())])
    );
    // Once a source finds it too, it counts, and subscribers are notified although the set is
    // unchanged.
    std::fs::write(&path, "10.0.0.2:8002").unwrap();
    assert!(
        tokio::time::timeout(DEADLINE, link.changed())
            .await
            .unwrap()
    );
    assert_eq!(
        (link.take(), link.found(), link.silent()),
        (seeds(&["10.0.0.2:8002"]), 1, Vec::new())
    );
    discovery.shutdown().await;
}

#[test]
fn a_source_describes_its_query() {
    let dns = |servers: &[&str]| {
        let servers = servers
            .iter()
            .map(|server| server.parse().unwrap())
            .collect();
        SeedSource::Dns(dns::DnsQuery {
            name: "darter.kube-system.svc.cluster.local".to_owned(),
            port: 8002,
            servers,
        })
    };
    let name = "the name darter.kube-system.svc.cluster.local (resolved by";
    assert_eq!(
        dns(&["10.96.0.10:53"]).describe(),
        format!("{name} the resolver 10.96.0.10:53)")
    );
    assert!(
        dns(&[])
            .describe()
            .starts_with(&format!("{name} this host's resolver")),
        "{}",
        dns(&[]).describe()
    );
    let what = kubernetes::WatchedKind::Service {
        namespace: Some("a".to_owned()),
        service: "b".to_owned(),
    };
    let kubernetes = SeedSource::Kubernetes(kubernetes::KubernetesQuery {
        what,
        port: 1,
        kubeconfig: None,
    });
    assert_eq!(
        kubernetes.describe(),
        "the endpoints of the Kubernetes service a/b"
    );
    let many = ["a:1", "b:1", "c:1", "d:1", "e:1"];
    assert_eq!(fixed(&many).describe(), "the list a:1, b:1, c:1, d:1, ...");
}

#[tokio::test]
async fn shutdown_ends_the_tasks() {
    let discovery = Discovery::start(vec![fixed(&["localhost:8002"])], local());
    let mut updates = discovery.seeds.clone();
    tokio::time::timeout(DEADLINE, discovery.shutdown())
        .await
        .unwrap();
    // The sender was dropped with its task.
    let ended = async { while updates.changed().await.is_ok() {} };
    tokio::time::timeout(DEADLINE, ended).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_file_is_read_again_when_it_changes_and_may_be_missing() {
    tokio::spawn(darter_testing::bound_jumps());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("peers");
    let sources = vec![
        SeedSource::File { path: path.clone() },
        fixed(&["10.0.0.9:8002"]),
    ];
    let discovery = Discovery::start(sources, Vec::new());
    let mut seeds = discovery.seeds.clone();
    // A missing file is a result, so the first round does not wait.
    let started = Instant::now();
    wait_for_first_round(&discovery).await;
    assert!(started.elapsed() < FIRST_ROUND_TIMEOUT);
    let limit = Duration::from_secs(2);
    std::fs::write(&path, "10.0.0.1:8002\n# 10.0.0.2:8002\nnonsense\n").unwrap();
    assert!(wait_for_seeds(&mut seeds, &["10.0.0.1:8002", "10.0.0.9:8002"]).await < limit);
    // Same length, and possibly within the same tick of the file system's clock.
    std::fs::write(&path, "10.0.0.3:8002\n# 10.0.0.2:8002\nnonsense\n").unwrap();
    assert!(wait_for_seeds(&mut seeds, &["10.0.0.3:8002", "10.0.0.9:8002"]).await < limit);
    // Replace the file by renaming, as a mounted ConfigMap does.
    std::fs::write(dir.path().join("new"), "[fd00::1]:8002").unwrap();
    std::fs::rename(dir.path().join("new"), &path).unwrap();
    assert!(wait_for_seeds(&mut seeds, &["[fd00::1]:8002", "10.0.0.9:8002"]).await < limit);
    std::fs::remove_file(&path).unwrap();
    assert!(wait_for_seeds(&mut seeds, &["10.0.0.9:8002"]).await < limit);
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn names_in_a_file_are_looked_up() {
    tokio::spawn(darter_testing::bound_jumps());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("peers");
    std::fs::write(&path, "localhost:8002\n10.0.0.1:8002\n").unwrap();
    let discovery = Discovery::start(vec![SeedSource::File { path }], local());
    let mut updates = discovery.seeds.clone();
    let both = |set: &BTreeSet<SocketAddr>| {
        set.iter().any(|seed| seed.ip().is_loopback())
            && set.contains(&"10.0.0.1:8002".parse().unwrap())
    };
    tokio::time::timeout(DEADLINE, updates.wait_for(both))
        .await
        .unwrap()
        .unwrap();
    wait_for_first_round(&discovery).await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_is_useful_while_every_source_is_down() {
    tokio::spawn(darter_testing::bound_jumps());
    if !darter_testing::is_confined() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let nowhere = dir.path().join("nowhere");
    // A closed port.
    let closed = std::net::UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let what = kubernetes::WatchedKind::Nodes;
    let sources = vec![
        SeedSource::File {
            path: nowhere.clone(),
        },
        SeedSource::Dns(dns::DnsQuery {
            name: "a.b".to_owned(),
            port: 8002,
            servers: vec![closed],
        }),
        SeedSource::Kubernetes(kubernetes::KubernetesQuery {
            what,
            port: 8002,
            kubeconfig: Some(nowhere),
        }),
        fixed(&["nowhere.invalid:8002"]),
    ];
    let started = Instant::now();
    let discovery = Discovery::start(sources, Vec::new());
    wait_for_first_round(&discovery).await;
    // The timeout, plus a margin for a busy machine.
    assert!(
        started.elapsed() < FIRST_ROUND_TIMEOUT + Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );
    assert!(discovery.seeds.borrow().is_empty());
    tokio::time::timeout(Duration::from_secs(2), discovery.shutdown())
        .await
        .unwrap();
}
