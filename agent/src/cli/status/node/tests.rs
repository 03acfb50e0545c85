//! The text and the JSON of `darter status`.

use super::*;
use crate::cli::snapshot;
use darter_admin::example_report;

const MIB: u64 = 1 << 20;

/// Returns a node that has pulled an image of two layers.
fn node() -> NodeState {
    let layer = |task, mib: u64, ms| {
        json!({
            "task": task, "what": "team/app", "name": "registry.example.org/team/app:1.2",
            "ended_unix_ms": 1_799_054_102_000_u64, "ms": ms,
            "bytes": mib * MIB, "from_peers": mib * MIB, "waited_ms": {"peers": ms},
        })
    };
    NodeState {
        health: example_report(false, 0),
        traffic: json!({"registry_bytes": 300 * MIB, "peers": {"10.0.0.2:15001": 900 * MIB}}),
        pulls: json!([layer("sha256:01", 90, 900), layer("sha256:02", 30, 400)]),
        ..NodeState::default()
    }
}

#[test]
fn a_healthy_status_is_a_few_lines() {
    let text = node().text("node-1", false);
    snapshot::assert_matches("status", &text);
    assert!(node().text("node-1", true).contains("[+]isolation ok"));
}

#[test]
fn a_large_download_through_a_tunnel_is_shown() {
    let mut node = node();
    node.health = example_report(false, 50 * MIB);
    let text = node.text("node-1", false);
    assert!(text.contains("(50.0 MiB) are not shared"), "{text}");
}

#[test]
fn a_failed_check_comes_first() {
    let mut node = node();
    node.health = example_report(true, 0);
    node.pulls = json!([{
        "what": "team/app", "name": "registry.example.org/team/app:1.3",
        "ended_unix_ms": 1_799_054_441_000_u64, "ms": 14_200,
        "bytes": 120 * MIB, "from_source": 120 * MIB, "waited_ms": {"upstream": 14_200},
        "reason": "no member answers this node",
    }]);
    snapshot::assert_matches("status-fault", &node.text("node-1", false));
}

#[test]
fn bypassed_bytes_do_not_count_as_saved() {
    let node = NodeState {
        traffic: json!({
            "registry_bytes": 0, "passed_bytes": 54 * MIB, "peers": {"10.0.0.1:15001": MIB / 2}
        }),
        misses: json!([{
            "host": "r.example", "passed": true, "requests": 2, "bytes": 54 * MIB,
            "last": "2026-12-21T12:00:00Z",
            "names": ["r.example/a:1", "r.example/b:1"], "says": "the agent could not download it \
                through the swarm",
        }]),
        ..NodeState::default()
    };
    let text = node.text("a", false);
    for expected in [
        "\n1 % saved: 512.0 KiB came from peers",
        "Another 54.0 MiB bypassed darter.",
        "r.example/b:1 and others of r.example: 54.0 MiB bypassed darter, because the agent could \
         not download it through the swarm (2 requests)",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn the_latest_error_is_not_attributed_to_other_images() {
    let miss = MissView {
        host: "r.example".to_owned(),
        names: ["r.example/a:1", "r.example/b:1"].map(str::to_owned).into(),
        message: "r.example cannot be reached".to_owned(),
        requests: 2,
        ..MissView::default()
    };
    assert_eq!(
        miss_line(&miss),
        "r.example/b:1 and others of r.example failed (2 requests). The latest error: r.example \
         cannot be reached"
    );
}

#[test]
fn bytes_from_other_zones_get_a_line() {
    let mut node = node();
    node.traffic["cross_zone_bytes"] = json!(40 * MIB);
    let text = node.text("a", false);
    let expected = "\n40.0 MiB came from peers in other zones.\n";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn json_has_every_check_with_all_its_lines() {
    let node = NodeState {
        health: "[+]proxy ok: listens\n[-]secret none: this node\n    only caches\nreadyz\n"
            .to_owned(),
        traffic: json!({
            "registry_bytes": 10, "passed_bytes": 5,
            "peers": {"10.0.0.1:15001": 20, "10.0.0.2:15001": 1}
        }),
        pulls: json!([]),
        misses: json!([]),
        outages: OutagesView::default(),
    };
    let expected = json!({
        "checks": [
            {"name": "proxy", "well": true, "says": "listens"},
            {"name": "secret", "well": false, "says": "none: this node\nonly caches"},
        ],
        "from_members": 21,
        "from_registries": 10,
        "past_swarm": 5,
        "pulls": [],
        "missed": [],
        "sources_down": [],
        "stand_ins": [],
    });
    assert_eq!(node.json(), expected);
}

#[test]
fn names_and_errors_cannot_control_the_terminal_or_forge_a_line() {
    let node = NodeState {
        health: "[+]cache \u{9b}1m\n".to_owned(),
        pulls: json!([{"what": "a\u{9b}2Jb\u{202e}c\n[-]cache x", "error": "\u{1b}]0;x\u{7}"}]),
        ..NodeState::default()
    };
    let text = node.text("a", false);
    let is_hidden = |c: char| c != '\n' && c.is_control() || c == '\u{202e}';
    assert!(!text.contains(is_hidden), "{text:?}");
    assert!(!text.contains("\n[-]"), "{text:?}");
}
