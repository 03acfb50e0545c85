//! The health of an invented node, for tests.

use darter_common::runtime::Runtime;
use darter_metrics::RuntimeRequest;

use super::*;

pub(super) const GIB: u64 = 1 << 30;

pub(super) fn well() -> NodeHealth {
    let peers = PeerHealth {
        peer_count: 3,
        alone: None,
        receives_foreign_gossip: false,
        addresses_without_member: Vec::new(),
        isolated: false,
        port: 15001,
        tcp_unreachable: Vec::new(),
    };
    NodeHealth {
        ready: true,
        degradations: Vec::new(),
        images_problem: None,
        hold_problem: None,
        credential_provider_problem: None,
        proxy_address: SocketAddr::from(([127, 0, 0, 1], 65001)),
        draining_transfer_count: None,
        cluster: "dc1".to_owned(),
        peers: Some(peers),
        certificate_check: None,
        cache: store::CacheHealth {
            fault: None,
            slow_disk_dropped_blob_count: 0,
            used_bytes: GIB * 5 / 4,
            max_bytes: 20 * GIB,
            free_bytes: Some(55 * GIB),
        },
        blind_tunnel_bytes: [("auth.example.org".to_owned(), 4096)].into(),
        trusted_registries: ["registry.example.org", "quay.example.org"]
            .map(|host| HostPort {
                host: host.to_owned(),
                port: None,
            })
            .into(),
        hijack_hosts: Vec::new(),
        registries_with_failed_sign_in: Vec::new(),
        mirrors_with_credentials: Vec::new(),
        runtime_summary: Some("docker has used this agent for quay.io".to_owned()),
        is_runtime_configured: true,
        has_runtime_skipped_agent: false,
        registry_demanding_credentials: None,
        runtime_problems: None,
        problem_misses: Vec::new(),
    }
}

/// Returns the report of the node that the manual shows.
#[must_use]
pub fn example_report(isolated: bool, tunnelled_bytes: u64) -> String {
    let request = RuntimeRequest {
        runtime: Runtime::Containerd,
        registry: "registry.example.org".to_owned(),
        at_ms: 1_799_054_102_000,
    };
    let health = NodeHealth {
        peers: well().peers.map(|peers| PeerHealth {
            peer_count: 2,
            isolated,
            ..peers
        }),
        blind_tunnel_bytes: [("files.example.org".to_owned(), tunnelled_bytes)].into(),
        runtime_summary: runtime::describe_last_use(&[request]),
        ..well()
    };
    health.to_string()
}
