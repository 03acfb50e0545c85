//! The keys of dfdaemon v1, and by them whose file it is: one of somebody else would have all its keys left out, and what
//! remains keeps everything out of the swarm.

use super::{Node, Problem};
use crate::defaults;
use crate::problems::Place;

/// Keys that have a counterpart.
const TAKEN: [&str; 12] = [
    "registry_mirror",
    "proxies",
    "hijack_https",
    "port",
    "hostIp",
    "peerPort",
    "localIP",
    "certpem",
    "keypem",
    "dfget_flags",
    "ratelimit",
    "urlfilter",
];

/// What v1 did with every certificate error and this agent never does.
pub(super) const INSECURE: &str = "left out: certificates are always checked. Give a private CA as certs, or plain HTTP as \
                        registries.HOST.insecure_http";

/// What is said of keys, and of flags in `dfget_flags`, that have no counterpart. Others are unknown.
const LEFT_OUT: [(&[&str], &str); 18] = [
    (
        &["supernodes", "--node"],
        "left out: there is no supernode; members find each other",
    ),
    (
        &["localrepo", "workHome", "--home"],
        "left out: cache.dir is /var/lib/darter unless it is set, and v1's files are of no use",
    ),
    (&["dfpath"], "left out: no other program is run"),
    (
        &["maxprocs"],
        "left out: half as many threads as there are cores, at most eight, do what does not block",
    ),
    (
        &["verbose", "--verbose"],
        "left out: DARTER_LOG=debug in the agent's environment does that",
    ),
    (
        &["logConfig"],
        "left out: logs go to stderr, for systemd or the container runtime",
    ),
    (&["streamMode"], "left out: blobs are always streamed"),
    (
        &["--alivetime"],
        "left out: serving peers is the agent's work for as long as it runs",
    ),
    (&["--minrate"], "left out: timeouts do not depend on a rate"),
    (
        &["timeout", "--timeout"],
        "left out: what stands still is noticed, however long a blob takes",
    ),
    (
        &["--identifier", "--md5"],
        "left out: blobs are known by their digest",
    ),
    (
        &["callsystem", "--callsystem"],
        "left out: metrics name no caller",
    ),
    (
        &["--pattern"],
        "left out: the swarm is asked first, the registry where it does not help",
    ),
    (
        &["--clientqueue"],
        "left out: pieces are written as they come",
    ),
    (
        &["--cacerts"],
        "left out: name the registry in registries, with ca_file",
    ),
    (&["--insecure"], INSECURE),
    (
        &["notbs", "--notbs"],
        "left out: where the swarm does not help the registry is asked, always",
    ),
    (&["--header"], "left out: clients send their own headers"),
];

/// What is said of a key that nobody knows.
pub(super) const UNKNOWN: &str = "left out: not a key of dfdaemon v1 that is known here";

/// Keys of v2's clients, the one in Go and the one in Rust, that neither v1 nor this agent has.
const V2: [&str; 13] = [
    "scheduler",
    "server",
    "manager",
    "seedPeer",
    "dynconfig",
    "download",
    "upload",
    "storage",
    "host",
    "aliveTime",
    "gcInterval",
    "dataDir",
    "objectStorage",
];

/// What is said of a key or a flag that has no counterpart.
pub(super) fn left_out(name: &str) -> Option<&'static str> {
    LEFT_OUT
        .iter()
        .find(|(names, _)| names.contains(&name))
        .map(|(_, why)| *why)
}

/// What to do with a file that is not one of v1; `None` if it is one.
pub(super) fn foreign(map: &Node) -> Option<Problem> {
    let keys: Vec<&str> = map
        .entries()
        .iter()
        .map(|entry| entry.key.as_str())
        .collect();
    if keys.is_empty() {
        return Some(Problem::new(
            Place::Whole,
            "",
            "the file is empty: there is nothing to import",
        ));
    }
    // v2 has these too.
    let both = |key: &&str| matches!(*key, "workHome" | "verbose");
    let v1 = |key: &&str| TAKEN.contains(key) || left_out(key).is_some();
    if keys.iter().all(both) || keys.iter().any(|key| v1(key) && !both(key)) {
        return None;
    }
    let v2 = |key: &str| {
        V2.contains(&key) || (key == "proxy" && map.at("proxy.registryMirror").is_some())
    };
    if let Some(entry) = map.entries().iter().find(|entry| v2(&entry.key)) {
        let message = "this is a file of Dragonfly v2, and only v1's dfdaemon.yml can be imported. Begin with what darter \
                       config default prints: v2's proxy.registryMirror is registry_mirror there, its proxy.rules or \
                       proxy.proxies are rules; scheduler and manager have no counterpart";
        return Some(Problem::new(
            entry.place.clone(),
            entry.key.as_str(),
            message,
        ));
    }
    let ours = defaults::top();
    let message = if keys.iter().all(|key| ours.contains(key)) {
        "this is a configuration of darter already: darter config check says whether it is a good one"
    } else {
        "this is no dfdaemon.yml of Dragonfly v1: none of its keys is here"
    };
    Some(Problem::new(Place::Whole, "", message))
}
