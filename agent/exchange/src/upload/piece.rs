//! Sends one piece to a peer that holds a turn.

use std::time::Duration;

use darter_store::StoreError;
use darter_swarm::times;
use darter_swarm::upload::Ticket;
use darter_swarm::wire::PieceReply;
use darter_tracker::{NodeId, PieceIndex, TaskId};
use darter_transport::{NetError, PeerStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Uploader;
use super::requests::PeerRequest;
use crate::traces::{FinishedSpan, SpanKind};

impl Uploader {
    pub(super) async fn serve_piece(
        &self,
        (peer, task): (NodeId, TaskId),
        ticket: Ticket,
        piece: PieceIndex,
        mut stream: PeerStream,
    ) -> Result<(), NetError> {
        let take = |reply| PeerRequest::Take(peer, task, ticket, piece, reply);
        let grant = match self.node.ask(take).await.unwrap_or(Err(None)) {
            Ok(grant) => grant,
            Err(refusal) => {
                let reply = refusal.map_or(PieceReply::Busy, |_| PieceReply::NotHeld);
                let sent = timeout(times::GONE, stream.send_last(&reply)).await;
                return sent.unwrap_or(Err(NetError::Silent));
            }
        };
        let _active = self.active.token();
        let sent = tokio::select! {
            sent = self.send_piece((peer, task), piece, grant.started, &mut stream) => sent,
            // Dropping the stream notifies the peer.
            _ = grant.stopped => return Ok(()),
        };
        let outcome = match sent {
            Ok(Some(duration)) => PeerRequest::Uploaded(ticket, duration),
            _ => PeerRequest::UploadFailed(ticket),
        };
        self.node.tell(outcome).await;
        sent.map(drop)
    }

    /// Waits for a slot, then sends the piece. Returns the time of its delivery, or `None` if the
    /// piece could not be read.
    async fn send_piece(
        &self,
        (peer, task): (NodeId, TaskId),
        piece: PieceIndex,
        mut started: oneshot::Receiver<()>,
        stream: &mut PeerStream,
    ) -> Result<Option<Duration>, NetError> {
        loop {
            match timeout(times::SIGN_OF_LIFE, &mut started).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return Ok(None),
                Err(_) => stream.send(&PieceReply::Queued).await?,
            }
        }
        let held = match self.store.find(&task) {
            Some(blob) => blob.piece(piece).await.map_err(|error| {
                tracing::debug!(%task, %error, "a piece could not be served");
                // A temporary read error must not make the home drop this node as a holder.
                if matches!(error, StoreError::Unreadable { .. }) {
                    PieceReply::Busy
                } else {
                    PieceReply::NotHeld
                }
            }),
            None => Err(PieceReply::NotHeld),
        };
        let (proof, bytes) = match held {
            Ok(held) => held,
            Err(reply) => return stream.send_last(&reply).await.map(|()| None),
        };
        let (length, since) = (bytes.len() as u32, Instant::now());
        stream
            .send_last_with(&PieceReply::Piece { proof, length }, bytes)
            .await?;
        // The slot is held until the bytes are delivered, so that uploads take turns on the link.
        stream.deliver().await?;
        let duration = since.elapsed();
        self.limits.upload.count(u64::from(length));
        tracing::debug!(%task, piece = piece.0, %peer, "a piece was uploaded");
        self.traces.record_step(&task, peer, || FinishedSpan {
            name: "give a piece",
            kind: SpanKind::Gives,
            duration,
            attributes: vec![("darter.piece", piece.0.into())],
            error: None,
        });
        self.metrics.sent(stream.way(), u64::from(length));
        self.pulls.uploaded(&task, peer, piece);
        Ok(Some(duration))
    }
}
