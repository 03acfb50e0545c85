//! A simulated network with latency, loss, partitions and a virtual clock.

// A simulation needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use darter_tracker::Role;
use rand::RngExt as _;

use super::super::*;
use crate::membership::compare::Comparison;

/// A datagram in transit: arrival time, sequence number, recipient, source address, bytes, and
/// whether it uses TCP.
type DatagramInFlight = Reverse<(Instant, u64, usize, SocketAddr, Vec<u8>, bool)>;

struct MembershipNode {
    membership: Membership,
    news: Vec<MembershipEvent>,
    cluster: &'static str,
    alive: bool,
    families: AddressFamilies,
    /// The time of its entry in the network's timers.
    wake: Option<Instant>,
    /// Bytes sent, with UDP and IPv4 headers.
    sent_bytes: u64,
}

pub(super) struct VirtualNetwork {
    pub(super) loss: f64,
    /// The longest time for which a datagram waits for the CPU of a starved recipient.
    pub(super) lag_max: Duration,
    /// Members below this number are partitioned from the rest.
    pub(super) split: Option<usize>,
    /// Whether UDP from one member to another is dropped.
    pub(super) drops_udp: fn(usize, usize) -> bool,
    pub(super) passes_tcp: bool,
    pub(super) sent_over_tcp: usize,
    pub(super) dropped: BTreeMap<String, usize>,
    nodes: BTreeMap<usize, MembershipNode>,
    in_flight: BinaryHeap<DatagramInFlight>,
    /// The next deadline of each member. An entry that its member no longer has is ignored.
    timers: BTreeSet<(Instant, usize)>,
    rng: StdRng,
    pub(super) now: Instant,
    sent: u64,
    starts: u64,
}

fn address(number: usize, port: u16) -> SocketAddr {
    SocketAddr::from((
        [10, 0, (number / 250) as u8, (number % 250) as u8 + 1],
        port,
    ))
}

/// The same host's IPv6 address.
fn address_v6(number: usize, port: u16) -> SocketAddr {
    SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, number as u16 + 1], port))
}

/// The member at `address`. Addresses of other networks belong to no member.
fn number(address: SocketAddr) -> usize {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets(),
        IpAddr::V6(ip) => return usize::from(ip.segments()[7]) - 1,
    };
    if octets[0] != 10 {
        return usize::MAX;
    }
    usize::from(octets[2]) * 250 + usize::from(octets[3]) - 1
}

impl VirtualNetwork {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            loss: 0.0,
            lag_max: Duration::ZERO,
            split: None,
            drops_udp: |_, _| false,
            passes_tcp: false,
            sent_over_tcp: 0,
            dropped: BTreeMap::new(),
            nodes: BTreeMap::new(),
            in_flight: BinaryHeap::new(),
            timers: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            sent: 0,
            starts: 0,
        }
    }

    pub(super) fn start(&mut self, number: usize, cluster: &'static str) {
        self.start_with(number, cluster, 1_000_000);
    }

    /// Starts a member whose only bootstrap address is that of number 0.
    pub(super) fn start_with(&mut self, number: usize, cluster: &'static str, epoch: u64) {
        self.start_at(number, number, cluster, epoch);
    }

    /// Starts a member that knows number 0 only by an address that it does not advertise.
    pub(super) fn start_with_alias(&mut self, number: usize) {
        self.start_with_bootstrap(number, number, "lab", 1_000_000, address(0, 30_000));
    }

    pub(super) fn start_impostor(&mut self, number: usize, victim: usize) {
        self.start_at(number, victim, "lab", 2_000_000);
    }

    fn start_at(&mut self, number: usize, claims: usize, cluster: &'static str, epoch: u64) {
        self.start_with_bootstrap(number, claims, cluster, epoch, address(0, 8002));
    }

    fn start_with_bootstrap(
        &mut self,
        number: usize,
        claims: usize,
        cluster: &'static str,
        epoch: u64,
        bootstrap: SocketAddr,
    ) {
        self.starts += 1;
        let keys = Arc::new(ClusterKeys::new(cluster, &[[1; 32]]).unwrap());
        let mut key_seed = [0; 32];
        key_seed[..8].copy_from_slice(&self.starts.to_le_bytes());
        let node = Arc::new(NodeKey::new(&keys, &key_seed, epoch).unwrap());
        let gossip_address = address(claims, 8002);
        let peer_address = address(claims, 15001);
        let me = Member {
            id: node.id(),
            gossip_address,
            peer_address,
            epoch,
            role: Role::Node,
            zone: 0,
        };
        let mut membership =
            Membership::new(me, keys, node, StdRng::from_rng(&mut self.rng)).unwrap();
        membership.set_bootstrap_addresses(BTreeSet::from([bootstrap]), self.now);
        self.nodes.insert(
            number,
            MembershipNode {
                membership,
                news: Vec::new(),
                cluster,
                alive: true,
                families: AddressFamilies::BOTH,
                wake: None,
                sent_bytes: 0,
            },
        );
        self.flush(number);
    }

    /// Starts a member on a host that lacks an address family. Its bootstrap member is number 0, at
    /// an address that it can reach.
    pub(super) fn start_with_families(&mut self, number: usize, families: AddressFamilies) {
        let bootstrap = if families.v4 {
            address(0, 8002)
        } else {
            address_v6(0, 8002)
        };
        self.start_with_bootstrap(number, number, "lab", 1_000_000, bootstrap);
        let now = self.now;
        let node = self.nodes.get_mut(&number).unwrap();
        node.families = families;
        node.membership.set_families(families);
        if !families.v4 {
            node.membership
                .set_address(address_v6(number, 8002).ip(), now);
        }
        self.flush(number);
    }

    pub(super) fn kill(&mut self, number: usize) {
        self.nodes.get_mut(&number).unwrap().alive = false;
    }

    /// Announces a member's departure and stops it half a second later.
    pub(super) fn leave(&mut self, number: usize) {
        let now = self.now;
        self.member(number).leave(now);
        self.flush(number);
        self.run_for(Duration::from_millis(500));
        self.kill(number);
    }

    pub(super) fn set_zone(&mut self, number: usize, zone: u16) {
        let now = self.now;
        self.member(number).set_zone(zone, now);
        self.flush(number);
    }

    /// Moves a member from its initial address to its real one.
    pub(super) fn move_to_own_address(&mut self, number: usize) {
        let now = self.now;
        self.member(number)
            .set_address(address(number, 8002).ip(), now);
        self.flush(number);
    }

    /// Sends a comparison message, which need not be true.
    pub(super) fn send_comparison(&mut self, from: usize, to: usize, comparison: &Comparison) {
        self.member(from)
            .send_comparison(address(to, 8002), comparison);
        self.flush(from);
    }

    pub(super) fn member(&mut self, number: usize) -> &mut Membership {
        &mut self.nodes.get_mut(&number).unwrap().membership
    }

    pub(super) fn id(&self, number: usize) -> NodeId {
        self.nodes[&number].membership.me().id
    }

    pub(super) fn news(&self, number: usize) -> Vec<MembershipEvent> {
        self.nodes[&number].news.clone()
    }

    pub(super) fn take_news(&mut self, number: usize) -> Vec<MembershipEvent> {
        std::mem::take(&mut self.nodes.get_mut(&number).unwrap().news)
    }

    /// Returns the most bytes that a member has sent since the last call.
    pub(super) fn take_sent_bytes_max(&mut self) -> u64 {
        let sent = self.nodes.values_mut();
        sent.map(|node| std::mem::take(&mut node.sent_bytes))
            .max()
            .unwrap()
    }

    pub(super) fn clear_news(&mut self) {
        self.nodes.values_mut().for_each(|node| node.news.clear());
    }

    pub(super) fn views(&self) -> Vec<usize> {
        self.nodes
            .values()
            .map(|node| node.membership.other_members().len())
            .collect()
    }

    /// Whether every live member's view contains exactly the live members.
    pub(super) fn is_complete(&self) -> bool {
        let live = || self.nodes.values().filter(|node| node.alive);
        let all: BTreeMap<NodeId, Member> = live()
            .map(|n| (n.membership.me().id, *n.membership.me()))
            .collect();
        live().all(|node| {
            let mut view = node.membership.other_members().clone();
            view.insert(node.membership.me().id, *node.membership.me());
            view == all
        })
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    /// Runs until `done` and returns the time taken, or `None` after `limit`.
    pub(super) fn run_until(
        &mut self,
        limit: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let begin = self.now;
        let mut checked = begin;
        loop {
            if self.now >= checked {
                if done(self) {
                    return Some(self.now - begin);
                }
                checked = self.now + Duration::from_millis(20);
            }
            if !self.step(begin + limit) {
                return None;
            }
        }
    }

    /// Runs the next event. Returns false if there is none before `end`.
    fn step(&mut self, end: Instant) -> bool {
        let arrival = self.in_flight.peek().map(|Reverse((at, ..))| *at);
        while let Some((at, number)) = self.timers.first()
            && !(self.nodes[number].alive && self.nodes[number].wake == Some(*at))
        {
            self.timers.pop_first();
        }
        let timer = self.timers.first().copied();
        let next = arrival.into_iter().chain(timer.map(|(at, _)| at)).min();
        let Some(at) = next.filter(|at| *at < end) else {
            self.now = end;
            return false;
        };
        self.now = self.now.max(at);
        if arrival.is_some_and(|arrival| timer.is_none_or(|(timer, _)| arrival <= timer)) {
            self.deliver();
        } else if let Some((_, number)) = timer {
            let now = self.now;
            self.member(number).handle_timer(now);
            self.flush(number);
        }
        true
    }

    fn deliver(&mut self) {
        let Some(Reverse((_, _, to, from, datagram, is_tcp))) = self.in_flight.pop() else {
            return;
        };
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&to).filter(|node| node.alive) else {
            return;
        };
        let handled = if is_tcp {
            node.membership.handle_tcp_datagram(from, &datagram, now)
        } else {
            node.membership.handle_datagram(from, &datagram, now)
        };
        if let Err(reason) = handled {
            *self
                .dropped
                .entry(format!("{} {reason}", node.cluster))
                .or_default() += 1;
        }
        self.flush(to);
    }

    fn flush(&mut self, from: usize) {
        let node = self.nodes.get_mut(&from).unwrap();
        while let Some(event) = node.membership.poll_event() {
            node.news.push(event);
        }
        let families = node.families;
        let sent: Vec<_> = std::iter::from_fn(|| node.membership.poll_transmit()).collect();
        node.sent_bytes += sent.iter().map(|it| 28 + it.1.len() as u64).sum::<u64>();
        let mut sent: Vec<_> = sent.into_iter().map(|(to, it)| (to, it, false)).collect();
        while let Some(TcpTransmit { to, datagram, .. }) = node.membership.poll_tcp_transmit() {
            self.sent_over_tcp += 1;
            sent.extend(self.passes_tcp.then_some((to, datagram, true)));
        }
        node.wake = node.membership.poll_timeout();
        self.timers.extend(node.wake.map(|at| (at, from)));
        for (to, datagram, is_tcp) in sent {
            assert!(datagram.len() <= seal::DATAGRAM_BYTES_MAX);
            let sender = if to.is_ipv4() {
                address(from, 8002)
            } else {
                address_v6(from, 8002)
            };
            let ip = to.ip();
            let to = number(to);
            let apart = self
                .split
                .is_some_and(|split| (from < split) != (to < split))
                || !families.contains(ip)
                || self
                    .nodes
                    .get(&to)
                    .is_some_and(|node| !node.families.contains(ip));
            if apart || !is_tcp && (self.drops_udp)(from, to) || self.rng.random_bool(self.loss) {
                continue;
            }
            self.sent += 1;
            let mut latency = Duration::from_micros(self.rng.random_range(300..1500));
            if !self.lag_max.is_zero() {
                latency += self.rng.random_range(Duration::ZERO..self.lag_max);
            }
            self.in_flight.push(Reverse((
                self.now + latency,
                self.sent,
                to,
                sender,
                datagram,
                is_tcp,
            )));
        }
    }
}
