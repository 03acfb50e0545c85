//! Seals (encrypts and authenticates) outgoing gossip datagrams, and opens (checks and decrypts)
//! incoming ones.
//!
//! A *request* is a gossip message to which the receiver responds, such as a ping.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::MembershipError;
use super::fallback::{GossipTcpFallback, Transport};
use super::seal::{Opener, Sealer, UnsealOutcome};
use crate::identity::ClusterKeys;

/// Limit on the datagrams in each send queue. Further ones are dropped, as the network might do.
const QUEUED_MAX: usize = 4096;

/// A datagram to send over TCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpTransmit {
    /// The remote end of the connection to use, if it is still open.
    pub connection_address: SocketAddr,
    /// The receiver's address, which is dialled if that connection is not open.
    pub to: SocketAddr,
    /// The sealed bytes.
    pub datagram: Vec<u8>,
}

/// The sealing state and the send queues.
pub(super) struct Datagrams {
    sealer: Sealer,
    opener: Opener,
    udp_queue: VecDeque<(SocketAddr, Vec<u8>)>,
    tcp_queue: VecDeque<TcpTransmit>,
    /// Chooses between UDP and TCP, so that gossip works where UDP is dropped.
    pub(super) fallback: GossipTcpFallback,
}

impl Datagrams {
    pub(super) fn new(keys: Arc<ClusterKeys>, rng: &mut StdRng) -> Result<Self, MembershipError> {
        let sealer = Sealer::new(&keys, rng.random()).ok_or(MembershipError::Key)?;
        Ok(Self {
            sealer,
            opener: Opener::new(keys),
            udp_queue: VecDeque::new(),
            tcp_queue: VecDeque::new(),
            fallback: GossipTcpFallback::new(),
        })
    }

    /// Opens a received datagram. A new sender must first answer a random *challenge*, to prove
    /// that its datagrams are not replays. The opener is lent the sealer, so that it can seal such
    /// a challenge, or the answer to one.
    pub(super) fn unseal(
        &mut self,
        datagram: &[u8],
        now: Instant,
        rng: &mut StdRng,
    ) -> UnsealOutcome {
        self.opener.handle(now, datagram, &mut self.sealer, rng)
    }

    /// Seals and queues a message that is not a request, and so is never repeated. It takes the
    /// transport on which the receiver was last heard from. If the receiver has not been heard
    /// from, the message goes over UDP, and also over TCP if the network seems to drop UDP.
    pub(super) fn send(&mut self, to: SocketAddr, plaintext: &[u8]) {
        for transport in self
            .fallback
            .transports_for_non_request(to)
            .into_iter()
            .flatten()
        {
            self.seal_and_queue(transport, to, plaintext);
        }
    }

    /// Seals and queues a request for UDP. It is repeated over TCP unless a response arrives over
    /// UDP before `repeat_at`.
    pub(super) fn send_with_tcp_retry(
        &mut self,
        to: SocketAddr,
        plaintext: Vec<u8>,
        repeat_at: Instant,
    ) {
        self.seal_and_queue(Transport::Udp, to, &plaintext);
        self.fallback.record_request(to, plaintext, repeat_at);
    }

    /// Repeats over TCP the requests whose responses are overdue. They are sealed anew, since the
    /// first copy may have arrived, and an identical one would be dropped as a replay.
    pub(super) fn repeat_unanswered_requests(&mut self, now: Instant) {
        while let Some((to, transport, plaintext)) = self.fallback.pop_unanswered(now) {
            self.seal_and_queue(transport, to, &plaintext);
        }
    }

    fn seal_and_queue(&mut self, transport: Transport, to: SocketAddr, plaintext: &[u8]) {
        match self.sealer.seal(plaintext) {
            Ok(datagram) => self.queue_sealed(transport, to, datagram),
            Err(error) => tracing::warn!(%error, "cannot seal a datagram"),
        }
    }

    /// Queues a sealed datagram.
    pub(super) fn queue_sealed(&mut self, transport: Transport, to: SocketAddr, datagram: Vec<u8>) {
        match transport {
            Transport::Udp if self.udp_queue.len() < QUEUED_MAX => {
                self.udp_queue.push_back((to, datagram));
            }
            Transport::Tcp(connection_address) if self.tcp_queue.len() < QUEUED_MAX => {
                self.tcp_queue.push_back(TcpTransmit {
                    connection_address,
                    to,
                    datagram,
                });
            }
            Transport::Udp | Transport::Tcp(_) => {}
        }
    }

    /// Returns the next datagram to send over TCP.
    pub(super) fn poll_tcp(&mut self) -> Option<TcpTransmit> {
        self.tcp_queue.pop_front()
    }

    /// Returns the next datagram to send over UDP, with its receiver.
    pub(super) fn poll_udp(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.udp_queue.pop_front()
    }
}
