//! A pull's exchanges with peers: sessions, turns and pieces.

use std::time::Instant;

use darter_transport::{FrameReceiver, FrameSender};

use darter_swarm::wire::SessionFrame;
use darter_tracker::{ClientErrorRequest, ErrorKind, NodeId, PieceIndex, Tracker as _};

use super::{PullEvent, PullLoop};
use crate::peer::{OfferedTurn, TurnStream};
use crate::pull::execute;
use crate::pull::permit::DownloadPermit;

impl PullLoop {
    /// Starts sending and receiving on a session.
    pub(super) fn start_session(
        &mut self,
        peer: NodeId,
        sender: FrameSender,
        receiver: FrameReceiver,
        first: SessionFrame,
    ) {
        let handle = self.handle.clone();
        let session = self.sessions.begin(peer, sender, first);
        self.spawn(async move {
            PullEvent::SessionEnded(
                peer,
                session,
                execute::receive_frames(receiver, peer, &handle.events).await,
            )
        });
    }

    pub(super) fn connect(&mut self, peer: NodeId) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_unreachable(peer, Instant::now());
        };
        let pulls = self.pulls.clone();
        let offer = execute::own_offer(&self.handle.blob);
        self.spawn(async move { execute::connect(&pulls.context, offer, address).await });
    }

    pub(super) fn request_turn(&mut self, peer: NodeId) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_turn_failed(
                peer,
                Some(ErrorKind::Unreachable),
                Instant::now(),
            );
        };
        let (pulls, holds) = (self.pulls.clone(), self.pull.task.have().count());
        let (task, bytes) = (
            *self.handle.blob.task(),
            self.handle.blob.geometry().piece_size().bytes(),
        );
        let target = (address, self.turns.take_stream(peer));
        let job = self.spawn(async move {
            execute::request_turn(
                &pulls.context,
                &pulls.download_queue,
                task,
                target,
                (holds, bytes),
            )
            .await
        });
        self.turns.track_request(peer, job);
    }

    /// Uses a free download permit to request a piece, or passes it on to the next pull.
    pub(super) fn handle_permit(&mut self) {
        if !self.pull.task.handle_capacity(Instant::now()) {
            self.waiter.pass_on();
        }
    }

    /// Uses a neighbour's turn at once, or declines it.
    pub(super) fn handle_turn(
        &mut self,
        peer: NodeId,
        turn: OfferedTurn,
        permit: Option<DownloadPermit>,
    ) {
        self.turns.request_finished(peer);
        self.run_actions();
        let now = Instant::now();
        match self
            .pull
            .task
            .handle_turn(peer, turn.preferred, permit.is_some(), now)
            .zip(permit)
        {
            Some((piece, permit)) => self.fetch_piece(peer, piece, turn, permit, now),
            None => self.decline_turn(peer, turn.turn_stream, now),
        }
    }

    fn fetch_piece(
        &mut self,
        peer: NodeId,
        piece: PieceIndex,
        turn: OfferedTurn,
        permit: DownloadPermit,
        now: Instant,
    ) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_piece_failed(
                peer,
                piece,
                Some(ErrorKind::Unreachable),
                now,
            );
        };
        let target = (address, turn.ticket);
        self.turns.keep_stream(peer, turn.turn_stream, now);
        let (pulls, handle) = (self.pulls.clone(), self.handle.clone());
        let job = self.spawn(async move {
            execute::fetch_piece(&pulls.context, &handle, target, permit, piece).await
        });
        self.turns.track_piece(peer, piece, job);
    }

    /// Declines a turn and keeps its stream for the next one.
    fn decline_turn(&mut self, peer: NodeId, turn_stream: TurnStream, now: Instant) {
        if let Some(turn_stream) = turn_stream.pass() {
            self.turns.keep_stream(peer, turn_stream, now);
        }
    }

    /// Reports a peer's failure to the home.
    pub(super) fn blame(&mut self, home: NodeId, request: ClientErrorRequest) {
        let tracker = self.context().tracker.clone();
        self.spawn(async move {
            let peer = request.peer;
            if let Err(error) = tracker.report_error(home, request).await {
                tracing::debug!(%peer, %error, "reporting a peer's failure to the home failed");
            }
            PullEvent::Nothing
        });
    }
}
