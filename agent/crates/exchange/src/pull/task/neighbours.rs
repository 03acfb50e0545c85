//! A pull's open sessions, and its outstanding requests to neighbours. A *session* is the stream on
//! which two neighbours tell each other which pieces they have. A *turn* is a neighbour's offer to
//! upload now, and a *batch* is the consecutive pieces that travel on one turn.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_common::clock;
use darter_swarm::times;
use darter_swarm::wire::SessionFrame;
use darter_tracker::{NodeId, PieceIndex, PieceRange};
use darter_transport::FrameSender;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::peer::TurnStream;

/// The limit on the frames that are queued for one neighbour. Beyond it the session is closed.
const FRAME_QUEUE_MAX: usize = 64;

/// Identifies one session of a pull, so that the end of an old session is not mistaken for the end
/// of a newer one with the same peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(u64);

/// The open sessions.
#[derive(Default)]
pub(super) struct Sessions {
    open: BTreeMap<(NodeId, SessionId), mpsc::Sender<SessionFrame>>,
    next: u64,
    /// The tokio tasks that send the frames. Each ends when its session is dropped.
    senders: JoinSet<()>,
}

impl Sessions {
    /// Starts sending to a neighbour, beginning with the frame `first`. That is this node's offer
    /// of its pieces, or `None` if this node has opened the session and so has sent it already.
    pub(super) fn begin(
        &mut self,
        peer: NodeId,
        sender: FrameSender,
        first: Option<SessionFrame>,
    ) -> SessionId {
        let (frames, queue) = mpsc::channel(FRAME_QUEUE_MAX);
        if let Some(first) = first {
            // The queue is new and empty.
            let _ = frames.try_send(first);
        }
        let session = SessionId(self.next);
        self.next += 1;
        self.open.insert((peer, session), frames);
        while self.senders.try_join_next().is_some() {}
        self.senders.spawn(send_frames(sender, queue));
        session
    }

    pub(super) fn end(&mut self, peer: NodeId, session: SessionId) {
        self.open.remove(&(peer, session));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Announces pieces to `peers`. A neighbour that does not read its frames is disconnected.
    pub(super) fn announce(&mut self, peers: &[NodeId], pieces: &[PieceRange]) {
        self.open.retain(|(peer, _), frames| {
            !peers.contains(peer) || frames.try_send(SessionFrame::Have(pieces.to_vec())).is_ok()
        });
    }

    /// Closes all sessions after their queued frames are sent.
    pub(super) async fn close(&mut self) {
        self.open.clear();
        while self.senders.join_next().await.is_some() {}
    }
}

/// This pull's outstanding requests to neighbours.
#[derive(Default)]
pub(super) struct PendingTurns {
    /// Pending requests for turns.
    pub(super) requests: BTreeMap<NodeId, AbortHandle>,
    /// The streams on which this node asks peers for turns. They are kept for reuse, with the time
    /// since which each is idle.
    streams: BTreeMap<NodeId, (TurnStream, Instant)>,
    /// Batches in transit, by their first piece.
    pub(super) batches_in_transit: BTreeMap<(NodeId, PieceIndex), AbortHandle>,
}

impl PendingTurns {
    /// Cancels the request for a turn.
    pub(super) fn cancel_request(&mut self, peer: NodeId) {
        if let Some(job) = self.requests.remove(&peer) {
            job.abort();
        }
    }

    /// Records that the batch that starts at `piece` has failed. Closes the turn stream to release
    /// any unused turn, unless other batches from `peer` are in transit.
    pub(super) fn record_batch_failed(&mut self, peer: NodeId, piece: PieceIndex) {
        self.batches_in_transit.remove(&(peer, piece));
        if self
            .batches_in_transit
            .keys()
            .all(|(from, _)| *from != peer)
        {
            self.streams.remove(&peer);
        }
    }

    /// Cancels the fetch of the batch that starts at `piece`.
    pub(super) fn cancel_batch(&mut self, peer: NodeId, piece: PieceIndex) {
        if let Some(job) = self.batches_in_transit.remove(&(peer, piece)) {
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

    /// Closes turn streams that have been idle for a second (`times::BACKOFF`). The peer would
    /// close them too, but only later.
    pub(super) fn drop_idle_streams(&mut self) {
        self.streams
            .retain(|_, (_, since)| clock::since(*since) < times::BACKOFF);
    }

    /// Cancels the requests for turns and pieces, and releases unused turns.
    pub(super) fn close(&mut self) {
        let jobs = self
            .requests
            .values()
            .chain(self.batches_in_transit.values());
        for job in jobs {
            job.abort();
        }
        self.streams.clear();
    }
}

/// Sends the frames of a session's queue until it is closed, and then `Finished`. That frame says
/// that this node needs no more updates, but still serves the pieces that it has offered.
async fn send_frames(mut sender: FrameSender, mut frames: mpsc::Receiver<SessionFrame>) {
    while let Some(frame) = frames.recv().await {
        if sender.send(&frame).await.is_err() {
            return;
        }
    }
    // An error means that the peer is gone and no longer needs the frame.
    let _ = sender.send(&SessionFrame::Finished).await;
    sender.finish();
}
