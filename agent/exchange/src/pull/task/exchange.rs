//! A pull's exchanges with peers: sessions, turns and pieces.

use std::time::Instant;

use darter_transport::{Receiver, Sender};

use darter_swarm::wire::SessionFrame;
use darter_tracker::{ClientErrorRequest, ErrorKind, NodeId, PieceIndex, Tracker as _};

use super::{Driver, Event};
use crate::peer::{Line, Turn};
use crate::pull::execute;
use crate::pull::place::Place;

impl Driver {
    /// Starts sending and receiving on a session.
    pub(super) fn talk(
        &mut self,
        peer: NodeId,
        sender: Sender,
        receiver: Receiver,
        first: SessionFrame,
    ) {
        let flight = self.flight.clone();
        let session = self.sessions.begin(peer, sender, first);
        self.spawn(async move {
            Event::SessionEnded(
                peer,
                session,
                execute::listen(receiver, peer, &flight.events).await,
            )
        });
    }

    pub(super) fn connect(&mut self, peer: NodeId) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_unreachable(peer, Instant::now());
        };
        let flights = self.flights.clone();
        let offer = execute::own_offer(&self.flight.blob);
        self.spawn(async move { execute::connect(&flights.context, offer, address).await });
    }

    pub(super) fn ask(&mut self, peer: NodeId) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_turn_failed(
                peer,
                Some(ErrorKind::Unreachable),
                Instant::now(),
            );
        };
        let (flights, holds) = (self.flights.clone(), self.pull.task.have().count());
        let (task, bytes) = (
            *self.flight.blob.task(),
            self.flight.blob.geometry().piece_size().bytes(),
        );
        let whom = (address, self.turns.line(peer));
        let job = self.spawn(async move {
            execute::ask(
                &flights.context,
                &flights.places,
                task,
                whom,
                (holds, bytes),
            )
            .await
        });
        self.turns.ask(peer, job);
    }

    /// Uses a free download permit to request a piece, or passes it on to the next pull.
    pub(super) fn room(&mut self) {
        if !self.pull.task.handle_room(Instant::now()) {
            self.seat.pass_on();
        }
    }

    /// Uses a neighbour's turn at once, or declines it.
    pub(super) fn turn(&mut self, peer: NodeId, turn: Turn, place: Option<Place>) {
        self.turns.answered(peer);
        self.perform();
        let now = Instant::now();
        match self
            .pull
            .task
            .handle_turn(peer, turn.rather, place.is_some(), now)
            .zip(place)
        {
            Some((piece, place)) => self.take(peer, piece, turn, place, now),
            None => self.pass(peer, turn.line, now),
        }
    }

    fn take(&mut self, peer: NodeId, piece: PieceIndex, turn: Turn, place: Place, now: Instant) {
        let Some(address) = self.context().tracker.peer(peer) else {
            return self.pull.task.handle_piece_failed(
                peer,
                piece,
                Some(ErrorKind::Unreachable),
                now,
            );
        };
        let whom = (address, turn.ticket);
        self.turns.keep(peer, turn.line, now);
        let (flights, flight) = (self.flights.clone(), self.flight.clone());
        let job = self.spawn(async move {
            execute::take(&flights.context, &flight, whom, place, piece).await
        });
        self.turns.take(peer, piece, job);
    }

    /// Declines a turn and keeps its stream for the next one.
    fn pass(&mut self, peer: NodeId, line: Line, now: Instant) {
        if let Some(line) = line.pass() {
            self.turns.keep(peer, line, now);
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
            Event::Nothing
        });
    }
}
