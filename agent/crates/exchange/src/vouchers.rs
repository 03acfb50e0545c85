//! Checks the signatures of the pieces that this node receives and sends. Each piece has a *proof*,
//! which is signed by the member that fetched it from the upstream. A [`Voucher`] replaces the
//! signatures of a whole *batch*, the pieces of one turn, with one signature. It lists a
//! [`PieceClaim`] for each piece, which says that the piece's proof is validly signed.
//!
//! A receiver normally hashes a piece twice: with BLAKE3 to compare it with the digest in its
//! proof, and with SHA-256 for the digest of the whole blob. A claim that *covers the midstates*
//! saves the BLAKE3. Such a claim includes the piece's *boundary states*, the internal states of
//! the blob's SHA-256 before and after the piece. It says that the bytes which take SHA-256 from
//! the first state to the second have the digest in the proof.
//!
//! This node sends a piece only with a valid voucher that covers it, or after it has checked the
//! piece's proof itself. So if a received piece fails its checks, its sender is to blame.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::table::LruTable;
use darter_store::{Blob, BlobStatus, HashedBytes, PieceMidstates, StoreError};
use darter_swarm::identity::{ClusterKeys, NodeKey, verify_proof_signature};
use darter_swarm::voucher::{PieceClaim, Voucher};
use darter_swarm::wire::VerificationShortcuts;
use darter_tracker::{Geometry, PieceIndex, PieceProof, TaskId};

/// Limit on the cached claims, which take 150 to 750 bytes each. If a piece's claim has been
/// evicted, the signature of its proof is checked before the piece is sent.
const CLAIMS_MAX: usize = 8192;

/// A cache in memory of the valid vouchers that this node has received or signed. It has the
/// `CLAIMS_MAX` most recently used claims, each with its voucher.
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

    /// Checks and hashes a batch. `piece_headers` has one entry per piece, and `batch_bytes` has
    /// the pieces in the same order. The `VerificationShortcuts` of an entry have that piece's
    /// midstates, but their vouchers may be for any pieces of the batch. The error says what the
    /// sender has done wrong.
    pub(crate) fn check_batch(
        &self,
        task: &TaskId,
        geometry: &Geometry,
        mut piece_headers: Vec<(PieceIndex, PieceProof, VerificationShortcuts)>,
        mut batch_bytes: Bytes,
    ) -> Result<Vec<(PieceIndex, PieceProof, HashedBytes)>, &'static str> {
        let mut vouchers = Vec::new();
        for (_, _, shortcuts) in &mut piece_headers {
            vouchers.extend(take(&mut shortcuts.vouchers).into_iter().map(Arc::new));
        }
        if vouchers.len() > piece_headers.len() {
            return Err("more vouchers than pieces");
        }
        for voucher in &vouchers {
            self.verify_and_remember(voucher)?;
        }
        let check = |(piece, proof, shortcuts): (PieceIndex, PieceProof, VerificationShortcuts)| {
            let bytes = batch_bytes.split_to(geometry.piece_length(piece) as usize);
            let find_guarantor = |boundary_states| {
                let claim = PieceClaim::new(task, geometry, piece, &proof, boundary_states);
                let voucher = vouchers
                    .iter()
                    .find(|voucher| voucher.claims.contains(&claim))?;
                Some(voucher.signer.node())
            };
            let midstates = shortcuts.midstates.as_deref();
            // If the bytes match midstates that a voucher covers, the piece's digest is not
            // computed. `hashed.digest()` then returns `proof.digest`, so the comparison passes.
            let hashed =
                HashedBytes::hash_from_peer(task, &proof, bytes, midstates, find_guarantor);
            if hashed.digest() != proof.digest {
                return Err("the bytes do not match their digest");
            }
            if !hashed.is_vouched() {
                verify_proof_signature(&self.keys, task, geometry, piece, &proof)
                    .map_err(|_| "no valid signature")?;
            }
            Ok((piece, proof, hashed))
        };
        piece_headers.into_iter().map(check).collect()
    }

    /// Verifies a voucher's signature, unless the same voucher is cached already.
    fn verify_and_remember(&self, voucher: &Arc<Voucher>) -> Result<(), &'static str> {
        let cached = voucher
            .claims
            .first()
            .and_then(|claim| self.by_claim.get(claim));
        if cached.as_ref() != Some(voucher) {
            voucher.verify(&self.keys).map_err(|_| "no valid voucher")?;
            self.remember(voucher);
        }
        Ok(())
    }

    /// Caches a voucher to send on with its pieces, unless some members may lack the cluster secret
    /// that its signer uses, as during a rotation of the secret.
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
    cache: &'a Vouchers,
    blob: &'a Arc<Blob>,
    /// The last voucher that was returned. Consecutive pieces often share one, which is sent only
    /// once.
    previous: Option<Arc<Voucher>>,
    /// The claims for the pieces that this node has checked itself, and will sign at the end.
    unsigned_claims: Vec<PieceClaim>,
}

impl<'a> BatchVouchers<'a> {
    pub(crate) fn new(cache: &'a Vouchers, blob: &'a Arc<Blob>) -> Self {
        Self {
            cache,
            blob,
            previous: None,
            unsigned_claims: Vec::new(),
        }
    }

    /// Adds the next piece to the batch. Returns the cached voucher that covers it, unless that is
    /// the voucher that was last returned. If no usable voucher is cached, the piece is checked
    /// here, and the voucher from [`Self::sign`] will cover it. A piece that fails the check is
    /// reported as `PieceNotStored`, since it must not be sent.
    pub(crate) async fn add_piece(
        &mut self,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: &Bytes,
        midstates: Option<&PieceMidstates>,
    ) -> Result<Option<Voucher>, StoreError> {
        let Self { cache, blob, .. } = &*self;
        let own_signer = self.cache.node_key.signer();
        let task = blob.task();
        let geometry = blob.geometry();
        let claim_without_midstates = PieceClaim::new(task, geometry, piece, proof, None);
        let claim_with_midstates = midstates.map(|states| {
            PieceClaim::new(task, geometry, piece, proof, Some(states.boundary_states()))
        });
        let mut voucher = claim_with_midstates.and_then(|claim| cache.by_claim.get(&claim));
        if voucher.is_none() {
            // This node may have accepted the piece by its midstates alone, on the strength of a
            // voucher that is not in the cache. It cannot send that voucher along, so it must then
            // check the bytes against the digest in the proof. `confirm_piece_digest` does nothing
            // for a piece whose digest this node has already checked.
            blob.confirm_piece_digest(piece, proof, bytes).await?;
            // A new claim that covers the midstates saves each receiver a hash. But if another
            // member has signed the proof, this node must check that signature before it makes a
            // claim. That check pays off only if this node has the whole blob, because it then
            // sends the piece to many peers.
            let has_whole_blob = blob.status() == BlobStatus::Complete;
            let is_new_claim_worthwhile =
                claim_with_midstates.is_some() && (has_whole_blob || proof.signer == own_signer);
            if !is_new_claim_worthwhile {
                voucher = cache.by_claim.get(&claim_without_midstates);
            }
        }
        if let Some(voucher) = voucher {
            let is_new = self.previous.replace(voucher.clone()).as_ref() != Some(&voucher);
            return Ok(is_new.then(|| Voucher::clone(&voucher)));
        }
        if proof.signer != own_signer {
            verify_proof_signature(&cache.keys, task, geometry, piece, proof)
                .map_err(|_| StoreError::PieceNotStored { piece })?;
        }
        self.unsigned_claims
            .push(claim_with_midstates.unwrap_or(claim_without_midstates));
        Ok(None)
    }

    /// Signs a voucher for the pieces that `add_piece` has checked, if there are any.
    pub(crate) fn sign(&mut self) -> Option<Voucher> {
        let claims = take(&mut self.unsigned_claims);
        if claims.is_empty() {
            return None;
        }
        let voucher = Voucher::sign(&self.cache.node_key, claims);
        self.cache.remember(&Arc::new(voucher.clone()));
        Some(voucher)
    }
}
