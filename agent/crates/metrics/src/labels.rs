//! Metric labels and their values. The names of the enums' variants are exported as label values,
//! so they cannot change.

use std::fmt;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};

/// Where a piece came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum PieceOrigin {
    /// The upstream, whether or not it is a registry.
    Registry,
    /// Another member.
    Peer,
    /// The disk, where an incomplete blob was found after a restart.
    Disk,
}

/// The reason for a fallback from the swarm to the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FallbackReason {
    /// No home responded, so this node became its own.
    HomeSilent,
    /// The peers were much slower than the upstream, or delivered nothing.
    PeersSlow,
    /// This node has failed to reach several members in a row, so it uses only the upstream. That
    /// lasts from 10 s to 5 min, or until a member responds.
    Isolated,
    /// The blob failed its digest check and is fetched again.
    Poisoned,
    /// No pull could start (no cache space, a blob that cannot be shared, an upstream without
    /// ranges, or an upstream's refusal), or the cache could not deliver the rest of a response.
    /// The client received the bytes straight from the upstream.
    NoCache,
}

impl FallbackReason {
    pub(super) const ALL: [Self; 5] = [
        Self::HomeSilent,
        Self::PeersSlow,
        Self::Isolated,
        Self::Poisoned,
        Self::NoCache,
    ];
}

/// The reason that a stream to a member used QUIC instead of TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FallbackToQuicReason {
    /// The member is not listening on its TCP port.
    Closed,
    /// The attempt to connect timed out, or the member's address is unreachable.
    Silent,
    /// One side had reached its connection limit.
    Full,
    /// One side rejected the other's identity.
    Refused,
    /// The connection broke during setup.
    Broken,
    /// TCP was not tried, because an attempt to connect to the member had failed, or a stream with
    /// the member had stalled, within the last 5 min.
    Remembered,
    /// The TCP connection was still being set up when the stream stopped waiting for it, after at
    /// most 200 ms. The next stream may use that connection.
    Slow,
}

/// The transport of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum TransportKind {
    /// QUIC.
    Quic,
    /// TLS over TCP.
    Tcp,
}

/// The lower-case name. The metric's label has the variant's name instead.
impl fmt::Display for TransportKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quic => "quic",
            Self::Tcp => "tcp",
        })
    }
}

/// The reason a gossip datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum DatagramDropReason {
    /// Its size, protocol version or kind is invalid, or its body does not match its kind of
    /// message.
    Malformed,
    /// The ID of its encryption key, which it carries in clear text, is unknown. So its sender has
    /// another secret or cluster name.
    OtherCluster,
    /// It failed to decrypt with the key that it names.
    Forged,
    /// It was received before, or is so old that a replay can no longer be ruled out.
    Replayed,
    /// Too many datagrams were waiting for their sender to prove that they are not replays, which
    /// it does by encrypting a random value from this agent. Or the sender was new, and the limit
    /// on members was reached.
    Full,
}

/// The label of `darter_pieces_total`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct SourceLabel {
    pub(super) source: PieceOrigin,
}

/// The label of `darter_fallbacks_total`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FallbackLabel {
    /// The value of the label `reason`.
    pub reason: FallbackReason,
}

/// The label of `darter_tcp_fallbacks_total`, which counts the fallbacks from TCP to QUIC.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TcpFallbackLabel {
    /// The value of the label `reason`.
    pub reason: FallbackToQuicReason,
}

/// The label of `darter_check_failing`, which names a health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct CheckLabel {
    pub(super) check: &'static str,
}

/// The label of the counters of bytes that are sent to peers and received from them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct TransportLabel {
    pub(super) transport: TransportKind,
}

/// The label of `darter_gossip_dropped_total`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DatagramDropLabel {
    /// The value of the label `reason`.
    pub reason: DatagramDropReason,
}
