//! Who is held responsible while a reader waits for a piece that a holder offers.

#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

use darter_tracker::{Digest, PieceSize, RegisterRequest};

use super::*;
use crate::home::Home;

const PIECES: u32 = 64;

fn members() -> [NodeId; 3] {
    [1, 2, 3].map(|it| NodeId::from_bytes([it; 16]))
}

/// Returns a pull whose reader waits for the first piece of a holder.
fn waiting(now: Instant) -> Downloader {
    let [_, home, holder] = members();
    let id = TaskId::blob(Digest::Sha256([1; 32]));
    let size = PieceSize::new(1 << 18).unwrap();
    let geometry = Geometry::new(u64::from(PIECES) << 18, size).unwrap();
    let mut task = Downloader::new(id, geometry, Bitmap::new(PIECES), vec![home], 1, now);
    task.handle_session_opened(holder, Bitmap::full(PIECES), now);
    task.handle_reader_waiting(ReaderId(1), PieceIndex(0), now);
    task
}

#[test]
fn a_holder_is_not_blamed_for_the_receivers_disk() {
    for is_storing in [true, false] {
        let [_, _, holder] = members();
        let start = Instant::now();
        let mut task = waiting(start);
        task.handle_turn(holder, None, true, start).unwrap();
        for now in (1..120).map(|it| start + times::PULSE * it) {
            if is_storing {
                task.handle_batch_awaiting_disk(holder, now);
                assert!(!task.waits_for_peers(now));
            }
            task.handle_pulse(&BTreeSet::new(), Duration::ZERO, now);
        }
        let is_cancelled = task
            .actions
            .iter()
            .any(|it| matches!(it, Action::CancelBatch { .. }));
        assert_eq!(is_cancelled, !is_storing);
    }
}

#[test]
fn a_live_holder_that_gives_no_turn_does_not_cost_a_wait_for_each_piece() {
    let [me, at, _] = members();
    let start = Instant::now();
    let mut task = waiting(start);
    let mut home = Home::new(at, 1);
    let request = RegisterRequest::new(task.id, Some(task.geometry), None);
    task.handle_registered(at, &home.register(me, request, start).unwrap(), start);
    for now in (1..70).map(|it| start + times::PULSE * it) {
        let next = task
            .stored_pieces()
            .missing()
            .next()
            .unwrap_or(PieceIndex(0));
        task.handle_reader_waiting(ReaderId(1), next, now);
        while let Some(action) = task.poll_action() {
            match action {
                Action::CallPullPiece { request, .. } => task.handle_pull_piece_response(
                    at,
                    home.pull_piece(me, &request, now).unwrap(),
                    now,
                ),
                Action::CallReportPiece { request, .. } => {
                    let response = home.report_piece(me, &request, now).unwrap();
                    task.handle_report_piece_response(at, request.lease, response, now);
                }
                Action::StartRun { run, pieces, .. } => {
                    task.handle_upstream_pieces(run, pieces, now)
                }
                _ => {}
            }
        }
    }
    assert_eq!(task.stored_pieces().count(), PIECES);
}
