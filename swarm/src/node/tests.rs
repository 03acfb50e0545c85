//! Rules that span the parts of a node.

#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]
#![allow(clippy::unwrap_used)]

mod search;
mod transient;
mod zones;

use std::collections::BTreeSet;
use std::time::Duration;

use darter_tracker::{
    Bitmap, Digest, Geometry, PieceIndex, PieceSize, RegisterRequest, TrackerError,
};

use super::pulls::RANKINGS_MAX;
use super::upload::{LINGERING_MAX, UNUSED_TURNS_MAX};
use super::*;
use crate::pull::Pull;
use crate::retry::{ClientAndNeighbourStatus, ErrorClass, STALL_TIMEOUT};
use crate::task::{Action, ReaderId, UpstreamFallbackReason};
use crate::upload::TURNS_AHEAD;
use crate::wire::{Call, Offer, Reply};

const PIECES: u32 = 64;

/// The task that the node has in its cache.
const CACHED: u8 = 200;

fn member(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn task(number: u8) -> TaskId {
    TaskId::blob(Digest::Sha256([number; 32]))
}

fn geometry() -> Geometry {
    Geometry::new(u64::from(PIECES) << 18, PieceSize::new(1 << 18).unwrap()).unwrap()
}

/// A cluster in which the node under test, member 0, ranks last.
struct FixedView {
    others: u8,
    /// The packet count of every member.
    packets: u64,
}

impl NodeView for FixedView {
    fn member_count(&self) -> usize {
        usize::from(self.others) + 1
    }

    fn is_member(&self, node: NodeId) -> bool {
        node <= member(self.others)
    }

    fn ranked(&self, _: &TaskId) -> Vec<NodeId> {
        (1..=self.others).chain([0]).map(member).collect()
    }

    fn packets_received_from(&self, _: NodeId) -> u64 {
        self.packets
    }

    fn stored(&self, id: &TaskId) -> Option<StoredBlob> {
        (*id == task(CACHED)).then(|| StoredBlob {
            geometry: geometry(),
            stored_pieces: Bitmap::full(PIECES),
            is_complete: true,
        })
    }
}

struct NodeBench {
    node: Node,
    view: FixedView,
    now: Instant,
}

impl NodeBench {
    fn new(others: u8) -> Self {
        let now = Instant::now();
        Self {
            node: Node::new(member(0), Tuning::DEFAULT, 1, now),
            view: FixedView { others, packets: 1 },
            now,
        }
    }

    fn outputs(&mut self) -> Vec<NodeOutput> {
        let outputs = std::iter::from_fn(|| self.node.poll_output(&self.view));
        outputs
            .filter(|output| !matches!(output, NodeOutput::Probe(_)))
            .collect()
    }

    /// Lets time pass and returns the outputs. The members send packets if they are `alive`.
    fn wait(&mut self, time: Duration, alive: bool) -> Vec<NodeOutput> {
        let end = self.now + time;
        let mut outputs = self.outputs();
        while self.node.next_deadline() <= end {
            self.now = self.node.next_deadline();
            self.view.packets += u64::from(alive);
            self.node.handle_timeout(&self.view, self.now);
            outputs.extend(self.outputs());
        }
        self.now = end;
        outputs
    }

    fn ask(&mut self, peer: u8) -> TurnTicket {
        let view = &self.view;
        let now = self.now;
        let ticket = self
            .node
            .handle_turn_request(member(peer), task(CACHED), 0, view, now);
        ticket.unwrap()
    }

    fn take(&mut self, peer: u8, ticket: TurnTicket) -> Result<(), SenderFaultIfAny> {
        let view = &self.view;
        let now = self.now;
        self.node.handle_piece_request(
            member(peer),
            task(CACHED),
            ticket,
            crate::batch::single(PieceIndex(1)),
            view,
            now,
        )
    }

    fn upload(&mut self, peer: u8) -> TurnTicket {
        let ticket = self.ask(peer);
        self.take(peer, ticket).unwrap();
        ticket
    }

    fn begin(&mut self, number: u8) {
        let start = PullStart::whole(task(number), geometry(), Bitmap::new(PIECES), 1);
        self.node.start_pull(start, &self.view, self.now);
    }

    /// Opens a session from a peer that has every piece.
    fn meet(&mut self, peer: u8, number: u8) -> SessionAnswer {
        let offer = Offer {
            task: task(number),
            geometry: Some(geometry()),
            have: Some(Bitmap::full(PIECES)),
        };
        self.node
            .handle_session_offer(member(peer), offer, &self.view, self.now)
    }

    fn homes(&self) -> Vec<NodeId> {
        let reach = self.node.reachability();
        reach.homes_unless_isolated(member(0), &task(1), &self.view, self.now)
    }
}

fn stopped(outputs: &[NodeOutput]) -> BTreeSet<TurnTicket> {
    let stopped = outputs.iter().filter_map(|output| match output {
        NodeOutput::StopUpload(ticket) => Some(*ticket),
        _ => None,
    });
    stopped.collect()
}

#[test]
fn a_silent_peer_loses_its_slot_but_not_its_upload() {
    let mut bench = NodeBench::new(1);
    let ticket = bench.upload(1);
    bench.wait(times::GONE, true);
    assert_eq!(bench.node.uploads().active(), 1);
    let outputs = bench.wait(times::SILENCE + times::PULSE, false);
    assert_eq!(bench.node.uploads().active(), 0);
    assert!(stopped(&outputs).is_empty());
    let outputs = bench.wait(times::FORGET_AFTER, false);
    assert_eq!(stopped(&outputs), BTreeSet::from([ticket]));
}

#[test]
fn lingering_uploads_are_bounded() {
    let mut bench = NodeBench::new(1);
    for count in 1..=LINGERING_MAX + 1 {
        bench.upload(1);
        let outputs = bench.wait(times::SILENCE + times::PULSE, false);
        assert_eq!(stopped(&outputs).len(), usize::from(count > LINGERING_MAX));
    }
}

#[test]
fn an_unused_turn_expires_sooner_if_its_peer_is_silent() {
    for (alive, lifetime) in [(true, times::GONE), (false, times::SILENCE)] {
        let mut bench = NodeBench::new(1);
        let ticket = bench.ask(1);
        assert!(stopped(&bench.wait(lifetime - times::PULSE, alive)).is_empty());
        assert!(stopped(&bench.wait(times::PULSE, alive)).contains(&ticket));
        assert_eq!(bench.take(1, ticket), Err(None));
    }
}

#[test]
fn a_turn_that_waits_for_the_rate_limit_does_not_expire() {
    let mut bench = NodeBench::new(1);
    let ticket = bench.ask(1);
    for _ in 0..50 {
        bench.wait(times::PULSE, true);
        bench.node.handle_turn_delayed(ticket, bench.now);
    }
    assert_eq!(bench.take(1, ticket), Ok(()));
}

#[test]
fn a_peer_can_neither_hoard_turns_nor_use_those_of_others() {
    const { assert!(UNUSED_TURNS_MAX < Tuning::DEFAULT.uploads + TURNS_AHEAD) };
    let mut bench = NodeBench::new(2);
    let tickets: Vec<TurnTicket> = (0..=UNUSED_TURNS_MAX).map(|_| bench.ask(1)).collect();
    assert_eq!(stopped(&bench.outputs()), BTreeSet::from([tickets[0]]));
    assert_eq!(bench.take(2, tickets[1]), Err(None));
    assert_eq!(bench.take(1, tickets[1]), Ok(()));
    assert_eq!(bench.take(1, tickets[1]), Err(None), "a turn is one piece");
}

#[test]
fn a_cached_task_is_offered_without_a_pull() {
    let mut bench = NodeBench::new(1);
    let have = |answer| match answer {
        SessionAnswer::StoredPiecesOnly(offer) => offer.have,
        answer => unreachable!("{answer:?}"),
    };
    assert_eq!(have(bench.meet(1, CACHED)), Some(Bitmap::full(PIECES)));
    assert_eq!(have(bench.meet(1, 1)), None);
}

#[test]
fn a_node_that_reaches_no_home_isolates_its_pulls_until_a_member_appears() {
    let mut bench = NodeBench::new(2);
    bench.begin(1);
    let outputs = bench.wait(times::GONE * 2, false);
    let is_isolation = |output: &&NodeOutput| {
        matches!(
            output,
            NodeOutput::UpstreamAction(_, Action::CountFallback(UpstreamFallbackReason::Isolated))
        )
    };
    assert_eq!(outputs.iter().filter(is_isolation).count(), 1);
    assert_eq!(bench.homes(), []);
    assert!(matches!(bench.meet(1, 1), SessionAnswer::Open(_)));
    bench.view.packets += 1;
    assert_eq!(bench.homes(), [1, 2, 0].map(member));
}

#[test]
fn a_node_that_has_stalled_blames_no_home() {
    let mut bench = NodeBench::new(2);
    for home in [1, 2] {
        bench
            .node
            .track_call_outside_pull(member(home), &bench.view, bench.now);
    }
    bench.wait(times::PULSE, false);
    bench.now += times::STALE;
    bench.node.handle_timeout(&bench.view, bench.now);
    assert_eq!(bench.outputs().len(), 2, "both calls have failed");
    assert_eq!(bench.homes(), [1, 2, 0].map(member));
}

#[test]
fn a_call_lasts_longer_while_its_home_sends_packets() {
    for (alive, lifetime) in [(false, times::GONE), (true, times::TIMEOUT)] {
        let mut bench = NodeBench::new(2);
        bench
            .node
            .track_call_outside_pull(member(1), &bench.view, bench.now);
        assert!(bench.wait(lifetime - times::PULSE, alive).is_empty());
        let outputs = bench.wait(times::PULSE, alive);
        assert!(matches!(
            &outputs[..],
            [NodeOutput::Replied(_, reply)]
                if matches!(**reply, Reply::Failed(TrackerError::Unreachable { .. }))
        ));
        assert_eq!(bench.homes(), [2, 0].map(member));
    }
}

#[test]
fn an_abandoned_call_counts_only_against_a_silent_home() {
    for (waited, alive, first) in [
        (times::PULSE, false, 1),
        (times::SILENCE, true, 1),
        (times::SILENCE, false, 2),
    ] {
        let mut bench = NodeBench::new(2);
        let number = bench
            .node
            .track_call_outside_pull(member(1), &bench.view, bench.now);
        bench.wait(waited, alive);
        bench
            .node
            .handle_abandoned_call(number, &bench.view, bench.now);
        assert_eq!(bench.homes()[0], member(first));
    }
}

#[test]
fn the_download_slots_of_an_ended_pull_go_to_a_waiting_one() {
    let mut bench = NodeBench::new(9);
    let turn = |bench: &mut NodeBench, peer, number| {
        bench.meet(peer, number);
        let id = task(number);
        let ticket = TurnTicket(1);
        bench
            .node
            .handle_turn(member(peer), &id, ticket, None, bench.now);
        let is_take = |output: &NodeOutput| {
            matches!(
                output,
                NodeOutput::Send {
                    message: NodeMessage::TakeTurn(..),
                    ..
                }
            )
        };
        bench.outputs().iter().any(is_take)
    };
    bench.begin(1);
    bench.begin(2);
    for peer in 1..=Tuning::DEFAULT.downloads as u8 {
        assert!(turn(&mut bench, peer, 1));
    }
    assert!(!turn(&mut bench, 9, 2));
    let view = &bench.view;
    let now = bench.now;
    bench
        .node
        .end_pull(&task(1), PullEnding::Incomplete, view, now);
    assert!(bench.outputs().iter().any(|output| matches!(
        output,
        NodeOutput::Send { task: id, message: NodeMessage::RequestTurn(_), .. } if *id == task(2)
    )));
    assert!(turn(&mut bench, 9, 2));
}

#[test]
fn an_idle_node_wakes_once_a_second() {
    let mut bench = NodeBench::new(2);
    let ticket = bench.ask(1);
    assert_eq!(bench.node.next_deadline(), bench.now + times::PULSE);
    bench
        .node
        .handle_turn_passed_up(ticket, &bench.view, bench.now);
    bench.wait(times::PULSE * 2, true);
    assert_eq!(bench.node.next_deadline(), bench.now + times::BACKOFF);
}

#[test]
fn a_membership_change_reaches_many_pulls_in_batches() {
    let mut bench = NodeBench::new(0);
    (0..2 * RANKINGS_MAX as u8 + 1).for_each(|number| bench.begin(number));
    bench.outputs();
    bench.view.others = 1;
    bench.node.handle_membership_change(&bench.view, bench.now);
    let stale = |node: &Node| {
        let pulls = node.pulls.iter();
        pulls.filter(|it| it.homes_stale_since.is_some()).count()
    };
    assert_eq!(stale(&bench.node), RANKINGS_MAX + 1);
    bench.wait(times::PULSE * 2, true);
    assert_eq!(stale(&bench.node), 0);
}

/// Member 1 offers two blobs, and a client waits for the second one.
#[test]
fn a_peer_is_not_blamed_while_it_serves_another_pull() {
    for is_serving in [true, false] {
        let mut bench = NodeBench::new(1);
        for number in [1, 2] {
            bench.begin(number);
            bench.meet(1, number);
        }
        let now = bench.now;
        bench.node.with_downloader(&task(2), now, |task| {
            task.handle_reader_waiting(ReaderId(1), PieceIndex(0), now);
        });
        let facts = ClientAndNeighbourStatus {
            has_client_received_bytes: false,
            has_neighbours_or_exporters: true,
        };
        let mut is_dropped = false;
        let mut has_ended = false;
        for piece in (0..PIECES - 1).map(PieceIndex) {
            bench.wait(times::GONE, true);
            if is_serving {
                let pieces = crate::batch::single(piece);
                bench
                    .node
                    .handle_stored_pieces(member(1), &task(1), pieces, bench.now);
            }
            let waiting = &bench.node.pull_of(&task(2)).unwrap().downloader;
            is_dropped |= !waiting.is_offered(PieceIndex(0));
            has_ended |= bench
                .node
                .poll_give_up(&task(2), facts, bench.now)
                .is_some();
        }
        let has_left_homes = bench.node.pull_of(&task(2)).is_some_and(Pull::avoids_peers);
        assert_eq!([is_dropped, has_left_homes, has_ended], [!is_serving; 3]);
    }
}

/// The home is alive and answers no call, and the upstream has never been asked.
#[test]
fn a_pull_that_members_stall_turns_to_the_upstream() {
    let mut bench = NodeBench::new(40);
    bench.begin(1);
    let began_at = bench.now;
    let status = ClientAndNeighbourStatus {
        has_client_received_bytes: false,
        has_neighbours_or_exporters: false,
    };
    let home = bench.homes()[0];
    let is_run = |output: &NodeOutput| {
        matches!(
            output,
            NodeOutput::UpstreamAction(_, Action::StartRun { .. })
        )
    };
    while !bench.wait(times::BACKOFF, true).iter().any(is_run) {
        let NodeBench { node, now, .. } = &mut bench;
        // Otherwise the node would become its own home.
        node.with_downloader(&task(1), *now, |pull| pull.handle_homes(vec![home], *now));
        assert_eq!(node.poll_give_up(&task(1), status, *now), None);
    }
    assert_eq!(bench.now - began_at, STALL_TIMEOUT + times::BACKOFF);
}

#[test]
fn one_refused_login_holds_back_no_other_but_two_do() {
    let NodeBench {
        mut node,
        view,
        now,
    } = NodeBench::new(0);
    for (number, login) in [(1, 7), (2, 7), (3, 8), (4, 9)] {
        let start = PullStart {
            avoids_peers: true,
            upstream_and_credentials: UpstreamKey(login),
            ..PullStart::whole(task(number), geometry(), Bitmap::new(PIECES), 1)
        };
        node.start_pull(start, &view, now);
        node.with_downloader(&task(number), now, |it| {
            it.handle_reader_waiting(ReaderId(1), PieceIndex(0), now)
        });
    }
    let mut outputs = Vec::new();
    for (refused, are_all_limited) in [(task(1), false), (task(3), true)] {
        outputs.extend(std::iter::from_fn(|| node.poll_output(&view)));
        let run = outputs.iter().find_map(|it| match it {
            NodeOutput::UpstreamAction(of, Action::StartRun { run, .. }) if *of == refused => {
                Some(*run)
            }
            _ => None,
        });
        let refusal = ErrorClass::Limited(times::FORGET_AFTER);
        node.with_downloader(&refused, now, |it| {
            it.handle_upstream_failed(run.unwrap(), refusal, now)
        });
        let controllers = node
            .pulls
            .iter()
            .map(|it| upstreams::controller_key(&node.concurrency_controllers, it));
        let limited = controllers.map(|it| {
            node.concurrency_controllers[&it]
                .advice(now)
                .is_limited_to_one_run
        });
        assert_eq!(
            Vec::from_iter(limited),
            [true, true, are_all_limited, are_all_limited]
        );
    }
}
