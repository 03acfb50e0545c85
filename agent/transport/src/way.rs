//! Which of the two transports a stream goes over. The one place that decides it.
//!
//! Over ordinary Ethernet TLS over TCP takes a third of the CPU time of QUIC, and over jumbo frames no more than it
//! (`cargo bench -p darter-agent --bench transport`), so what is cheaper is a question of whether TCP gets through. QUIC
//! carries what is small or stays open: one connection is for any number of calls and sessions, and its datagrams tell
//! whether a peer is alive.

use darter_swarm::times;
use tokio::time::Duration;

/// What the operator wants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Pieces over TCP where it gets through, everything else over QUIC.
    #[default]
    Auto,
    /// Everything over QUIC; TCP is not even listened on.
    Quic,
    /// Everything over TCP where it gets through.
    Tcp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cargo {
    Talk,
    Bulk,
}

/// How long TCP may take to a connection before a stream goes over QUIC; the connection is there for the next one. Below the time
/// after which a peer is taken for silent, and far above what a handshake takes in a data centre, 2 to 3 ms: where fifty members
/// begin at the same moment on busy machines it is a tenth of a second, and a piece over QUIC costs three times the CPU time.
pub(super) const PATIENCE: Duration = Duration::from_millis(200);

/// How long a stream that this agent opened over TCP may bring nothing at all. Then the peer's next streams go over QUIC: a path may
/// pass on the handshake and swallow all full packets, where a host's MTU is larger than the network's. Whoever gives a piece
/// shows more often that it lives. Calls and sessions may be silent for as long as a connection.
pub(super) fn first_max(mode: Mode, idle: Duration) -> Duration {
    if mode == Mode::Auto {
        times::GONE.min(idle)
    } else {
        idle
    }
}

/// Whether a stream goes over TCP where that gets through.
pub(super) fn wants_tcp(mode: Mode, cargo: Cargo) -> bool {
    match mode {
        Mode::Quic => false,
        Mode::Auto => cargo == Cargo::Bulk,
        Mode::Tcp => true,
    }
}
