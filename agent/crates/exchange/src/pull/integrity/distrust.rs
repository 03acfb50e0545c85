//! Handles blobs that have failed their digest. Their next pull uses only the upstream, and the
//! right copy then shows which members had signed for wrong pieces.

use std::collections::BTreeMap;
use std::sync::Arc;

use darter_common::metrics::FallbackReason;
use darter_store::verify::run_hashing;
use darter_store::{Blob, SignedPieceStatement};
use darter_swarm::batch;
use darter_swarm::identity::verify_proof_signature;
use darter_tracker::{ClientErrorRequest, ErrorKind, NodeId, PieceIndex, Tracker as _};
use tracing::Instrument as _;

use crate::pull::pulls::Pulls;

/// Discards a blob that does not match its digest. Its next pull uses only the upstream.
pub(in crate::pull) fn discard_poisoned(pulls: &Pulls, blob: &Blob) {
    let task = *blob.task();
    tracing::error!(
        %task,
        "the bytes do not match the digest: discarded; the next pull uses only the registry"
    );
    pulls
        .context
        .metrics
        .record_fallback(FallbackReason::Poisoned);
    // The *statements* are what members have signed about each piece. They are kept until the
    // right copy can be compared with them.
    pulls
        .integrity
        .avoid_peers(task, || blob.signed_piece_statements());
    pulls.context.store.discard(&task);
}

/// Lets the pulls of a blob use peers again, now that it has been verified. The members that signed
/// for its wrong copy are reported to its home in the background.
pub(in crate::pull) fn record_verified(pulls: &Arc<Pulls>, blob: &Arc<Blob>) {
    // There are statements only if an earlier copy of the blob was wrong.
    if let Some(statements) = pulls.integrity.trust_peers(blob.task()) {
        let report = report_culprits(pulls.clone(), blob.clone(), statements);
        pulls.running.spawn(report.in_current_span());
    }
}

/// Compares the `statements` about the wrong copy with the `verified` copy. Reports the members
/// that have signed something wrong.
async fn report_culprits(
    pulls: Arc<Pulls>,
    verified: Arc<Blob>,
    statements: Vec<SignedPieceStatement>,
) {
    let _open_files = verified.keep_files_open().await;
    let mut culprits = BTreeMap::new();
    for statement in statements {
        let piece = statement.piece;
        if let Some(culprit) = find_culprit(&pulls, &verified, statement).await {
            culprits.insert(culprit, piece);
        }
        tokio::task::yield_now().await;
    }
    let task = *verified.task();
    let tracker = &pulls.context.tracker;
    let Some(home) = tracker.home(&task).filter(|_| !culprits.is_empty()) else {
        return;
    };
    // A home accepts complaints only from members that are registered for the task.
    let may_gossip = false;
    pulls.register_stored(home, task, may_gossip).await;
    for (peer, piece @ PieceIndex(index)) in culprits {
        tracing::warn!(%task, piece = index, %peer, "a member has signed for wrong bytes");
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

/// Compares what members have signed about a piece with the `verified` copy. Returns the member
/// that has signed something wrong. That is either the *fetcher*, which got the piece from the
/// upstream and signed its hash in the proof, or the *guarantor*, which has vouched for that proof.
async fn find_culprit(
    pulls: &Pulls,
    verified: &Arc<Blob>,
    statement: SignedPieceStatement,
) -> Option<NodeId> {
    let SignedPieceStatement { piece, proof, .. } = statement;
    let (right_proof, bytes) = verified.read_piece(piece).await.ok()?;
    if proof.digest != right_proof.digest {
        let keys = &pulls.context.keys;
        return match verify_proof_signature(
            keys,
            verified.task(),
            verified.geometry(),
            piece,
            &proof,
        ) {
            Ok(()) => Some(proof.signer.node()),
            // The fetcher has not signed this, so the guarantor has vouched for a forged proof.
            Err(_) => statement.guarantor,
        };
    }
    // The piece was right, but the guarantor may have sent wrong midstates (states of SHA-256
    // within the piece) with it. Those make the blob's digest fail too.
    let midstates = statement.midstates?;
    let are_right = run_hashing(bytes.len(), move || midstates.matches(&bytes));
    if are_right.await.ok()? {
        None
    } else {
        statement.guarantor
    }
}
