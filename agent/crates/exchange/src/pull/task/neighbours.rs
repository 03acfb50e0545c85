//! A pull's open sessions, and its outstanding requests to neighbours.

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
    /// The queue of each session's outgoing frames.
    open: BTreeMap<(NodeId, SessionId), mpsc::Sender<SessionFrame>>,
    next_id: u64,
    /// The tokio tasks that send the frames. Each ends once its session has left `open` and its
    /// queue is empty.
    send_tasks: JoinSet<()>,
}

impl Sessions {
    /// Starts sending to a neighbour, beginning with `first_frame`, which offers this node's
    /// pieces. `first_frame` is `None` if this node has opened the session, and so has sent its
    /// offer already.
    pub(super) fn begin(
        &mut self,
        peer: NodeId,
        sender: FrameSender,
        first_frame: Option<SessionFrame>,
    ) -> SessionId {
        let (frames, queue) = mpsc::channel(FRAME_QUEUE_MAX);
        if let Some(first_frame) = first_frame {
            // This cannot fail, because the queue is new and empty.
            let _ = frames.try_send(first_frame);
        }
        let session = SessionId(self.next_id);
        self.next_id += 1;
        self.open.insert((peer, session), frames);
        // This frees the tokio tasks of sessions that have ended.
        while self.send_tasks.try_join_next().is_some() {}
        self.send_tasks.spawn(send_frames(sender, queue));
        session
    }

    pub(super) fn end(&mut self, peer: NodeId, session: SessionId) {
        self.open.remove(&(peer, session));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Announces pieces to `peers`. A session is closed if its queue is full, because that
    /// neighbour does not read its frames.
    pub(super) fn announce(&mut self, peers: &[NodeId], pieces: &[PieceRange]) {
        self.open.retain(|(peer, _), frames| {
            !peers.contains(peer) || frames.try_send(SessionFrame::Have(pieces.to_vec())).is_ok()
        });
    }

    /// Closes all sessions after their queued frames are sent.
    pub(super) async fn close(&mut self) {
        self.open.clear();
        while self.send_tasks.join_next().await.is_some() {}
    }
}

/// This pull's outstanding requests to neighbours.
#[derive(Default)]
pub(super) struct PendingPeerRequests {
    /// The tokio tasks that each wait for a turn from one peer.
    pub(super) turn_requests: BTreeMap<NodeId, AbortHandle>,
    /// The streams on which this node has asked peers for turns, and which the next request can
    /// reuse. Each has the time since which it is idle. Dropping a stream gives up any unused turn
    /// that the peer has granted on it.
    idle_streams: BTreeMap<NodeId, (TurnStream, Instant)>,
    /// The tokio tasks that each download a batch, by the batch's sender and first piece.
    pub(super) batches_in_transit: BTreeMap<(NodeId, PieceIndex), AbortHandle>,
}

impl PendingPeerRequests {
    /// Cancels the request for a turn.
    pub(super) fn cancel_request(&mut self, peer: NodeId) {
        if let Some(tokio_task) = self.turn_requests.remove(&peer) {
            tokio_task.abort();
        }
    }

    /// Records that the batch that starts at `first_piece` has failed. If no other batch from
    /// `peer` is in transit, this also closes the turn stream, which gives any unused turn back to
    /// `peer`.
    pub(super) fn record_batch_failed(&mut self, peer: NodeId, first_piece: PieceIndex) {
        self.batches_in_transit.remove(&(peer, first_piece));
        if self
            .batches_in_transit
            .keys()
            .all(|(from, _)| *from != peer)
        {
            self.idle_streams.remove(&peer);
        }
    }

    /// Cancels the fetch of the batch that starts at `first_piece`.
    pub(super) fn cancel_batch(&mut self, peer: NodeId, first_piece: PieceIndex) {
        if let Some(tokio_task) = self.batches_in_transit.remove(&(peer, first_piece)) {
            tokio_task.abort();
        }
    }

    /// Takes the idle turn stream to `peer`, if there is one.
    pub(super) fn take_stream(&mut self, peer: NodeId) -> Option<TurnStream> {
        self.idle_streams
            .remove(&peer)
            .map(|(turn_stream, _)| turn_stream)
    }

    /// Keeps a turn stream open in `idle_streams`, for the next request to `peer`.
    pub(super) fn keep_stream(&mut self, peer: NodeId, turn_stream: TurnStream, now: Instant) {
        self.idle_streams.insert(peer, (turn_stream, now));
    }

    /// Closes idle turn streams, well before the peer would.
    pub(super) fn drop_idle_streams(&mut self) {
        self.idle_streams
            .retain(|_, (_, since)| clock::since(*since) < times::STALE);
    }

    /// Cancels the requests for turns and pieces, and gives unused turns back by closing their
    /// streams.
    pub(super) fn close(&mut self) {
        let tokio_tasks = self
            .turn_requests
            .values()
            .chain(self.batches_in_transit.values());
        for tokio_task in tokio_tasks {
            tokio_task.abort();
        }
        self.idle_streams.clear();
    }
}

/// Sends the frames of a session's queue until the queue is closed, and then sends `Finished`. That
/// frame says that this node needs no more updates, but still serves the pieces that it has
/// offered.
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
