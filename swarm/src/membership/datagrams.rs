//! Datagrams of the cluster, sealed and opened.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::MembershipError;
use super::seal::{Opener, Outcome, Sealer};
use crate::identity::ClusterKeys;

/// Datagrams that wait to be sent; beyond that they are dropped, as the network might do.
const WAITING_MAX: usize = 4096;

/// Those that come and those that go.
pub(super) struct Datagrams {
    sealer: Sealer,
    opener: Opener,
    waiting: VecDeque<(SocketAddr, Vec<u8>)>,
}

impl Datagrams {
    pub(super) fn new(keys: Arc<ClusterKeys>, rng: &mut StdRng) -> Result<Self, MembershipError> {
        let sealer = Sealer::new(&keys, rng.random()).ok_or(MembershipError::Key)?;
        Ok(Self {
            sealer,
            opener: Opener::new(keys),
            waiting: VecDeque::new(),
        })
    }

    /// Opens one that has come.
    pub(super) fn open(&mut self, datagram: &[u8], now: Instant, rng: &mut StdRng) -> Outcome {
        self.opener.handle(now, datagram, &mut self.sealer, rng)
    }

    /// Seals and sends one.
    pub(super) fn send(&mut self, to: SocketAddr, plaintext: &[u8]) {
        match self.sealer.seal(plaintext) {
            Ok(datagram) => self.transmit(to, datagram),
            Err(error) => tracing::warn!(%error, "a datagram could not be sealed"),
        }
    }

    /// Sends one that is sealed.
    pub(super) fn transmit(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((to, datagram));
        }
    }

    /// The next to be sent.
    pub(super) fn poll(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.waiting.pop_front()
    }
}
