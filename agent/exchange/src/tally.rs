//! What came from where, for the status pages: bytes per source since the agent started.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use darter_common::lock::lock;
use serde::Serialize;

/// Peers that are told apart; what further ones sent is counted under no name. A cluster is smaller.
const PEERS_MAX: usize = 16_384;

/// Bytes per source.
#[derive(Debug, Default)]
pub struct Tally(Mutex<BTreeMap<SocketAddr, u64>>);

/// A reading of the tally.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Sources {
    /// Blob bytes that came from registries.
    pub registry_bytes: u64,
    /// Bytes that clients got from elsewhere, past the swarm.
    pub passed_bytes: u64,
    /// Piece bytes per peer, by the address where it serves pieces.
    pub peers: BTreeMap<SocketAddr, u64>,
}

impl Tally {
    /// Counts a piece that came from `peer`.
    pub fn peer(&self, peer: SocketAddr, bytes: u64) {
        let mut peers = lock(&self.0);
        if peers.len() < PEERS_MAX || peers.contains_key(&peer) {
            *peers.entry(peer).or_default() += bytes;
        }
    }

    /// What came from whom so far; all but peers are counted by the metrics.
    pub fn read(&self, registry_bytes: u64, passed_bytes: u64) -> Sources {
        let peers = lock(&self.0).clone();
        Sources {
            registry_bytes,
            passed_bytes,
            peers,
        }
    }
}
