//! Verifies, deduplicates and forwards darter's events about tasks, which foca (the library that
//! implements SWIM) gossips as custom broadcasts.
//!
//! An event is encoded as a format byte followed by the signed event in postcard. Unknown
//! encodings are dropped rather than forwarded, since their signature cannot be checked.
//!
//! A *register* is a value that each newer event overwrites. The member that publishes an event is
//! its *author*. Each author has two registers per task: `Holding` (which the events Start,
//! Progress and Remove write) and `Length`. An event's *version* is its (epoch, sequence), and the
//! highest wins. An event that is not newer than its register's version is dropped before the
//! costly signature check.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use darter_tracker::{EventBody, GossipEvent, NodeId, TaskId};

use super::identity::SwimIdentity;
use crate::identity::{ClusterKeys, SignedEvent};
use crate::lru::LruMap;

/// Maximum size of an encoded event. It must fit in one datagram with SWIM's own traffic, or foca
/// would silently never send it.
pub const EVENT_BYTES_MAX: usize = 400;

/// Limit on remembered registers, at about 200 bytes each. This covers ten minutes of gossip at its
/// highest rate. If a register is evicted while its event still circulates, the event is handled
/// twice, which is harmless.
const REGISTERS_MAX: usize = 16_384;

const FORMAT_BYTE: u8 = 1;

/// Identifies the register that an event writes. Events with the same subject replace each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventSubject {
    author: NodeId,
    kind: RegisterKind,
    task: TaskId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RegisterKind {
    /// How much of the task the author has.
    Holding,
    /// The task's length and piece size.
    Length,
}

impl EventSubject {
    fn from_event(event: &GossipEvent) -> Self {
        let (kind, task) = match event.body {
            EventBody::Start { task }
            | EventBody::Progress { task, .. }
            | EventBody::Remove { task } => (RegisterKind::Holding, task),
            EventBody::Length { task, .. } => (RegisterKind::Length, task),
        };
        Self {
            author: event.author,
            kind,
            task,
        }
    }
}

/// An event's epoch and sequence number.
type EventVersion = (u64, u64);

/// The key by which foca decides whether an event replaces another that it has yet to send.
#[derive(Clone, Copy, Debug)]
pub(super) struct EventKey {
    subject: EventSubject,
    version: EventVersion,
}

impl foca::Invalidates for EventKey {
    fn invalidates(&self, other: &Self) -> bool {
        self.subject == other.subject && self.version >= other.version
    }
}

/// Encodes an event. Returns `None` if it is longer than [`EVENT_BYTES_MAX`].
pub(super) fn encode(event: &SignedEvent) -> Option<Vec<u8>> {
    let mut bytes = vec![FORMAT_BYTE];
    postcard::to_extend(event, &mut bytes).ok()?;
    (bytes.len() <= EVENT_BYTES_MAX).then_some(bytes)
}

fn decode(bytes: &[u8]) -> Option<SignedEvent> {
    if bytes.len() > EVENT_BYTES_MAX {
        return None;
    }
    match bytes.split_first()? {
        (&FORMAT_BYTE, rest) => match postcard::take_from_bytes(rest) {
            Ok((event, [])) => Some(event),
            _ => None,
        },
        _ => None,
    }
}

/// The capacity of the channel for accepted events, which must hold all events of one datagram. A
/// datagram of 1200 bytes has room for only eight of the smallest events.
const ACCEPTED_EVENTS_MAX: usize = 32;

/// foca's broadcast handler. Accepted events go into a channel that `Membership` drains after every
/// call into foca.
pub(super) struct Relay {
    keys: Arc<ClusterKeys>,
    me: NodeId,
    /// The highest version that was accepted for each subject.
    seen: LruMap<EventSubject, EventVersion>,
    accepted: mpsc::SyncSender<SignedEvent>,
    /// Set while foca has at least `receive::RELAY_BACKLOG_MAX` events left to send. The events of
    /// peers are then accepted but not forwarded.
    congested: Arc<AtomicBool>,
}

/// The receiving end for the events that a [`Relay`] has accepted.
pub(super) struct AcceptedEvents {
    events: mpsc::Receiver<SignedEvent>,
    congested: Arc<AtomicBool>,
}

impl AcceptedEvents {
    /// Returns the next accepted event, without waiting for one.
    pub(super) fn try_next(&self) -> Option<SignedEvent> {
        self.events.try_recv().ok()
    }

    /// Tells the relay whether foca has at least `receive::RELAY_BACKLOG_MAX` events left to send.
    pub(super) fn set_congested(&self, congested: bool) {
        self.congested.store(congested, Ordering::Relaxed);
    }
}

impl Relay {
    pub(super) fn new(keys: Arc<ClusterKeys>, me: NodeId) -> (Self, AcceptedEvents) {
        let (accepted, events) = mpsc::sync_channel(ACCEPTED_EVENTS_MAX);
        let congested = Arc::new(AtomicBool::new(false));
        let relay = Self {
            keys,
            me,
            seen: LruMap::new(REGISTERS_MAX),
            accepted,
            congested: congested.clone(),
        };
        (relay, AcceptedEvents { events, congested })
    }

    /// Checks an event that this member has just published (`is_local`), or that a peer has sent.
    /// Returns its key if foca should forward it.
    fn receive(&mut self, data: &[u8], is_local: bool) -> Option<EventKey> {
        let signed = decode(data)?;
        let subject = EventSubject::from_event(&signed.event);
        let version = (signed.event.epoch, signed.event.sequence);
        // Gossip brings this member's own events back to it.
        if !is_local && signed.event.author == self.me {
            return None;
        }
        if self
            .seen
            .get_mut(&subject)
            .is_some_and(|seen| *seen >= version)
        {
            return None;
        }
        if !is_local && signed.verify(&self.keys).is_err() {
            return None;
        }
        self.seen.insert(subject, version);
        if is_local {
            return Some(EventKey { subject, version });
        }
        // This cannot fail. The channel holds a datagram's events and is drained after each one,
        // and the receiver lives as long as the relay.
        let _ = self.accepted.try_send(signed);
        (!self.congested.load(Ordering::Relaxed)).then_some(EventKey { subject, version })
    }
}

impl foca::BroadcastHandler<SwimIdentity> for Relay {
    type Key = EventKey;
    type Error = Infallible;

    fn receive_item(
        &mut self,
        data: &[u8],
        sender: Option<&SwimIdentity>,
    ) -> Result<Option<EventKey>, Infallible> {
        // foca names no sender for an event that this member has published.
        Ok(self.receive(data, sender.is_none()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::identity::NodeKey;
    use darter_tracker::{Digest, Geometry, PieceSize};

    const EPOCH: u64 = 5;

    fn relay(keys: &Arc<ClusterKeys>) -> (Relay, AcceptedEvents) {
        Relay::new(keys.clone(), NodeId::from_bytes([0; 16]))
    }

    /// Passes an event to the relay as if a peer had sent it. Returns whether it is forwarded.
    fn forwards(relay: &mut Relay, bytes: &[u8]) -> bool {
        let is_local = false;
        relay.receive(bytes, is_local).is_some()
    }

    fn drain_and_count(accepted: &AcceptedEvents) -> usize {
        std::iter::from_fn(|| accepted.try_next()).count()
    }

    fn event(node: &NodeKey, sequence: u64, body: EventBody) -> GossipEvent {
        GossipEvent {
            author: node.id(),
            epoch: node.signer().epoch,
            sequence,
            body,
        }
    }

    #[test]
    fn the_largest_event_fits() {
        let keys = ClusterKeys::new("lab", &[[1; 32]]).unwrap();
        let largest_epoch = u64::MAX;
        let node = NodeKey::new(&keys, &[2; 32], largest_epoch).unwrap();
        let geometry = Geometry::new(1 << 38, PieceSize::new(1 << 24).unwrap()).unwrap();
        let body = EventBody::Length {
            task: TaskId::blob(Digest::Sha512([255; 64])),
            geometry,
        };
        let bytes = encode(&node.sign_event(event(&node, u64::MAX, body))).unwrap();
        assert!(bytes.len() < EVENT_BYTES_MAX, "{}", bytes.len());
        assert!(decode(&bytes).is_some());
    }

    #[test]
    fn only_new_and_signed_events_pass() {
        let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
        let node = NodeKey::new(&keys, &[2; 32], EPOCH).unwrap();
        let task = TaskId::blob(Digest::Sha256([7; 32]));
        let start = encode(&node.sign_event(event(&node, 1, EventBody::Start { task }))).unwrap();
        let has_whole_task = EventBody::Progress { task, quarters: 4 };
        let progress = encode(&node.sign_event(event(&node, 2, has_whole_task))).unwrap();
        let (mut relay, accepted) = relay(&keys);

        assert!(forwards(&mut relay, &progress));
        assert!(!forwards(&mut relay, &progress), "a duplicate");
        assert!(!forwards(&mut relay, &start), "an older version");
        assert_eq!(drain_and_count(&accepted), 1);

        let other_cluster = ClusterKeys::new("lab", &[[9; 32]]).unwrap();
        let outsider = NodeKey::new(&other_cluster, &[3; 32], EPOCH).unwrap();
        let outsider_event =
            encode(&outsider.sign_event(event(&outsider, 1, EventBody::Start { task }))).unwrap();
        assert!(!forwards(&mut relay, &outsider_event), "not a member's");
        let mut unknown_format = start.clone();
        unknown_format[0] = 2;
        assert!(!forwards(&mut relay, &unknown_format), "an unknown format");
        for at in 0..start.len() {
            let mut damaged = start.clone();
            damaged[at] ^= 1;
            assert!(!forwards(&mut relay, &damaged));
        }
        assert_eq!(drain_and_count(&accepted), 0);
    }

    #[test]
    fn a_congested_relay_delivers_but_does_not_forward() {
        let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
        let node = NodeKey::new(&keys, &[2; 32], EPOCH).unwrap();
        let (mut relay, accepted) = relay(&keys);
        accepted.set_congested(true);
        let task = TaskId::blob(darter_tracker::Digest::Sha256([7; 32]));
        let bytes = encode(&node.sign_event(event(&node, 1, EventBody::Start { task }))).unwrap();
        assert!(!forwards(&mut relay, &bytes));
        assert_eq!(drain_and_count(&accepted), 1);
    }
}
