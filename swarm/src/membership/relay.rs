//! Verifies, deduplicates and forwards darter's events about tasks, which foca (the library that
//! implements SWIM) gossips as custom broadcasts.
//!
//! An event is encoded as a format byte followed by the signed event in postcard. Unknown
//! encodings are dropped rather than forwarded, since their signature cannot be checked.
//!
//! A *register* is a value that each newer event overwrites. Each author has three per task:
//! `Holding` (Start, Progress and Remove replace each other), `Length` and `Recover`. An event's
//! *version* is its (epoch, sequence), and the highest wins. Older events are dropped before the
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

/// Limit on remembered registers, at about 200 bytes each. This covers ten minutes of gossip at
/// full rate. If a register is evicted while its event still circulates, the event is handled
/// twice, which is harmless.
const SEEN_MAX: usize = 16_384;

const FORMAT: u8 = 1;

/// The register that an event writes. Events with the same subject replace each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventSubject {
    author: NodeId,
    register: Register,
    /// `None` is for a `Recover` event that concerns all tasks.
    task: Option<TaskId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Register {
    /// How much of the task the author has.
    Holding,
    /// The task's geometry.
    Length,
    /// The author's request that holders gossip what they hold again.
    Recover,
}

impl EventSubject {
    fn from_event(event: &GossipEvent) -> Self {
        let (register, task) = match event.body {
            EventBody::Start { task }
            | EventBody::Progress { task, .. }
            | EventBody::Remove { task } => (Register::Holding, Some(task)),
            EventBody::Length { task, .. } => (Register::Length, Some(task)),
            EventBody::Recover { task } => (Register::Recover, task),
        };
        Self {
            author: event.author,
            register,
            task,
        }
    }
}

/// An event's subject and version.
#[derive(Clone, Copy, Debug)]
pub(super) struct EventKey {
    subject: EventSubject,
    version: (u64, u64),
}

impl foca::Invalidates for EventKey {
    fn invalidates(&self, other: &Self) -> bool {
        self.subject == other.subject && self.version >= other.version
    }
}

/// Encodes an event. Returns `None` if it is longer than [`EVENT_BYTES_MAX`].
pub(super) fn encode(event: &SignedEvent) -> Option<Vec<u8>> {
    let bytes = postcard::to_extend(event, vec![FORMAT]).ok()?;
    (bytes.len() <= EVENT_BYTES_MAX).then_some(bytes)
}

fn decode(bytes: &[u8]) -> Option<SignedEvent> {
    if bytes.len() > EVENT_BYTES_MAX {
        return None;
    }
    match bytes.split_first()? {
        (&FORMAT, rest) => match postcard::take_from_bytes(rest) {
            Ok((event, [])) => Some(event),
            _ => None,
        },
        _ => None,
    }
}

/// Limit on events per datagram. 1200 bytes hold eight of the smallest.
const ACCEPTED_MAX: usize = 32;

/// foca's broadcast handler. Accepted events go into a channel that `Membership` drains after every
/// call.
pub(super) struct Relay {
    keys: Arc<ClusterKeys>,
    me: NodeId,
    /// The highest version that was accepted for each subject.
    seen: LruMap<EventSubject, (u64, u64)>,
    accepted: mpsc::SyncSender<SignedEvent>,
    /// Set while the send backlog is too long. Events are then handled but not forwarded.
    congested: Arc<AtomicBool>,
}

/// The receiving end for the events that a [`Relay`] has accepted.
pub(super) struct AcceptedEvents {
    events: mpsc::Receiver<SignedEvent>,
    congested: Arc<AtomicBool>,
}

impl AcceptedEvents {
    /// The next event.
    pub(super) fn next(&self) -> Option<SignedEvent> {
        self.events.try_recv().ok()
    }

    /// Sets whether the send backlog is too long.
    pub(super) fn set_congested(&self, congested: bool) {
        self.congested.store(congested, Ordering::Relaxed);
    }
}

impl Relay {
    pub(super) fn new(keys: Arc<ClusterKeys>, me: NodeId) -> (Self, AcceptedEvents) {
        let (accepted, events) = mpsc::sync_channel(ACCEPTED_MAX);
        let congested = Arc::new(AtomicBool::new(false));
        let relay = Self {
            keys,
            me,
            seen: LruMap::new(SEEN_MAX),
            accepted,
            congested: congested.clone(),
        };
        (relay, AcceptedEvents { events, congested })
    }

    /// Checks an event, which is this member's `own` or a peer's. Returns its key if foca should
    /// forward it.
    fn receive(&mut self, data: &[u8], own: bool) -> Option<EventKey> {
        let signed = decode(data)?;
        let subject = EventSubject::from_event(&signed.event);
        let version = (signed.event.epoch, signed.event.sequence);
        if !own && signed.event.author == self.me {
            return None;
        }
        if self
            .seen
            .get_mut(&subject)
            .is_some_and(|seen| *seen >= version)
        {
            return None;
        }
        if !own && signed.verify(&self.keys).is_err() {
            return None;
        }
        self.seen.insert(subject, version);
        if own {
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

    fn relay(keys: &Arc<ClusterKeys>) -> (Relay, AcceptedEvents) {
        Relay::new(keys.clone(), NodeId::from_bytes([0; 16]))
    }

    fn count(accepted: &AcceptedEvents) -> usize {
        std::iter::from_fn(|| accepted.next()).count()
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
        let node = NodeKey::new(&keys, &[2; 32], u64::MAX).unwrap();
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
        let node = NodeKey::new(&keys, &[2; 32], 5).unwrap();
        let task = TaskId::blob(Digest::Sha256([7; 32]));
        let start = encode(&node.sign_event(event(&node, 1, EventBody::Start { task }))).unwrap();
        let progress =
            encode(&node.sign_event(event(&node, 2, EventBody::Progress { task, quarters: 4 })))
                .unwrap();
        let (mut relay, accepted) = relay(&keys);

        assert!(relay.receive(&progress, false).is_some());
        assert!(relay.receive(&progress, false).is_none(), "seen");
        assert!(relay.receive(&start, false).is_none(), "overtaken");
        assert_eq!(count(&accepted), 1);

        let outsiders = ClusterKeys::new("lab", &[[9; 32]]).unwrap();
        let outsider = NodeKey::new(&outsiders, &[3; 32], 5).unwrap();
        let outsider_event =
            encode(&outsider.sign_event(event(&outsider, 1, EventBody::Start { task }))).unwrap();
        assert!(
            relay.receive(&outsider_event, false).is_none(),
            "not a member's"
        );
        let mut version = start.clone();
        version[0] = 2;
        assert!(
            relay.receive(&version, false).is_none(),
            "an unknown format"
        );
        for at in 0..start.len() {
            let mut damaged = start.clone();
            damaged[at] ^= 1;
            assert!(relay.receive(&damaged, false).is_none());
        }
        assert_eq!(count(&accepted), 0);
    }

    #[test]
    fn a_congested_relay_delivers_but_does_not_forward() {
        let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
        let node = NodeKey::new(&keys, &[2; 32], 5).unwrap();
        let (mut relay, accepted) = relay(&keys);
        accepted.set_congested(true);
        let bytes =
            encode(&node.sign_event(event(&node, 1, EventBody::Recover { task: None }))).unwrap();
        assert!(relay.receive(&bytes, false).is_none());
        assert_eq!(count(&accepted), 1);
    }
}
