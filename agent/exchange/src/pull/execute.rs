//! Carries out what the core asks for: one future per action, each ending in an event for the loop.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use darter_common::metrics::PieceOrigin;
use darter_store::{Blob, Hashed, StoreError};
use darter_swarm::task::{OriginFailure, RunId};
use darter_swarm::times;
use darter_swarm::wire::{Offer, SessionFrame};
use darter_tracker::{NodeId, PieceIndex, PieceRange, TaskId};
use darter_transport::{NetError, Peer, Receiver, Sender};
use darter_upstream::{BlobOrigin, OriginError, RangeBody};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;

use super::arriving::Arrival;
use super::flight::{Context, Flight};
use super::place::{Place, Places};
use super::task::Event;
use crate::peer::{self, Line, PeerError};
use crate::traces::{Side, Work};

/// Bytes that are read from the registry at a time: progress is seen at least this often, and a fetcher holds little.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// Waits for a turn at a peer, on the line of the last one if there is one, and takes a place for what it brings if there is one then.
pub(super) async fn ask(
    context: &Context,
    places: &Arc<Places>,
    task: TaskId,
    (peer, line): (Peer, Option<Line>),
    (holds, bytes): (u32, u32),
) -> Event {
    let Some(transport) = &context.transport else {
        return Event::NoTurn(peer.id, Some(darter_tracker::ErrorKind::Unreachable));
    };
    match peer::turn(transport, peer, line, task, holds).await {
        Ok(turn) => Event::Turn(peer.id, Box::new(turn), places.take(bytes)),
        Err(error) => Event::NoTurn(peer.id, error.kind()),
    }
}

/// Gets one piece from a peer into the store, on the turn that `ticket` names.
pub(super) async fn take(
    context: &Context,
    flight: &Flight,
    (peer, ticket): (Peer, u64),
    place: Place,
    piece: PieceIndex,
) -> Event {
    let Some(transport) = &context.transport else {
        return Event::PieceFailed(peer.id, piece, Some(darter_tracker::ErrorKind::Unreachable));
    };
    let blob = &flight.blob;
    let (task, geometry) = (*blob.task(), *blob.geometry());
    let since = Instant::now();
    let came = peer::piece(
        transport,
        &context.keys,
        peer,
        ticket,
        task,
        geometry,
        piece,
    )
    .await;
    context.traces.step(&task, context.node.id(), || Work {
        name: "get a piece",
        side: Side::Asks,
        took: since.elapsed(),
        facts: vec![
            ("darter.piece", piece.0.into()),
            ("server.address", peer.addr.to_string().into()),
        ],
        error: came.as_ref().err().map(ToString::to_string),
    });
    // The place is held until the piece is stored, or lost.
    match came {
        Ok((proof, bytes, way)) => {
            let length = bytes.length();
            place.came(length as u32);
            // Before they are written: the write that completes the blob ends the pull, and with it this job.
            context.metrics.received(way, length);
            context.tally.peer(peer.addr, length);
            flight.inflow.account.add_peer(peer.id, length);
            flight.trail.came(piece, proof.signer.node());
            flight.inflow.limit.count(length);
            match blob.write(piece, &proof, bytes, PieceOrigin::Peer).await {
                Ok(_) => {
                    tracing::debug!(%task, piece = piece.0, peer = %peer.addr, transport = %way, "downloading piece");
                    if flight.inflow.limit.is_set() {
                        // The piece is here; its place is free when it is within the limits.
                        let _ = flight.events.send(Event::Piece(peer.id, piece)).await;
                        flight.inflow.limit.clear().await;
                        return Event::Nothing;
                    }
                    Event::Piece(peer.id, piece)
                }
                Err(error) => Event::Store(error),
            }
        }
        Err(error) => {
            if let PeerError::Wrong(what) = error {
                context
                    .metrics
                    .peer_wrong_bytes
                    .inc_by(u64::from(geometry.piece_length(piece)));
                tracing::warn!(%task, piece = piece.0, peer = %peer.addr, what, "a peer sent a wrong piece");
            }
            Event::PieceFailed(peer.id, piece, error.kind())
        }
    }
}

/// A session that this node begins.
pub(super) async fn connect(context: &Context, offer: Offer, peer: Peer) -> Event {
    let Some(transport) = &context.transport else {
        return Event::Unreachable(peer.id);
    };
    let session = peer::session(transport, peer, offer);
    match tokio::time::timeout(times::TIMEOUT, session).await {
        Ok(Ok((sender, receiver, offer))) => {
            Event::Connected(Box::new((peer.id, offer, sender, receiver)))
        }
        Ok(Err(PeerError::Declined | PeerError::Unreachable(NetError::Full))) => {
            Event::Declined(peer.id)
        }
        Ok(Err(error)) => {
            tracing::debug!(peer = %peer.addr, %error, "no session");
            Event::Unreachable(peer.id)
        }
        Err(_) => {
            tracing::debug!(peer = %peer.addr, "no session in time");
            Event::Unreachable(peer.id)
        }
    }
}

/// What this node holds of a blob.
pub(crate) fn own_offer(blob: &Blob) -> Offer {
    Offer {
        task: *blob.task(),
        geometry: Some(*blob.geometry()),
        have: Some(blob.held()).filter(|have| !have.is_empty()),
        home: None,
    }
}

/// Sends what a session's queue holds until it is closed; then says that nothing more will come.
pub(super) async fn talk(mut sender: Sender, mut news: mpsc::Receiver<SessionFrame>) {
    while let Some(frame) = news.recv().await {
        if sender.send(&frame).await.is_err() {
            return;
        }
    }
    // The other side may be gone already, which is what this would tell it.
    let _ = sender.send(&SessionFrame::Finished).await;
    sender.finish();
}

/// Turns what a neighbour says into events until it stops. Tells whether it goes on serving.
pub(super) async fn listen(
    mut receiver: Receiver,
    peer: NodeId,
    events: &mpsc::Sender<Event>,
) -> bool {
    loop {
        match receiver.receive::<SessionFrame>().await {
            Ok(Some(SessionFrame::Have(pieces))) => {
                if events.send(Event::Have(peer, pieces)).await.is_err() {
                    return false;
                }
            }
            Ok(Some(SessionFrame::Home(_))) => {}
            Ok(Some(SessionFrame::Finished)) => return true,
            Ok(Some(SessionFrame::Offer(_)) | None) | Err(_) => return false,
        }
    }
}

/// A run to be fetched from the registry.
pub(super) struct Order {
    /// Where, and with whose headers.
    pub(super) origin: BlobOrigin,
    /// Its name.
    pub(super) run: RunId,
    /// Its pieces.
    pub(super) pieces: PieceRange,
    /// Whether a client waits for one of them.
    pub(super) awaited: bool,
}

/// Fetches a run of pieces from the registry: one ranged response, read a piece per credit. While one is stored the next is read.
pub(super) async fn fetch(
    context: &Context,
    flight: &Flight,
    order: Order,
    credits: mpsc::Receiver<()>,
) -> Event {
    let (since, pieces) = (Instant::now(), order.pieces);
    let server = order.origin.url.authority().cloned();
    let event = read_run(context, flight, order, credits)
        .await
        .err()
        .unwrap_or(Event::Nothing);
    context
        .traces
        .step(flight.blob.task(), context.node.id(), || Work {
            name: "ask the registry",
            side: Side::Asks,
            took: since.elapsed(),
            facts: vec![
                ("darter.piece", pieces.first.0.into()),
                ("darter.pieces", pieces.count.into()),
                (
                    "server.address",
                    server
                        .map(|server| server.to_string())
                        .unwrap_or_default()
                        .into(),
                ),
            ],
            error: if let Event::OriginFailed(_, _, error) = &event {
                Some(error.to_string())
            } else {
                None
            },
        });
    event
}

/// Ends early, and without an event, where nothing more is to be read.
async fn read_run(
    context: &Context,
    flight: &Flight,
    order: Order,
    mut credits: mpsc::Receiver<()>,
) -> Result<(), Event> {
    let Order {
        origin,
        run,
        pieces,
        awaited,
    } = order;
    let geometry = *flight.blob.geometry();
    let last = PieceIndex(pieces.end() - 1);
    let range = geometry.offset(pieces.first)
        ..geometry.offset(last) + u64::from(geometry.piece_length(last));
    let over = || Event::Nothing;
    // The request goes out with the first credit, so that a run that is held up does not make the registry wait.
    credits.recv().await.ok_or_else(over)?;
    let fetched = async {
        // A client's next bytes do not stand in line behind what others fetch ahead.
        if awaited {
            context
                .upstream
                .fetch_urgent(&origin, range, geometry.length())
                .await
        } else {
            context
                .upstream
                .fetch(&origin, range, geometry.length())
                .await
        }
    };
    let broken = |error| failed(run, flight.blob.task(), error);
    let mut body = answered(fetched, run, &flight.events)
        .await
        .map_err(broken)?;
    let mut storing = FuturesOrdered::new();
    for (at, piece) in pieces.iter().enumerate() {
        let read = async {
            if at > 0 {
                credits.recv().await.ok_or_else(over)?;
            }
            // Until it is stored, so that nobody who reads it finds a gap.
            let arrival = flight.arriving.begin(piece);
            let length = geometry.piece_length(piece);
            let bytes = read_piece(&mut body, &arrival, length, run, flight)
                .await
                .map_err(broken)?;
            Ok((arrival, bytes))
        };
        match beside(&mut storing, read).await {
            Ok((arrival, bytes)) => {
                storing.push_back(store(context, flight, run, piece, bytes, arrival))
            }
            Err(event) => {
                // What has come before is kept, and the loop hears of it first.
                while let Some(Ok(())) = storing.next().await {}
                return Err(event);
            }
        }
    }
    while let Some(stored) = storing.next().await {
        stored?;
    }
    Ok(())
}

/// Does what is begun while `next` is waited for.
async fn beside<T>(
    begun: &mut FuturesOrdered<impl Future<Output = Result<(), Event>>>,
    next: impl Future<Output = Result<T, Event>>,
) -> Result<T, Event> {
    let mut next = pin!(next);
    loop {
        tokio::select! {
            next = &mut next => return next,
            Some(done) = begun.next() => done?,
        }
    }
}

/// Stores a piece that has come from the registry, vouches for it, and tells the loop.
async fn store(
    context: &Context,
    flight: &Flight,
    run: RunId,
    piece: PieceIndex,
    bytes: Bytes,
    _arrival: Arrival<'_>,
) -> Result<(), Event> {
    let blob = &flight.blob;
    let bytes = Hashed::of(bytes).await.map_err(Event::Store)?;
    flight.inflow.account.add_registry(bytes.length());
    flight.trail.came(piece, context.node.id());
    let proof = context
        .node
        .sign_piece(blob.task(), blob.geometry(), piece, bytes.digest());
    blob.write(piece, &proof, bytes, PieceOrigin::Registry)
        .await
        .map_err(Event::Store)?;
    tracing::debug!(task = %blob.task(), piece = piece.0, peer = "registry", "downloading piece");
    flight
        .events
        .send(Event::OriginPiece(run, piece))
        .await
        .map_err(|_| Event::Nothing)
}

/// Waits for the beginning of an answer, and tells from time to time that the registry still works on it.
async fn answered<T>(
    answer: impl Future<Output = T>,
    run: RunId,
    events: &mpsc::Sender<Event>,
) -> T {
    let mut answer = pin!(answer);
    let mut wait = times::SILENCE;
    loop {
        match tokio::time::timeout(wait, &mut answer).await {
            Ok(answer) => return answer,
            // Said again soon.
            Err(_) => drop(events.try_send(Event::OriginWorks(run))),
        }
        wait = times::PULSE;
    }
}

async fn read_piece(
    body: &mut RangeBody,
    arrival: &Arrival<'_>,
    length: u32,
    run: RunId,
    flight: &Flight,
) -> Result<Bytes, OriginError> {
    let length = length as usize;
    let mut bytes = BytesMut::with_capacity(length);
    let mut told = tokio::time::Instant::now();
    while bytes.len() < length {
        flight.inflow.limit.clear().await;
        match body.read(READ_BYTES.min(length - bytes.len())).await? {
            Some(part) => {
                flight.inflow.limit.count(part.len() as u64);
                bytes.extend_from_slice(&part);
                arrival.part(&part);
            }
            None => return Err(OriginError::Broken("the body ended early")),
        }
        if told.elapsed() >= times::PULSE {
            told = tokio::time::Instant::now();
            // Only news of progress, which the next piece brings as well.
            let _ = flight.events.try_send(Event::OriginProgress(run));
        }
    }
    Ok(bytes.freeze())
}

fn failed(run: RunId, task: &TaskId, error: OriginError) -> Event {
    if matches!(error, OriginError::NoRange) {
        tracing::debug!(%task, "the registry gives no parts of the blob");
    } else {
        tracing::warn!(%task, %error, "the registry gave no pieces");
    }
    let failure = match &error {
        OriginError::Refused { .. } => OriginFailure::Refused,
        OriginError::Busy { retry_after, .. } => OriginFailure::Busy(*retry_after),
        _ => OriginFailure::Transient,
    };
    Event::OriginFailed(run, failure, error)
}

/// A write that failed ends the pull.
pub(super) fn store_failed(error: &StoreError) -> super::PullError {
    super::PullError::Store {
        reason: error.to_string(),
    }
}
