//! Members that are unreachable over TCP. Pieces to and from them travel over QUIC, which takes
//! three times as much CPU time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;

use crate::lock::lock;

/// Maximum number of addresses, which is enough for a diagnosis. Further ones are not reported.
const ADDRESSES_MAX: usize = 1024;

/// The addresses of the peers that are alive, but have failed the latest probe of their TCP port.
#[derive(Debug, Default)]
pub struct TcpUnreachable(Mutex<BTreeSet<SocketAddr>>);

impl TcpUnreachable {
    /// Records whether a probe has connected to a peer. When the transport stops probing a peer, it
    /// passes `true` even if no probe has connected, so that the peer is no longer reported.
    pub fn record_attempt(&self, peer: SocketAddr, has_connected: bool) {
        let mut unreachable = lock(&self.0);
        if has_connected {
            unreachable.remove(&peer);
        } else if unreachable.len() < ADDRESSES_MAX {
            unreachable.insert(peer);
        }
    }

    /// Returns the addresses whose latest probe has failed.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        lock(&self.0).clone()
    }
}
