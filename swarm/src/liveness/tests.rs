#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

use darter_tracker::TaskId;

use super::*;
use crate::node::StoredBlob;

const SECOND: Duration = Duration::from_secs(1);

fn member(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

/// A node that waits for members 1 to 3, which send nothing but answers to probes.
struct Rig {
    liveness: Liveness,
    now: Instant,
    network: Network,
    /// How long each member takes to answer. A missing one is dead.
    delays: BTreeMap<NodeId, Duration>,
    probe_count: usize,
}

struct Network {
    now: Instant,
    answers: Vec<(NodeId, Instant)>,
}

impl NodeView for Network {
    fn member_count(&self) -> usize {
        4
    }

    fn is_member(&self, _: NodeId) -> bool {
        true
    }

    fn ranked(&self, _: &TaskId) -> Vec<NodeId> {
        Vec::new()
    }

    fn packets_received_from(&self, node: NodeId) -> u64 {
        let answers = self.answers.iter();
        let arrived = answers.filter(|(from, at)| *from == node && *at <= self.now);
        1 + arrived.count() as u64
    }

    fn stored(&self, _: &TaskId) -> Option<StoredBlob> {
        None
    }
}

impl Rig {
    fn new(delays_ms: [u64; 3]) -> Self {
        let now = Instant::now();
        let delays = delays_ms.map(Duration::from_millis);
        Self {
            liveness: Liveness::default(),
            now,
            network: Network {
                now,
                answers: Vec::new(),
            },
            delays: (1..).map(member).zip(delays).collect(),
            probe_count: 0,
        }
    }

    fn pulse(&mut self, lateness: Duration) -> BTreeSet<NodeId> {
        self.now += times::PULSE + lateness;
        self.network.now = self.now;
        let awaited = (1..=3).map(member).collect();
        let findings = self.liveness.pulse(
            &awaited,
            &BTreeSet::new(),
            lateness,
            &self.network,
            self.now,
        );
        for id in findings.to_probe {
            self.probe_count += 1;
            let answer = self.delays.get(&id).map(|delay| (id, self.now + *delay));
            self.network.answers.extend(answer);
        }
        findings.silent
    }

    /// Returns the members that were silent at any time.
    fn run(&mut self, duration: Duration) -> BTreeSet<NodeId> {
        let end = self.now + duration;
        let mut silent = BTreeSet::new();
        while self.now < end {
            silent.extend(self.pulse(Duration::ZERO));
        }
        silent
    }

    fn time_to_notice_death_of(&mut self, id: NodeId) -> Duration {
        self.delays.remove(&id);
        let died_at = self.now;
        while !self.pulse(Duration::ZERO).contains(&id) {}
        self.now - died_at
    }
}

#[test]
fn a_long_wait_costs_a_probe_a_second_and_a_death_shows_within_two() {
    for waited in (0..40).map(|pulses| times::PULSE * pulses) {
        let took = {
            let mut rig = Rig::new([1; 3]);
            rig.run(waited);
            rig.time_to_notice_death_of(member(1))
        };
        assert!(took < 2 * SECOND, "{took:?} after {waited:?}");
    }
    let mut rig = Rig::new([1; 3]);
    assert!(rig.run(60 * SECOND).is_empty());
    assert!(rig.probe_count <= 3 * 60, "{}", rig.probe_count);
    assert_eq!(rig.liveness.slack(), Duration::ZERO);
}

#[test]
fn a_member_that_never_answers_is_silent_after_half_a_second() {
    let took = Rig::new([1; 3]).time_to_notice_death_of(member(1));
    assert!(took <= times::SILENCE + times::PULSE, "{took:?}");
}

#[test]
fn one_slow_member_extends_only_its_own_timeout() {
    let mut rig = Rig::new([1500, 1, 1]);
    rig.run(10 * SECOND);
    assert!(rig.run(60 * SECOND).is_empty());
    assert_eq!(rig.liveness.slack(), Duration::ZERO);
    assert!(rig.time_to_notice_death_of(member(2)) < 2 * SECOND);
}

#[test]
fn a_slow_network_gets_longer_timeouts_and_fewer_probes_until_it_recovers() {
    let mut rig = Rig::new([1500; 3]);
    rig.run(10 * SECOND);
    rig.probe_count = 0;
    assert!(rig.run(60 * SECOND).is_empty());
    assert!(rig.probe_count <= 3 * 15, "{}", rig.probe_count);
    assert!(rig.liveness.slack() > SECOND);

    for delay in rig.delays.values_mut() {
        *delay = Duration::from_millis(1);
    }
    rig.run(60 * SECOND);
    assert_eq!(rig.liveness.slack(), Duration::ZERO);
}

#[test]
fn the_time_in_which_this_node_does_not_run_counts_against_nobody() {
    let mut rig = Rig::new([1; 3]);
    rig.delays.clear();
    while rig.probe_count == 0 {
        rig.pulse(Duration::ZERO);
    }
    assert!(rig.pulse(60 * SECOND).is_empty());
    assert!(rig.time_to_notice_death_of(member(1)) < 2 * SECOND);
}
