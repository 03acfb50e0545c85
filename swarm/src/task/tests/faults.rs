//! A single downloader, driven by hand, with misbehaving homes, neighbours and registries.

// A test needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods)]
#![allow(clippy::unwrap_used, clippy::panic)]

use super::*;
use crate::retry::ErrorClass;
use darter_tracker::{Digest, Lease, LeaseId, LeaseState, PieceSize, PieceSource};

const HOME: u8 = 9;
const SPARE: u8 = 8;

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

fn run_of(first: u32, count: u32) -> PieceRange {
    PieceRange {
        first: PieceIndex(first),
        count,
    }
}

struct DownloaderRig {
    task: Downloader,
    now: Instant,
}

impl DownloaderRig {
    /// A task of 64 pieces of 1 MiB, with a reader at the first.
    fn new(homes: &[u8]) -> Self {
        let now = Instant::now();
        let geometry = Geometry::new(64 << 20, PieceSize::new(1 << 20).unwrap()).unwrap();
        let homes = homes.iter().map(|home| node(*home)).collect();
        let id = TaskId::blob(Digest::Sha256([7; 32]));
        let mut task = Downloader::new(id, geometry, Bitmap::new(64), homes, 1, now);
        task.handle_reader_waiting(ReaderId(1), PieceIndex(0), now);
        Self { task, now }
    }

    /// A task that has fetched one piece of a four-piece run when it leaves the run's home.
    fn fetching_while_home_is_left() -> Self {
        let mut rig = Self::new(&[HOME, SPARE, 1]);
        rig.registered(HOME);
        rig.lease(HOME, 1, run_of(0, 4));
        rig.task
            .handle_upstream_piece(RunId(1), PieceIndex(0), rig.now);
        rig.unreachable(HOME);
        rig
    }

    fn registered(&mut self, home: u8) {
        self.answered(home, Vec::new());
    }

    /// The home adopts a run.
    fn adopted(&mut self, home: u8, id: u64, pieces: PieceRange) {
        self.answered(
            home,
            vec![Lease {
                id: LeaseId(id),
                pieces,
                lapse: Duration::from_secs(2),
            }],
        );
    }

    fn answered(&mut self, home: u8, leases: Vec<Lease>) {
        let response = RegisterResponse {
            task: self.task.id,
            geometry: None,
            neighbours: Vec::new(),
            advertise: false,
            leases,
        };
        self.task.handle_registered(node(home), &response, self.now);
    }

    fn lease(&mut self, home: u8, id: u64, pieces: PieceRange) {
        let lease = Lease {
            id: LeaseId(id),
            pieces,
            lapse: Duration::from_secs(2),
        };
        self.task
            .handle_pull_piece_response(node(home), PullPieceResponse::Lease(lease), self.now);
    }

    fn named(&mut self, home: u8, peer: u8, pieces: PieceRange) {
        let sources = vec![PieceSource {
            node: node(peer),
            pieces,
            is_exporter: false,
        }];
        self.task.handle_pull_piece_response(
            node(home),
            PullPieceResponse::Pieces(sources),
            self.now,
        );
    }

    fn unreachable(&mut self, home: u8) {
        let error = TrackerError::Unreachable {
            reason: "test".to_owned(),
        };
        self.task.handle_home_failed(node(home), &error, self.now);
    }

    fn reported(&mut self, home: u8, lease: u64, state: LeaseState) {
        let response = ReportPieceResponse {
            lease: state,
            advertise: false,
        };
        self.task.handle_report_piece_response(
            node(home),
            Some(LeaseId(lease)),
            response,
            self.now,
        );
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.task.poll_timeout(self.now).min(end);
            self.task.handle_timeout(self.now);
        }
    }

    fn actions(&mut self) -> Vec<Action> {
        std::iter::from_fn(|| self.task.poll_action()).collect()
    }

    fn count(&mut self, is: impl Fn(&Action) -> bool) -> usize {
        self.actions().iter().filter(|action| is(action)).count()
    }
}

fn fetches(actions: &[Action]) -> Vec<(RunId, PieceRange)> {
    let fetch = |action: &Action| match action {
        Action::StartRun { run, pieces } => Some((*run, *pieces)),
        _ => None,
    };
    actions.iter().filter_map(fetch).collect()
}

#[test]
fn runs_of_a_former_home_do_not_block_new_ones() {
    let mut rig = DownloaderRig::new(&[HOME, SPARE, 1]);
    rig.registered(HOME);
    rig.lease(HOME, 1, run_of(0, 1));
    rig.lease(HOME, 2, run_of(1, 1));
    rig.unreachable(HOME);
    rig.task
        .handle_upstream_piece(RunId(1), PieceIndex(0), rig.now);
    rig.task
        .handle_upstream_piece(RunId(2), PieceIndex(1), rig.now);
    rig.actions();
    rig.registered(SPARE);
    let can_fetch = |action: &Action| matches!(action, Action::CallPullPiece { request, .. } if request.can_fetch);
    assert_eq!(rig.count(can_fetch), 1, "both runs are over");
}

#[test]
fn a_node_at_its_run_limit_fetches_awaited_pieces_first() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.task.handle_reader_gone(ReaderId(1), rig.now);
    rig.task
        .handle_runs_of_other_pulls(Tuning::DEFAULT.runs_per_node, 1, rig.now);
    rig.registered(HOME);
    let wait = || PullPieceResponse::Wait {
        retry_after: times::GONE,
        neighbours: Vec::new(),
        paused: None,
    };
    let can_fetch = |action: &Action| matches!(action, Action::CallPullPiece { request, .. } if request.can_fetch);
    let asks = |action: &Action| matches!(action, Action::CallPullPiece { request, .. } if !request.can_fetch);
    assert_eq!(rig.count(asks), 1, "others may have it");
    rig.task
        .handle_pull_piece_response(node(HOME), wait(), rig.now);
    rig.pass(times::GONE);
    assert_eq!(rig.count(can_fetch), 0);
    rig.task
        .handle_pull_piece_response(node(HOME), wait(), rig.now);
    rig.task.handle_runs_of_other_pulls(0, 1, rig.now);
    assert_eq!(rig.count(can_fetch), 1, "another run has ended");
    assert_eq!(
        rig.task.run_count_towards_limit(),
        1,
        "it counts before the answer comes"
    );
    rig.task
        .handle_runs_of_other_pulls(Tuning::DEFAULT.runs_per_node, 1, rig.now);
    rig.task
        .handle_pull_piece_response(node(HOME), wait(), rig.now);
    rig.task
        .handle_reader_waiting(ReaderId(1), PieceIndex(0), rig.now);
    rig.pass(times::SILENCE + times::PULSE);
    assert_eq!(rig.count(can_fetch), 1, "a reader waits");
}

#[test]
fn a_trial_against_faster_peers_is_longer() {
    for (mib_per_s, pieces) in [(4, Some(2)), (48, Some(15)), (400, None)] {
        let mut rig = DownloaderRig::new(&[HOME, 1]);
        rig.registered(HOME);
        rig.named(HOME, 1, run_of(0, 64));
        rig.task.handle_slow_peers(mib_per_s << 20, false);
        let run = rig.task.request_trial(rig.now);
        assert_eq!(run.map(|it| it.count), pieces, "{mib_per_s}");
    }
}

#[test]
fn a_trial_ends_once_the_peers_would_have_been_faster() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    rig.named(HOME, 1, run_of(0, 64));
    rig.task.handle_slow_peers(48 << 20, false);
    rig.task.request_trial(rig.now).unwrap();
    rig.lease(HOME, 1, run_of(8, 15));
    for (piece, stops) in [(8, 0), (9, 0), (10, 1)] {
        rig.task
            .handle_upstream_piece(RunId(1), PieceIndex(piece), rig.now);
        assert_eq!(rig.count(|it| matches!(it, Action::StopRun { .. })), stops);
        rig.now += 2 * times::PULSE;
    }
    assert_eq!(rig.task.poll_upstream_won_trial(rig.now), Some(false));
}

#[test]
fn fetched_pieces_wait_for_no_neighbour_that_sends_slowly() {
    for is_slow in [false, true] {
        let mut rig = DownloaderRig::new(&[HOME, 1]);
        rig.registered(HOME);
        let mut first_piece = Bitmap::new(64);
        first_piece.insert(PieceIndex(0));
        rig.task
            .handle_session_opened(node(1), first_piece, rig.now);
        let has_slot = true;
        let requested = rig.task.handle_turn(node(1), None, has_slot, rig.now);
        assert_eq!(requested, Some(PieceIndex(0)));
        if !is_slow {
            rig.task
                .handle_stored_pieces(node(1), run_of(0, 1), rig.now);
        }
        rig.lease(HOME, 1, run_of(8, 4));
        rig.task
            .handle_upstream_pieces(RunId(1), run_of(8, 4), rig.now);
        rig.pass(3 * times::PULSE);
        let is_held_back = rig.task.upstream_runs.has_pieces_awaiting_upload();
        assert_eq!(is_held_back, !is_slow);
    }
}

#[test]
fn a_node_without_neighbours_soon_fetches_awaited_pieces() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.task
        .handle_runs_of_other_pulls(Tuning::DEFAULT.runs_per_node, 1, rig.now);
    rig.registered(HOME);
    let can_fetch = |action: &Action| matches!(action, Action::CallPullPiece { request, .. } if request.can_fetch);
    assert_eq!(rig.count(can_fetch), 0, "somebody may come yet");
    let wake = rig.task.poll_timeout(rig.now);
    assert!(
        wake <= rig.now + Tuning::DEFAULT.reader_priority_delay,
        "it wakes up for that"
    );
    rig.pass(Tuning::DEFAULT.reader_priority_delay);
    assert_eq!(rig.count(can_fetch), 1);
}

/// A report from before a failover is answered after the return. Its lease is over, but the run has
/// a new one.
#[test]
fn the_end_of_a_former_lease_does_not_stop_the_run() {
    let mut rig = DownloaderRig::fetching_while_home_is_left();
    rig.adopted(HOME, 2, run_of(1, 3));
    rig.actions();
    rig.reported(HOME, 1, LeaseState::Over);
    assert!(!rig.actions().contains(&Action::StopRun { run: RunId(1) }));
    rig.reported(HOME, 2, LeaseState::Over);
    assert!(rig.actions().contains(&Action::StopRun { run: RunId(1) }));
}

#[test]
fn a_lease_for_an_ended_run_is_released() {
    let mut rig = DownloaderRig::fetching_while_home_is_left();
    rig.task
        .handle_upstream_failed(RunId(1), ErrorClass::Down, rig.now);
    rig.adopted(HOME, 2, run_of(1, 3));
    let returned = |action: &Action| {
        matches!(
            action,
            Action::CallReportPiece { request, .. } if request.release && request.lease == Some(LeaseId(2))
        )
    };
    assert_eq!(rig.count(returned), 1);
}

/// The caller polls the timeout after every event, and signs of life arrive constantly.
#[test]
fn a_lease_is_renewed_whatever_else_happens() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    rig.lease(HOME, 1, run_of(0, 4));
    let mut renewals = Vec::new();
    let mut signs = 0;
    for turn in 1..=50 {
        let pulse = rig.now + Duration::from_millis(100);
        // Bytes of the first piece arrive for two seconds and then stop.
        if turn <= 20 {
            rig.task.handle_upstream_progress(RunId(1), rig.now);
        }
        loop {
            let wake = rig.task.poll_timeout(rig.now);
            if wake > pulse {
                break;
            }
            rig.now = wake;
            rig.task.handle_timeout(wake);
        }
        rig.now = pulse;
        for action in rig.actions() {
            match action {
                Action::CallReportPiece { request, .. } => {
                    match request.lease {
                        Some(_) => renewals.push(turn),
                        None => signs += 1,
                    }
                    rig.reported(HOME, 1, LeaseState::Held);
                }
                Action::CallPullPiece { .. } => {
                    let wait = PullPieceResponse::Wait {
                        retry_after: times::GONE,
                        neighbours: Vec::new(),
                        paused: None,
                    };
                    rig.task
                        .handle_pull_piece_response(node(HOME), wait, rig.now);
                }
                _ => {}
            }
        }
    }
    assert!(
        renewals.len() >= 5 && renewals.iter().all(|turn| *turn <= 28),
        "{renewals:?}"
    );
    assert!(
        signs >= 4,
        "{signs}: it is alive though the registry is silent"
    );
}

#[test]
fn refusing_homes_are_retried_with_backoff() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    let mut registers = 0;
    for elapsed_ms in 0..2000 {
        if elapsed_ms == 100 {
            assert_eq!(registers, 2, "each was asked once");
        }
        for action in rig.actions() {
            let Action::Register { home, .. } = action else {
                continue;
            };
            registers += 1;
            let error = TrackerError::Refused {
                reason: "another length".to_owned(),
            };
            rig.task.handle_home_failed(home, &error, rig.now);
        }
        rig.now += Duration::from_millis(1);
        rig.task.handle_timeout(rig.now);
    }
    assert_eq!(registers, 4, "and each once more in two seconds");
}

#[test]
fn an_out_of_range_lease_is_clamped() {
    for (first, count, expected) in [
        (60, 10, Some(run_of(60, 4))),
        (64, 1, None),
        (3, 0, None),
        (u32::MAX, 9, None),
    ] {
        let mut rig = DownloaderRig::new(&[HOME, 1]);
        rig.registered(HOME);
        rig.actions();
        rig.lease(HOME, 1, run_of(first, count));
        let actions = rig.actions();
        assert_eq!(
            fetches(&actions).first().map(|(_, pieces)| *pieces),
            expected
        );
        let pulls = actions
            .iter()
            .filter(|action| matches!(action, Action::CallPullPiece { .. }))
            .count();
        assert!(
            expected.is_some() || pulls == 0,
            "nonsense is not asked for again at once"
        );
    }
}

#[test]
fn silent_homes_are_left_in_turn_and_nothing_is_fetched_without_a_lease() {
    let mut rig = DownloaderRig::new(&[11, 12, 13, 14, 15, 1]);
    let silent = (11..=15).map(node).collect();
    for _ in 0..50 {
        rig.pass(times::PULSE);
        rig.task.handle_pulse(&silent, Duration::ZERO, rig.now);
    }
    assert_eq!(rig.task.home(), Some(node(15)));
    rig.unreachable(15);
    assert_eq!(rig.task.home(), Some(node(1)));
    assert_eq!(fetches(&rig.actions()), []);
}

#[test]
fn reconnecting_to_a_departed_peer_is_delayed() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    let connects = |action: &Action| matches!(action, Action::OpenSession { .. });
    rig.named(HOME, 2, run_of(0, 1));
    assert_eq!(rig.count(connects), 1);
    rig.task.handle_unreachable(node(2), rig.now);
    rig.named(HOME, 2, run_of(0, 1));
    assert_eq!(
        rig.count(connects),
        0,
        "it could not be reached a moment ago"
    );
    // Another peer ends its session, whether or not it still serves.
    for serving in [false, true] {
        let peer = if serving { 3 } else { 4 };
        rig.named(HOME, peer, run_of(0, 1));
        assert_eq!(rig.count(connects), 1);
        rig.task
            .handle_session_opened(node(peer), Bitmap::new(64), rig.now);
        rig.task.handle_session_ended(node(peer), serving, rig.now);
        rig.named(HOME, peer, run_of(0, 1));
        assert_eq!(rig.count(connects), 0, "its session has just ended");
        rig.now += Duration::from_secs(3);
        rig.named(HOME, peer, run_of(0, 1));
        assert_eq!(rig.count(connects), 1, "it may have begun anew");
    }
}

#[test]
fn a_source_from_the_home_counts_as_an_offer() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    rig.task
        .handle_session_opened(node(2), Bitmap::new(64), rig.now);
    rig.named(HOME, 2, run_of(0, 1));
    assert!(
        rig.actions()
            .contains(&Action::RequestTurn { peer: node(2) })
    );
    assert_eq!(
        rig.task.handle_turn(node(2), None, true, rig.now),
        Some(PieceIndex(0))
    );
    // The peer lacks the piece after all. The home is notified, so that it picks another upstream
    // or grants a lease.
    rig.task
        .handle_batch_failed(node(2), PieceIndex(0), Some(ErrorKind::NotFound), rig.now);
    let blames = |action: &Action| {
        matches!(
            action,
            Action::Blame { request, .. } if request.peer == node(2)
        )
    };
    assert_eq!(rig.count(blames), 1);
}

#[test]
fn a_busy_reply_does_not_shorten_a_mismatch_backoff() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    rig.task
        .handle_session_opened(node(2), Bitmap::full(64), rig.now);
    let asked = |action: &Action| *action == Action::RequestTurn { peer: node(2) };
    let mut taken = Vec::new();
    for _ in 0..neighbour::BATCHES_PER_PEER_MAX {
        assert_eq!(rig.count(asked), 1);
        taken.extend(rig.task.handle_turn(node(2), None, true, rig.now));
        if rig.actions().iter().any(asked) {
            rig.task.handle_turn_failed(node(2), None, rig.now);
            rig.pass(Duration::from_millis(100));
        }
    }
    rig.task
        .handle_batch_failed(node(2), taken[0], Some(ErrorKind::Mismatch), rig.now);
    rig.task
        .handle_batch_failed(node(2), taken[1], None, rig.now);
    // The peer offers everything again.
    rig.task.handle_have(node(2), &[run_of(0, 64)], rig.now);
    rig.pass(Duration::from_secs(20));
    assert_eq!(rig.count(asked), 0);
}

/// Two peers offer a reader's piece. One has only just fetched it, because the other withholds it.
#[test]
fn a_recent_holder_is_not_blamed_for_withholding() {
    for turn in [false, true] {
        let mut rig = DownloaderRig::new(&[HOME, 1]);
        rig.registered(HOME);
        // The timeout is doubled while no transfer time is known.
        let end = rig.now + Tuning::DEFAULT.withhold_timeout_min * 2;
        rig.task
            .handle_session_opened(node(2), Bitmap::full(64), rig.now);
        if turn {
            assert_eq!(
                rig.task.handle_turn(node(2), None, true, rig.now),
                Some(PieceIndex(0))
            );
        }
        rig.task
            .handle_session_opened(node(3), Bitmap::new(64), rig.now);
        let mut blamed = Vec::new();
        while rig.now <= end {
            rig.pass(times::PULSE);
            if end - rig.now < times::SILENCE {
                rig.task.handle_have(node(3), &[run_of(0, 1)], rig.now);
            }
            for action in rig.actions() {
                match action {
                    Action::CallPullPiece { .. } => rig.named(HOME, 2, run_of(0, 1)),
                    Action::Blame { request, .. } => blamed.push(request.peer),
                    _ => {}
                }
            }
        }
        assert_eq!(
            blamed,
            [node(2)],
            "it was asked for {}",
            if turn { "the piece" } else { "a turn" }
        );
    }
}

#[test]
fn neighbours_are_bounded_and_useless_ones_are_evicted() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.registered(HOME);
    for peer in 100..100 + 2 * neighbour::NEIGHBOURS_MAX as u8 {
        rig.task
            .handle_session_opened(node(peer), Bitmap::new(64), rig.now);
        rig.task.handle_session_ended(node(peer), true, rig.now);
    }
    assert_eq!(rig.task.neighbours.len(), neighbour::NEIGHBOURS_MAX);
    rig.named(HOME, 2, run_of(0, 1));
    assert!(
        rig.actions()
            .contains(&Action::OpenSession { peer: node(2) })
    );
}

#[test]
fn a_second_session_keeps_the_offers_of_the_first() {
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.task
        .handle_session_opened(node(2), Bitmap::new(64), rig.now);
    rig.task.handle_have(node(2), &[run_of(5, 1)], rig.now);
    // Both sides opened a session simultaneously. This offer predates the update above.
    rig.task
        .handle_session_opened(node(2), Bitmap::new(64), rig.now);
    assert!(rig.task.neighbours[&node(2)].offers(PieceIndex(5)));
}

#[test]
fn a_late_reply_from_a_former_home_does_not_block_the_current_one() {
    let mut rig = DownloaderRig::new(&[HOME, SPARE, 1]);
    rig.registered(HOME);
    rig.unreachable(HOME);
    rig.registered(SPARE);
    let pulls = |action: &Action| matches!(action, Action::CallPullPiece { home, .. } if *home == node(SPARE));
    let wait = |retry_after| PullPieceResponse::Wait {
        retry_after,
        neighbours: Vec::new(),
        paused: None,
    };
    rig.task
        .handle_pull_piece_response(node(SPARE), wait(times::PULSE), rig.now);
    rig.task
        .handle_pull_piece_response(node(HOME), wait(times::GONE), rig.now);
    rig.actions();
    rig.pass(times::PULSE + Duration::from_millis(1));
    assert_eq!(rig.count(pulls), 1);
}

#[test]
fn without_any_home_everything_comes_from_the_registry_at_once() {
    let mut rig = DownloaderRig::new(&[]);
    let mut begun = Vec::new();
    for turn in 0..200 {
        let actions = rig.actions();
        assert!(
            !actions.iter().any(|action| matches!(
                action,
                Action::Register { .. } | Action::OpenSession { .. }
            ))
        );
        begun.extend(fetches(&actions));
        let Some((run, pieces)) = begun.last().copied() else {
            panic!("nothing is fetched")
        };
        rig.now += Duration::from_millis(300);
        match PieceRange::gather(rig.task.stored_pieces().missing())
            .first()
            .filter(|first| pieces.contains(first.first))
        {
            // The response aborts once, while no reader is waiting for a missing piece.
            Some(_) if turn == 20 => {
                rig.task
                    .handle_reader_waiting(ReaderId(1), PieceIndex(0), rig.now);
                rig.task
                    .handle_upstream_failed(run, ErrorClass::Down, rig.now);
            }
            Some(next) => rig.task.handle_upstream_piece(run, next.first, rig.now),
            None => rig.task.handle_timeout(rig.now),
        }
    }
    assert!(rig.task.is_complete(), "{:?}", rig.task.stored_pieces());
    assert_eq!(
        begun.len(),
        2,
        "one response, and one more after it broke off"
    );
}

/// All readers wait for the same piece. If all took it from one holder, that holder's unique pieces
/// would not spread.
#[test]
fn an_unshared_piece_comes_before_an_awaited_one() {
    let rig = |awaited: u32| {
        let mut rig = DownloaderRig::new(&[HOME]);
        rig.task
            .handle_reader_waiting(ReaderId(1), PieceIndex(awaited), rig.now);
        let mut has = Bitmap::new(64);
        has.insert(PieceIndex(awaited));
        rig.task
            .handle_session_opened(node(2), has.clone(), rig.now);
        has.insert(PieceIndex(40));
        rig.task.handle_session_opened(node(1), has, rig.now);
        rig.now += Tuning::DEFAULT.reader_priority_delay;
        rig
    };
    let turn = |rig: &mut DownloaderRig, named: Option<u32>| {
        let piece = rig
            .task
            .handle_turn(node(1), named.map(PieceIndex), true, rig.now);
        piece.map(|piece| piece.0)
    };
    assert_eq!(turn(&mut rig(1), None), Some(1));
    assert_eq!(
        turn(&mut rig(1), Some(41)),
        Some(1),
        "it does not have that"
    );
    assert_eq!(
        turn(&mut rig(0), Some(40)),
        Some(0),
        "nobody can begin without the first"
    );
    let mut rig = rig(1);
    assert_eq!(turn(&mut rig, Some(40)), Some(40));
    assert_eq!(
        turn(&mut rig, Some(40)),
        Some(1),
        "a reader waits for each of them once"
    );
}

/// A two-byte read, which is common with lazy snapshotters.
#[test]
fn a_partial_read_fetches_only_its_parts() {
    let part = |pieces: &[u32]| {
        let mut part = Bitmap::new(64);
        for piece in pieces {
            part.insert(PieceIndex(*piece));
        }
        Some(part)
    };
    let asked = |rig: &mut DownloaderRig| {
        let pull = |action| {
            if let Action::CallPullPiece { request, .. } = action {
                Some(request)
            } else {
                None
            }
        };
        rig.actions().into_iter().find_map(pull)
    };
    let mut rig = DownloaderRig::new(&[HOME, 1]);
    rig.task
        .handle_reader_waiting(ReaderId(1), PieceIndex(7), rig.now);
    rig.task.set_wanted_pieces(part(&[7]), rig.now);
    rig.registered(HOME);
    let request = asked(&mut rig).unwrap();
    assert!(request.options.is_partial_read && request.lacking.contains(&run_of(7, 1)));
    assert_eq!(
        (request.urgent, request.can_fetch),
        (Some(PieceIndex(7)), true)
    );
    // The home leases more than requested.
    rig.lease(HOME, 1, run_of(6, 20));
    let actions = rig.actions();
    assert_eq!(fetches(&actions), [(RunId(1), run_of(7, 1))]);
    rig.task
        .handle_upstream_piece(RunId(1), PieceIndex(7), rig.now);
    rig.reported(HOME, 1, LeaseState::Over);
    rig.pass(Duration::from_secs(3));
    assert!(rig.task.has_all_wanted_pieces() && fetches(&rig.actions()).is_empty());

    // Pieces without a reader are abandoned, except those in flight.
    rig.task
        .set_wanted_pieces(part(&[20, 21, 22, 23, 24, 25]), rig.now);
    rig.lease(HOME, 2, run_of(20, 6));
    rig.task.set_wanted_pieces(part(&[]), rig.now);
    assert_eq!(
        rig.count(|action| matches!(action, Action::StopRun { .. })),
        0
    );
    for piece in [20, 21] {
        rig.task
            .handle_upstream_piece(RunId(2), PieceIndex(piece), rig.now);
    }
    let actions = rig.actions();
    assert!(
        actions.contains(&Action::StopRun { run: RunId(2) }),
        "{actions:?}"
    );

    // A client reads the whole blob.
    rig.task.set_wanted_pieces(None, rig.now);
    rig.pass(Duration::from_secs(1));
    assert!(!rig.task.has_all_wanted_pieces());
}
