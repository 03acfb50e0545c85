//! Cluster and node keys. A single cluster secret replaces a PKI.
//!
//! - [`ClusterKeys`] is the *ring*: the list of shared secrets that a member accepts. The first is
//!   the *sending secret*, which the member itself uses. From each secret the ring derives the keys
//!   for gossip datagrams, and the key for membership tags.
//! - [`NodeKey`] is an agent's key pair, generated at each start. Its public half, a [`Signer`],
//!   carries a *membership tag*: a MAC over the public key, the cluster's name and the epoch, keyed
//!   with the sending secret. The tag lets a newcomer be accepted before gossip has spread its id.
//!
//! The caller supplies all randomness: the random seed of a node key and the salt of a datagram
//! key.

use std::fmt;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use aws_lc_rs::{aead, constant_time, hkdf, hmac};
use darter_tracker::{
    Geometry, GossipEvent, NodeId, PieceDigest, PieceIndex, PieceProof, Signer, TaskId,
};
use serde::{Deserialize, Serialize};

/// Minimum length of a cluster secret. A shorter one could be guessed offline from one recorded
/// datagram.
pub const SECRET_BYTES_MIN: usize = 32;

/// The keys derived from one shared secret.
struct DerivedKeys {
    key_id: KeyId,
    /// The HKDF pseudorandom key from which the datagram key for each salt is derived.
    datagram_prk: hkdf::Prk,
    /// The key for membership tags.
    tag_key: hmac::Key,
    /// The seed of the key pair that signs the proofs of cached pieces again after the sending
    /// secret has changed ([`ClusterKeys::proof_under_sending_secret`]).
    proof_resigning_seed: [u8; 32],
}

/// Identifies a secret in cleartext, so that a receiver can pick the right secret from its ring,
/// and tell another cluster's datagrams from noise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 4]);

/// An invalid key ring. This is a configuration error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The ring has no secret, so anyone could join the cluster.
    #[error("the secret file holds no secret")]
    Empty,
    /// A secret is too short to withstand guessing.
    #[error("secret {position} has {bytes} bytes, but needs at least {SECRET_BYTES_MIN}")]
    Short {
        /// The secret's position, starting at 1.
        position: usize,
        /// Its length in bytes.
        bytes: usize,
    },
}

/// The shared secrets of a cluster. The first is used for sending and all are accepted, which
/// allows rotation.
pub struct ClusterKeys {
    cluster: String,
    secrets: Vec<DerivedKeys>,
}

/// The length of an HKDF output in bytes. The crypto library takes it as a [`hkdf::KeyType`].
struct KeyLength(usize);

impl hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        self.0
    }
}

fn hkdf_expand<const N: usize>(prk: &hkdf::Prk, info: &[&[u8]]) -> [u8; N] {
    let mut out = [0; N];
    let filled = prk
        .expand(info, KeyLength(N))
        .and_then(|okm| okm.fill(&mut out));
    // HKDF-SHA-256 yields up to 8160 bytes, and N is at most 32.
    assert!(filled.is_ok());
    out
}

impl ClusterKeys {
    /// Builds the key ring of `cluster`.
    ///
    /// # Errors
    /// Fails if there is no secret or one is shorter than [`SECRET_BYTES_MIN`].
    pub fn new(cluster: &str, secrets: &[impl AsRef<[u8]>]) -> Result<Self, KeyError> {
        if secrets.is_empty() {
            return Err(KeyError::Empty);
        }
        let mut ring = Vec::with_capacity(secrets.len());
        for (index, secret) in secrets.iter().enumerate() {
            let secret = secret.as_ref();
            if secret.len() < SECRET_BYTES_MIN {
                return Err(KeyError::Short {
                    position: index + 1,
                    bytes: secret.len(),
                });
            }
            let root_prk = hkdf::Salt::new(hkdf::HKDF_SHA256, cluster.as_bytes()).extract(secret);
            ring.push(DerivedKeys {
                key_id: KeyId(hkdf_expand(&root_prk, &[b"darter key id v1"])),
                datagram_prk: hkdf::Prk::new_less_safe(
                    hkdf::HKDF_SHA256,
                    &hkdf_expand::<32>(&root_prk, &[b"darter datagrams v1"]),
                ),
                tag_key: hmac::Key::new(
                    hmac::HMAC_SHA256,
                    &hkdf_expand::<32>(&root_prk, &[b"darter member tag v1"]),
                ),
                proof_resigning_seed: hkdf_expand(&root_prk, &[b"darter renewer v1"]),
            });
        }
        Ok(Self {
            cluster: cluster.to_owned(),
            secrets: ring,
        })
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The id of the secret used for sending.
    #[must_use]
    pub fn sending_key_id(&self) -> KeyId {
        self.secrets[0].key_id
    }

    /// The AEAD key for datagrams that are encrypted under `key_id` and `salt`, or `None` if the
    /// ring has no such secret.
    #[must_use]
    pub fn datagram_key(&self, key_id: KeyId, salt: &[u8; 16]) -> Option<aead::LessSafeKey> {
        let secret = self.secrets.iter().find(|secret| secret.key_id == key_id)?;
        let key: [u8; 32] = hkdf_expand(&secret.datagram_prk, &[salt]);
        aead::UnboundKey::new(&aead::AES_256_GCM, &key)
            .ok()
            .map(aead::LessSafeKey::new)
    }

    /// Whether `signer` was tagged with one of the ring's secrets.
    #[must_use]
    pub fn accepts(&self, signer: &Signer) -> bool {
        self.secrets
            .iter()
            .any(|secret| self.is_tagged_with(secret, signer))
    }

    /// Whether `signer` was tagged with the sending secret, which alone is certain to be in every
    /// member's ring. In a rotation, the operator adds the new secret to all rings before any
    /// member sends with it, and removes the old one only after all members have switched.
    #[must_use]
    pub fn is_accepted_everywhere(&self, signer: &Signer) -> bool {
        self.is_tagged_with(&self.secrets[0], signer)
    }

    /// Returns the proof of a cached piece in a form that every member accepts, whichever secret it
    /// was made under. A proof with a wrong signature is returned unchanged.
    ///
    /// A proof from any other secret than the sending one is signed again, with a key that is
    /// derived from the sending secret. That key belongs to no member. If this node signed with its
    /// own key, it would be blamed for wrong bytes that another member has fetched. Nor can the
    /// proof's original signer be given a new membership tag: with that tag, the signer could join
    /// the cluster without the sending secret.
    #[must_use]
    pub fn proof_under_sending_secret(
        &self,
        task: &TaskId,
        geometry: &Geometry,
        piece: PieceIndex,
        proof: PieceProof,
    ) -> PieceProof {
        if self.is_accepted_everywhere(&proof.signer) {
            return proof;
        }
        let message = piece_message(task, geometry, piece, &proof.digest);
        if verify_signature(&proof.signer, &message, &proof.signature()).is_err() {
            return proof;
        }
        // An epoch identifies one start of an agent. No agent runs with this key, so it has no real
        // epoch.
        let epoch = 0;
        match NodeKey::new(self, &self.secrets[0].proof_resigning_seed, epoch) {
            Some(key) => key.sign_piece(task, geometry, piece, proof.digest),
            None => proof,
        }
    }

    /// Whether the tag of `signer` was made with `secret`.
    fn is_tagged_with(&self, secret: &DerivedKeys, signer: &Signer) -> bool {
        constant_time::verify_slices_are_equal(&self.tag(secret, signer), &signer.tag).is_ok()
    }

    /// Computes the membership tag of `signer`: a truncated HMAC over its key, its epoch and the
    /// cluster's name.
    fn tag(&self, secret: &DerivedKeys, signer: &Signer) -> [u8; 16] {
        let mut context = hmac::Context::with_key(&secret.tag_key);
        context.update(&signer.public_key);
        context.update(&signer.epoch.to_le_bytes());
        context.update(self.cluster.as_bytes());
        let mut tag = [0; 16];
        tag.copy_from_slice(&context.sign().as_ref()[..16]);
        tag
    }
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "ClusterKeys({}, {} secrets)",
            self.cluster,
            self.secrets.len()
        )
    }
}

/// An agent's key pair. The agent's TLS certificate and its [`NodeId`] are made from it, and it
/// signs pieces and gossip events.
pub struct NodeKey {
    pair: Ed25519KeyPair,
    signer: Signer,
}

impl NodeKey {
    /// Derives the key pair from 32 random bytes and tags it as a cluster member for `epoch`.
    ///
    /// Returns `None` only if the crypto library rejects the seed, which it never does at this
    /// length.
    #[must_use]
    pub fn new(keys: &ClusterKeys, seed: &[u8; 32], epoch: u64) -> Option<Self> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).ok()?;
        let public_key = pair.public_key().as_ref().try_into().ok()?;
        let mut signer = Signer {
            public_key,
            epoch,
            tag: [0; 16],
        };
        signer.tag = keys.tag(&keys.secrets[0], &signer);
        Some(Self { pair, signer })
    }

    /// The member id derived from this key.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.signer.node()
    }

    /// Public key, epoch and membership tag.
    #[must_use]
    pub fn signer(&self) -> Signer {
        self.signer
    }

    /// The private key as PKCS#8, for the TLS certificate.
    ///
    /// # Errors
    /// If the crypto library cannot encode it.
    pub fn pkcs8(&self) -> Result<Vec<u8>, aws_lc_rs::error::Unspecified> {
        Ok(self.pair.to_pkcs8v1()?.as_ref().to_vec())
    }

    /// Returns this key's proof that `piece` has the hash `digest`.
    #[must_use]
    pub fn sign_piece(
        &self,
        task: &TaskId,
        geometry: &Geometry,
        piece: PieceIndex,
        digest: PieceDigest,
    ) -> PieceProof {
        PieceProof::new(
            digest,
            self.signer,
            &self.sign(&piece_message(task, geometry, piece, &digest)),
        )
    }

    /// Signs an event of this node.
    #[must_use]
    pub fn sign_event(&self, event: GossipEvent) -> SignedEvent {
        let mut signature_r = [0; 32];
        let mut signature_s = [0; 32];
        let signature = self.sign(&event_message(&event));
        signature_r.copy_from_slice(&signature[..32]);
        signature_s.copy_from_slice(&signature[32..]);
        SignedEvent {
            event,
            signer: self.signer,
            signature_r,
            signature_s,
        }
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; 64] {
        let mut signature = [0; 64];
        signature.copy_from_slice(self.pair.sign(message).as_ref());
        signature
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.id())
    }
}

/// A gossip event with its author's key, tag and signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedEvent {
    /// The event.
    pub event: GossipEvent,
    /// The author's key.
    pub signer: Signer,
    /// The first half of the Ed25519 signature. `signature_s` is the second half.
    signature_r: [u8; 32],
    signature_s: [u8; 32],
}

/// An invalid proof, voucher or event. The peer that has sent it is to blame, and the data must not
/// be stored or forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The key's tag was made with none of the ring's secrets.
    #[error("the signer is not a member of the cluster")]
    NotAMember,
    /// The signature does not match the data.
    #[error("the signature does not match")]
    Signature,
    /// The event's author or epoch is not that of its signer.
    #[error("the event was not signed by its author")]
    Author,
    /// A voucher covers more pieces than a batch can have.
    #[error("the voucher is too long")]
    TooManyPieces,
}

impl SignedEvent {
    /// Verifies that the event was signed by its author.
    ///
    /// # Errors
    /// Returns the failed check. The event must be dropped.
    pub fn verify(&self, keys: &ClusterKeys) -> Result<(), ProofError> {
        if self.event.author != self.signer.node() || self.event.epoch != self.signer.epoch {
            return Err(ProofError::Author);
        }
        let mut signature = [0; 64];
        signature[..32].copy_from_slice(&self.signature_r);
        signature[32..].copy_from_slice(&self.signature_s);
        verify(keys, &self.signer, &event_message(&self.event), &signature)
    }
}

/// Verifies that a member signed `proof` for this piece of this task.
///
/// # Errors
/// Returns the failed check. Neither the proof nor the piece may be stored or forwarded.
pub fn verify_proof_signature(
    keys: &ClusterKeys,
    task: &TaskId,
    geometry: &Geometry,
    piece: PieceIndex,
    proof: &PieceProof,
) -> Result<(), ProofError> {
    verify(
        keys,
        &proof.signer,
        &piece_message(task, geometry, piece, &proof.digest),
        &proof.signature(),
    )
}

/// Verifies that `signer` is a member and has signed `message`.
pub(crate) fn verify(
    keys: &ClusterKeys,
    signer: &Signer,
    message: &[u8],
    signature: &[u8],
) -> Result<(), ProofError> {
    if !keys.accepts(signer) {
        return Err(ProofError::NotAMember);
    }
    verify_signature(signer, message, signature)
}

fn verify_signature(signer: &Signer, message: &[u8], signature: &[u8]) -> Result<(), ProofError> {
    UnparsedPublicKey::new(&ED25519, &signer.public_key)
        .verify(message, signature)
        .map_err(|_| ProofError::Signature)
}

/// The signed message for a piece. The leading label provides domain separation.
pub(crate) fn piece_message(
    task: &TaskId,
    geometry: &Geometry,
    piece: PieceIndex,
    digest: &PieceDigest,
) -> Vec<u8> {
    let mut message = b"darter piece v1\0".to_vec();
    message.extend_from_slice(task.digest().algorithm().as_bytes());
    message.extend_from_slice(task.digest().as_bytes());
    message.extend_from_slice(&geometry.length().to_le_bytes());
    message.extend_from_slice(&geometry.piece_size().bytes().to_le_bytes());
    message.extend_from_slice(&piece.0.to_le_bytes());
    message.extend_from_slice(digest.as_bytes());
    message
}

/// The signed message for an event.
fn event_message(event: &GossipEvent) -> Vec<u8> {
    let mut message = b"darter event v1\0".to_vec();
    // Encoding plain data into a `Vec` cannot fail.
    message.extend(postcard::to_vec(event).unwrap_or_default());
    message
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use darter_tracker::{Digest, EventBody, PieceSize};

    const KEY_SEED: [u8; 32] = [9; 32];
    const EPOCH: u64 = 5;
    const SECRET: [u8; 32] = [1; 32];
    const OTHER_SECRET: [u8; 32] = [2; 32];

    fn keys(cluster: &str, secret: [u8; 32]) -> ClusterKeys {
        ClusterKeys::new(cluster, &[secret]).unwrap()
    }

    fn task_and_geometry() -> (TaskId, Geometry) {
        let geometry = Geometry::new(1 << 20, PieceSize::new(1 << 18).unwrap()).unwrap();
        (TaskId::blob(Digest::Sha256([7; 32])), geometry)
    }

    #[test]
    fn a_proof_is_valid_only_for_its_piece() {
        let ring = keys("lab", SECRET);
        let node = NodeKey::new(&ring, &KEY_SEED, EPOCH).unwrap();
        let (task, geometry) = task_and_geometry();
        let proof = node.sign_piece(&task, &geometry, PieceIndex(2), PieceDigest::of(b"x"));
        assert_eq!(
            verify_proof_signature(&ring, &task, &geometry, PieceIndex(2), &proof),
            Ok(())
        );
        assert_eq!(
            verify_proof_signature(&ring, &task, &geometry, PieceIndex(1), &proof),
            Err(ProofError::Signature)
        );
        let other = TaskId::blob(Digest::Sha256([8; 32]));
        assert_eq!(
            verify_proof_signature(&ring, &other, &geometry, PieceIndex(2), &proof),
            Err(ProofError::Signature)
        );
        let mut forged = proof;
        forged.digest = PieceDigest::of(b"y");
        assert_eq!(
            verify_proof_signature(&ring, &task, &geometry, PieceIndex(2), &forged),
            Err(ProofError::Signature)
        );
    }

    #[test]
    fn another_cluster_or_secret_is_rejected() {
        let ring = keys("lab", SECRET);
        for other in [keys("lab", OTHER_SECRET), keys("other", SECRET)] {
            let stranger = NodeKey::new(&other, &KEY_SEED, EPOCH).unwrap();
            assert!(!ring.accepts(&stranger.signer()));
            assert_ne!(ring.sending_key_id(), other.sending_key_id());
        }
    }

    #[test]
    fn a_rotated_ring_accepts_old_and_new() {
        let old = keys("lab", SECRET);
        let new = ClusterKeys::new("lab", &[OTHER_SECRET, SECRET]).unwrap();
        let node_before_rotation = NodeKey::new(&old, &KEY_SEED, EPOCH).unwrap();
        let node_after_rotation = NodeKey::new(&new, &KEY_SEED, EPOCH).unwrap();
        assert!(new.accepts(&node_before_rotation.signer()));
        assert!(new.accepts(&node_after_rotation.signer()));
        // This is why a rotation first adds the new secret to every ring.
        assert!(!old.accepts(&node_after_rotation.signer()));
        assert_eq!(
            ClusterKeys::new("lab", &[[1u8; 31]]).err(),
            Some(KeyError::Short {
                position: 1,
                bytes: 31
            })
        );
        assert_eq!(
            ClusterKeys::new("lab", &[[0u8; 32]; 0]).err(),
            Some(KeyError::Empty)
        );
    }

    #[test]
    fn only_a_valid_proof_under_another_secret_is_signed_again() {
        let [old, new] = [SECRET, OTHER_SECRET].map(|secret| keys("lab", secret));
        let rotated = ClusterKeys::new("lab", &[OTHER_SECRET, SECRET]).unwrap();
        let node = NodeKey::new(&old, &KEY_SEED, EPOCH).unwrap();
        let (task, geometry) = task_and_geometry();
        let proof = node.sign_piece(&task, &geometry, PieceIndex(2), PieceDigest::of(b"x"));
        let sign_again = |ring: &ClusterKeys, piece| {
            ring.proof_under_sending_secret(&task, &geometry, PieceIndex(piece), proof)
        };
        let check = |proof| verify_proof_signature(&new, &task, &geometry, PieceIndex(2), &proof);
        assert_eq!(check(proof), Err(ProofError::NotAMember));
        for ring in [&rotated, &new] {
            assert_eq!(check(sign_again(ring, 2)), Ok(()));
            assert_ne!(sign_again(ring, 2).signer.node(), node.id());
            // The proof is not valid for piece 1, so it is returned unchanged.
            assert_eq!(sign_again(ring, 1), proof);
        }
        assert_eq!(sign_again(&old, 2), proof);
    }

    #[test]
    fn events_are_bound_to_their_author() {
        let ring = keys("lab", SECRET);
        let node = NodeKey::new(&ring, &KEY_SEED, EPOCH).unwrap();
        let event = GossipEvent {
            author: node.id(),
            epoch: EPOCH,
            sequence: 1,
            body: EventBody::Start {
                task: TaskId::blob(Digest::Sha256([7; 32])),
            },
        };
        let signed = node.sign_event(event);
        assert_eq!(signed.verify(&ring), Ok(()));
        let mut renumbered = signed;
        renumbered.event.sequence = 2;
        assert_eq!(renumbered.verify(&ring), Err(ProofError::Signature));
        let mut misattributed = signed;
        misattributed.event.author = NodeId::from_bytes([1; 16]);
        assert_eq!(misattributed.verify(&ring), Err(ProofError::Author));
    }
}
