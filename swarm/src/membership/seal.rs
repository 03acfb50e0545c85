//! Authenticated encryption and replay protection for gossip datagrams. To *seal* a datagram is to
//! encrypt and authenticate it, and to *open* it is the reverse.
//!
//! A datagram has these fields, with their lengths in bytes:
//!
//! ```text
//! version (1) | kind (1) | key id (4) | salt (16) | counter (8) | ciphertext | tag (16)
//! ```
//!
//! The cipher is AES-256-GCM. The header, which is everything before the ciphertext, is
//! authenticated too. The key is derived from a secret of the key ring ([`ClusterKeys`]) and a
//! random salt, which the sender generates each time that it starts. The counter serves as the
//! cipher's nonce and as the position in the receiver's replay window.
//!
//! A datagram with an unknown salt may be a replay from an earlier start of its sender, so the
//! sender must first answer a *challenge*. The receiver queues the datagrams, and asks the sender
//! to seal a random value, the challenge's nonce, under the same salt. When that answer arrives,
//! the salt is *proven* and the datagrams are delivered. A member answers even if the challenger's
//! own salt is not proven yet, so two members that challenge each other both succeed. An unanswered
//! challenge is resent when the sender's next datagram arrives, at most once per
//! `CHALLENGE_INTERVAL`.
//!
//! The caller provides sockets, time and randomness. Source addresses prove nothing and are not
//! used.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::aead::{Aad, LessSafeKey, Nonce};
use rand::RngExt;

use super::replay::ReplayWindow;
use crate::identity::{ClusterKeys, KeyId};
use crate::lru::LruMap;

/// Maximum datagram size. It avoids fragmentation on any path with an MTU of 1280.
pub const DATAGRAM_BYTES_MAX: usize = 1200;
/// Bytes that sealing adds.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;
/// Bytes that fit into one datagram.
pub const PLAINTEXT_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - OVERHEAD_BYTES;

/// Limit on proven salts, each of which takes about 1 KiB with its replay window. It allows for
/// 2000 members that have all restarted once. At the limit, the least recently seen salt is evicted
/// and would be challenged again.
const PROVEN_SALTS_MAX: usize = 4096;
/// Limit on pending challenges, enough for 1000 members that start at once and join through one
/// bootstrap address. The least recently seen salt is evicted.
const PENDING_SALTS_MAX: usize = 1024;
/// Limit on the datagrams that are queued per unproven salt: as many as a newcomer sends in one
/// round trip. Further ones are dropped, since the gossip protocol, SWIM, retransmits. The queues
/// of `PENDING_SALTS_MAX` salts take at most 4.6 MiB.
const QUEUED_PER_SALT_MAX: usize = 4;
/// Minimum interval before an unanswered challenge is resent.
const CHALLENGE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a challenge stays valid and datagrams stay queued. A SWIM probe that has waited for
/// longer would be of no use.
const PENDING_TIMEOUT: Duration = Duration::from_secs(3);

/// The version of all protocols between members. Agents of two versions form two clusters.
const VERSION: u8 = 2;
const HEADER_BYTES: usize = 1 + 1 + 4 + SALT_BYTES + 8;
const SALT_BYTES: usize = 16;
const CHALLENGE_NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;

/// The reason for dropping a datagram. Its content is ignored, and the sender need not be notified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DropReason {
    /// The size or kind is invalid, or the body does not match the kind.
    #[error("malformed")]
    Malformed,
    /// The datagram names one of our secrets, but another version of the protocols.
    #[error("of another version")]
    OtherVersion,
    /// The datagram names a secret that is not in the key ring. That secret belongs to another
    /// cluster or was rotated out.
    #[error("sealed under the unknown key {:08x}", u32::from_be_bytes(.0.0))]
    OtherCluster(KeyId),
    /// The datagram names one of our secrets but fails authentication.
    #[error("forged or damaged")]
    Forged,
    /// The datagram is a duplicate, is too old to check, is this node's own, answers no challenge
    /// of ours, or challenges another salt than ours.
    #[error("replayed")]
    Replayed,
    /// One of three limits is reached: the queue of the sender's unproven salt is full; the sender
    /// is a newcomer and the cluster has the most members allowed (`member_limit` checks that after
    /// opening); or this node has used up its counter, so that it cannot seal a reply.
    #[error(
        "the queue for this unverified sender is full, the cluster has too many members, or this \
         node cannot encrypt a reply"
    )]
    LimitReached,
}

/// A failure to seal. No state has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The plaintext does not fit. This is a bug in the caller.
    #[error("{0} bytes do not fit into a datagram")]
    TooLong(usize),
    /// The counter is exhausted or the crypto library failed. A new [`Sealer`] is required.
    #[error("the key cannot be used any more")]
    Exhausted,
}

/// The result of handling a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum UnsealOutcome {
    /// Plaintexts from a proven sender, oldest first. May be empty if the datagram was the answer
    /// to a challenge.
    Deliver(Vec<Vec<u8>>),
    /// The caller must send this datagram, a challenge or the answer to one, to the source address
    /// of the received datagram.
    SendBack(Vec<u8>),
    /// The datagram is delivered once its sender answers the pending challenge.
    QueuedUntilSenderProven,
    /// The datagram was dropped.
    Drop(DropReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DatagramKind {
    Data = 1,
    Challenge = 2,
    Answer = 3,
}

/// The ID of a secret, and a salt, which together identify one start of one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SenderKeyId {
    key_id: KeyId,
    salt: [u8; SALT_BYTES],
}

struct DatagramHeader {
    kind: DatagramKind,
    sender: SenderKeyId,
    counter: u64,
}

impl DatagramHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = VERSION;
        bytes[1] = self.kind as u8;
        bytes[2..6].copy_from_slice(&self.sender.key_id.0);
        bytes[6..22].copy_from_slice(&self.sender.salt);
        bytes[22..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    fn parse(datagram: &[u8]) -> Option<(Self, &[u8])> {
        if datagram.len() > DATAGRAM_BYTES_MAX || datagram.len() < OVERHEAD_BYTES {
            return None;
        }
        let (header, sealed) = datagram.split_first_chunk::<HEADER_BYTES>()?;
        let kind = match header[1] {
            1 => DatagramKind::Data,
            2 => DatagramKind::Challenge,
            3 => DatagramKind::Answer,
            _ => return None,
        };
        let sender = SenderKeyId {
            key_id: KeyId(header[2..6].try_into().ok()?),
            salt: header[6..22].try_into().ok()?,
        };
        Some((
            Self {
                kind,
                sender,
                counter: u64::from_be_bytes(header[22..].try_into().ok()?),
            },
            sealed,
        ))
    }

    fn open(&self, key: &LessSafeKey, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut buffer = sealed.to_vec();
        let length = key
            .open_in_place(
                cipher_nonce(self.counter),
                Aad::from(self.encode()),
                &mut buffer,
            )
            .ok()?
            .len();
        buffer.truncate(length);
        Some(buffer)
    }
}

/// Returns the cipher's nonce. It is unique per key, because the counter never repeats.
fn cipher_nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Seals this node's datagrams, all under one salt.
pub struct Sealer {
    sender: SenderKeyId,
    key: LessSafeKey,
    counter: u64,
}

impl Sealer {
    /// Creates a sealer for the secret that the key ring designates for sending. `salt` must be
    /// random and never reused.
    ///
    /// Returns `None` only if the crypto library refuses the key.
    #[must_use]
    pub fn new(keys: &ClusterKeys, salt: [u8; SALT_BYTES]) -> Option<Self> {
        let key_id = keys.sending_key_id();
        let key = keys.datagram_key(key_id, &salt)?;
        Some(Self {
            sender: SenderKeyId { key_id, salt },
            key,
            counter: 0,
        })
    }

    /// Seals a plaintext of at most [`PLAINTEXT_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// Fails if the plaintext is longer or the key is exhausted.
    pub fn seal(&mut self, plaintext: &[u8]) -> Result<Vec<u8>, SealError> {
        self.seal_as(DatagramKind::Data, plaintext)
    }

    fn seal_as(&mut self, kind: DatagramKind, plaintext: &[u8]) -> Result<Vec<u8>, SealError> {
        if plaintext.len() > PLAINTEXT_BYTES_MAX {
            return Err(SealError::TooLong(plaintext.len()));
        }
        let counter = self.counter.checked_add(1).ok_or(SealError::Exhausted)?;
        let header = DatagramHeader {
            kind,
            sender: self.sender,
            counter,
        }
        .encode();
        let mut datagram = Vec::with_capacity(plaintext.len() + OVERHEAD_BYTES);
        datagram.extend_from_slice(&header);
        datagram.extend_from_slice(plaintext);
        let sealed = self.key.seal_in_place_separate_tag(
            cipher_nonce(counter),
            Aad::from(header),
            &mut datagram[HEADER_BYTES..],
        );
        datagram.extend_from_slice(sealed.map_err(|_| SealError::Exhausted)?.as_ref());
        self.counter = counter;
        Ok(datagram)
    }
}

/// A sender that has answered a challenge for its salt.
struct ProvenSender {
    key: LessSafeKey,
    window: ReplayWindow,
}

/// A sender that has not yet answered the challenge for its salt.
struct PendingSender {
    key: LessSafeKey,
    nonce: [u8; CHALLENGE_NONCE_BYTES],
    first_challenged_at: Instant,
    last_challenged_at: Instant,
    /// The counter and plaintext of each datagram that waits for the answer.
    queued: Vec<(u64, Vec<u8>)>,
}

/// Opens received datagrams.
pub struct Opener {
    keys: Arc<ClusterKeys>,
    proven: LruMap<SenderKeyId, ProvenSender>,
    pending: LruMap<SenderKeyId, PendingSender>,
}

impl Opener {
    /// Creates an opener with no proven salts.
    #[must_use]
    pub fn new(keys: Arc<ClusterKeys>) -> Self {
        Self {
            keys,
            proven: LruMap::new(PROVEN_SALTS_MAX),
            pending: LruMap::new(PENDING_SALTS_MAX),
        }
    }

    /// Handles a received datagram. `sealer` seals challenges and answers, and `rng` generates the
    /// nonces of challenges.
    pub fn handle(
        &mut self,
        now: Instant,
        datagram: &[u8],
        sealer: &mut Sealer,
        rng: &mut impl RngExt,
    ) -> UnsealOutcome {
        let Some((header, sealed)) = DatagramHeader::parse(datagram) else {
            return UnsealOutcome::Drop(DropReason::Malformed);
        };
        if datagram[0] != VERSION {
            let SenderKeyId { key_id, salt } = header.sender;
            return UnsealOutcome::Drop(match self.keys.datagram_key(key_id, &salt) {
                Some(_) => DropReason::OtherVersion,
                None => DropReason::Malformed,
            });
        }
        // This node's own datagram has been reflected back to it.
        if header.sender == sealer.sender {
            return UnsealOutcome::Drop(DropReason::Replayed);
        }
        if let Some(known) = self.proven.get_mut(&header.sender) {
            if !known.window.is_fresh(header.counter) {
                return UnsealOutcome::Drop(DropReason::Replayed);
            }
            let Some(plaintext) = header.open(&known.key, sealed) else {
                return UnsealOutcome::Drop(DropReason::Forged);
            };
            known.window.accept_if_fresh(header.counter);
            return match header.kind {
                DatagramKind::Data => UnsealOutcome::Deliver(vec![plaintext]),
                DatagramKind::Challenge => answer(&plaintext, sealer),
                // A second answer, because the challenge was sent twice.
                DatagramKind::Answer => UnsealOutcome::Deliver(Vec::new()),
            };
        }
        self.handle_unproven(now, &header, sealed, sealer, rng)
    }

    fn handle_unproven(
        &mut self,
        now: Instant,
        header: &DatagramHeader,
        sealed: &[u8],
        sealer: &mut Sealer,
        rng: &mut impl RngExt,
    ) -> UnsealOutcome {
        // `new_key` is the key of a salt that is not being challenged yet.
        let (plaintext, new_key) = match self.pending.peek(&header.sender) {
            Some(pending) => (header.open(&pending.key, sealed), None),
            None => {
                let SenderKeyId { key_id, salt } = header.sender;
                let Some(key) = self.keys.datagram_key(key_id, &salt) else {
                    return UnsealOutcome::Drop(DropReason::OtherCluster(key_id));
                };
                (header.open(&key, sealed), Some(key))
            }
        };
        let Some(plaintext) = plaintext else {
            return UnsealOutcome::Drop(DropReason::Forged);
        };
        match header.kind {
            DatagramKind::Data => {
                self.queue_and_challenge(now, header, plaintext, new_key, sealer, rng)
            }
            DatagramKind::Challenge => answer(&plaintext, sealer),
            DatagramKind::Answer => self.handle_answer(now, header, &plaintext),
        }
    }

    /// Queues an authentic datagram that may be a replay, and challenges its sender. `new_key` is
    /// set if the sender's salt is not being challenged yet.
    fn queue_and_challenge(
        &mut self,
        now: Instant,
        header: &DatagramHeader,
        plaintext: Vec<u8>,
        new_key: Option<LessSafeKey>,
        sealer: &mut Sealer,
        rng: &mut impl RngExt,
    ) -> UnsealOutcome {
        let sender = header.sender;
        let is_expired = |pending: &PendingSender| {
            now.duration_since(pending.first_challenged_at) >= PENDING_TIMEOUT
        };
        // A new salt gets its first challenge, and an expired challenge is replaced.
        let key = match new_key {
            Some(key) => Some(key),
            None if self.pending.peek(&sender).is_some_and(is_expired) => {
                self.pending.remove(&sender).map(|old| old.key)
            }
            None => None,
        };
        if let Some(key) = key {
            let queued = vec![(header.counter, plaintext)];
            let nonce = rng.random();
            self.pending.insert(
                sender,
                PendingSender {
                    key,
                    nonce,
                    first_challenged_at: now,
                    last_challenged_at: now,
                    queued,
                },
            );
            return challenge(&sender, &nonce, sealer);
        }
        let Some(pending) = self.pending.get_mut(&sender) else {
            return UnsealOutcome::Drop(DropReason::LimitReached);
        };
        if pending
            .queued
            .iter()
            .any(|(counter, _)| *counter == header.counter)
        {
            return UnsealOutcome::Drop(DropReason::Replayed);
        }
        let is_queue_full = pending.queued.len() >= QUEUED_PER_SALT_MAX;
        if !is_queue_full {
            pending.queued.push((header.counter, plaintext));
        }
        if now.duration_since(pending.last_challenged_at) >= CHALLENGE_INTERVAL {
            pending.last_challenged_at = now;
            let nonce = pending.nonce;
            return challenge(&sender, &nonce, sealer);
        }
        if is_queue_full {
            UnsealOutcome::Drop(DropReason::LimitReached)
        } else {
            UnsealOutcome::QueuedUntilSenderProven
        }
    }

    /// Marks the sender's salt as proven, if its answer has the nonce of our pending challenge. The
    /// answer's counter becomes the highest of the replay window. The queued datagrams are
    /// delivered if they are within that window.
    fn handle_answer(
        &mut self,
        now: Instant,
        header: &DatagramHeader,
        plaintext: &[u8],
    ) -> UnsealOutcome {
        let is_valid_answer = self.pending.peek(&header.sender).is_some_and(|pending| {
            pending.nonce.as_slice() == plaintext
                && now.duration_since(pending.first_challenged_at) < PENDING_TIMEOUT
        });
        if !is_valid_answer {
            return UnsealOutcome::Drop(DropReason::Replayed);
        }
        let Some(PendingSender {
            key, mut queued, ..
        }) = self.pending.remove(&header.sender)
        else {
            return UnsealOutcome::Drop(DropReason::Replayed);
        };
        let mut window = ReplayWindow::starting_at(header.counter);
        queued.sort_by_key(|(counter, _)| *counter);
        queued.retain(|(counter, _)| window.accept_if_fresh(*counter));
        // Any other datagram with a lower counter than the answer's may be a replay of one that
        // this node accepted before this node's own restart.
        window.refuse_earlier_counters();
        self.proven
            .insert(header.sender, ProvenSender { key, window });
        UnsealOutcome::Deliver(queued.into_iter().map(|(_, plaintext)| plaintext).collect())
    }
}

/// Builds a challenge. It names the salt under which the nonce must be sealed, so members with
/// another salt ignore it.
fn challenge(
    sender: &SenderKeyId,
    nonce: &[u8; CHALLENGE_NONCE_BYTES],
    sealer: &mut Sealer,
) -> UnsealOutcome {
    let body = [nonce.as_slice(), &sender.key_id.0, &sender.salt].concat();
    reply(sealer.seal_as(DatagramKind::Challenge, &body))
}

/// Answers a challenge. The answer is never larger than the challenge, so it cannot be used for
/// amplification.
fn answer(challenge: &[u8], sealer: &mut Sealer) -> UnsealOutcome {
    let Some((nonce, rest)) = challenge.split_first_chunk::<CHALLENGE_NONCE_BYTES>() else {
        return UnsealOutcome::Drop(DropReason::Malformed);
    };
    if rest != [sealer.sender.key_id.0.as_slice(), &sealer.sender.salt].concat() {
        return UnsealOutcome::Drop(DropReason::Replayed);
    }
    reply(sealer.seal_as(DatagramKind::Answer, nonce))
}

fn reply(sealed: Result<Vec<u8>, SealError>) -> UnsealOutcome {
    // A challenge and an answer always fit into a datagram, so sealing fails only with an exhausted
    // key. No reply is possible then.
    sealed.map_or(
        UnsealOutcome::Drop(DropReason::LimitReached),
        UnsealOutcome::SendBack,
    )
}

#[cfg(test)]
mod tests;
