//! Requests for several pieces on one turn.

// A test needs a starting instant.
#![allow(clippy::disallowed_methods)]

use super::*;
use darter_tracker::{Digest, PieceSize};

const PEER: NodeId = NodeId::from_bytes([1; 16]);

fn range(first: u32, count: u32) -> PieceRange {
    let first = PieceIndex(first);
    PieceRange { first, count }
}

/// Uses the next turn at `PEER`.
fn take(task: &mut Downloader, now: Instant) -> PieceRange {
    let first = task.handle_turn(PEER, None, true, now).unwrap();
    task.extend_to_batch(PEER, first, u32::MAX, now)
}

/// A downloader that has received 16 pieces at once from a holder, and has requested the next 16.
fn at_full_speed(now: Instant) -> Downloader {
    let geometry = Geometry::new(512 << 18, PieceSize::new(1 << 18).unwrap()).unwrap();
    let id = Digest::Sha256([7; 32]);
    let homes = vec![NodeId::from_bytes([9; 16])];
    let mut task = Downloader::new(TaskId::blob(id), geometry, Bitmap::new(512), homes, 1, now);
    task.handle_session_opened(PEER, Bitmap::full(512), now);
    for (first, count) in [(0, 1), (1, 1), (2, 2), (4, 4), (8, 8)] {
        let pieces = take(&mut task, now);
        assert_eq!(pieces, range(first, count));
        task.handle_stored_pieces(PEER, pieces, now);
    }
    assert_eq!(take(&mut task, now), range(16, 16));
    task
}

#[test]
fn the_rest_of_a_short_batch_is_requested_again() {
    let now = Instant::now();
    let mut task = at_full_speed(now);
    assert_eq!(take(&mut task, now), range(32, 16));
    task.handle_stored_pieces(PEER, range(16, 3), now);
    assert_eq!(take(&mut task, now), range(19, 13));
}

#[test]
fn a_slow_batch_is_followed_by_a_single_piece() {
    let now = Instant::now();
    let mut task = at_full_speed(now);
    let later = now + times::BACKOFF;
    task.handle_stored_pieces(PEER, range(16, 16), later);
    assert_eq!(take(&mut task, later), range(32, 1));
}

#[test]
fn all_pieces_of_an_ended_request_are_wanted_again() {
    let now = Instant::now();
    let missing = |task: &Downloader| PieceRange::gather(task.pieces_to_request().iter());
    let mut task = at_full_speed(now);
    assert_eq!(missing(&task), [range(32, 480)]);
    task.handle_batch_failed(PEER, PieceIndex(16), Some(ErrorKind::Mismatch), now);
    assert_eq!(missing(&task), [range(16, 496)], "failed");

    let mut task = at_full_speed(now);
    task.handle_pulse(&[PEER].into(), Duration::ZERO, now);
    assert_eq!(missing(&task), [range(16, 496)], "silent");

    let mut task = at_full_speed(now);
    task.handle_stored_pieces(NodeId::from_bytes([2; 16]), range(20, 1), now);
    assert_eq!(missing(&task), [range(16, 4), range(21, 491)], "overtaken");
    let peer = PEER;
    let piece = PieceIndex(16);
    let mut actions = std::iter::from_fn(|| task.poll_action());
    assert!(actions.any(|action| action == Action::CancelBatch { peer, piece }));
}

#[test]
fn among_pullers_a_batch_is_an_aligned_group_of_half_the_size() {
    let now = Instant::now();
    let mut task = at_full_speed(now);
    let mut theirs = Bitmap::new(512);
    theirs.insert(PieceIndex(0));
    task.handle_session_opened(NodeId::from_bytes([2; 16]), theirs, now);
    let pieces = take(&mut task, now);
    assert_eq!((pieces.first.0 % 8, pieces.count), (0, 8));
}
