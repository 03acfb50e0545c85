//! The turns that a pull has asked its neighbours for, and the pieces that come on them.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_swarm::times;
use darter_tracker::{NodeId, PieceIndex};
use tokio::task::AbortHandle;

use crate::peer::Line;

/// What neighbours owe this pull.
#[derive(Default)]
pub(super) struct Turns {
    /// Turns that are waited for.
    asks: BTreeMap<NodeId, AbortHandle>,
    /// Where turns were asked for, and will be again; since when nothing is waited for there.
    lines: BTreeMap<NodeId, (Line, Instant)>,
    /// Pieces that are on their way.
    pieces: BTreeMap<(NodeId, PieceIndex), AbortHandle>,
}

impl Turns {
    /// `job` waits for a turn at `peer`.
    pub(super) fn ask(&mut self, peer: NodeId, job: AbortHandle) {
        self.asks.insert(peer, job);
    }

    /// A turn has come, or will not.
    pub(super) fn answered(&mut self, peer: NodeId) {
        self.asks.remove(&peer);
    }

    /// No turn is wanted any more.
    pub(super) fn decline(&mut self, peer: NodeId) {
        if let Some(job) = self.asks.remove(&peer) {
            job.abort();
        }
    }

    /// `job` gets a piece.
    pub(super) fn take(&mut self, peer: NodeId, piece: PieceIndex, job: AbortHandle) {
        self.pieces.insert((peer, piece), job);
    }

    /// A piece has come.
    pub(super) fn came(&mut self, peer: NodeId, piece: PieceIndex) {
        self.pieces.remove(&(peer, piece));
    }

    /// A piece has not come: the turn may be left, and others shall have it. But not those of other pieces.
    pub(super) fn failed(&mut self, peer: NodeId, piece: PieceIndex) {
        self.pieces.remove(&(peer, piece));
        if self
            .pieces
            .range((peer, PieceIndex(0))..=(peer, PieceIndex(u32::MAX)))
            .next()
            .is_none()
        {
            self.lines.remove(&peer);
        }
    }

    /// A piece is not wanted any more.
    pub(super) fn cancel(&mut self, peer: NodeId, piece: PieceIndex) {
        if let Some(job) = self.pieces.remove(&(peer, piece)) {
            job.abort();
        }
    }

    /// The line on which `peer` was asked before.
    pub(super) fn line(&mut self, peer: NodeId) -> Option<Line> {
        self.lines.remove(&peer).map(|(line, _)| line)
    }

    /// Keeps a line for the next question.
    pub(super) fn keep(&mut self, peer: NodeId, line: Line, now: Instant) {
        self.lines.insert(peer, (line, now));
    }

    /// Gives up lines that nobody has used for a while. Their other ends keep them longer.
    pub(super) fn leave_lines(&mut self) {
        self.lines
            .retain(|_, (_, since)| since.elapsed() < times::PAUSE);
    }

    /// Gives up what is on its way. Turns that were not used are others'.
    pub(super) fn close(&mut self) {
        self.pieces.values().for_each(AbortHandle::abort);
        self.lines.clear();
    }
}
