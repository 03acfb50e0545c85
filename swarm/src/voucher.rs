//! Vouchers: one signature for the proofs of a batch. A *proof* is the signature over a piece's
//! hash by the member that fetched it from the upstream. A *batch* is the consecutive pieces that a
//! peer sends together.
//!
//! A member that has itself checked the proofs of some pieces builds a [`PieceClaim`] about each
//! piece, and signs the list of claims. This voucher travels on with the pieces, so later members
//! verify only that one signature. If a claim is false, the voucher's signer is blamed, and not the
//! members that have passed the voucher on.

use darter_tracker::{Geometry, PieceIndex, PieceProof, Signer, TaskId};
use serde::{Deserialize, Serialize};

use crate::batch;
use crate::identity::{self, ClusterKeys, NodeKey, ProofError};

/// The internal states of the whole blob's SHA-256 before and after a piece.
pub type BoundaryStates = [[u8; 32]; 2];

/// The hash of a statement about one piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PieceClaim([u8; 32]);

impl PieceClaim {
    /// Builds the claim that `proof` has a valid signature.
    ///
    /// With `boundary_states`, the claim says more: the bytes that take SHA-256 from the first
    /// state to the second have the BLAKE3 hash `proof.digest`. A receiver that has checked its
    /// bytes against the two states then need not compute their BLAKE3 hash.
    #[must_use]
    pub fn new(
        task: &TaskId,
        geometry: &Geometry,
        piece: PieceIndex,
        proof: &PieceProof,
        boundary_states: Option<BoundaryStates>,
    ) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&identity::piece_message(
                task,
                geometry,
                piece,
                &proof.digest,
            ))
            .update(&proof.signer.public_key)
            .update(&proof.signer.epoch.to_le_bytes())
            // The tag is a MAC with the cluster's secret, and shows that the signer is a member.
            .update(&proof.signer.tag)
            .update(&proof.signature())
            .update(
                boundary_states
                    .as_ref()
                    .map_or(&[], |states| states.as_flattened()),
            );
        Self(hasher.finalize().into())
    }
}

/// Claims that a member has signed together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voucher {
    /// At most [`batch::PIECES_MAX`].
    pub claims: Vec<PieceClaim>,
    /// The guarantor: the member that has checked the claims, and is blamed if one is false.
    pub signer: Signer,
    /// The signature in two halves, because serde handles arrays of up to 32 elements.
    signature: [[u8; 32]; 2],
}

impl Voucher {
    /// Signs claims that this node has checked.
    #[must_use]
    pub fn sign(key: &NodeKey, claims: Vec<PieceClaim>) -> Self {
        let mut signature = [[0; 32]; 2];
        signature
            .as_flattened_mut()
            .copy_from_slice(&key.sign(&message_to_sign(&claims)));
        Self {
            claims,
            signer: key.signer(),
            signature,
        }
    }

    /// Verifies that a member of the cluster has signed the voucher.
    ///
    /// # Errors
    /// Returns the failed check.
    pub fn verify(&self, keys: &ClusterKeys) -> Result<(), ProofError> {
        if self.claims.len() > batch::PIECES_MAX as usize {
            return Err(ProofError::TooManyPieces);
        }
        let signature = self.signature.as_flattened();
        let message = message_to_sign(&self.claims);
        identity::verify(keys, &self.signer, &message, signature)
    }
}

fn message_to_sign(claims: &[PieceClaim]) -> Vec<u8> {
    let mut message = b"darter voucher v1\0".to_vec();
    message.extend(claims.iter().flat_map(|PieceClaim(hash)| *hash));
    message
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use darter_tracker::{PieceDigest, PieceSize};

    use super::*;

    fn member_keys(secret_byte: u8) -> (ClusterKeys, NodeKey) {
        let cluster_keys = ClusterKeys::new("lab", &[[secret_byte; 32]]).unwrap();
        let key_seed = [9; 32];
        let epoch = 5;
        let node_key = NodeKey::new(&cluster_keys, &key_seed, epoch).unwrap();
        (cluster_keys, node_key)
    }

    #[test]
    fn a_claim_is_bound_to_its_piece_its_proof_and_its_boundary_states() {
        let geometry = Geometry::new(1 << 20, PieceSize::new(1 << 18).unwrap()).unwrap();
        // Claim 0 is built from zeros. Each other claim has a 1 in one of the seven inputs. Another
        // cluster `secret` changes the proof's signer.
        let claims = (0..8).map(|changed_input| {
            let [task, piece, digest, secret, signature, start, end] =
                [1, 2, 3, 4, 5, 6, 7].map(|input| u8::from(input == changed_input));
            let (_, node_key) = member_keys(secret);
            let signer = node_key.signer();
            let proof = PieceProof::new(PieceDigest::of(&[digest]), signer, &[signature; 64]);
            let task = TaskId::file([task; 32]);
            let piece = PieceIndex(piece.into());
            let boundary_states = Some([[start; 32], [end; 32]]);
            PieceClaim::new(&task, &geometry, piece, &proof, boundary_states).0
        });
        assert_eq!(BTreeSet::from_iter(claims).len(), 8);
    }

    #[test]
    fn only_a_members_unchanged_voucher_for_one_batch_is_valid() {
        let (keys, key) = member_keys(1);
        let (other_cluster, _) = member_keys(2);
        // 16 claims are the most that a voucher may have (`batch::PIECES_MAX`).
        let mut voucher = Voucher::sign(&key, vec![PieceClaim([0; 32]); 16]);
        assert_eq!(voucher.verify(&keys), Ok(()));
        assert_eq!(voucher.verify(&other_cluster), Err(ProofError::NotAMember));
        voucher.claims[15] = PieceClaim([1; 32]);
        assert_eq!(voucher.verify(&keys), Err(ProofError::Signature));
        let too_long = Voucher::sign(&key, vec![PieceClaim([0; 32]); 17]);
        assert_eq!(too_long.verify(&keys), Err(ProofError::TooManyPieces));
    }
}
