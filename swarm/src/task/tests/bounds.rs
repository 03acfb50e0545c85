//! Limits on concurrent requests, and the order in which pieces are requested.

// A simulation needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods)]

use super::*;
use crate::upload::{QUEUED_PEERS_PER_TASK_MAX, TURNS_AHEAD, TurnTicket, UploadStep, Uploads};
use darter_tracker::{Digest, PieceSize, PieceSource};
use neighbour::BATCHES_PER_PEER_MAX;

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

/// A downloader that holds the first ten of 100 pieces, with a client waiting for the eleventh.
fn reading(seed: u64, now: Instant) -> Downloader {
    let geometry = Geometry::new(100 << 18, PieceSize::new(1 << 18).unwrap()).unwrap();
    let mut have = Bitmap::new(100);
    (0..10).for_each(|piece| {
        have.insert(PieceIndex(piece));
    });
    let id = TaskId::blob(Digest::Sha256([1; 32]));
    let mut task = Downloader::new(id, geometry, have, vec![node(99)], seed, now);
    task.handle_reader_waiting(ReaderId(1), PieceIndex(10), now);
    while task.poll_action().is_some() {}
    task
}

fn holding(pieces: impl IntoIterator<Item = u32>) -> Bitmap {
    let mut has = Bitmap::new(100);
    pieces.into_iter().for_each(|piece| {
        has.insert(PieceIndex(piece));
    });
    has
}

/// Returns the pieces taken if `peer` grants every turn.
fn taken(task: &mut Downloader, peer: NodeId, now: Instant) -> Vec<u32> {
    taken_of_named(task, peer, None, now)
}

/// Like `taken`, with a suggested piece on each turn.
fn taken_of_named(
    task: &mut Downloader,
    peer: NodeId,
    suggested: Option<PieceIndex>,
    now: Instant,
) -> Vec<u32> {
    let mut taken = Vec::new();
    while let Some(action) = task.poll_action() {
        if action == (Action::RequestTurn { peer }) {
            taken.extend(
                task.handle_turn(peer, suggested, true, now)
                    .map(|piece| piece.0),
            );
        }
    }
    taken
}

/// The pieces that the fewest neighbours hold come first.
#[test]
fn the_rarest_piece_is_taken_first() {
    let start = Instant::now();
    let mut chosen = [0_u32; 100];
    const SEEDS: u64 = 400;
    for seed in 0..SEEDS {
        let mut task = reading(seed, start);
        // Three peers hold all but every fifth piece. They offer no turns and only make pieces
        // common.
        for other in 2..5 {
            task.handle_session_opened(
                node(other),
                holding((10..100).filter(|piece| piece % 5 != 0)),
                start,
            );
        }
        task.handle_session_opened(node(1), holding(10..100), start);
        let taken = taken(&mut task, node(1), start);
        assert_eq!(taken.len(), BATCHES_PER_PEER_MAX, "seed {seed}");
        for piece in taken {
            assert_eq!(piece % 5, 0, "seed {seed}: {piece} is held by four");
            chosen[piece as usize] += 1;
        }
    }
    // All eighteen rare pieces are equally likely, within four standard deviations. Neighbours that
    // all chose alike would have nothing to exchange.
    let rare: Vec<u32> = (10..100).step_by(5).collect();
    let expected = f64::from(SEEDS as u32 * BATCHES_PER_PEER_MAX as u32) / rare.len() as f64;
    for piece in rare {
        let times = f64::from(chosen[piece as usize]);
        assert!(
            (times - expected).abs() < 4.0 * expected.sqrt(),
            "{piece}: {times} times of {expected}"
        );
    }
}

/// A suggestion only breaks ties between equally rare pieces.
#[test]
fn the_suggested_piece_wins_among_equally_rare_ones() {
    let start = Instant::now();
    for seed in 0..50 {
        let mut task = reading(seed, start);
        task.handle_session_opened(node(2), holding([20]), start);
        task.handle_session_opened(node(1), holding(10..100), start);
        let named = |task: &mut Downloader, piece| {
            taken_of_named(task, node(1), Some(PieceIndex(piece)), start)
        };
        assert_eq!(named(&mut task, 77)[0], 77, "seed {seed}");
        let mut task = reading(seed, start);
        task.handle_session_opened(node(2), holding([20]), start);
        task.handle_session_opened(node(1), holding(10..100), start);
        // A more common piece, one that the peer does not offer, and one that does not exist.
        for piece in [20, 3, u32::MAX] {
            assert!(
                !named(&mut task, piece).contains(&piece),
                "seed {seed}: {piece}"
            );
        }
    }
}

/// A piece that the client has waited for comes before rare ones.
#[test]
fn an_awaited_piece_comes_first() {
    let start = Instant::now();
    let later = start + Tuning::DEFAULT.reader_priority_delay;
    for seed in 0..50 {
        let mut task = reading(seed, start);
        for other in 2..5 {
            task.handle_session_opened(node(other), holding([10]), start);
        }
        task.handle_session_opened(node(1), holding(10..100), later);
        assert_eq!(taken(&mut task, node(1), later)[0], 10, "seed {seed}");
    }
}

/// A prefetch takes two pieces at a time from all neighbours together, and its full share once it
/// is read.
#[test]
fn a_prefetch_keeps_few_pieces_in_flight() {
    let start = Instant::now();
    let mut task = reading(1, start);
    task.handle_reader_gone(ReaderId(1), start);
    task.set_is_prefetch(true, start);
    for peer in 1..=8 {
        task.handle_session_opened(node(peer), holding(10..100), start);
    }
    // One turn from each peer, plus any that are requested afterwards.
    let all = |task: &mut Downloader| -> usize {
        let first = (1..=8)
            .filter_map(|peer| task.handle_turn(node(peer), None, true, start))
            .count();
        first
            + (1..=8)
                .map(|peer| taken(task, node(peer), start).len())
                .sum::<usize>()
    };
    // Every peer is asked, and the first two turns are used.
    let asked: Vec<Action> = std::iter::from_fn(|| task.poll_action()).collect();
    assert_eq!(
        asked
            .iter()
            .filter(|action| matches!(action, Action::RequestTurn { .. }))
            .count(),
        8
    );
    assert_eq!(all(&mut task), 2);
    task.set_is_prefetch(false, start);
    let asked: Vec<Action> = std::iter::from_fn(|| task.poll_action()).collect();
    assert_eq!(
        asked
            .iter()
            .filter(|action| matches!(action, Action::RequestTurn { .. }))
            .count(),
        8
    );
    assert_eq!(all(&mut task), 8, "every turn is used");
}

/// Without a free slot, no peer is asked. A free slot triggers two requests, including one to a
/// peer with the reader's piece. Each refusal triggers another.
#[test]
fn a_free_slot_triggers_two_turn_requests() {
    let start = Instant::now();
    let mut task = reading(1, start);
    (1..=7).for_each(|peer| task.handle_session_opened(node(peer), holding(11..100), start));
    task.handle_session_opened(node(8), holding(10..100), start);
    let asked = |task: &mut Downloader| -> Vec<NodeId> {
        let actions = std::iter::from_fn(|| task.poll_action());
        actions
            .filter_map(|action| {
                if let Action::RequestTurn { peer } = action {
                    Some(peer)
                } else {
                    None
                }
            })
            .collect()
    };
    assert_eq!(asked(&mut task).len(), 8);
    assert!((1..=8).all(|peer| task.handle_turn(node(peer), None, false, start).is_none()));
    assert!(task.is_waiting_for_slot() && asked(&mut task).is_empty());
    let mut ever = std::collections::BTreeSet::new();
    let mut now = start + Tuning::DEFAULT.reader_priority_delay;
    assert!(task.handle_free_download_slot(now));
    let two = asked(&mut task);
    assert!(two.len() == 2 && two.contains(&node(8)), "{two:?}");
    ever.extend(two.clone());
    for peer in two {
        now += Duration::from_millis(1);
        task.handle_turn_failed(peer, None, now);
        ever.extend(asked(&mut task));
    }
    assert_eq!(ever.len(), 4, "busy peers are backed off");
    // These peers stay silent, and so do their replacements.
    while ever.len() < 8 && now < start + Duration::from_secs(4) {
        now += times::SILENCE;
        let silent = task.awaited_neighbours().collect();
        task.handle_pulse(&silent, Duration::ZERO, now);
        task.handle_timeout(now);
        ever.extend(asked(&mut task));
    }
    assert_eq!(ever.len(), 8);
    assert!(now < start + Duration::from_secs(3), "{:?}", now - start);
}

/// A peer that offers a reader's piece but withholds it does not block other work.
#[test]
fn a_node_waiting_for_one_peer_still_requests_leases() {
    let start = Instant::now();
    let home = node(99);
    let idle = node(1);
    let awaited = PieceIndex(10);
    let mut task = reading(1, start);
    let id = task.id;
    let registered = RegisterResponse {
        task: id,
        geometry: None,
        neighbours: vec![],
        advertise: false,
        leases: vec![],
    };
    task.handle_registered(home, &registered, start);
    task.handle_session_opened(idle, holding([awaited.0]), start);
    let mut urgent = 0;
    let mut lent = 0;
    let mut now = start;
    while now < start + Duration::from_secs(3) {
        now += times::PULSE / 2;
        task.handle_timeout(now);
        while let Some(action) = task.poll_action() {
            let Action::CallPullPiece { request, .. } = action else {
                continue;
            };
            let answer = if request.urgent == Some(awaited) {
                urgent += 1;
                PullPieceResponse::Pieces(vec![PieceSource {
                    node: idle,
                    pieces: PieceRange {
                        first: awaited,
                        count: 1,
                    },
                    is_exporter: false,
                }])
            } else {
                lent += u32::from(request.can_fetch);
                PullPieceResponse::Wait {
                    retry_after: times::PULSE,
                    neighbours: vec![],
                    paused: None,
                }
            };
            task.handle_pull_piece_response(home, answer, now);
        }
    }
    assert!((2..=4).contains(&urgent), "{urgent}: about once a second");
    assert!(lent >= 10, "{lent}");
}

/// The limits hold for any sequence of events.
#[test]
fn uploads_stay_within_their_caps() {
    let mut rng = StdRng::seed_from_u64(5);
    let mut uploads = Uploads::default();
    let mut states = BTreeMap::<TurnTicket, &str>::new();
    let mut most = 0;
    let mut busy = 0;
    for _ in 0..20_000 {
        // Most requests are queued, so prefer the few that have a turn.
        let moving = states
            .iter()
            .filter(|(_, state)| **state != "waiting")
            .nth(rng.random_range(0..Tuning::DEFAULT.uploads + TURNS_AHEAD));
        let any = moving
            .map(|(ticket, _)| ticket)
            .or_else(|| states.keys().nth(rng.random_range(0..8)))
            .copied();
        let steps = match (rng.random_range(0..8), any) {
            (0, Some(ticket)) => {
                states.remove(&ticket);
                uploads.finish(ticket)
            }
            (1..4, Some(ticket)) => {
                if states[&ticket] == "offered" {
                    states.insert(ticket, "ready");
                }
                uploads.take_turn(
                    ticket,
                    crate::batch::single(PieceIndex(0)),
                    1,
                    Duration::ZERO,
                )
            }
            _ => {
                let id = TaskId::blob(Digest::Sha256([rng.random_range(0..6_u8); 32]));
                match uploads.queue_turn_request(
                    id,
                    node(rng.random_range(0..90)),
                    rng.random_range(0..9),
                ) {
                    Some((ticket, steps)) => {
                        states.insert(ticket, "waiting");
                        steps
                    }
                    None => {
                        busy += 1;
                        Vec::new()
                    }
                }
            }
        };
        for step in steps {
            let (ticket, before, after) = match step {
                UploadStep::GiveTurn(ticket) => (ticket, "waiting", "offered"),
                UploadStep::Serve(ticket) => (ticket, "ready", "served"),
            };
            assert_eq!(states.insert(ticket, after), Some(before));
        }
        let count = |state: &str| states.values().filter(|of| **of == state).count();
        assert!(count("served") <= Tuning::DEFAULT.uploads && count("served") == uploads.active());
        assert!(
            count("served") + count("ready") + count("offered")
                <= Tuning::DEFAULT.uploads + TURNS_AHEAD
        );
        assert!(count("waiting") <= 6 * QUEUED_PEERS_PER_TASK_MAX);
        most = most.max(count("served"));
    }
    assert_eq!(most, Tuning::DEFAULT.uploads);
    assert!(busy > 0, "and somebody was told so");
}
