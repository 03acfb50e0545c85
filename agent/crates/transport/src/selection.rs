//! The only place that chooses the transport for a stream.
//!
//! TLS over TCP takes a third of QUIC's CPU time on ordinary Ethernet. Jumbo frames help QUIC, but
//! even then TCP takes no more CPU time than QUIC (`cargo bench -p darter-agent --bench
//! transport`). Pieces therefore use TCP whenever the peer's TCP port is reachable. QUIC carries
//! small and long-lived streams: one connection serves any number of calls and sessions, and its
//! datagrams show whether a peer is alive. On a network that drops UDP, the whole QUIC connection
//! is carried over TCP. That is called a *tunnel* here.

use darter_swarm::times;
use tokio::time::Duration;

use crate::load::Load;

/// The transport mode that the operator configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TransportMode {
    /// Pieces use TCP if it is reachable. Everything else uses QUIC.
    #[default]
    Auto,
    /// Everything uses QUIC, and there is no TCP listener, not even for tunnels.
    Quic,
    /// Everything uses TCP if it is reachable.
    Tcp,
}

/// What a stream will carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrafficClass {
    /// Small messages, such as calls and sessions, and also blobs of up to 16 KiB, such as
    /// manifests.
    Control,
    /// The pieces of all larger blobs.
    Bulk,
}

/// How long a stream waits for a TCP connection before it uses QUIC. The TCP dial then goes on, and
/// its connection serves a later stream. The wait must be below the time after which a downloader
/// treats a peer as silent (`times::SILENCE`). A handshake in a data centre usually takes 2 to 3
/// ms, but takes 100 ms when fifty members start at once on busy machines. Waiting those 100 ms is
/// worthwhile, because a piece over QUIC costs three times the CPU time.
pub(super) const TCP_DIAL_WAIT: Duration = Duration::from_millis(200);

/// Returns how long a QUIC dial tries only UDP before it also tries a TCP tunnel.
///
/// The normal head start leaves time for a handshake through the tunnel before the peer counts as
/// silent. If the last successful dial, to any peer, needed a tunnel, the head start is short. It
/// is still enough for UDP to be chosen again once UDP works.
pub(super) fn udp_head_start(last_dial_was_tunnelled: bool, load: Load) -> Duration {
    if last_dial_was_tunnelled {
        Duration::from_millis(10)
    } else {
        times::SILENCE / 2 + load.allowance()
    }
}

/// Returns the timeout for the first bytes on a TCP stream that this agent opened. If it expires,
/// later streams to that peer use QUIC. This detects a path that passes the handshake but drops all
/// full-size packets, as happens if a host's MTU exceeds the network's.
///
/// The timeout does not apply to tunnels. In automatic mode, the other TCP streams carry only
/// pieces, and the peer that uploads them sends a keep-alive each second while the pieces wait to
/// be sent. The timeout is then `times::GONE`, the silence after which the swarm abandons a member.
/// In TCP mode, TCP streams also carry calls and sessions, which may be silent for up to
/// `silence_timeout`, the limit for any connection.
pub(super) fn first_byte_timeout(mode: TransportMode, silence_timeout: Duration) -> Duration {
    if mode == TransportMode::Auto {
        times::GONE.min(silence_timeout)
    } else {
        silence_timeout
    }
}

/// Returns whether a stream uses TCP if it is reachable.
pub(super) fn wants_tcp(mode: TransportMode, class: TrafficClass) -> bool {
    match mode {
        TransportMode::Quic => false,
        TransportMode::Auto => class == TrafficClass::Bulk,
        TransportMode::Tcp => true,
    }
}
