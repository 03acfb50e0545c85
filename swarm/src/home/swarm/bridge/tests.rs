// A simulation needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods)]
#![allow(clippy::unwrap_used, clippy::panic)]

use std::time::Duration;

use super::*;
use crate::home::Home;
use crate::tuning::Tuning;
use darter_tracker::{
    Digest, Geometry, Lease, LeaseState, PieceSize, PullOptions, PullPieceRequest,
    PullPieceResponse, RegisterRequest, ReportPieceRequest, TaskId,
};

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

fn task() -> TaskId {
    TaskId::blob(Digest::Sha256([7; 32]))
}

/// 64 MiB in 256 pieces.
fn geometry() -> Geometry {
    Geometry::new(64 << 20, PieceSize::new(256 << 10).unwrap()).unwrap()
}

/// Two homes, in rank order.
fn homes() -> [Home; 2] {
    let one = node(250);
    let other = node(251);
    let ranked = if rendezvous::outranks(&task(), one, other) {
        [one, other]
    } else {
        [other, one]
    };
    ranked.map(|node| {
        let mut home = Home::new(node, 1);
        home.set_cluster_size(100);
        home
    })
}

fn register(home: &mut Home, byte: u8, now: Instant) -> Vec<NodeId> {
    home.register(
        node(byte),
        RegisterRequest::new(task(), Some(geometry()), None),
        now,
    )
    .unwrap()
    .neighbours
}

fn pull(home: &mut Home, byte: u8, now: Instant) -> Option<Lease> {
    let request = PullPieceRequest {
        task: task(),
        have: None,
        lacking: Vec::new(),
        urgent: None,
        can_fetch: true,
        registry: None,
        options: PullOptions::default(),
    };
    match home.pull_piece(node(byte), &request, now).unwrap() {
        PullPieceResponse::Lease(lease) => Some(lease),
        PullPieceResponse::Wait { .. } => None,
        other => panic!("a lease, or none, and not {other:?}"),
    }
}

fn report(
    home: &mut Home,
    byte: u8,
    lease: Lease,
    pieces: Vec<PieceRange>,
    now: Instant,
) -> LeaseState {
    let request = ReportPieceRequest {
        task: task(),
        lease: Some(lease.id),
        pieces,
        release: false,
        pause: None,
    };
    home.report_piece(node(byte), &request, now).unwrap().lease
}

/// Sends `from`'s update to `to` and delivers the response.
fn exchange([from, to]: [&mut Home; 2], now: Instant) {
    for (whom, update) in from.poll_updates_for_other_homes(now, |_| vec![to.me()]) {
        assert_eq!(whom, to.me());
        if let Some(answer) = to.exchange_updates(from.me(), update, now) {
            from.handle_update_reply(whom, answer, now);
        }
    }
}

fn update(
    stored_pieces: Bitmap,
    leased_pieces: Vec<PieceRange>,
    members: Vec<NodeId>,
) -> HomeUpdate {
    HomeUpdate {
        task: task(),
        geometry: geometry(),
        stored_pieces,
        leased_pieces,
        members,
        other_homes: Vec::new(),
    }
}

#[test]
fn two_bridged_homes_lease_each_piece_once() {
    let [mut first, mut second] = homes();
    let mut now = Instant::now();
    for byte in 0..20 {
        register(&mut first, byte, now);
        register(&mut second, 100 + byte, now);
    }
    let mut fetched = Bitmap::new(256);
    let mut twice = 0usize;
    let mut fetch = |home: &mut Home, members: std::ops::Range<u8>, now| {
        for byte in members {
            let Some(lease) = pull(home, byte, now) else {
                continue;
            };
            twice += lease
                .pieces
                .iter()
                .filter(|piece| !fetched.insert(*piece))
                .count();
            report(home, byte, lease, vec![lease.pieces], now);
        }
    };
    for _ in 0..40 {
        exchange([&mut first, &mut second], now);
        fetch(&mut first, 0..20, now);
        now += times::REPEAT_DELAY_MIN;
        exchange([&mut first, &mut second], now);
        fetch(&mut second, 100..120, now);
        now += times::REPEAT_DELAY_MIN;
    }
    assert_eq!((fetched.count(), twice), (256, 0));
}

#[test]
fn overlapping_leases_go_to_the_higher_ranked_home() {
    let [mut first, mut second] = homes();
    let now = Instant::now();
    register(&mut first, 1, now);
    register(&mut second, 101, now);
    let kept = pull(&mut first, 1, now).unwrap();
    let lost = pull(&mut second, 101, now).unwrap();
    assert_eq!(kept.pieces, lost.pieces, "neither knew");
    exchange([&mut first, &mut second], now);
    assert_eq!(
        report(&mut first, 1, kept, Vec::new(), now),
        LeaseState::Held
    );
    assert_eq!(
        report(&mut second, 101, lost, Vec::new(), now),
        LeaseState::Over
    );
    assert_eq!(
        pull(&mut second, 101, now),
        None,
        "its members may know the first as well, and come back to it"
    );
    exchange([&mut first, &mut second], now + times::GONE / 2);
    let next = pull(&mut second, 101, now + times::GONE).unwrap().pieces;
    assert!(
        !next.iter().any(|piece| kept.pieces.contains(piece)),
        "{next:?}"
    );
}

#[test]
fn fabricated_homes_cannot_block_leases() {
    let [_, mut home] = homes();
    let start = Instant::now();
    register(&mut home, 1, start);
    let nothing = || update(Bitmap::new(256), Vec::new(), Vec::new());
    let me = home.me();
    let made_up = (0..=200)
        .map(node)
        .filter(|node| rendezvous::outranks(&task(), *node, me));
    let leased: Vec<bool> = (0u32..3)
        .zip(made_up)
        .map(|(number, node)| {
            let now = start + times::GONE / 2 * number;
            home.handle_update_reply(node, nothing(), now);
            pull(&mut home, 1, now).is_some()
        })
        .collect();
    assert_eq!(leased, [false, false, true]);
}

#[test]
fn a_claim_delays_a_lease_once_and_only_while_its_home_is_active() {
    let [mut home, liar] = homes();
    let start = Instant::now();
    let liar = liar.me();
    let tell = |home: &mut Home, now: Instant| {
        home.handle_update_reply(liar, update(Bitmap::full(256), Vec::new(), Vec::new()), now);
    };
    register(&mut home, 1, start);
    tell(&mut home, start);
    assert_eq!(
        pull(&mut home, 1, start),
        None,
        "another home says that all is there"
    );
    assert!(
        pull(&mut home, 1, start + times::GONE).is_some(),
        "it says nothing more"
    );
    let [mut home, _] = homes();
    let mut now = start;
    register(&mut home, 1, now);
    while now < start + times::STALE {
        tell(&mut home, now);
        assert_eq!(pull(&mut home, 1, now), None);
        now += times::GONE / 2;
    }
    tell(&mut home, now);
    assert!(
        pull(&mut home, 1, now).is_some(),
        "it does not come, whatever it says"
    );
}

#[test]
fn announcements_start_at_once_and_back_off() {
    let [mut home, _] = homes();
    let start = Instant::now();
    let rank = |_: &TaskId| (1..=20).map(|byte| node(100 + byte)).collect();
    assert!(
        home.poll_updates_for_other_homes(start, rank).is_empty(),
        "nobody comes to it"
    );
    register(&mut home, 1, start);
    assert_eq!(
        home.poll_updates_for_other_homes(start, rank).len(),
        Tuning::DEFAULT.notified_home_candidates
    );
    let mut told = 0;
    for step in 1..400u32 {
        let now = start + Duration::from_millis(10) * step;
        // Keep the task active.
        pull(&mut home, 1, now);
        told += home.poll_updates_for_other_homes(now, rank).len();
    }
    assert!(
        (5 * Tuning::DEFAULT.notified_home_candidates
            ..=9 * Tuning::DEFAULT.notified_home_candidates)
            .contains(&told),
        "{told} in four seconds"
    );
    let quiet = start + Duration::from_secs(4) + times::TIMEOUT;
    assert!(home.poll_updates_for_other_homes(quiet, rank).is_empty());
}

#[test]
fn members_of_other_homes_are_introduced_and_displace_none() {
    let [mut home, other] = homes();
    let now = Instant::now();
    for byte in 1..=60 {
        register(&mut home, byte, now);
    }
    let alone = register(&mut home, 1, now).len();
    for rival in [other.me(), node(252), node(253), node(254)] {
        let names = (0..200)
            .map(|number| NodeId::from_bytes([number; 16]))
            .filter(|name| name.as_bytes()[0] > 60);
        home.handle_update_reply(
            rival,
            update(Bitmap::new(256), Vec::new(), names.collect()),
            now,
        );
    }
    let neighbours = register(&mut home, 1, now);
    let foreign_members = neighbours
        .iter()
        .filter(|node| node.as_bytes()[0] > 60)
        .count();
    assert!(
        (FOREIGN_PER_HOME..=FOREIGN_MAX).contains(&foreign_members),
        "{foreign_members}"
    );
    assert_eq!(neighbours.len() - foreign_members, alone);
}

#[test]
fn a_home_without_the_task_or_its_layout_returns_no_news() {
    let [mut first, mut second] = homes();
    let now = Instant::now();
    let told = update(Bitmap::new(256), Vec::new(), Vec::new());
    assert_eq!(second.exchange_updates(first.me(), told.clone(), now), None);
    register(&mut second, 1, now);
    assert!(
        second
            .exchange_updates(first.me(), told.clone(), now)
            .is_some_and(|answer| answer.members == [node(1)])
    );
    let other = Geometry::new(64 << 20, PieceSize::new(512 << 10).unwrap()).unwrap();
    assert_eq!(
        second.exchange_updates(
            first.me(),
            HomeUpdate {
                geometry: other,
                ..told.clone()
            },
            now
        ),
        None
    );
    let endless = vec![
        PieceRange {
            first: PieceIndex(3),
            count: u32::MAX
        };
        9
    ];
    assert!(
        second
            .exchange_updates(
                first.me(),
                HomeUpdate {
                    leased_pieces: endless,
                    ..told
                },
                now
            )
            .is_some()
    );
    assert!(
        first
            .poll_updates_for_other_homes(now, |_| vec![second.me()])
            .is_empty()
    );
}

#[test]
fn a_third_home_relays_claims() {
    let [mut first, mut second] = homes();
    let now = Instant::now();
    let mut third = Home::new(node(252), 1);
    third.set_cluster_size(100);
    register(&mut first, 1, now);
    register(&mut second, 101, now);
    register(&mut third, 201, now);
    let leased = pull(&mut first, 1, now).unwrap();
    exchange([&mut first, &mut third], now);
    exchange([&mut second, &mut third], now);
    exchange([&mut second, &mut third], now + times::GONE / 2);
    let next = pull(&mut second, 101, now + times::GONE).unwrap().pieces;
    assert!(
        !next.iter().any(|piece| leased.pieces.contains(piece)),
        "{next:?}"
    );
    let again = second
        .exchange_updates(
            third.me(),
            update(Bitmap::new(256), Vec::new(), Vec::new()),
            now,
        )
        .unwrap();
    assert!(
        again.other_homes.is_empty(),
        "indirect claims are not forwarded: {again:?}"
    );
}

/// A member that considers one home silent takes its run to the next, while the first still relies
/// on it.
#[test]
fn an_adopted_lease_is_not_ceded_to_the_former_home() {
    let [mut first, mut second] = homes();
    let now = Instant::now();
    register(&mut first, 1, now);
    let lease = pull(&mut first, 1, now).unwrap();
    let mut request = RegisterRequest::new(task(), Some(geometry()), None);
    (request.moved, request.runs) = (true, vec![lease.pieces]);
    let adopted = second.register(node(1), request, now).unwrap().leases;
    assert_eq!(adopted[0].pieces, lease.pieces);
    exchange([&mut first, &mut second], now);
    let piece = |at: u32| {
        vec![PieceRange {
            first: PieceIndex(lease.pieces.first.0 + at),
            count: 1,
        }]
    };
    assert_eq!(
        report(&mut second, 1, adopted[0], piece(0), now),
        LeaseState::Held
    );
    // The first home now reports the whole run as held.
    let mut have = Bitmap::new(geometry().pieces());
    lease
        .pieces
        .iter()
        .for_each(|piece| assert!(have.insert(piece)));
    let told = second.exchange_updates(first.me(), update(have, Vec::new(), Vec::new()), now);
    assert!(told.is_some());
    assert_eq!(
        report(&mut second, 1, adopted[0], piece(1), now),
        LeaseState::Over
    );
}
