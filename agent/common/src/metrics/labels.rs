//! What series are told apart by.

use std::fmt;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};

/// Where a piece came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum PieceOrigin {
    /// The registry.
    Registry,
    /// Another member.
    Peer,
    /// The disk, after a restart.
    Disk,
}

/// Why the registry was asked although the swarm was meant to deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FallbackReason {
    /// No home answered in time, and no peer offered the piece.
    HomeSilent,
    /// No home answered in time, and peers that offered the piece did not deliver it.
    PeersSlow,
    /// This node has failed with everybody it asked, and asks the registry alone for a while.
    Isolated,
    /// The blob failed its digest and is fetched again.
    Poisoned,
    /// No pull could begin (no room in the cache, a blob that is not for the swarm, a registry without ranges, a refusal):
    /// the client got the registry's own answer.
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

/// Why a stream that was meant for TCP went over QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum TcpFallback {
    /// The member does not listen there.
    Closed,
    /// Nothing comes back from there.
    Silent,
    /// No connection could be spared, here or there.
    Full,
    /// One of the two did not accept the other.
    Refused,
    /// The connection broke before it was made.
    Broken,
    /// One of the above, a while ago.
    Remembered,
    /// It was not there soon enough; the next stream may have it.
    Slow,
}

/// Which transport a stream goes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Way {
    /// QUIC.
    Quic,
    /// TLS over TCP.
    Tcp,
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quic => "quic",
            Self::Tcp => "tcp",
        })
    }
}

/// Why a gossip datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum DropReason {
    /// Too short, another version, or an unknown kind.
    Malformed,
    /// Its clear key id is none of ours: another cluster on the same network.
    OtherCluster,
    /// It did not open under the key that it names.
    Forged,
    /// It was seen before, or is too old to tell.
    Replayed,
    /// A bound was reached.
    Full,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct SourceLabel {
    pub(super) source: PieceOrigin,
}

/// Label `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FallbackLabel {
    /// Its value.
    pub reason: FallbackReason,
}

/// Label `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TcpFallbackLabel {
    /// Its value.
    pub reason: TcpFallback,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct TransportLabel {
    pub(super) transport: Way,
}

/// Label `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DropLabel {
    /// Its value.
    pub reason: DropReason,
}
