//! Accepts the streams that peers open, and serves each in its own tokio task.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use darter_swarm::times;
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{Offer, OpeningFrame, SessionFrame};
use darter_tracker::NodeId;
use darter_transport::{IncomingStream, NetError, PeerStream, Transport};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::requests::{PeerRequest, PeerRequests};
use crate::command;
use crate::gossip::search::catalogue;
use crate::member_names::{GetMemberName, MemberNames};
use crate::pull::{Pulls, register_damage_answerers};
use crate::questions::Answerers;

/// The limit on the streams that are served at a time. Further streams wait in the transport. The
/// limit can be high, because a stream costs only a few kilobytes. The much larger buffers for
/// pieces have a separate limit.
const STREAMS_MAX: usize = 4096;

/// Serves all streams that peers open, including those that upload nothing.
pub struct PeerStreamServer {
    pub(super) pulls: Arc<Pulls>,
    /// Carries the peers' requests to the node's loop.
    pub(super) node_queue: PeerRequests,
    /// Tracks the uploads that are sending or waiting to send, so that a shutdown can wait for
    /// them.
    pub(super) active_uploads: TaskTracker,
    answerers: Answerers,
}

impl PeerStreamServer {
    /// Creates the server. It accepts no stream until `run` is called. `answerers` has those of
    /// the other crates, and gets this crate's here.
    #[must_use]
    pub fn new(
        pulls: Arc<Pulls>,
        node_queue: PeerRequests,
        member_names: Arc<MemberNames>,
        mut answerers: Answerers,
    ) -> Arc<Self> {
        answerers.register(&member_names, |names, _, GetMemberName| {
            ready(names.own_name_and_zone())
        });
        pulls.notes.register_answerers(&mut answerers);
        pulls.claims.register_answerers(&mut answerers);
        command::register_answerers(&pulls, &mut answerers);
        register_damage_answerers(&pulls, &mut answerers);
        Arc::new(Self {
            pulls,
            node_queue,
            active_uploads: TaskTracker::new(),
            answerers,
        })
    }

    /// Serves until `stopping` is cancelled, and then waits at most `drain_timeout` for the uploads
    /// to finish.
    pub fn run(
        self: Arc<Self>,
        transport: Transport,
        stopping: CancellationToken,
        drain_timeout: Duration,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut streams = JoinSet::new();
            let stream_permits = Arc::new(Semaphore::new(STREAMS_MAX));
            loop {
                // The semaphore is never closed.
                let Ok(permit) = stream_permits.clone().acquire_owned().await else {
                    return;
                };
                let incoming = tokio::select! {
                    () = stopping.cancelled() => break,
                    incoming = transport.accept() => incoming,
                };
                let Some(incoming) = incoming else { break };
                let stream_server = self.clone();
                streams.spawn(async move {
                    let peer = incoming.peer;
                    let remote = incoming.remote;
                    if let Err(error) = stream_server.serve(incoming).await {
                        tracing::debug!(%peer, %remote, %error, "a peer's stream failed");
                    }
                    drop(permit);
                });
                // Reap the finished tokio tasks, so that the set does not grow.
                while streams.try_join_next().is_some() {}
            }
            // Wait only for uploads, because a peer can keep a session open indefinitely.
            self.active_uploads.close();
            let _ = tokio::time::timeout(drain_timeout, self.active_uploads.wait()).await;
            streams.shutdown().await;
        })
    }

    /// Reads the first frame of a stream, and dispatches on it.
    async fn serve(self: Arc<Self>, incoming: IncomingStream) -> Result<(), NetError> {
        let IncomingStream {
            peer, mut stream, ..
        } = incoming;
        let Ok(received) =
            tokio::time::timeout(times::TIMEOUT, stream.receive::<OpeningFrame>()).await
        else {
            return Ok(());
        };
        let Some(opening_frame) = received? else {
            return Ok(());
        };
        match opening_frame {
            OpeningFrame::Call(call) => {
                stream
                    .send_last(&self.node_queue.call(peer, call).await)
                    .await
            }
            OpeningFrame::Probe => stream.send_last(&()).await,
            OpeningFrame::Session(offer) => self.serve_session(peer, offer, stream).await,
            // `members` are further members to which this node passes the search on.
            OpeningFrame::Search { task, members } => {
                let search = &self.pulls.context.tracker.search;
                search.serve(task, members, stream).await
            }
            OpeningFrame::Catalogue => catalogue::serve(&self.pulls.context.store, stream).await,
            OpeningFrame::Question(question) => self.answerers.answer(peer, question, stream).await,
            // `stored_piece_count` is the number of the task's pieces that the peer has.
            OpeningFrame::RequestTurn {
                task,
                stored_piece_count,
            } => {
                self.serve_turns(peer, task, stored_piece_count, stream)
                    .await
            }
            OpeningFrame::Batch {
                task,
                pieces,
                ticket,
                midstates: with_midstates,
            } => {
                self.serve_pieces(
                    peer,
                    task,
                    TurnTicket(ticket),
                    pieces,
                    with_midstates,
                    stream,
                )
                .await
            }
        }
    }

    /// Serves a session that a peer has opened. If this node is pulling the task, the pull takes
    /// the stream over, or declines the session. Otherwise the node's loop hands the stream back,
    /// and this function offers the stored pieces.
    async fn serve_session(
        &self,
        peer: NodeId,
        peer_offer: Offer,
        stream: PeerStream,
    ) -> Result<(), NetError> {
        let request = |reply| PeerRequest::Session(peer, Box::new((peer_offer, stream)), reply);
        let Some((our_offer, stream)) = self.node_queue.ask(request).await.flatten() else {
            return Ok(());
        };
        // This node is not pulling the task, so it gets no further pieces, and the list in its
        // offer is final.
        let (mut sender, mut receiver) = stream.split();
        let has_pieces = our_offer.have.is_some();
        sender.send(&SessionFrame::Offer(our_offer)).await?;
        // `Finished` tells the peer that this node needs no updates from it, but still serves the
        // offered pieces.
        if has_pieces {
            sender.send(&SessionFrame::Finished).await?;
        }
        sender.finish();
        // The stream stays open until the peer finishes, or sends no frame for 30 seconds
        // (`FORGET_AFTER`). All frames but `Finished` are ignored.
        while let Ok(frame) =
            tokio::time::timeout(times::FORGET_AFTER, receiver.receive::<SessionFrame>()).await
        {
            if frame?.is_none_or(|frame| frame == SessionFrame::Finished) {
                break;
            }
        }
        Ok(())
    }
}
