//! The sessions of a pull: what is said to its neighbours.

use std::collections::BTreeMap;

use darter_swarm::wire::SessionFrame;
use darter_tracker::{NodeId, PieceRange};
use darter_transport::Sender;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::pull::execute;

/// Frames that wait to be sent to one neighbour. If there are more its session ends.
const NEWS_MAX: usize = 64;

/// Names one session of a pull, so that the end of an old one is not taken for that of its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pull) struct SessionId(u64);

/// Those that are open.
#[derive(Default)]
pub(super) struct Sessions {
    open: BTreeMap<(NodeId, SessionId), mpsc::Sender<SessionFrame>>,
    next: u64,
    /// What is being said; each ends by itself when its session is dropped.
    talks: JoinSet<()>,
}

impl Sessions {
    /// Begins to talk to a neighbour.
    pub(super) fn begin(&mut self, peer: NodeId, sender: Sender, first: SessionFrame) -> SessionId {
        let (news, queue) = mpsc::channel(NEWS_MAX);
        // The queue is new and empty.
        let _ = news.try_send(first);
        let session = SessionId(self.next);
        self.next += 1;
        self.open.insert((peer, session), news);
        self.talks.spawn(execute::talk(sender, queue));
        session
    }

    pub(super) fn end(&mut self, peer: NodeId, session: SessionId) {
        self.open.remove(&(peer, session));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Tells the neighbours that are `meant` which pieces are here. One that does not read its news is cut off rather than waited for.
    pub(super) fn tell(&mut self, pieces: &[PieceRange], meant: impl Fn(&NodeId) -> bool) {
        self.open.retain(|(peer, _), news| {
            !meant(peer) || news.try_send(SessionFrame::Have(pieces.to_vec())).is_ok()
        });
    }

    /// Waits until nothing more is said to one of them; for ever while there is none.
    pub(super) async fn talked(&mut self) {
        if self.talks.join_next().await.is_none() {
            std::future::pending().await
        }
    }

    /// Says goodbye to all once their queues are sent.
    pub(super) async fn close(&mut self) {
        self.open.clear();
        while self.talks.join_next().await.is_some() {}
    }
}
