//! Network errors, and their conversion from the QUIC library's errors.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quinn::{ConnectionError, ReadError, VarInt, WriteError};

use super::identity::{CertificateRefusal, CertifyError};

/// The codes with which this agent closes a QUIC connection. The peer only logs them.
pub(super) mod close {
    use super::VarInt;

    /// The agent is stopping.
    pub(crate) const STOPPING: VarInt = VarInt::from_u32(1);
    /// The connection has had no stream for its idle timeout, or is idle and has to make room for a
    /// new connection.
    pub(crate) const UNUSED: VarInt = VarInt::from_u32(2);
    /// This agent has reached its limit on connections, in total or with this peer.
    pub(crate) const FULL: VarInt = VarInt::from_u32(3);
    /// After the handshake, the peer's certificate turned out not to prove that it is a member.
    pub(crate) const NOT_A_MEMBER: VarInt = VarInt::from_u32(4);
}

/// The limit on a *frame*, which is one encoded message on a stream between members. The largest
/// bitmap of pieces has 8 KiB, so the limit is far above any real message. It is still low enough
/// that the agent can safely allocate whatever length a peer declares for a frame.
pub const FRAME_BYTES_MAX: usize = 128 * 1024;

/// Range of the QUIC error codes that carry a TLS alert (RFC 9001, section 4.8).
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;

/// The reason that the transport could not start, or that communication with a peer failed. Once
/// started, the transport keeps working after every error except [`Self::TransportClosed`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum NetError {
    /// The listen address cannot be bound. The operator has to fix it. Nothing was started.
    #[error("cannot listen on {address}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The error from the operating system.
        #[source]
        source: Arc<io::Error>,
    },
    /// This node's key is unusable for TLS, which is a bug in the agent. Nothing was started or
    /// sent.
    #[error("the agent cannot prove its identity")]
    Certify(#[from] CertifyError),
    /// The handshake timed out, or the address is unreachable. Try another peer, because retrying
    /// this one at once would take just as long to fail.
    #[error("the peer does not answer")]
    Unreachable,
    /// The peer did not prove the expected identity. The peer is at fault, or its address is out of
    /// date. A retry cannot help.
    #[error("the peer was refused")]
    PeerCertificateRefused(#[from] CertificateRefusal),
    /// The peer rejected this agent, for example because it does not have this agent's cluster
    /// secret yet. A retry cannot help.
    #[error("the peer refused this agent")]
    RefusedByPeer,
    /// This agent or the peer has reached a limit: on connections, on open streams, or on the
    /// callers that wait for a connection to that peer. Nothing was sent. A later retry may
    /// succeed.
    #[error("too many connections or streams")]
    LimitReached,
    /// Nothing has arrived from the peer within a timeout, such as `Timing::silence_timeout`. The
    /// peer is dead, frozen or unreachable. It may or may not have processed the request.
    #[error("the peer fell silent")]
    Silent,
    /// The peer closed the connection or restarted. It may or may not have processed the request. A
    /// new stream may work.
    #[error("the peer closed the connection")]
    ClosedByPeer,
    /// The peer aborted this stream. Other streams are not affected.
    #[error("the peer aborted the stream")]
    AbortedByPeer,
    /// The stream ended inside a frame or a piece. The peer is at fault, and the partial data is
    /// dropped.
    #[error("the stream ended too early")]
    Truncated,
    /// A frame's actual or declared length exceeds `FRAME_BYTES_MAX`. Its sender is at fault.
    /// Nothing was allocated for it, and the stream is unusable.
    #[error("a frame of {bytes} bytes is over the limit of {FRAME_BYTES_MAX}")]
    FrameTooLong {
        /// The frame's length.
        bytes: usize,
    },
    /// The caller requested more bytes than a piece can have. Nothing was read.
    #[error("no piece has {bytes} bytes")]
    PieceTooLong {
        /// The requested length.
        bytes: usize,
    },
    /// A frame does not decode to the expected type. The peer is at fault, and the frame is
    /// consumed.
    #[error("a frame does not decode")]
    Malformed,
    /// The peer violated the transport protocol. Try another peer.
    #[error("the peer violated the protocol")]
    Protocol,
    /// The caller sent data after finishing the stream. Nothing was sent.
    #[error("the stream has been finished")]
    SendAfterFinish,
    /// This transport has been closed.
    #[error("the transport is closed")]
    TransportClosed,
}

impl From<ConnectionError> for NetError {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut => Self::Silent,
            ConnectionError::Reset | ConnectionError::ApplicationClosed(_) => Self::ClosedByPeer,
            ConnectionError::ConnectionClosed(_) if is_certificate_refusal(&error) => {
                Self::RefusedByPeer
            }
            ConnectionError::ConnectionClosed(close) => match close.error_code {
                // QUIC uses this code to reject a connection for lack of capacity.
                quinn::TransportErrorCode::CONNECTION_REFUSED => Self::LimitReached,
                _ => Self::ClosedByPeer,
            },
            ConnectionError::VersionMismatch | ConnectionError::TransportError(_) => Self::Protocol,
            ConnectionError::CidsExhausted => Self::LimitReached,
            ConnectionError::LocallyClosed => Self::TransportClosed,
        }
    }
}

impl From<WriteError> for NetError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(_) => Self::AbortedByPeer,
            WriteError::ConnectionLost(error) => error.into(),
            WriteError::ClosedStream => Self::SendAfterFinish,
            WriteError::ZeroRttRejected => Self::Protocol,
        }
    }
}

impl From<ReadError> for NetError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(_) => Self::AbortedByPeer,
            ReadError::ConnectionLost(error) => error.into(),
            ReadError::ClosedStream => Self::Truncated,
            ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => Self::Protocol,
        }
    }
}

/// Returns whether a connection ended because one side rejected the other's certificate, or because
/// the other presented none. Any TLS alert counts as such a refusal.
pub(super) fn is_certificate_refusal(error: &ConnectionError) -> bool {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return false,
    };
    TLS_ALERTS.contains(&u64::from(code))
}
