//! Handles blobs that have not matched their digest. The next pull of such a blob uses only the
//! upstream. Comparing the copy from that pull with the wrong one shows the *culprits*: the members
//! that had signed the hash of a wrong piece, vouched for a forged proof, or sent wrong midstates.

use std::collections::BTreeMap;
use std::sync::Arc;

use darter_metrics::FallbackReason;
use darter_store::verify::run_hashing;
use darter_store::{Blob, SignedPieceStatement};
use darter_swarm::batch;
use darter_swarm::identity::verify_proof_signature;
use darter_tracker::{ClientErrorRequest, ErrorKind, NodeId, PieceIndex, Tracker as _};
use tracing::Instrument as _;

use crate::pull::pulls::Pulls;

/// Discards a blob that does not match its digest. Its pulls then use only the upstream, until one
/// of them succeeds.
pub(in crate::pull) fn discard_poisoned(pulls: &Pulls, blob: &Blob) {
    let task = *blob.task();
    tracing::error!(
        %task,
        "the bytes do not match the digest: discarded; the next pull uses only the registry"
    );
    // In the metrics, the next pull counts as a fallback from the swarm to the upstream.
    pulls
        .context
        .metrics
        .record_fallback(FallbackReason::Poisoned);
    // The *statements* are what members have signed about each piece. They stay in memory until
    // they can be compared with a verified copy.
    pulls
        .integrity
        .avoid_peers(task, || blob.signed_piece_statements());
    pulls.context.store.discard(&task);
}

/// Lets the pulls of a blob use peers again, now that it has been verified. If an earlier copy was
/// wrong, its culprits are reported to the blob's home in the background.
pub(in crate::pull) fn record_verified(pulls: &Arc<Pulls>, blob: &Arc<Blob>) {
    // There are statements only if an earlier copy of the blob was wrong.
    if let Some(statements) = pulls.integrity.trust_peers(blob.task()) {
        let background_job = report_culprits(pulls.clone(), blob.clone(), statements);
        pulls.running.spawn(background_job.in_current_span());
    }
}

/// Compares the `statements` about the wrong copy with the verified copy. Reports the culprits to
/// the blob's home.
async fn report_culprits(
    pulls: Arc<Pulls>,
    verified_blob: Arc<Blob>,
    statements: Vec<SignedPieceStatement>,
) {
    let _open_files = verified_blob.keep_files_open().await;
    let mut wrong_piece_by_culprit = BTreeMap::new();
    for statement in statements {
        let piece = statement.piece;
        if let Some(culprit) = find_culprit(&pulls, &verified_blob, statement).await {
            wrong_piece_by_culprit.insert(culprit, piece);
        }
        tokio::task::yield_now().await;
    }
    let task = *verified_blob.task();
    let tracker = &pulls.context.tracker;
    let has_culprits = !wrong_piece_by_culprit.is_empty();
    let Some(home) = tracker.home(&task).filter(|_| has_culprits) else {
        return;
    };
    // A home accepts complaints only from members that are registered for the task.
    let may_announce_blob_in_gossip = false;
    pulls
        .register_stored_pieces(home, task, may_announce_blob_in_gossip)
        .await;
    for (peer, piece @ PieceIndex(index)) in wrong_piece_by_culprit {
        tracing::warn!(
            %task,
            piece = index,
            %peer,
            "a member has signed or vouched for a piece that turned out to be wrong"
        );
        // The "client" in this type's name is the tracker's client, which is this node.
        let complaint = ClientErrorRequest {
            task,
            peer,
            pieces: vec![batch::single(piece)],
            kind: ErrorKind::Mismatch,
        };
        if tracker.report_error(home, complaint).await.is_err() {
            return;
        }
    }
}

/// Compares what members have signed about a piece with the verified copy. Returns the piece's
/// culprit, if it has one. That is either the *fetcher*, which got the piece from the upstream and
/// signed its hash in the proof, or the *guarantor*, which has vouched for that proof.
async fn find_culprit(
    pulls: &Pulls,
    verified_blob: &Arc<Blob>,
    statement: SignedPieceStatement,
) -> Option<NodeId> {
    let SignedPieceStatement { piece, proof, .. } = statement;
    let (verified_proof, bytes) = verified_blob.read_piece(piece).await.ok()?;
    let is_piece_hash_wrong = proof.digest != verified_proof.digest;
    if is_piece_hash_wrong {
        let keys = &pulls.context.keys;
        return match verify_proof_signature(
            keys,
            verified_blob.task(),
            verified_blob.geometry(),
            piece,
            &proof,
        ) {
            Ok(()) => Some(proof.signer.node()),
            // The fetcher's signature is invalid, so the guarantor has vouched for a forged proof.
            Err(_) => statement.guarantor,
        };
    }
    // The proof has the right hash, but the guarantor may have sent wrong midstates (states of
    // SHA-256 within the piece). Wrong midstates also make the check of the blob's digest fail.
    let midstates = statement.midstates?;
    // `run_hashing` moves the check to a blocking thread if the piece is large.
    let midstates_match = run_hashing(bytes.len(), move || midstates.matches(&bytes));
    if midstates_match.await.ok()? {
        None
    } else {
        statement.guarantor
    }
}
