//! The sending side of a pull's sessions with its neighbours.

use std::collections::BTreeMap;

use darter_swarm::wire::SessionFrame;
use darter_tracker::{NodeId, PieceRange};
use darter_transport::FrameSender;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::pull::execute;

/// Frames queued for one neighbour. Beyond this its session is closed.
const FRAME_QUEUE_MAX: usize = 64;

/// Identifies one session of a pull, so that the end of an old session is not mistaken for the end
/// of its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(u64);

/// The open sessions.
#[derive(Default)]
pub(super) struct Sessions {
    open: BTreeMap<(NodeId, SessionId), mpsc::Sender<SessionFrame>>,
    next: u64,
    /// The sending tasks. Each ends when its session is dropped.
    senders: JoinSet<()>,
}

impl Sessions {
    /// Starts sending to a neighbour.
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
        self.senders.spawn(execute::send_frames(sender, queue));
        session
    }

    pub(super) fn end(&mut self, peer: NodeId, session: SessionId) {
        self.open.remove(&(peer, session));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Announces pieces to the neighbours that `is_recipient` selects. A neighbour that does not
    /// read its frames is disconnected.
    pub(super) fn announce(
        &mut self,
        pieces: &[PieceRange],
        is_recipient: impl Fn(&NodeId) -> bool,
    ) {
        self.open.retain(|(peer, _), frames| {
            !is_recipient(peer) || frames.try_send(SessionFrame::Have(pieces.to_vec())).is_ok()
        });
    }

    /// Closes all sessions after their queued frames are sent.
    pub(super) async fn close(&mut self) {
        self.open.clear();
        while self.senders.join_next().await.is_some() {}
    }
}
