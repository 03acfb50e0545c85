//! The turns that a pull has requested from its neighbours, and the pieces in transit.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_swarm::times;
use darter_tracker::{NodeId, PieceIndex};
use tokio::task::AbortHandle;

use crate::peer::TurnStream;

/// This pull's outstanding requests to neighbours.
#[derive(Default)]
pub(super) struct PendingTurns {
    /// Pending requests for turns.
    requests: BTreeMap<NodeId, AbortHandle>,
    /// Turn streams kept for reuse, with the time since which each is idle.
    streams: BTreeMap<NodeId, (TurnStream, Instant)>,
    /// Pieces in transit.
    pieces: BTreeMap<(NodeId, PieceIndex), AbortHandle>,
}

impl PendingTurns {
    /// Records that `job` waits for a turn at `peer`.
    pub(super) fn track_request(&mut self, peer: NodeId, job: AbortHandle) {
        self.requests.insert(peer, job);
    }

    /// Records that the request for a turn has succeeded or failed.
    pub(super) fn request_finished(&mut self, peer: NodeId) {
        self.requests.remove(&peer);
    }

    /// Cancels the request for a turn.
    pub(super) fn decline(&mut self, peer: NodeId) {
        if let Some(job) = self.requests.remove(&peer) {
            job.abort();
        }
    }

    /// Records that `job` fetches a piece.
    pub(super) fn track_piece(&mut self, peer: NodeId, piece: PieceIndex, job: AbortHandle) {
        self.pieces.insert((peer, piece), job);
    }

    /// Records that a piece has arrived.
    pub(super) fn piece_received(&mut self, peer: NodeId, piece: PieceIndex) {
        self.pieces.remove(&(peer, piece));
    }

    /// Records that a piece has failed. Closes the turn stream to release any unused turn, unless
    /// other pieces from `peer` are in transit.
    pub(super) fn piece_failed(&mut self, peer: NodeId, piece: PieceIndex) {
        self.pieces.remove(&(peer, piece));
        if self
            .pieces
            .range((peer, PieceIndex(0))..=(peer, PieceIndex(u32::MAX)))
            .next()
            .is_none()
        {
            self.streams.remove(&peer);
        }
    }

    /// Cancels the fetch of a piece.
    pub(super) fn cancel(&mut self, peer: NodeId, piece: PieceIndex) {
        if let Some(job) = self.pieces.remove(&(peer, piece)) {
            job.abort();
        }
    }

    /// Takes the idle turn stream to `peer`, if there is one.
    pub(super) fn take_stream(&mut self, peer: NodeId) -> Option<TurnStream> {
        self.streams
            .remove(&peer)
            .map(|(turn_stream, _)| turn_stream)
    }

    /// Keeps a turn stream for the next request.
    pub(super) fn keep_stream(&mut self, peer: NodeId, turn_stream: TurnStream, now: Instant) {
        self.streams.insert(peer, (turn_stream, now));
    }

    /// Closes turn streams that have been idle for a while. The peer's timeout is longer.
    pub(super) fn drop_idle_streams(&mut self) {
        self.streams
            .retain(|_, (_, since)| since.elapsed() < times::PAUSE);
    }

    /// Cancels the requests for turns and pieces, and releases unused turns.
    pub(super) fn close(&mut self) {
        let jobs = self.requests.values().chain(self.pieces.values());
        jobs.for_each(AbortHandle::abort);
        self.streams.clear();
    }
}
