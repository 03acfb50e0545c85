//! Gossip: datagrams from non-members have no effect, and no message from a member crashes another.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::membership::seal::{
    DATAGRAM_BYTES_MAX, Opener, PLAINTEXT_BYTES_MAX, Sealer, UnsealOutcome,
};
use darter_swarm::membership::{Member, Membership};
use darter_tracker::{Digest, EventBody, Geometry, PieceSize, Role, TaskId};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// The time to run on after the input, long enough for probes to fail and suspects to die.
const AFTERWARDS: Duration = Duration::from_secs(20);

/// Limit on messages per input.
const WORDS_MAX: usize = 8;

/// The input is a sequence of messages from another member, each with a two-byte length prefix.
pub(crate) fn check(input: &[u8]) {
    let mut now = Instant::now();
    let mut member = member(1);
    let mut other = Speaker::new(2);
    assert!(
        member.handle_datagram(address(3), input, now).is_err(),
        "a stranger is heard"
    );
    assert_eq!(member.poll_transmit(), None, "a stranger is answered");
    other.introduce(&mut member, now);
    let mut rest = input;
    for _ in 0..WORDS_MAX {
        let Some((length, words)) = rest.split_first_chunk() else {
            break;
        };
        let (word, left) = words.split_at(
            usize::from(u16::from_le_bytes(*length))
                .min(words.len())
                .min(PLAINTEXT_BYTES_MAX),
        );
        let sealed = other.sealer.seal(word).unwrap();
        let mut forged = sealed.clone();
        *forged.last_mut().unwrap() ^= 1;
        assert!(
            member.handle_datagram(address(2), &forged, now).is_err(),
            "a forgery is heard"
        );
        let _ = member.handle_datagram(address(2), &sealed, now);
        look(&mut member);
        now += Duration::from_millis(100);
        rest = left;
    }
    let end = now + AFTERWARDS;
    while let Some(next) = member.poll_timeout().filter(|next| *next < end) {
        assert!(next > now || next + AFTERWARDS > now, "time stands still");
        member.handle_timer(next);
        now = next.max(now);
        look(&mut member);
    }
}

/// Checks a member's outgoing datagrams and its member list.
fn look(member: &mut Membership) {
    while let Some((to, datagram)) = member.poll_transmit() {
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX);
        assert!(
            !to.ip().is_unspecified() && !to.ip().is_multicast() && to.port() != 0,
            "{to} is nobody"
        );
    }
    while member.poll_event().is_some() {}
    assert!(
        member
            .other_members()
            .iter()
            .all(|(id, other)| *id == other.id && *id != member.me().id)
    );
}

fn keys() -> Arc<ClusterKeys> {
    Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap())
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 8002))
}

fn member(number: u8) -> Membership {
    let node = Arc::new(NodeKey::new(&keys(), &[number; 32], 1_000_000).unwrap());
    let gossip_address = address(number);
    let peer_address = SocketAddr::from(([10, 0, 0, number], 15001));
    let me = Member {
        id: node.id(),
        gossip_address,
        peer_address,
        epoch: 1_000_000,
        role: Role::Node,
        zone: 0,
    };
    Membership::new(me, keys(), node, StdRng::seed_from_u64(u64::from(number))).unwrap()
}

/// A peer that has the cluster secret and exchanges raw plaintexts.
struct Speaker {
    number: u8,
    sealer: Sealer,
    opener: Opener,
    rng: StdRng,
}

impl Speaker {
    fn new(number: u8) -> Self {
        let sealer = Sealer::new(&keys(), [number; 16]).unwrap();
        Self {
            number,
            sealer,
            opener: Opener::new(keys()),
            rng: StdRng::seed_from_u64(u64::from(number)),
        }
    }

    /// Completes a member's replay challenge.
    fn introduce(&mut self, member: &mut Membership, now: Instant) {
        let hello = self.sealer.seal(b"").unwrap();
        let _ = member.handle_datagram(address(self.number), &hello, now);
        while let Some((_, challenge)) = member.poll_transmit() {
            if let UnsealOutcome::SendBack(answer) =
                self.opener
                    .handle(now, &challenge, &mut self.sealer, &mut self.rng)
            {
                let _ = member.handle_datagram(address(self.number), &answer, now);
            }
        }
    }

    /// Decrypts a member's datagram, challenging the member first if necessary.
    fn overhear(&mut self, member: &mut Membership, datagram: &[u8], now: Instant) -> Vec<Vec<u8>> {
        match self
            .opener
            .handle(now, datagram, &mut self.sealer, &mut self.rng)
        {
            UnsealOutcome::Deliver(words) => words,
            UnsealOutcome::SendBack(challenge) => {
                let _ = member.handle_datagram(address(self.number), &challenge, now);
                Vec::new()
            }
            UnsealOutcome::QueuedUntilSenderProven | UnsealOutcome::Drop(_) => Vec::new(),
        }
    }
}

/// Returns the messages that two members exchange in their first minute.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let start = Instant::now();
    let mut members = [member(2), member(4)];
    let mut ear = Speaker::new(9);
    members[0].set_bootstrap_addresses(BTreeSet::from([address(4)]), start);
    let task = TaskId::blob(Digest::Sha256([7; 32]));
    let geometry = Geometry::new(1 << 30, PieceSize::new(1 << 20).unwrap()).unwrap();
    let events = [
        EventBody::Start { task },
        EventBody::Progress { task, quarters: 4 },
        EventBody::Length { task, geometry },
        EventBody::Remove { task },
    ];
    let mut said: Vec<Vec<u8>> = Vec::new();
    for step in 0..600u32 {
        let now = start + step * Duration::from_millis(100);
        if let Some(event) = events.get(step as usize / 100).filter(|_| step % 100 == 50) {
            members[0].publish(*event).unwrap();
        }
        if step == 590 {
            members[0].leave(now);
        }
        for speaker in [0, 1] {
            let from = members[speaker].me().gossip_address;
            members[speaker].handle_timer(now);
            while let Some((to, datagram)) = members[speaker].poll_transmit() {
                said.extend(ear.overhear(&mut members[speaker], &datagram, now));
                let hearer = 1 - speaker;
                if to == members[hearer].me().gossip_address {
                    let _ = members[hearer].handle_datagram(from, &datagram, now);
                }
            }
        }
    }
    // Messages of the same kind and length differ only in numbers.
    let mut kinds = BTreeSet::new();
    said.retain(|word| kinds.insert((word.first().copied(), word.len())));
    let words: Vec<Vec<u8>> = said
        .iter()
        .map(|word| [&(word.len() as u16).to_le_bytes(), &word[..]].concat())
        .collect();
    words
        .iter()
        .cloned()
        .chain(words.chunks(4).map(<[_]>::concat))
        .collect()
}
