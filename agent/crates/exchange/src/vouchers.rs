//! Checks the signatures of the pieces that this node receives and sends. Each piece has a *proof*,
//! which is signed by the member that fetched it from the upstream. A [`Voucher`] replaces the
//! signatures of a whole *batch*, the pieces of one turn, with one signature. It lists a
//! [`PieceClaim`] for each piece, which is a hash of the piece's proof and optionally of its first
//! and last *midstate*. Midstates are internal states of SHA-256 within a piece, with which a
//! receiver hashes the piece's sections in parallel.
//!
//! This node sends a piece only with a valid voucher that covers it, or after it has checked the
//! piece's proof itself. The sender of an invalid piece is therefore always to blame.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::table::LruTable;
use darter_store::{Blob, BlobStatus, HashedBytes, PieceMidstates, StoreError};
use darter_swarm::identity::{ClusterKeys, NodeKey, verify_proof_signature};
use darter_swarm::voucher::{PieceClaim, Voucher};
use darter_swarm::wire::VerificationShortcuts;
use darter_tracker::{Geometry, PieceIndex, PieceProof, TaskId};

/// Limit on the cached claims, which take 150 to 750 bytes each. A piece whose claim was evicted
/// has its signature checked again.
const CLAIMS_MAX: usize = 8192;

/// The valid vouchers that this node has lately received or signed.
pub(crate) struct Vouchers {
    keys: Arc<ClusterKeys>,
    node_key: Arc<NodeKey>,
    by_claim: LruTable<PieceClaim, Arc<Voucher>, CLAIMS_MAX>,
}

impl Vouchers {
    pub(crate) fn new(keys: Arc<ClusterKeys>, node_key: Arc<NodeKey>) -> Self {
        Self {
            keys,
            node_key,
            by_claim: LruTable::default(),
        }
    }

    /// Checks and hashes a batch. `headers` has one entry per piece, and `bytes` has the pieces in
    /// the same order. A piece's `VerificationShortcuts` has its midstates, and vouchers for any
    /// pieces of the batch. The error says what the sender has done wrong.
    pub(crate) fn check_batch(
        &self,
        task: &TaskId,
        geometry: &Geometry,
        mut headers: Vec<(PieceIndex, PieceProof, VerificationShortcuts)>,
        mut bytes: Bytes,
    ) -> Result<Vec<(PieceIndex, PieceProof, HashedBytes)>, &'static str> {
        let mut received = Vec::new();
        for (_, _, shortcuts) in &mut headers {
            received.extend(take(&mut shortcuts.vouchers).into_iter().map(Arc::new));
        }
        if received.len() > headers.len() {
            return Err("more vouchers than pieces");
        }
        for voucher in &received {
            self.verify_and_remember(voucher)?;
        }
        let check = |(piece, proof, shortcuts): (PieceIndex, PieceProof, VerificationShortcuts)| {
            let bytes = bytes.split_to(geometry.piece_length(piece) as usize);
            let guarantor = |boundary_states| {
                let claim = PieceClaim::new(task, geometry, piece, &proof, boundary_states);
                let voucher = received
                    .iter()
                    .find(|voucher| voucher.claims.contains(&claim))?;
                Some(voucher.signer.node())
            };
            let midstates = shortcuts.midstates.as_deref();
            // If the bytes match midstates that a voucher covers, their digest is not computed.
            // `digest` then returns that of the proof, and the piece is accepted by its midstates.
            let bytes = HashedBytes::hash_from_peer(task, &proof, bytes, midstates, guarantor);
            if bytes.digest() != proof.digest {
                return Err("the bytes do not match their digest");
            }
            if !bytes.is_vouched() {
                verify_proof_signature(&self.keys, task, geometry, piece, &proof)
                    .map_err(|_| "no valid signature")?;
            }
            Ok((piece, proof, bytes))
        };
        headers.into_iter().map(check).collect()
    }

    /// Verifies a voucher's signature, unless the same voucher is cached already.
    fn verify_and_remember(&self, voucher: &Arc<Voucher>) -> Result<(), &'static str> {
        let known = voucher
            .claims
            .first()
            .and_then(|claim| self.by_claim.get(claim));
        if known.as_ref() != Some(voucher) {
            voucher.verify(&self.keys).map_err(|_| "no valid voucher")?;
            self.remember(voucher);
        }
        Ok(())
    }

    /// Caches a voucher for passing on, unless some members may lack the cluster secret that its
    /// signer uses, as during a rotation of the secret.
    fn remember(&self, voucher: &Arc<Voucher>) {
        if self.keys.is_accepted_everywhere(&voucher.signer) {
            for claim in &voucher.claims {
                self.by_claim.insert(*claim, voucher.clone());
            }
        }
    }
}

/// Gathers the vouchers for a batch that this node sends.
pub(crate) struct BatchVouchers<'a> {
    known: &'a Vouchers,
    blob: &'a Arc<Blob>,
    /// Whether the receiver's release accepts vouchers. If not, the receiver checks every proof.
    are_wanted: bool,
    /// The last voucher that was returned. Consecutive pieces often share one, which is sent only
    /// once.
    previous: Option<Arc<Voucher>>,
    /// The claims for the pieces that this node has checked itself, and will sign at the end.
    unsigned: Vec<PieceClaim>,
}

impl<'a> BatchVouchers<'a> {
    pub(crate) fn new(known: &'a Vouchers, blob: &'a Arc<Blob>, are_wanted: bool) -> Self {
        Self {
            known,
            blob,
            are_wanted,
            previous: None,
            unsigned: Vec::new(),
        }
    }

    /// Adds the next piece to the batch. Returns its voucher if it has one that was not just sent.
    /// A piece without a voucher is checked here, and is covered by [`Self::sign`]. A piece that
    /// fails the check is reported as `PieceNotStored`, since it must not be sent.
    pub(crate) async fn add_piece(
        &mut self,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: &Bytes,
        midstates: Option<&PieceMidstates>,
    ) -> Result<Option<Voucher>, StoreError> {
        let Self { known, blob, .. } = &*self;
        let me = self.known.node_key.signer();
        let task = blob.task();
        let geometry = blob.geometry();
        let without_midstates = PieceClaim::new(task, geometry, piece, proof, None);
        let with_midstates = midstates.map(|states| {
            PieceClaim::new(task, geometry, piece, proof, Some(states.boundary_states()))
        });
        let mut voucher = with_midstates.and_then(|claim| known.by_claim.get(&claim));
        if voucher.is_none() {
            // A piece that was accepted by its midstates alone must now match its proof's digest.
            blob.confirm_piece_digest(piece, proof, bytes).await?;
            // A new claim that covers the midstates lets each receiver check the piece by its
            // midstates alone, without also computing the digest in its proof. If another member
            // has signed the proof, this node must first check that signature. That check pays off
            // only if this node has the whole blob, because it then has many receivers. Otherwise
            // an existing voucher without midstates is used.
            let is_holder = blob.status() == BlobStatus::Complete;
            if with_midstates.is_none() || (!is_holder && proof.signer != me) {
                voucher = known.by_claim.get(&without_midstates);
            }
        }
        // If the receiver accepts no vouchers, another member's voucher cannot take the blame for
        // the proof, so this node checks the proof below. Its own voucher shows that it has already
        // done so.
        if let Some(voucher) = voucher.filter(|voucher| self.are_wanted || voucher.signer == me) {
            let is_new = self.previous.replace(voucher.clone()).as_ref() != Some(&voucher);
            return Ok(is_new.then(|| Voucher::clone(&voucher)));
        }
        if proof.signer != me {
            verify_proof_signature(&known.keys, task, geometry, piece, proof)
                .map_err(|_| StoreError::PieceNotStored { piece })?;
        }
        self.unsigned
            .push(with_midstates.unwrap_or(without_midstates));
        Ok(None)
    }

    /// Signs for the pieces that this node has checked, if there are any.
    pub(crate) fn sign(&mut self) -> Option<Voucher> {
        let claims = take(&mut self.unsigned);
        if claims.is_empty() {
            return None;
        }
        let voucher = Voucher::sign(&self.known.node_key, claims);
        self.known.remember(&Arc::new(voucher.clone()));
        Some(voucher)
    }
}
