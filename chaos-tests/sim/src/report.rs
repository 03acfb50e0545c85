//! The results of a run.

use std::collections::{BTreeMap, BTreeSet};

use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

use super::agenda::{Nanos, SECOND, nanos};
use super::links::takes;
use super::scenario::Scenario;
use super::world::SimWorld;

/// The counters of a run.
#[derive(Clone, Debug, Default)]
pub struct SimCounters {
    /// Blob bytes sent by the registry.
    pub registry_bytes: u64,
    /// How often each piece of each layer was read from the registry.
    pub registry_reads: BTreeMap<(u16, u32), u32>,
    /// Blob bytes sent by each initial holder.
    pub held_bytes: Vec<u64>,
    /// Blob bytes that have entered each zone, from the registry or from other zones.
    pub zone_bytes: Vec<u64>,
    /// Requests to the registry.
    pub registry_requests: u64,
    /// Requests that the registry refused.
    pub registry_refusals: u64,
    /// The pulls that have given up, by node.
    pub given_up: BTreeSet<(u32, TaskId)>,
    /// Piece bytes received from peers.
    pub peer_bytes: u64,
    /// Pieces received from peers.
    pub peer_pieces: u64,
    /// Useless bytes between peers: aborted, duplicate or wrong.
    pub wasted_bytes: u64,
    /// Bytes other than pieces, including packet headers.
    pub control_bytes: u64,
    /// Calls to homes.
    pub calls: u64,
    /// Turns requested from peers.
    pub asked: u64,
    /// Turns that were offered and declined.
    pub declined: u64,
    /// Piece announcements, counted per neighbour.
    pub news: u64,
    /// Piece requests that got a "busy" response.
    pub busy: u64,
    /// Fallbacks to the registry.
    pub fallbacks: u64,
    /// Messages between nodes, with the announcements.
    pub messages: u64,
    /// Packets that are only a sign of life.
    pub keepalives: u64,
    /// All packets between nodes.
    pub packets: u64,
    /// Dead connections, counted at each end.
    pub disconnections: u64,
    /// Events handled.
    pub events: u64,
}

/// The result of a run. Times are virtual seconds since the earliest possible client start. They
/// leave out a slow host and its head start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SimReport {
    /// The scenario of the run.
    pub scenario: Scenario,
    /// Clients that finished.
    pub done: u32,
    /// Clients that did not finish although their node is alive.
    pub unfinished: u32,
    /// The minimum time for the last client under any scheme, given the registry's uplink, the last
    /// starter's downlink and all uplinks together.
    pub bound_s: f64,
    /// The last finishing time.
    pub last_s: f64,
    /// The time that the slow host's client has taken.
    pub slow_host_s: Option<f64>,
    /// The last finishing time, divided by the bound.
    pub last: f64,
    /// The 99th percentile of finishing times, divided by the bound.
    pub p99: f64,
    /// The median finishing time, divided by the bound.
    pub p50: f64,
    /// The median wait for the first piece of the first layer.
    pub first_byte_p50_s: f64,
    /// The longest wait for the first piece of the first layer.
    pub first_byte_max_s: f64,
    /// The median of each client's longest wait for its next piece.
    pub stall_p50_s: f64,
    /// The 99th percentile of the same.
    pub stall_p99_s: f64,
    /// The maximum of the same.
    pub stall_max_s: f64,
    /// The median of each node's peak bytes behind missing pieces, in copies of the image. These
    /// are delivered and hashed in one burst when the gap closes.
    pub behind_gaps_p50: f64,
    /// Blob bytes sent by the registry, in copies of the image.
    pub egress: f64,
    /// Bytes sent by the busiest initial holder, in copies of the image.
    pub holder: f64,
    /// Bytes sent by all initial holders together, in copies of the image.
    pub holders: f64,
    /// The most bytes that have entered one zone, in copies of the image.
    #[serde(default)]
    pub zone_copies: f64,
    /// Requests to the registry.
    pub registry_requests: u64,
    /// Requests that the registry refused.
    pub registry_refusals: u64,
    /// Pulls that an agent would have given up, leaving their clients to the registry.
    #[serde(default)]
    pub given_up: usize,
    /// Control bytes divided by piece bytes.
    pub control: f64,
    /// Bytes of calls and replies in the busiest second of the busiest home.
    pub home_bytes_per_s: u64,
    /// Useless bytes divided by the bytes of all nodes' images.
    pub wasted: f64,
    /// Fallbacks to the registry.
    pub fallbacks: u64,
    /// Piece requests that got a "busy" response.
    pub busy: u64,
    /// Calls to homes.
    pub calls: u64,
    /// Turns requested per piece from a peer. An agent's CPU time scales with messages.
    pub asked_per_piece: f64,
    /// Turns declined per piece from a peer.
    pub declined_per_piece: f64,
    /// Announcements to neighbours per piece from a peer.
    pub news_per_piece: f64,
    /// Messages that the average node has sent.
    pub messages_per_node: f64,
    /// With `--cores`: its keepalives.
    pub keepalives_per_node: f64,
    /// With `--cores`: all its packets, with the acknowledgements.
    pub packets_per_node: f64,
    /// With `--cores`: its CPU time.
    pub cpu_per_node_s: f64,
    /// With `--cores`: the longest time for which an event has waited for a core.
    pub lag_max_s: f64,
    /// Dead connections, counted at each end.
    pub disconnections: u64,
    /// Events handled.
    pub events: u64,
}

impl SimReport {
    /// Builds the report of a finished world.
    #[must_use]
    pub fn of(world: &SimWorld) -> Self {
        let scenario = &world.scenario;
        let peer_traffic = &world.peer_traffic;
        let slow_host = scenario.slow_host.and(world.nodes.last());
        let others = &world.nodes[..world.nodes.len() - usize::from(slow_host.is_some())];
        let start = slow_host.map_or(0, |_| nanos(scenario.head_start));
        let mut done: Vec<Nanos> = others
            .iter()
            .filter_map(|node| Some(node.done? - start))
            .collect();
        done.sort_unstable();
        let finished = || others.iter().filter(|node| node.done.is_some());
        let mut first_bytes: Vec<Nanos> = finished()
            .filter_map(|node| Some(node.first_piece? - node.plan.begins))
            .collect();
        first_bytes.sort_unstable();
        let mut stalls: Vec<Nanos> = finished()
            .filter_map(|node| node.pulls.values().map(|pull| pull.stall).max())
            .collect();
        stalls.sort_unstable();
        let mut behind_gaps: Vec<u64> = finished().map(|node| node.behind_gaps).collect();
        behind_gaps.sort_unstable();
        let bound = bound(world, start);
        let image = scenario.bytes() as f64;
        let over_bound = |percent| percentile(&done, percent) as f64 / bound as f64;
        let per_piece = |count: u64| count as f64 / peer_traffic.peer_pieces.max(1) as f64;
        let per_node = |count: u64| count as f64 / f64::from(scenario.nodes);
        let threads = || world.nodes.iter().map(|node| &node.thread);
        let pullers = world.nodes.iter().skip(scenario.holders as usize);
        let alive = pullers
            .filter(|node| node.alive && node.has_client && node.done.is_none())
            .count();
        Self {
            scenario: scenario.clone(),
            done: world.nodes.iter().filter_map(|node| node.done).count() as u32,
            unfinished: alive as u32,
            bound_s: seconds(bound),
            last_s: seconds(percentile(&done, 100)),
            slow_host_s: slow_host.and_then(|host| host.done).map(seconds),
            last: over_bound(100),
            p99: over_bound(99),
            p50: over_bound(50),
            first_byte_p50_s: seconds(percentile(&first_bytes, 50)),
            first_byte_max_s: seconds(percentile(&first_bytes, 100)),
            stall_p50_s: seconds(percentile(&stalls, 50)),
            stall_p99_s: seconds(percentile(&stalls, 99)),
            stall_max_s: seconds(percentile(&stalls, 100)),
            behind_gaps_p50: percentile(&behind_gaps, 50) as f64 / image,
            egress: peer_traffic.registry_bytes as f64 / image,
            holder: peer_traffic
                .held_bytes
                .iter()
                .max()
                .map_or(0.0, |most| *most as f64 / image),
            holders: peer_traffic.held_bytes.iter().sum::<u64>() as f64 / image,
            zone_copies: peer_traffic
                .zone_bytes
                .iter()
                .max()
                .map_or(0.0, |most| *most as f64 / image),
            registry_requests: peer_traffic.registry_requests,
            registry_refusals: peer_traffic.registry_refusals,
            given_up: peer_traffic.given_up.len(),
            control: peer_traffic.control_bytes as f64
                / (peer_traffic.peer_bytes + peer_traffic.registry_bytes).max(1) as f64,
            home_bytes_per_s: world
                .nodes
                .iter()
                .map(|node| node.heard.worst)
                .max()
                .unwrap_or(0),
            wasted: peer_traffic.wasted_bytes as f64 / (image * f64::from(scenario.nodes)),
            fallbacks: peer_traffic.fallbacks,
            busy: peer_traffic.busy,
            calls: peer_traffic.calls,
            asked_per_piece: per_piece(peer_traffic.asked),
            declined_per_piece: per_piece(peer_traffic.declined),
            news_per_piece: per_piece(peer_traffic.news),
            messages_per_node: per_node(peer_traffic.messages),
            keepalives_per_node: per_node(peer_traffic.keepalives),
            packets_per_node: per_node(peer_traffic.packets),
            cpu_per_node_s: seconds(threads().map(|thread| thread.used).sum())
                / f64::from(scenario.nodes),
            lag_max_s: seconds(threads().map(|thread| thread.lag).max().unwrap_or(0)),
            disconnections: peer_traffic.disconnections,
            events: peer_traffic.events,
        }
    }
}

/// Returns the fluid bound. The holders or the registry must send one copy, the last starter must
/// receive one, and all uplinks together must carry one per node.
fn bound(world: &SimWorld, start: Nanos) -> Nanos {
    let scenario = &world.scenario;
    let bytes = scenario.bytes();
    let last = world
        .plan
        .nodes
        .iter()
        .map(|node| node.begins)
        .max()
        .unwrap_or(0);
    let ways_out =
        scenario.registry_rate + world.plan.nodes.iter().map(|node| node.out).sum::<u64>();
    let holders = scenario.holders as usize;
    let held = world
        .plan
        .nodes
        .iter()
        .take(holders)
        .map(|node| node.out)
        .sum::<u64>();
    let held_bytes = if holders > 0 {
        (bytes as f64 * scenario.held) as u64
    } else {
        0
    };
    let once =
        takes(bytes - held_bytes, scenario.registry_rate).max(takes(held_bytes, held.max(1)));
    let taken_in = last - start + takes(bytes, scenario.rate);
    once.max(taken_in).max(takes(
        bytes * u64::from(scenario.nodes - scenario.holders),
        ways_out,
    ))
}

/// Returns a percentile of sorted values, or 0 if there are none.
fn percentile(sorted: &[Nanos], percent: usize) -> Nanos {
    let at = (sorted.len() * percent).div_ceil(100).max(1) - 1;
    sorted.get(at).copied().unwrap_or(0)
}

fn seconds(nanos: Nanos) -> f64 {
    nanos as f64 / SECOND as f64
}
