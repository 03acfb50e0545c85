//! Seals outgoing gossip datagrams and opens incoming ones.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::MembershipError;
use super::seal::{OpenOutcome, Opener, Sealer};
use crate::identity::ClusterKeys;

/// Limit on queued datagrams. Further ones are dropped, as the network might do.
const QUEUED_MAX: usize = 4096;

/// The sealing state and the send queue.
pub(super) struct Datagrams {
    sealer: Sealer,
    opener: Opener,
    queue: VecDeque<(SocketAddr, Vec<u8>)>,
}

impl Datagrams {
    pub(super) fn new(keys: Arc<ClusterKeys>, rng: &mut StdRng) -> Result<Self, MembershipError> {
        let sealer = Sealer::new(&keys, rng.random()).ok_or(MembershipError::Key)?;
        Ok(Self {
            sealer,
            opener: Opener::new(keys),
            queue: VecDeque::new(),
        })
    }

    /// Opens a received datagram.
    pub(super) fn open(&mut self, datagram: &[u8], now: Instant, rng: &mut StdRng) -> OpenOutcome {
        self.opener.handle(now, datagram, &mut self.sealer, rng)
    }

    /// Seals a plaintext and queues it.
    pub(super) fn send(&mut self, to: SocketAddr, plaintext: &[u8]) {
        match self.sealer.seal(plaintext) {
            Ok(datagram) => self.transmit(to, datagram),
            Err(error) => tracing::warn!(%error, "cannot seal a datagram"),
        }
    }

    /// Queues a sealed datagram.
    pub(super) fn transmit(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        if self.queue.len() < QUEUED_MAX {
            self.queue.push_back((to, datagram));
        }
    }

    /// Returns the next datagram to send.
    pub(super) fn poll(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.queue.pop_front()
    }
}
