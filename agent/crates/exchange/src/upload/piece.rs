//! Sends a piece, or a *batch* of consecutive pieces, to a peer that has a turn.
//!
//! Two kinds of [`VerificationShortcuts`] may go along, which make a piece cheaper to verify.
//! *Midstates* are internal states of SHA-256 within a piece, so that its eighths, or *slices*, can
//! be hashed in parallel. A piece's *proof* is a signature over its hash, by the member that
//! fetched it from the upstream. A *voucher* is one signature for the proofs of a whole batch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_store::{Blob, StoreError};
use darter_swarm::times;
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{PieceReply, VerificationShortcuts};
use darter_tracker::{NodeId, PieceIndex, PieceProof, PieceRange, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::future::OptionFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::PeerStreamServer;
use super::requests::PeerRequest;
use crate::members::with_member_timeout;
use crate::traces::FinishedSpan;
use crate::vouchers::BatchVouchers;

impl PeerStreamServer {
    /// Serves a peer's request for `pieces`, on the turn that `ticket` names, and reports the
    /// outcome to the node's loop.
    ///
    /// `with_midstates` says whether the peer wants midstates.
    pub(super) async fn serve_pieces(
        &self,
        peer: NodeId,
        task: TaskId,
        ticket: TurnTicket,
        mut pieces: PieceRange,
        with_midstates: bool,
        mut stream: PeerStream,
    ) -> Result<(), NetError> {
        if self.pulls.context.limits.upload.is_set() {
            // The bandwidth limit only delays turns, and does not slow a transfer. A batch of
            // several pieces would exceed the limit in a burst.
            pieces.count = 1;
        }
        let use_turn = |reply| PeerRequest::UseTurn(peer, task, ticket, pieces, reply);
        // The node's loop refuses with `Err(Some(_))` if this node lacks the first piece, and with
        // `Err(None)` if the peer does not have this turn, which may have expired. The peer is also
        // told `Busy` if the node's loop has ended.
        let permit = match self.node_queue.ask(use_turn).await.unwrap_or(Err(None)) {
            Ok(permit) => permit,
            Err(None) => return with_member_timeout(stream.send_last(&PieceReply::Busy)).await,
            Err(Some(_)) => {
                return with_member_timeout(stream.send_last(&PieceReply::NotCached)).await;
            }
        };
        // A shutdown waits for this upload until this guard is dropped.
        let _upload_guard = self.active_uploads.token();
        let may_start = permit.may_start;
        let sent = tokio::select! {
            sent = self.send_pieces(peer, task, may_start, with_midstates, &mut stream) => sent,
            // The node's loop has cancelled the upload. The peer notices because the stream is
            // dropped.
            _ = permit.must_stop => return Ok(()),
        };
        let outcome = match sent {
            Ok(Some(duration)) => PeerRequest::Uploaded(ticket, duration),
            _ => PeerRequest::UploadFailed(ticket),
        };
        self.node_queue.tell(outcome).await;
        sent.map(drop)
    }

    /// Waits until this upload has a *slot*, a place within the limit on parallel uploads.
    /// `may_start` then yields the pieces, which may be fewer than the peer has requested. Sends
    /// those pieces, and returns how long their delivery took. Returns `None` if the node's loop
    /// cancelled the upload, the blob has left the cache, or a piece could not be read.
    async fn send_pieces(
        &self,
        peer: NodeId,
        task: TaskId,
        mut may_start: oneshot::Receiver<PieceRange>,
        with_midstates: bool,
        stream: &mut PeerStream,
    ) -> Result<Option<Duration>, NetError> {
        let pieces = loop {
            match timeout(times::BACKOFF, &mut may_start).await {
                Ok(Ok(pieces)) => break pieces,
                Ok(Err(_)) => return Ok(None),
                Err(_) => stream.send(&PieceReply::Queued).await?,
            }
        };
        let context = &self.pulls.context;
        let Some(blob) = context.store.find(&task) else {
            return stream
                .send_last(&PieceReply::NotCached)
                .await
                .map(|()| None);
        };
        let _open_files = blob.keep_files_open().await;

        let mut first_send_at = None;
        let mut sent_bytes = 0;
        let mut vouchers = BatchVouchers::new(&self.pulls.vouchers, &blob);
        for piece in pieces.iter() {
            let read = self.read(&blob, piece, with_midstates, &mut vouchers);
            let (proof, mut shortcuts, bytes) = match read.await {
                Ok(read_piece) => read_piece,
                Err(error) => {
                    tracing::debug!(%task, %error, "a piece could not be served");
                    // The peer reports a `NotCached` to the home, which then drops this node as a
                    // holder. A temporary read error must not cause that.
                    let reply = match error {
                        StoreError::Unreadable { .. } => PieceReply::Busy,
                        _ => PieceReply::NotCached,
                    };
                    return stream.send_last(&reply).await.map(|()| None);
                }
            };
            let is_last = piece.0 + 1 == pieces.end();
            if is_last {
                shortcuts.vouchers.extend(vouchers.sign());
            }
            first_send_at.get_or_insert_with(Instant::now);
            let length = bytes.len() as u32;
            let reply = PieceReply::Piece {
                proof,
                length,
                shortcuts,
            };
            if is_last {
                stream.send_last_with_bytes(&reply, bytes).await?;
            } else {
                stream.send_with_bytes(&reply, bytes).await?;
            }
            sent_bytes += u64::from(length);
        }
        // The upload slot is held until the bytes are delivered, so that the next upload does not
        // compete with them for the link.
        stream.finish_and_wait().await?;
        let duration = first_send_at.map_or(Duration::ZERO, |at| at.elapsed());
        context.limits.upload.record_bytes(sent_bytes);
        let span = || {
            let downloaded_from = None;
            FinishedSpan::for_pieces("give a piece", pieces, downloaded_from, duration)
        };
        // The span belongs to the trace of the peer's pull.
        context.traces.record_child_span(&task, peer, span);
        context
            .metrics
            .record_piece_sent(stream.transport_kind(), sent_bytes);
        for piece in pieces.iter() {
            tracing::debug!(%task, piece = piece.0, %peer, "a piece was uploaded");
            self.pulls.running.record_upload(&task, peer, piece);
        }
        Ok(Some(duration))
    }

    /// Reads a piece with its proof, and with the voucher and the midstates to send along. A cached
    /// voucher that covers the piece is returned, unless it is the voucher that was last returned
    /// for this batch. If no cached voucher is usable, `vouchers` checks the piece. The voucher
    /// that this node signs at the end of the batch then covers it.
    async fn read(
        &self,
        blob: &Arc<Blob>,
        piece: PieceIndex,
        with_midstates: bool,
        vouchers: &mut BatchVouchers<'_>,
    ) -> Result<(PieceProof, VerificationShortcuts, Bytes), StoreError> {
        let (proof, bytes) = blob.read_piece(piece).await?;
        let keys = &self.pulls.context.keys;
        // The cluster has several secrets while it rotates them, and the *sending secret* is the
        // one that this node signs with. Some members may lack the other secrets, so a proof that
        // was made under one of those is signed again.
        let proof = keys.proof_under_sending_secret(blob.task(), blob.geometry(), piece, proof);
        let midstates = OptionFuture::from(with_midstates.then(|| blob.midstates(piece)));
        let midstates = midstates.await.flatten();
        let cached_voucher = vouchers.add_piece(piece, &proof, &bytes, midstates.as_ref());
        let shortcuts = VerificationShortcuts {
            vouchers: Vec::from_iter(cached_voucher.await?),
            midstates: midstates.map(|midstates| Box::new(midstates.slice_start_states())),
        };
        Ok((proof, shortcuts, bytes))
    }
}
