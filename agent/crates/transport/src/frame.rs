//! The framing of a stream: frames, with raw bytes between them.
//!
//! A frame is a *length prefix* (u32, little endian) followed by a *body*, which is a value in the
//! postcard format. A frame's content determines whether raw bytes follow, and how many. Lengths
//! are checked before anything is allocated.
//!
//! The callers define the messages that the frames carry, such as those in `darter_swarm::wire`.

use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use darter_metrics::TransportKind;
use darter_tracker::{NodeId, PieceSize};
use futures_util::FutureExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{FRAME_BYTES_MAX, NetError};
use super::link::LinkGuard;
use super::tcp::half::{TcpRecvHalf, TcpSendHalf};

/// A stream that a peer has opened.
#[derive(Debug)]
pub struct IncomingStream {
    /// The member that opened the stream.
    pub peer: NodeId,
    /// The peer's address. An IPv4 address is never written as an IPv4-mapped IPv6 address, even on
    /// an IPv6 socket. If the peer has dialled over TCP, the port is an ephemeral one, on which the
    /// peer does not listen.
    pub remote: SocketAddr,
    /// The stream.
    pub stream: PeerStream,
}

const LENGTH_PREFIX_BYTES: usize = 4;

/// A bidirectional stream to an authenticated peer.
#[derive(Debug)]
pub struct PeerStream {
    sender: FrameSender,
    receiver: FrameReceiver,
}

/// The sending half of a [`PeerStream`]. Dropping it ends the sending direction, like
/// [`FrameSender::finish`].
#[derive(Debug)]
pub struct FrameSender {
    half: SendHalf,
    /// The unsent remainder of a cancelled send: the frame, and the raw bytes after it.
    pending: [Bytes; 2],
    /// Whether both halves are still in one `PeerStream`. No other tokio task can be reading then,
    /// so over TCP the sender processes the peer's keep-alives itself.
    is_unsplit: bool,
}

/// The sending direction on either transport. The `LinkGuard` keeps a QUIC connection from being
/// closed as idle.
#[derive(Debug)]
enum SendHalf {
    Quic(
        quinn::SendStream,
        #[expect(dead_code, reason = "only its drop matters")] LinkGuard,
    ),
    Tcp(TcpSendHalf),
}

/// The receiving half of a [`PeerStream`]. Dropping it before the end of the stream tells the peer
/// to stop sending.
#[derive(Debug)]
pub struct FrameReceiver {
    half: RecvHalf,
    /// The bytes received so far of the current length prefix, body or raw bytes.
    received: BytesMut,
    /// The length of the frame's body, once its length prefix has arrived.
    body_len: Option<usize>,
}

/// The receiving direction on either transport.
#[derive(Debug)]
enum RecvHalf {
    Quic(
        quinn::RecvStream,
        #[expect(dead_code, reason = "only its drop matters")] LinkGuard,
    ),
    Tcp(TcpRecvHalf),
}

impl PeerStream {
    pub(super) fn quic(
        send: quinn::SendStream,
        receive: quinn::RecvStream,
        link_guard: LinkGuard,
    ) -> Self {
        Self::new(
            SendHalf::Quic(send, link_guard.clone()),
            RecvHalf::Quic(receive, link_guard),
        )
    }

    pub(super) fn tcp(send: TcpSendHalf, receive: TcpRecvHalf) -> Self {
        Self::new(SendHalf::Tcp(send), RecvHalf::Tcp(receive))
    }

    fn new(send: SendHalf, receive: RecvHalf) -> Self {
        Self {
            sender: FrameSender {
                half: send,
                pending: Default::default(),
                is_unsplit: true,
            },
            receiver: FrameReceiver {
                half: receive,
                received: BytesMut::new(),
                body_len: None,
            },
        }
    }

    /// Returns the transport that carries the stream.
    pub fn transport_kind(&self) -> TransportKind {
        match self.sender.half {
            SendHalf::Quic(..) => TransportKind::Quic,
            SendHalf::Tcp(_) => TransportKind::Tcp,
        }
    }

    /// Sends a frame; see [`FrameSender::send`].
    pub async fn send<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), NetError> {
        self.sender.send(message).await
    }

    /// Sends a frame and ends the sending direction; see [`FrameSender::send_last`].
    pub async fn send_last<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), NetError> {
        self.sender.send_last(message).await
    }

    /// Sends a frame followed by raw bytes; see [`FrameSender::send`].
    pub async fn send_with_bytes<T: Serialize + Sync>(
        &mut self,
        message: &T,
        bytes: Bytes,
    ) -> Result<(), NetError> {
        let is_last = false;
        self.sender
            .send_buffers([encode(message)?, bytes], is_last)
            .await
    }

    /// Sends a frame followed by raw bytes, and ends the sending direction; see
    /// [`FrameSender::send_last`].
    pub async fn send_last_with_bytes<T: Serialize + Sync>(
        &mut self,
        message: &T,
        bytes: Bytes,
    ) -> Result<(), NetError> {
        let is_last = true;
        self.sender
            .send_buffers([encode(message)?, bytes], is_last)
            .await
    }

    /// Sends raw bytes. Cancellation behaves as in [`FrameSender::send`].
    pub async fn send_bytes(&mut self, bytes: Bytes) -> Result<(), NetError> {
        let is_last = false;
        self.sender
            .send_buffers([Bytes::new(), bytes], is_last)
            .await
    }

    /// Ends the sending direction; see [`FrameSender::finish`].
    pub fn finish(&mut self) {
        self.sender.finish();
    }

    /// Like [`Self::finish`], but waits until the peer has acknowledged every byte, or has asked
    /// this side to stop sending. Until then, sent bytes may still be in this node's buffers. Over
    /// TCP, the call also returns `Ok` if the peer has sent data that this side has not read,
    /// because the acknowledgement cannot be read before that data.
    pub async fn finish_and_wait(&mut self) -> Result<(), NetError> {
        self.finish();
        match &mut self.sender.half {
            SendHalf::Quic(stream, _) => match stream.stopped().await {
                // `ZeroRttRejected` cannot occur, because early data is disabled.
                Ok(_) | Err(quinn::StoppedError::ZeroRttRejected) => Ok(()),
                Err(quinn::StoppedError::ConnectionLost(error)) => Err(error.into()),
            },
            SendHalf::Tcp(half) => half.wait_for_delivery().await,
        }
    }

    /// Receives a frame; see [`FrameReceiver::receive`].
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, NetError> {
        self.receiver.receive().await
    }

    /// Receives raw bytes; see [`FrameReceiver::receive_bytes`].
    pub async fn receive_bytes(&mut self, len: usize) -> Result<Bytes, NetError> {
        self.receiver.receive_bytes(len).await
    }

    /// Fills `buffer` with raw bytes. After a cancelled call, the stream is unusable.
    ///
    /// # Errors
    /// [`NetError::Truncated`], or a connection error.
    pub async fn receive_bytes_into(&mut self, mut buffer: &mut [u8]) -> Result<(), NetError> {
        while let remaining @ 1.. = buffer.len() {
            self.receiver.half.read(&mut buffer, remaining).await?;
        }
        Ok(())
    }

    /// Splits the stream into its two directions, for use by two tokio tasks.
    pub fn split(self) -> (FrameSender, FrameReceiver) {
        (
            FrameSender {
                is_unsplit: false,
                ..self.sender
            },
            self.receiver,
        )
    }
}

impl FrameSender {
    /// Sends `message` as one frame. Returns once the transport has accepted it, which may wait for
    /// the peer to read.
    ///
    /// A cancelled call leaves its unsent bytes, which may be the whole frame, for the next call to
    /// send first. If that next call is cancelled while it sends those bytes, its own `message` is
    /// never sent. Without a next call, the peer sees a truncated stream, or none of the frame.
    ///
    /// # Errors
    /// [`NetError::FrameTooLong`] or [`NetError::Malformed`] (postcard cannot encode the value),
    /// with nothing sent. Any other error makes the stream unusable.
    pub async fn send<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), NetError> {
        let is_last = false;
        self.send_buffers([encode(message)?, Bytes::new()], is_last)
            .await
    }

    /// Like [`Self::send`], but also ends the sending direction, in the same packet if it fits.
    pub async fn send_last<T: Serialize + Sync>(&mut self, message: &T) -> Result<(), NetError> {
        let is_last = true;
        self.send_buffers([encode(message)?, Bytes::new()], is_last)
            .await
    }

    /// Ends the sending direction. Data that was sent still arrives, and then the peer's `receive`
    /// returns `None`. If a cancelled send has left bytes unsent, the peer may get an error
    /// instead. Finishing again does nothing.
    pub fn finish(&mut self) {
        match &mut self.half {
            // This fails only if the direction has already ended.
            SendHalf::Quic(stream, _) => drop(stream.finish()),
            SendHalf::Tcp(half) => half.finish(),
        }
    }

    /// Sends the remainder of a cancelled send, and then `buffers`: a frame and the raw bytes after
    /// it, either of which may be empty. With `is_last`, also ends the sending direction.
    async fn send_buffers(&mut self, buffers: [Bytes; 2], is_last: bool) -> Result<(), NetError> {
        let is_remainder_last = false;
        self.flush(is_remainder_last).await?;
        self.pending = buffers;
        self.flush(is_last).await
    }

    /// Sends `pending`. Both transports remove bytes from `pending` as they accept them, which
    /// makes this cancel safe.
    async fn flush(&mut self, is_last: bool) -> Result<(), NetError> {
        match &mut self.half {
            SendHalf::Quic(stream, _) => {
                while self.pending.iter().any(|buffer| !buffer.is_empty()) {
                    stream.write_chunks(&mut self.pending).await?;
                }
                if is_last {
                    // This fails only if the direction has already ended.
                    drop(stream.finish());
                }
                Ok(())
            }
            SendHalf::Tcp(half) => {
                half.write(&mut self.pending, is_last, self.is_unsplit)
                    .await
            }
        }
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        // If the end of the stream has arrived, this reads it. When a stream is dropped before its
        // end has been read, quinn 0.11 tells the peer to stop sending, which costs an extra
        // packet:
        // <https://github.com/quinn-rs/quinn/blob/eaec0db4bcb6/quinn/src/recv_stream.rs>
        if let RecvHalf::Quic(stream, _) = &mut self.half {
            let bytes_max = 1;
            let in_order = true;
            let _ = stream.read_chunk(bytes_max, in_order).now_or_never();
        }
    }
}

impl FrameReceiver {
    /// Receives one frame. Returns `None` if the peer ended the stream between frames.
    ///
    /// Cancel safe: the next call resumes where this one stopped.
    ///
    /// # Errors
    /// [`NetError::FrameTooLong`], [`NetError::Truncated`], [`NetError::Malformed`], or a
    /// connection error.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, NetError> {
        let len = match self.body_len {
            Some(len) => len,
            None => match self.receive_length_prefix().await? {
                Some(len) => len,
                None => return Ok(None),
            },
        };
        self.fill_received_to(len).await?;
        self.body_len = None;
        decode(&self.received.split()).map(Some)
    }

    /// Receives exactly `len` raw bytes. `len` may not exceed the largest piece size. A cancelled
    /// call must be repeated with the same `len`.
    ///
    /// # Errors
    /// [`NetError::PieceTooLong`] with nothing read, [`NetError::Truncated`], or a connection
    /// error.
    pub async fn receive_bytes(&mut self, len: usize) -> Result<Bytes, NetError> {
        if len > PieceSize::MAX_BYTES as usize {
            return Err(NetError::PieceTooLong { bytes: len });
        }
        self.fill_received_to(len).await?;
        Ok(self.received.split().freeze())
    }

    /// Reads and checks the next frame's length. Returns `None` if the stream has ended between
    /// frames.
    async fn receive_length_prefix(&mut self) -> Result<Option<usize>, NetError> {
        match self.fill_received_to(LENGTH_PREFIX_BYTES).await {
            Ok(()) => {}
            Err(NetError::Truncated) if self.received.is_empty() => return Ok(None),
            Err(error) => return Err(error),
        }
        let mut prefix = [0; LENGTH_PREFIX_BYTES];
        prefix.copy_from_slice(&self.received[..LENGTH_PREFIX_BYTES]);
        let len = u32::from_le_bytes(prefix) as usize;
        if len > FRAME_BYTES_MAX {
            // The prefix stays in `received`, so that every later call returns the same error.
            return Err(NetError::FrameTooLong { bytes: len });
        }
        self.received.clear();
        self.body_len = Some(len);
        Ok(Some(len))
    }

    /// Reads until `received` has `len` bytes and no more.
    async fn fill_received_to(&mut self, len: usize) -> Result<(), NetError> {
        self.received
            .reserve(len.saturating_sub(self.received.len()));
        while self.received.len() < len {
            let remaining = len - self.received.len();
            self.half.read(&mut self.received, remaining).await?;
        }
        Ok(())
    }
}

impl RecvHalf {
    /// Reads between one and `bytes_max` bytes. Fails with [`NetError::Truncated`] at the end of
    /// the stream.
    async fn read(&mut self, buffer: &mut impl BufMut, bytes_max: usize) -> Result<(), NetError> {
        let in_order = true;
        let has_read = match self {
            Self::Quic(stream, _) => match stream.read_chunk(bytes_max, in_order).await? {
                Some(chunk) => {
                    buffer.put_slice(&chunk.bytes);
                    true
                }
                None => false,
            },
            Self::Tcp(half) => half.read(buffer, bytes_max).await?,
        };
        if has_read {
            Ok(())
        } else {
            Err(NetError::Truncated)
        }
    }
}

/// Decodes the body of a frame, without its length prefix.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, NetError> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        // Trailing bytes mean that the two sides disagree about the message type.
        Ok(_) | Err(_) => Err(NetError::Malformed),
    }
}

/// Encodes a frame with its length prefix.
pub fn encode<T: Serialize>(message: &T) -> Result<Bytes, NetError> {
    let mut frame = vec![0; LENGTH_PREFIX_BYTES];
    postcard::to_extend(message, &mut frame).map_err(|_| NetError::Malformed)?;
    let body_len = frame.len() - LENGTH_PREFIX_BYTES;
    if body_len > FRAME_BYTES_MAX {
        return Err(NetError::FrameTooLong { bytes: body_len });
    }
    // The cast is safe, because the limit is far below u32::MAX.
    frame[..LENGTH_PREFIX_BYTES].copy_from_slice(&(body_len as u32).to_le_bytes());
    Ok(frame.into())
}
