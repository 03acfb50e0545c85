//! Accepts the streams that peers open, and serves each in its own tokio task.

use std::sync::Arc;
use std::time::Duration;

use darter_swarm::times;
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{
    CommandReply, HoldQuery, HoldReport, NodeReport, Offer, OpeningFrame, SessionFrame,
};
use darter_tracker::NodeId;
use darter_transport::{IncomingStream, NetError, PeerStream, Transport};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::requests::{PeerRequest, PeerRequests};
use crate::member_names::MemberNames;
use crate::pull::Pulls;
use crate::{command, members};

/// The limit on the streams that are served at a time. Further streams wait in the transport. The
/// limit can be high, because a stream costs only a few kilobytes. The much larger buffers for
/// pieces have a separate limit.
const STREAMS_MAX: usize = 4096;

/// Serves a peer's stream that began with [`OpeningFrame::Images`]. Such streams carry the requests
/// of the crates `images` and `facts`.
pub type ServeImages =
    Box<dyn Fn(NodeId, PeerStream) -> BoxFuture<'static, Result<(), NetError>> + Send + Sync>;

/// Returns the response to [`OpeningFrame::RequestNodeReport`].
pub type BuildNodeReport = Box<dyn Fn() -> NodeReport + Send + Sync>;

/// Returns the response to [`OpeningFrame::Hold`]: this node's progress with the given entries of
/// the `hold` list.
pub type ReportHold = Box<dyn Fn(Vec<HoldQuery>) -> BoxFuture<'static, HoldReport> + Send + Sync>;

/// Returns the response to [`OpeningFrame::Why`]. It takes the name of an image, a file or a model,
/// and returns what this node has recorded about it, as JSON for `darter why`.
pub type AnswerWhy = Box<dyn Fn(String) -> BoxFuture<'static, String> + Send + Sync>;

/// The functions that answer the requests which concern other parts of the agent.
pub struct Responders {
    /// Serves [`OpeningFrame::Images`].
    pub images: ServeImages,
    /// Answers [`OpeningFrame::RequestNodeReport`].
    pub report: BuildNodeReport,
    /// Answers [`OpeningFrame::Hold`].
    pub hold: ReportHold,
    /// Answers [`OpeningFrame::Why`].
    pub why: AnswerWhy,
}

/// Serves all streams that peers open, including those that upload nothing.
pub struct PeerStreamServer {
    pub(super) pulls: Arc<Pulls>,
    /// Carries the peers' requests to the node's loop.
    pub(super) node_queue: PeerRequests,
    /// Tracks the uploads that are sending or waiting to send, so that a shutdown can wait for
    /// them.
    pub(super) active_uploads: TaskTracker,
    member_names: Arc<MemberNames>,
    responders: Responders,
}

impl PeerStreamServer {
    /// Creates the server. It accepts no stream until `run` is called.
    #[must_use]
    pub fn new(
        pulls: Arc<Pulls>,
        node_queue: PeerRequests,
        member_names: Arc<MemberNames>,
        responders: Responders,
    ) -> Arc<Self> {
        Arc::new(Self {
            pulls,
            node_queue,
            active_uploads: TaskTracker::new(),
            member_names,
            responders,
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
                let transport = transport.clone();
                streams.spawn(async move {
                    let peer = incoming.peer;
                    let remote = incoming.remote;
                    if let Err(error) = stream_server.serve(incoming, &transport).await {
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
    async fn serve(
        self: Arc<Self>,
        incoming: IncomingStream,
        transport: &Transport,
    ) -> Result<(), NetError> {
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
            OpeningFrame::Session(offer) => self.serve_session(peer, offer, stream).await,
            OpeningFrame::Command(command) => {
                tracing::info!(
                    %peer,
                    ?command,
                    "received an operator's command from another member"
                );
                let work = command::execute(command, &self.pulls);
                members::respond_with_keepalive(&mut stream, CommandReply::Working, work).await
            }
            // `members` are further members to which this node passes the search on.
            OpeningFrame::Search { task, members } => {
                let search = &self.pulls.context.tracker.search;
                search.serve(task, members, stream).await
            }
            OpeningFrame::RequestMemberName => {
                stream
                    .send_last(&self.member_names.own_name_and_zone())
                    .await
            }
            OpeningFrame::RequestNodeReport => stream.send_last(&(self.responders.report)()).await,
            // A note is a short text that members store under a `key`. This node is the home of
            // that key. If there is a `new_text`, it replaces the note, and an empty one deletes
            // it. The reply has the resulting note.
            OpeningFrame::Note(key, new_text) => {
                stream
                    .send_last(&self.pulls.notes.read_or_write(key, new_text))
                    .await
            }
            OpeningFrame::Hold(queries) => {
                stream
                    .send_last(&(self.responders.hold)(queries).await)
                    .await
            }
            OpeningFrame::Why(name) => stream.send_last(&(self.responders.why)(name).await).await,
            OpeningFrame::Images => (self.responders.images)(peer, stream).await,
            // There are three kinds of notice. One reports that clients may have got wrong bytes.
            // One asks whether such a report forbids a client to resume its download. The third
            // names pieces that differ from the upstream's bytes, so that this node discards a
            // wrong copy.
            OpeningFrame::WrongBytesNotice(notice) => {
                let reply = crate::pull::handle_damage_notice(&self.pulls, &notice).await;
                stream.send_last(&reply).await
            }
            // `stored_piece_count` is the number of the task's pieces that the peer has.
            OpeningFrame::RequestTurn {
                task,
                stored_piece_count,
            } => {
                self.serve_turns(peer, task, stored_piece_count, stream, transport)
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
