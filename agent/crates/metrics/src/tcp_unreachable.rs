//! Members that are unreachable over TCP. Pieces to and from them travel over QUIC, which takes
//! three times as much CPU time as TCP.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;

use darter_common::lock::lock;

/// Maximum number of addresses, which is enough for a diagnosis. Further ones are not reported.
const ADDRESSES_MAX: usize = 1024;

/// The addresses of the peers that are alive, but have failed the latest probe of their TCP port.
#[derive(Debug, Default)]
pub struct TcpUnreachable(Mutex<BTreeSet<SocketAddr>>);

impl TcpUnreachable {
    /// Lists a peer as unreachable after a failed probe.
    pub fn insert(&self, peer: SocketAddr) {
        let mut unreachable = lock(&self.0);
        if unreachable.len() < ADDRESSES_MAX {
            unreachable.insert(peer);
        }
    }

    /// Takes a peer off the list, after a probe has connected or the transport has stopped probing.
    pub fn remove(&self, peer: SocketAddr) {
        lock(&self.0).remove(&peer);
    }

    /// Returns the addresses that are still being probed, and whose latest probe has failed.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        lock(&self.0).clone()
    }
}
