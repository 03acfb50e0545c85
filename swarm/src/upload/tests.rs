//! The order and the limits of turns, and the pieces that are suggested with them.

use std::collections::VecDeque;

use super::*;
use crate::batch::single;
use darter_tracker::Digest;

fn task(byte: u8) -> TaskId {
    TaskId::blob(Digest::Sha256([byte; 32]))
}

fn peer(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

/// The peer immediately chooses a small piece.
fn take(uploads: &mut Uploads, ticket: TurnTicket) -> Vec<UploadStep> {
    uploads.take_turn(ticket, single(PieceIndex(1)), 1, Duration::ZERO)
}

#[test]
fn stored_pieces_are_suggested_once_per_round() {
    let mut uploads = Uploads::default();
    let have = Bitmap::full(4);
    let (waits, _) = uploads.queue_turn_request(task(1), peer(2), 0).unwrap();
    let mut names = Vec::new();
    for takes in [Some(0), None, Some(1), Some(3), Some(0)] {
        let (ticket, _) = uploads.queue_turn_request(task(1), peer(1), 0).unwrap();
        names.push(uploads.suggest(ticket, &have).unwrap().0);
        if let Some(piece) = takes {
            uploads.take_turn(ticket, single(PieceIndex(piece)), 1, Duration::ZERO);
        }
        uploads.finish(ticket);
    }
    assert_eq!(
        names,
        [0, 1, 1, 2, 0],
        "a peer that skips a suggested piece already has it"
    );
    uploads.finish(waits);
    assert!(
        uploads.suggestions.is_empty(),
        "unrequested tasks are dropped"
    );
}

#[test]
fn suggestions_continue_after_the_piece_that_was_taken() {
    let mut uploads = Uploads::default();
    let have = Bitmap::full(8);
    uploads.queue_turn_request(task(1), peer(2), 0).unwrap();
    let names = [2, 5, u32::MAX, 2].map(|takes| {
        let (ticket, _) = uploads.queue_turn_request(task(1), peer(1), 0).unwrap();
        let name = uploads.suggest(ticket, &have).unwrap();
        uploads.take_turn(ticket, single(PieceIndex(takes)), 1, Duration::ZERO);
        uploads.finish(ticket);
        name.0
    });
    assert_eq!(names, [0, 3, 6, 0]);
}

#[test]
fn a_first_piece_goes_to_two_peers_at_a_time() {
    let mut uploads = Uploads::default();
    let mut choose = |of, number, piece| {
        let (ticket, _) = uploads
            .queue_turn_request(task(of), peer(number), 0)
            .unwrap();
        let steps = uploads.take_turn(ticket, single(PieceIndex(piece)), 1, Duration::ZERO);
        (ticket, steps == [UploadStep::Serve(ticket)])
    };
    let turns = [
        choose(1, 1, 0),
        choose(1, 2, 0),
        choose(1, 3, 0),
        choose(1, 4, 1),
        choose(2, 5, 0),
    ];
    assert_eq!(
        turns.map(|(_, served)| served),
        [true, true, false, true, true]
    );
    assert_eq!(uploads.finish(turns[3].0), []);
    assert_eq!(uploads.finish(turns[0].0), [UploadStep::Serve(turns[2].0)]);
}

#[test]
fn turns_go_to_the_neediest_and_uploads_are_limited() {
    let mut uploads = Uploads::default();
    let ask = |uploads: &mut Uploads, number: u8, holds| {
        uploads
            .queue_turn_request(task(1), peer(number), holds)
            .unwrap()
    };
    let first: Vec<TurnTicket> = (0..Tuning::DEFAULT.uploads as u8)
        .map(|number| {
            let (ticket, steps) = ask(&mut uploads, number, 5);
            assert_eq!(steps, [UploadStep::GiveTurn(ticket)]);
            assert_eq!(take(&mut uploads, ticket), [UploadStep::Serve(ticket)]);
            ticket
        })
        .collect();
    let (ahead, steps) = ask(&mut uploads, 100, 5);
    assert_eq!(
        steps,
        [UploadStep::GiveTurn(ahead)],
        "one more says what it wants meanwhile"
    );
    let (rich, steps) = ask(&mut uploads, 101, 9);
    assert_eq!(steps, [], "its turn has not come");
    let (poor, _) = ask(&mut uploads, 102, 1);
    assert_eq!(
        uploads.queue_turn_request(task(1), peer(102), 0),
        None,
        "it waits already"
    );
    assert_eq!(take(&mut uploads, ahead), [], "enough are being served");
    assert_eq!(take(&mut uploads, rich), [], "it was not offered anything");
    assert_eq!(
        uploads.finish(first[0]),
        [UploadStep::Serve(ahead), UploadStep::GiveTurn(poor)]
    );
    assert_eq!(
        uploads.finish(poor),
        [UploadStep::GiveTurn(rich)],
        "a withdrawn turn goes to the next peer"
    );
    assert_eq!(uploads.active(), Tuning::DEFAULT.uploads);
}

#[test]
fn a_peer_cannot_claim_fewer_pieces_than_it_was_served() {
    let mut uploads = Uploads::default();
    for _ in 0..10 {
        let (ticket, _) = uploads.queue_turn_request(task(1), peer(1), 0).unwrap();
        take(&mut uploads, ticket);
        uploads.finish(ticket);
    }
    let others: Vec<TurnTicket> = (0..=Tuning::DEFAULT.uploads as u8)
        .map(|number| {
            uploads
                .queue_turn_request(task(1), peer(100 + number), 0)
                .unwrap()
                .0
        })
        .collect();
    let (greedy, _) = uploads.queue_turn_request(task(1), peer(1), 0).unwrap();
    let (poor, _) = uploads.queue_turn_request(task(1), peer(2), 9).unwrap();
    assert_eq!(uploads.finish(others[0]), [UploadStep::GiveTurn(poor)]);
    assert_eq!(uploads.finish(others[1]), [UploadStep::GiveTurn(greedy)]);
}

#[test]
fn a_new_task_does_not_starve_a_nearly_finished_one() {
    let mut uploads = Uploads::default();
    let mut ask = |number: u8, of, holds| {
        uploads
            .queue_turn_request(task(of), peer(number), holds)
            .unwrap()
    };
    let (first, _) = ask(0, 1, 60);
    for number in 1..=10 {
        ask(number, 1, 60);
        ask(number, 2, 0);
    }
    let mut served = BTreeMap::<TaskId, usize>::new();
    let mut steps = take(&mut uploads, first);
    while let Some(step) = steps.pop() {
        let (UploadStep::GiveTurn(ticket) | UploadStep::Serve(ticket)) = step;
        if matches!(step, UploadStep::GiveTurn(_)) {
            *served.entry(uploads.requests[&ticket].task).or_default() += 1;
        }
        steps.extend(uploads.finish(ticket));
        if served.values().sum::<usize>() == 10 {
            break;
        }
    }
    assert_eq!(served.into_values().collect::<Vec<_>>(), [5, 5]);
    assert_eq!(uploads.last_turn.len(), 2);
    let remaining: Vec<TurnTicket> = uploads.requests.keys().copied().collect();
    remaining
        .into_iter()
        .for_each(|ticket| drop(uploads.finish(ticket)));
    assert!(
        uploads.last_turn.is_empty(),
        "unrequested tasks are dropped"
    );
}

#[test]
fn tasks_that_requeue_at_once_do_not_starve_others() {
    let mut uploads = Uploads::default();
    let mut steps = Vec::new();
    // One peer for each of the first tasks, and many peers with more pieces for the last.
    for number in 1..=20 {
        steps.extend(
            uploads
                .queue_turn_request(task(number), peer(number), 0)
                .unwrap()
                .1,
        );
        steps.extend(
            uploads
                .queue_turn_request(task(99), peer(number), 60)
                .unwrap()
                .1,
        );
    }
    let mut turns = [0; 2];
    while turns[0] + turns[1] < 210 {
        let step = steps.remove(0);
        let (UploadStep::GiveTurn(ticket) | UploadStep::Serve(ticket)) = step;
        let UploadRequest {
            task,
            peer,
            peer_piece_count,
            ..
        } = uploads.requests[&ticket];
        turns[usize::from(peer_piece_count > 0)] += 1;
        steps.extend(uploads.finish(ticket));
        steps.extend(
            uploads
                .queue_turn_request(task, peer, peer_piece_count)
                .unwrap()
                .1,
        );
    }
    // Four or five of the 21 tasks have a turn at any moment, and the others wait.
    assert!((10..=15).contains(&turns[1]), "one in 16: {turns:?}");
}

#[test]
fn unshared_pieces_are_suggested_in_rotation() {
    let mut unshared = UnsharedPieces::default();
    let mut name = |pieces: &[u32]| {
        unshared.set_candidates(pieces.iter().copied().map(PieceIndex));
        unshared.suggest().map(|piece| piece.0)
    };
    assert_eq!(name(&[]), None);
    assert_eq!(
        [name(&[3, 5]), name(&[3, 5]), name(&[3, 5])],
        [Some(3), Some(5), Some(3)]
    );
    assert_eq!(name(&[3, 5, 9]), Some(9), "a new piece comes first");
    assert_eq!(
        [name(&[3, 5, 9]), name(&[3, 9]), name(&[3, 9])],
        [Some(5), Some(9), Some(3)]
    );
    assert_eq!(name(&[]), None, "somebody has it");
    assert_eq!(name(&[5, 9]), Some(5));
}

#[test]
fn tasks_share_the_link_and_the_queue_is_bounded() {
    let mut uploads = Uploads::default();
    let mut offered = 0;
    for number in 0..QUEUED_PEERS_PER_TASK_MAX as u8 {
        for of in 1..=3 {
            let (_, steps) = uploads
                .queue_turn_request(task(of), peer(number), 0)
                .unwrap();
            offered += steps.len();
        }
    }
    assert_eq!(offered, Tuning::DEFAULT.uploads + TURNS_AHEAD);
    let more = (0..=QUEUED_PEERS_PER_TASK_MAX as u8).take_while(|number| {
        uploads
            .queue_turn_request(task(1), peer(100 + number), 0)
            .is_some()
    });
    assert_eq!(
        more.count() + QUEUED_PEERS_PER_TASK_MAX - 2,
        QUEUED_PEERS_PER_TASK_MAX,
        "two of this task were offered a turn"
    );
}

/// Serves `pieces` of `bytes` each to peers that always want more and respond in
/// `response_time`. The uplink sends one piece in `piece`. Returns the peak number of
/// concurrent uploads.
fn simulate(
    uploads: &mut Uploads,
    pieces: usize,
    bytes: u32,
    response_time: Duration,
    piece: Duration,
    download_rate: u64,
) -> usize {
    let mut active = VecDeque::new();
    let mut peak = 0;
    let mut steps = Vec::new();
    for number in 0..30 {
        steps.extend(
            uploads
                .queue_turn_request(task(1), peer(number), 0)
                .unwrap()
                .1,
        );
    }
    for _ in 0..pieces {
        while let Some(step) = steps.pop() {
            match step {
                UploadStep::GiveTurn(ticket) => steps.extend(uploads.take_turn(
                    ticket,
                    single(PieceIndex(1)),
                    bytes,
                    response_time,
                )),
                UploadStep::Serve(ticket) => active.push_back(ticket),
            }
        }
        peak = peak.max(active.len());
        let ticket = active.pop_front().unwrap();
        let duration = piece * (active.len() as u32 + 1) + response_time;
        let peer = uploads.requests[&ticket].peer;
        uploads.record_upload(bytes, duration, Some(download_rate));
        steps.extend(uploads.finish(ticket));
        steps.extend(uploads.queue_turn_request(task(1), peer, 0).unwrap().1);
    }
    let remaining: Vec<TurnTicket> = uploads.requests.keys().copied().collect();
    remaining
        .into_iter()
        .for_each(|ticket| drop(uploads.finish(ticket)));
    peak
}

#[test]
fn high_latency_adds_slots_unless_the_uplink_is_slow() {
    const PIECE: u32 = 256 * 1024;
    let far = Duration::from_millis(1);
    let fast = Duration::from_micros(210);
    let rate = u64::from(PIECE) * 1_000_000 / 210;
    let mut uploads = Uploads::default();
    // Five pieces fit in one response time.
    assert!(simulate(&mut uploads, 100, PIECE, far, fast, rate) >= Tuning::DEFAULT.uploads + 5);
    assert!(
        uploads.slots() >= Tuning::DEFAULT.uploads + 5,
        "{}",
        uploads.slots()
    );
    // The same peers, with a fifth of the upload rate.
    simulate(&mut uploads, 100, PIECE, far, fast * 5, rate);
    assert!(
        uploads.slots.current_count() < Tuning::DEFAULT.uploads
            && uploads.slots() <= Tuning::DEFAULT.uploads,
        "{}",
        uploads.slots()
    );
    assert!(simulate(&mut uploads, 100, PIECE, far, fast * 5, rate) <= Tuning::DEFAULT.uploads);
}

#[test]
fn extra_slots_respect_the_byte_limit() {
    let mut uploads = Uploads::default();
    let far = Duration::from_millis(100);
    let fast = Duration::from_micros(210);
    assert_eq!(
        simulate(&mut uploads, 100, 1, far, fast, 0),
        Tuning::DEFAULT.uploads + 12
    );
    for (bytes, peak) in [
        (BASE_WINDOW_BYTES as u32 / 8, 8),
        (BASE_WINDOW_BYTES as u32, Tuning::DEFAULT.uploads),
    ] {
        assert_eq!(
            simulate(&mut uploads, 100, bytes, far, fast, 0),
            peak,
            "large ones come after small ones"
        );
    }
}

#[test]
fn suggestions_leave_room_for_batches() {
    let mut uploads = Uploads::default();
    let have = Bitmap::full(512);
    let offer = |uploads: &mut Uploads, number| {
        let (ticket, _) = uploads
            .queue_turn_request(task(1), peer(number), 0)
            .unwrap();
        (ticket, uploads.suggest(ticket, &have).unwrap())
    };
    let [(one, first), (two, second)] = [1, 2].map(|number| offer(&mut uploads, number));
    uploads.take_turn(one, PieceRange { first, count: 8 }, 1, Duration::ZERO);
    assert!(uploads.can_other_peer_pass_on(two, second, PieceIndex(2)));
    assert!(
        !uploads.can_other_peer_pass_on(two, PieceIndex(4), PieceIndex(5)),
        "the peer has its own reason"
    );
    uploads.take_turn(two, single(second), 1, Duration::ZERO);
    assert_eq!([3, 4].map(|it| offer(&mut uploads, it).1.0), [8, 16]);
}
