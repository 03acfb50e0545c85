//! The text of `darter why` for each kind of answer.

use serde_json::json;

use super::*;
use crate::cli::snapshot;

const IMAGE: &str = "registry.example.org/team/app:1.2";
const MIB: u64 = 1 << 20;

fn why(what: &str, view: Value) -> String {
    format_report(
        what,
        &parse_name(what).unwrap(),
        &parse(&view).unwrap(),
        false,
    )
}

fn first_line(what: &str, view: Value) -> String {
    why(what, view).lines().next().unwrap().to_owned()
}

/// Returns a pull of 120 MiB.
fn pull(ended: &str, ms: u64, mib_from_peers: u64, waited_ms: Value) -> Value {
    json!({
        "name": IMAGE, "upstream": "the registry", "ended": format!("2027-01-04T{ended}Z"),
        "ms": ms, "bytes": 120 * MIB, "waited_ms": waited_ms,
        "from_peers": mib_from_peers * MIB, "from_source": (120 - mib_from_peers) * MIB,
    })
}

fn miss(last: &str, says: &str) -> Value {
    json!({"says": says, "requests": 2, "last": format!("2027-01-04T{last}Z")})
}

#[test]
fn the_first_line_sums_up_all_nodes_and_names_the_wait_of_the_slowest() {
    let waits = json!({"upstream": 19_000, "other_downloads": 8000, "home": 50});
    let view = json!({"nodes": [
        {"name": "node-1", "pulls": [pull("09:15:02", 900, 120, json!({"peers": 900}))]},
        {"name": "node-2", "pulls": [pull("09:12:40", 27_300, 50, waits)]},
        {"name": "node-3", "pulls": [
            pull("09:12:40", 26_800, 70, json!({"upstream": 14_000, "other_downloads": 12_500}))
        ]},
    ]});
    snapshot::assert_matches("why", &why("team/app", view));
}

#[test]
fn the_first_line_is_about_the_latest_rollout() {
    let other_tag = IMAGE.replace("1.2", "1.1");
    for (name, ended) in [(IMAGE, "08:00:00"), (&other_tag, "09:14:00")] {
        let mut earlier = pull(ended, 60_000, 0, json!({"upstream": 60_000}));
        earlier["name"] = name.into();
        let mut bypass = miss(
            "08:00:00",
            "the agent could not download it through the swarm",
        );
        bypass["passed"] = true.into();
        bypass["bytes"] = (500 * MIB).into();
        let view = json!({"nodes": [
            {"name": "node-1", "pulls": [earlier], "misses": [bypass]},
            {"name": "node-2", "pulls": [pull("09:15:02", 900, 120, json!({}))]},
        ]});
        let text = why("team/app", view);
        let answer = format!("{IMAGE}: node-2 pulled 120.0 MiB in 0.9 s, all from peers.\n");
        assert!(text.starts_with(&answer), "{text}");
        assert!(text.contains(ended) && !text.contains("too slow"), "{text}");
    }
}

#[test]
fn a_failure_is_the_answer_until_a_later_pull() {
    let says = "the registry answered 401 Unauthorized. Check the image's name, and the pod's pull \
                secret or the client's login";
    let failed = json!({"name": "node-2", "misses": [miss("09:20:11", says)]});
    let view = json!({"nodes": [{"name": "node-1"}, failed]});
    snapshot::assert_matches("why-failed", &why(IMAGE, view));
    for (ended, answer) in [
        ("09:00:00", " failed on node-2"),
        ("09:30:00", ": node-1 pulled"),
    ] {
        let pulled = json!({"name": "node-1", "pulls": [pull(ended, 900, 120, json!({}))]});
        let text = why(IMAGE, json!({"nodes": [pulled, failed]}));
        assert!(text.starts_with(&format!("{IMAGE}{answer}")), "{text}");
        assert!(text.contains(says), "{text}");
    }
}

#[test]
fn a_failure_belongs_to_its_own_tag() {
    let typo = IMAGE.replace("1.2", "typo");
    for (name, is_in_first_line) in [(IMAGE, true), (&typo, false)] {
        let mut failed = miss("09:14:50", "the registry answered 429");
        failed["name"] = name.into();
        let pulls = [pull("09:15:02", 200, 0, json!({"peers": 200}))];
        let view = json!({"nodes": [{"name": "a", "pulls": pulls, "misses": [failed]}]});
        let text = why("team/app", view);
        let (first_line, rest) = text.split_once('\n').unwrap();
        assert_eq!(first_line.contains("429"), is_in_first_line, "{text}");
        assert!(!first_line.contains("waited"), "{text}");
        assert!(rest.starts_with(&format!("{name} failed on a")), "{text}");
    }
}

#[test]
fn a_pull_that_was_not_shared_has_its_reason_and_the_failed_check() {
    let mut alone = pull("09:20:41", 14_200, 0, json!({"upstream": 14_200}));
    alone["reason"] = "no member answers this node".into();
    let check = json!({
        "name": "isolation",
        "says": "no member answers this node at port 15001: open 15001/tcp and 15001/udp between \
                 the nodes. The node is using only the registry, and will retry the members later",
    });
    let view = json!({
        "nodes": [{"name": "node-1", "pulls": [alone], "problems": [check]}],
        "silent": ["node-2", "node-3"],
    });
    snapshot::assert_matches("why-not-shared", &why(IMAGE, view));
}

#[test]
fn a_bypass_is_the_answer_only_if_it_is_larger_than_the_pulls() {
    for (mib, answer) in [(9, "node-1 pulled"), (500, "500.0 MiB bypassed darter")] {
        let mut bypass = miss("09:30:00", "it is small");
        bypass["passed"] = true.into();
        bypass["bytes"] = (mib * MIB).into();
        let pulls = [pull("09:00:00", 900, 120, json!({}))];
        let view = json!({"nodes": [{"name": "node-1", "pulls": pulls, "misses": [bypass]}]});
        let line = first_line(IMAGE, view);
        assert!(line.contains(answer), "{line}");
    }
}

#[test]
fn the_set_up_is_blamed_only_if_nothing_else_explains_the_lack_of_pulls() {
    let challenge = json!({"host": "registry.example.org", "last": "2027-01-04T09:00:00Z"});
    let check = json!({"name": "runtime", "says": "NO_PROXY covers the registry"});
    for (node, expected, blames_set_up) in [
        (json!({}), "No node has pulled", true),
        (
            json!({"name": "a", "tunnelled_hosts": ["r.example"]}),
            "recently. Traffic from r.example has bypassed darter on a,",
            false,
        ),
        (
            json!({"challenges": [challenge]}),
            "demanded credentials",
            false,
        ),
        (
            json!({"cached_bytes": MIB}),
            "1.0 MiB of it are in the cache",
            false,
        ),
        (json!({"problems": [check]}), "NO_PROXY", false),
    ] {
        let text = why(IMAGE, json!({"nodes": [node]}));
        assert!(text.contains(expected), "{text}");
        assert_eq!(
            text.contains("does not use darter"),
            blames_set_up,
            "{text}"
        );
    }
    let text = why("app:1", json!({"nodes": [{}]}));
    assert!(!text.contains("docker.io"), "{text}");
    let text = why("sha256:0123456789ab", json!({"nodes": [{}]}));
    assert!(text.contains("Give the image or URL"), "{text}");
}

#[test]
fn the_answer_does_not_speak_for_nodes_that_have_not_answered() {
    let text = why(IMAGE, json!({"nodes": [{}], "silent": ["dead"]}));
    for expected in ["No node that answered", "an answer: dead"] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_members_reply_cannot_control_the_terminal_or_overflow_a_sum() {
    let bad = "\u{1b}[2J\n[-]x";
    let pull = json!({
        "name": bad, "upstream": bad, "ended": bad, "reason": bad, "error": bad, "ms": u64::MAX,
        "bytes": u64::MAX, "from_peers": u64::MAX, "from_source": u64::MAX,
        "waited_ms": {"upstream": u64::MAX, "of_a_later_release": u64::MAX},
    });
    let node = json!({"name": bad, "pulls": [pull], "misses": [miss(bad, bad)]});
    let text = why(IMAGE, json!({"nodes": [node, node], "silent": [bad]}));
    assert!(
        !text.contains('\u{1b}') && !text.contains("\n[-]"),
        "{text:?}"
    );
}

#[test]
fn a_name_is_queried_as_agents_record_it_and_without_secrets() {
    for (name, recorded) in [
        ("host:5000/t/app:1", "host:5000/t/app:1"),
        ("https://bob:s3cret@h/f", "https://h/f"),
        ("https://h/a b.zip#a:b@s3cret", "https://h/a%20b.zip"),
        ("https://h/f?t=10:30&s3cret=a@b", "https://h/f?[redacted]"),
        ("https://h/t/s3cret/a.tgz", "https://h/...1003/a.tgz"),
        ("s3://bucket/10:30/a@b", "s3://bucket/10:30/a@b"),
        ("hf://org/model@main", "hf://org/model@main"),
        ("h/a/b@sha256:0123456789ab", "h/a/b@sha256:0123456789ab"),
        ("bob:s3cret@h/f", "h/f"),
    ] {
        assert_eq!(super::as_recorded(name).unwrap(), recorded);
    }
    for name in [
        "http://bob:s3cret/x@h/f",
        "http://bob:s3cret#x@h/f",
        "https://bob:p@s3cret/x@h.example/f",
        "s3://key:s3cret/x@bucket/k",
    ] {
        let error = super::as_recorded(name).unwrap_err().to_string();
        assert!(!error.contains("s3cret"), "{error}");
    }
}
