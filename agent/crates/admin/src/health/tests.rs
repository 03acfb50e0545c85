//! The text of the report.

use super::example::{GIB, well};
use super::*;
use darter_metrics::{MissLog, RequestedItem};

/// Returns the lines of failed checks.
fn failures(health: &NodeHealth) -> Vec<String> {
    health
        .to_string()
        .lines()
        .filter(|line| line.starts_with("[-]"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_healthy_node_has_a_line_per_check() {
    let expected = "[+]proxy ok: listens on 127.0.0.1:65001\n\
                    [+]secret ok: cluster \"dc1\"\n\
                    [+]members ok: 3 besides this node\n\
                    [+]isolation ok: this node is not cut off from its peers\n\
                    [+]tcp ok: no peer has refused a TCP connection\n\
                    [+]cache ok: 1.2 GiB of 20.0 GiB, 55.0 GiB free on the disk\n\
                    [+]clients ok: docker has used this agent for quay.io\n\
                    [+]requests ok: recent pulls show no problem on this node\n\
                    [+]tunnels ok: no host has sent 10.0 MiB or more through the proxy \
                    without being shared\n\
                    readyz check passed\n";
    assert_eq!(well().to_string(), expected);
}

#[test]
fn failed_checks_include_advice() {
    let cut_off = NodeHealth {
        peers: well().peers.map(|peers| PeerHealth {
            isolated: true,
            ..peers
        }),
        ..well()
    };
    let full = store::CacheHealth {
        fault: Some("free some space".to_owned()),
        ..well().cache
    };
    let tcp_unreachable = vec![SocketAddr::from(([10, 0, 0, 2], 15001))];
    let slow = NodeHealth {
        peers: well().peers.map(|peers| PeerHealth {
            tcp_unreachable,
            ..peers
        }),
        ..well()
    };
    let misses = MissLog::default();
    let name = "registry.example.org/app:1.2".to_owned();
    misses.record_miss(
        &RequestedItem {
            host: "registry.example.org".to_owned(),
            name,
            is_registry_request: true,
            is_unconfigured_host: false,
        },
        MissReason::Uncached,
        "",
    );
    let bypassed = [
        ("registry.example.org", 68 << 20),
        ("quay.example.org", GIB),
        ("auth.example.org", 9),
    ];
    let bypassed = bypassed
        .map(|(host, bytes)| (host.to_owned(), bytes))
        .into();
    for (health, advice) in [
        (cut_off, "15001/tcp and 15001/udp"),
        (
            NodeHealth {
                peers: None,
                ..well()
            },
            "darter secret",
        ),
        (slow, "10.0.0.2:15001 come over QUIC"),
        (
            NodeHealth {
                has_runtime_skipped_agent: true,
                ..well()
            },
            "without this agent",
        ),
        (
            NodeHealth {
                problem_misses: misses.records(),
                ..well()
            },
            "registry.example.org/app:1.2 was not shared: the agent could not download it through \
             the swarm",
        ),
        (
            NodeHealth {
                cache: full,
                ..well()
            },
            "free some space",
        ),
        (
            NodeHealth {
                blind_tunnel_bytes: bypassed,
                ..well()
            },
            "quay.example.org (1.0 GiB), registry.example.org (68.0 MiB) are not shared",
        ),
    ] {
        let failures = failures(&health);
        assert!(
            failures.len() == 1 && failures[0].contains(advice),
            "{advice}: {failures:?}"
        );
    }
}

#[test]
fn a_refusal_at_a_mirror_warns_against_credentials_for_it() {
    let health = NodeHealth {
        registries_with_failed_sign_in: vec!["registry.example.org".to_owned()],
        ..well()
    };
    let message = failures(&health).concat();
    assert!(
        message.contains("Never give CRI-O credentials"),
        "{message}"
    );
    assert!(!message.contains("log in"), "{message}");
}

#[test]
fn a_tunnel_to_an_unnamed_host_is_shown_and_fails_nothing() {
    let health = NodeHealth {
        blind_tunnel_bytes: [("other.example.org".to_owned(), GIB)].into(),
        ..well()
    };
    assert!(failures(&health).is_empty(), "{health}");
    assert!(health.to_string().contains("other.example.org (1.0 GiB)"));
}

#[test]
fn layers_on_another_port_of_an_intercepted_host_fail_unless_its_entry_has_a_port() {
    for (entry, fails) in [("a.example", true), ("a.example:443", false)] {
        let health = NodeHealth {
            hijack_hosts: entry.parse().into_iter().collect(),
            blind_tunnel_bytes: [("a.example:5000".to_owned(), GIB)].into(),
            ..well()
        };
        let advice = "Add \"a.example:5000\" to hijack.hosts";
        assert_eq!(
            failures(&health).concat().contains(advice),
            fails,
            "{health}"
        );
    }
}

#[test]
fn lines_stay_short_in_large_clusters() {
    let addresses_without_member = (1..=200)
        .map(|last| SocketAddr::from(([10, 0, 0, last], 8002)))
        .collect();
    let health = NodeHealth {
        peers: well().peers.map(|peers| PeerHealth {
            addresses_without_member,
            ..peers
        }),
        ..well()
    };
    assert!(
        health.to_string().contains("10.0.0.8:8002 and 192 more\n"),
        "{health}"
    );
}
