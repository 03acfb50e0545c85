//! One TCP connection: TLS over the socket, with chunks inside that mark where a stream ends.
//!
//! A chunk header is a little-endian u32. The top three bits are the [`ChunkKind`], and for data
//! the rest is the length. `End` ends a direction and is answered with `Ack`. The next stream
//! begins once both have been sent in both directions. `Alive` is a keep-alive. An accepted
//! connection starts with one, which shows the dialler that it was accepted.
//!
//! The connection makes progress only while it is polled: by the stream's sending and receiving
//! halves (`half`), and by the tokio task that supervises it (`tasks`).

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Duration, Instant};
use tokio_rustls::TlsStream;

use super::wire::BufferedTcp;
use crate::error::NetError;

/// The bytes that TLS encrypts for one write call. The ciphertext and its plaintext fit in the L2
/// cache together, and the size covers a 256 KiB piece with its framing.
const WRITE_BYTES: usize = 260 * 1024;

/// The keep-alive interval while this side reads the peer's data. It is well below the 500 ms of
/// silence after which the sending peer gives its upload slot to another downloader.
const READ_KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(100);

/// The size of a chunk header.
const CHUNK_HEADER_BYTES: usize = 4;
/// The bit position of the kind in a header.
const KIND_SHIFT: u32 = 29;
/// The largest data chunk. Keep-alives can be sent between chunks.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Buffers passed to TLS per write: a chunk with a frame and a piece, anything queued before it,
/// and the end marker.
const IO_SLICES_MAX: usize = 8;
/// Bytes of an abandoned stream that are read and discarded. Beyond this, the connection is closed
/// instead.
const DISCARD_BYTES_MAX: usize = 64 * 1024;

const _: () = assert!(CHUNK_BYTES_MAX < 1 << KIND_SHIFT);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum ChunkKind {
    /// Stream data follows.
    Data = 0,
    /// The direction ends.
    End = 1,
    /// Acknowledges the end and all data before it.
    Ack = 2,
    /// The process is alive.
    Alive = 3,
    /// The side that sends this chunk wants no more data.
    Stop = 4,
    /// The accepting side has no capacity for this connection.
    Full = 5,
}

impl ChunkKind {
    fn from_header(header: u32) -> Option<Self> {
        let all = [
            Self::Data,
            Self::End,
            Self::Ack,
            Self::Alive,
            Self::Stop,
            Self::Full,
        ];
        all.into_iter()
            .find(|kind| *kind as u32 == header >> KIND_SHIFT)
    }

    fn header(self, bytes: usize) -> Bytes {
        // The length fits, because a chunk has at most a megabyte.
        Bytes::copy_from_slice(&((self as u32) << KIND_SHIFT | bytes as u32).to_le_bytes())
    }
}

/// A connection to an authenticated peer.
#[derive(Debug)]
pub(super) struct Conn {
    tls: TlsStream<BufferedTcp>,
    /// Counts the reads from the peer, across all its connections.
    read_count: Arc<AtomicU64>,
    /// The header of the next chunk, of which `header_filled` bytes have arrived.
    header: [u8; CHUNK_HEADER_BYTES],
    header_filled: usize,
    /// Unread bytes of the current data chunk.
    unread: usize,
    /// Whether the peer has sent `End`.
    ended_by_peer: bool,
    /// Whether the peer has sent `Stop`.
    stopped_by_peer: bool,
    /// Whether the peer has acknowledged this side's `End`.
    acknowledged: bool,
    /// Chunk headers and data that TLS has not accepted yet.
    send_queue: VecDeque<Bytes>,
    /// Bytes in `send_queue` up to the end of its last data chunk. Zero if it has no data chunk.
    unwritten: usize,
    /// Whether this side has ended its direction.
    ended: bool,
    /// The error that made the connection unusable.
    failure: Option<NetError>,
    last_write_at: Instant,
    /// The time of the last read, or else the start of the stream.
    last_read_at: Instant,
    /// The start of the stream.
    stream_started_at: Instant,
    /// Wakes the tokio task that waits for incoming data.
    read_waker: Option<Waker>,
}

impl Conn {
    pub(super) fn new(mut tls: TlsStream<BufferedTcp>, read_count: Arc<AtomicU64>) -> Self {
        match &mut tls {
            TlsStream::Client(stream) => {
                let (_, tls_state) = stream.get_mut();
                tls_state.set_buffer_limit(Some(WRITE_BYTES));
            }
            TlsStream::Server(stream) => {
                let (_, tls_state) = stream.get_mut();
                tls_state.set_buffer_limit(Some(WRITE_BYTES));
            }
        }
        Self {
            tls,
            read_count,
            header: [0; CHUNK_HEADER_BYTES],
            header_filled: 0,
            unread: 0,
            ended_by_peer: false,
            stopped_by_peer: false,
            acknowledged: false,
            send_queue: VecDeque::new(),
            unwritten: 0,
            ended: false,
            failure: None,
            last_write_at: Instant::now(),
            last_read_at: Instant::now(),
            stream_started_at: Instant::now(),
            read_waker: None,
        }
    }

    // === Sending ===

    /// Writes `parts` in order, followed by the end of the direction if `last` is set. Ready once
    /// the socket has accepted everything. Bytes that remain in `parts` have not been accepted yet.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        parts: &mut [Bytes],
        last: bool,
    ) -> Poll<Result<(), NetError>> {
        loop {
            self.check_failure()?;
            let has_data = parts.iter().any(|part| !part.is_empty());
            // The queue holds at most one data chunk at a time.
            let queues_chunk = has_data && self.unwritten == 0;
            if queues_chunk && self.ended {
                return Poll::Ready(Err(NetError::SendAfterFinish));
            }
            if (queues_chunk || self.unwritten > 0) && self.stopped_by_peer {
                return Poll::Ready(Err(NetError::AbortedByPeer));
            }
            if queues_chunk {
                self.queue_data(parts, last);
            } else if last && !has_data && !self.ended {
                self.queue_end();
            }
            ready!(self.poll_send_queue(cx))?;
            if parts.iter().all(Bytes::is_empty) {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Queues as much of `parts` as fits in one data chunk. The chunk shares a TLS record and a
    /// packet with the control chunks beside it in the queue.
    fn queue_data(&mut self, parts: &mut [Bytes], last: bool) {
        let bytes = parts
            .iter()
            .map(Bytes::len)
            .sum::<usize>()
            .min(CHUNK_BYTES_MAX);
        self.send_queue.push_back(ChunkKind::Data.header(bytes));
        let mut remaining = bytes;
        for part in parts.iter_mut() {
            let taken = part.split_to(part.len().min(remaining));
            remaining -= taken.len();
            if !taken.is_empty() {
                self.send_queue.push_back(taken);
            }
        }
        self.unwritten = self.send_queue.iter().map(Bytes::len).sum();
        if last && parts.iter().all(Bytes::is_empty) {
            self.queue_end();
        }
    }

    fn queue_end(&mut self) {
        self.ended = true;
        self.send_queue.push_back(ChunkKind::End.header(0));
    }

    /// Ends the sending direction. `complete` says whether the caller has passed all its data. If
    /// it has not, or a chunk is half sent, the stream cannot end cleanly and the connection is
    /// closed.
    pub(super) fn end_sending(&mut self, complete: bool) {
        if self.unwritten > 0 || (!self.ended && !complete) {
            self.ended = true;
            self.abort(NetError::AbortedByPeer);
        } else if !self.ended {
            self.queue_end();
            self.send_queued();
        }
    }

    /// Queues a control chunk and sends it if that does not block. Otherwise it precedes the next
    /// write.
    pub(super) fn send_control(&mut self, kind: ChunkKind) {
        self.send_queue.push_back(kind.header(0));
        self.send_queued();
    }

    /// Asks the peer to stop sending, unless the peer has already ended its direction.
    pub(super) fn send_stop(&mut self) {
        if !self.ended_by_peer {
            self.send_control(ChunkKind::Stop);
        }
    }

    /// Sends the queue if that does not block.
    fn send_queued(&mut self) {
        // A blocked writer has registered its waker with the socket, and a poll from here would
        // replace that waker. So the queue is sent only if no write is blocked.
        if self.is_flushed() && self.unwritten == 0 {
            // Any error is returned again by the next call.
            let _ = self.poll_send_queue(&mut Context::from_waker(Waker::noop()));
        }
    }

    /// Sends the queue.
    pub(super) fn poll_send_queue(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        self.check_failure()?;
        while !self.send_queue.is_empty() {
            let mut slices = [IoSlice::new(&[]); IO_SLICES_MAX];
            for (slice, part) in slices.iter_mut().zip(&self.send_queue) {
                *slice = IoSlice::new(part);
            }
            let count = self.send_queue.len().min(IO_SLICES_MAX);
            let written = Pin::new(&mut self.tls).poll_write_vectored(cx, &slices[..count]);
            let written = ready!(written).map_err(|error| self.fail(&error))?;
            self.advance_queue(written);
        }
        self.poll_flush(cx)
    }

    /// Removes the bytes that TLS has accepted from the queue.
    fn advance_queue(&mut self, mut bytes: usize) {
        self.unwritten = self.unwritten.saturating_sub(bytes);
        self.last_write_at = Instant::now();
        while let Some(part) = self.send_queue.front_mut() {
            let taken = bytes.min(part.len());
            part.advance(taken);
            bytes -= taken;
            if !part.is_empty() {
                break;
            }
            self.send_queue.pop_front();
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        if self.is_flushed() {
            return Poll::Ready(Ok(()));
        }
        let flushed = ready!(Pin::new(&mut self.tls).poll_flush(cx));
        Poll::Ready(flushed.map_err(|error| self.fail(&error)))
    }

    fn is_flushed(&self) -> bool {
        let (_, tls_state) = self.tls.get_ref();
        !tls_state.wants_write()
    }

    // === Receiving ===

    /// Reads at most `max` bytes of the stream into `into`. Returns `false` at the end of the
    /// stream.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut impl BufMut,
        max: usize,
    ) -> Poll<Result<bool, NetError>> {
        while self.unread == 0 {
            if self.ended_by_peer {
                return Poll::Ready(Ok(false));
            }
            ready!(self.poll_chunk_header(cx))?;
        }
        self.check_failure()?;
        let read = tokio_util::io::poll_read_buf(
            Pin::new(&mut self.tls),
            cx,
            &mut into.limit(self.unread.min(max)),
        );
        let read = self.register_reader(cx, read);
        let read = ready!(read).map_err(|error| self.fail(&error))?;
        self.record_read(read)?;
        self.unread -= read;
        // The sender of a long transfer needs to see that this side is still reading.
        if self.last_write_at.elapsed() >= READ_KEEP_ALIVE_INTERVAL && self.send_queue.is_empty() {
            self.last_write_at = Instant::now();
            self.send_control(ChunkKind::Alive);
        }
        Poll::Ready(Ok(true))
    }

    /// Processes control chunks such as keep-alives and acknowledgements. Pending until data
    /// arrives, or the peer has acknowledged this side's `End`.
    pub(super) fn poll_control(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        while self.unread == 0 && !(self.ended && self.acknowledged) {
            ready!(self.poll_chunk_header(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Ready once the peer has acknowledged this side's `End`, or has sent `Stop`. Also ready if
    /// unread data from the peer is in front of the acknowledgement.
    pub(super) fn poll_acknowledged(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        if let Poll::Ready(Err(error)) = self.poll_send_queue(cx) {
            return Poll::Ready(Err(error));
        }
        while !self.acknowledged && !self.stopped_by_peer && self.unread == 0 {
            ready!(self.poll_chunk_header(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads the header of the next chunk.
    pub(super) fn poll_chunk_header(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<ChunkKind, NetError>> {
        self.check_failure()?;
        while self.header_filled < CHUNK_HEADER_BYTES {
            let mut header = ReadBuf::new(&mut self.header[self.header_filled..]);
            let read = AsyncRead::poll_read(Pin::new(&mut self.tls), cx, &mut header);
            let read = read.map_ok(|()| header.filled().len());
            let read = self.register_reader(cx, read);
            let read = ready!(read).map_err(|error| self.fail(&error))?;
            self.record_read(read)?;
            self.header_filled += read;
        }
        self.header_filled = 0;
        let header = u32::from_le_bytes(self.header);
        let bytes = (header & ((1 << KIND_SHIFT) - 1)) as usize;
        let kind = ChunkKind::from_header(header);
        match kind {
            Some(ChunkKind::Data)
                if bytes > 0 && bytes <= CHUNK_BYTES_MAX && !self.ended_by_peer =>
            {
                self.unread = bytes
            }
            Some(ChunkKind::End) if !self.ended_by_peer => {
                self.ended_by_peer = true;
                self.send_queue.push_back(ChunkKind::Ack.header(0));
                // While this side's direction is still open, the `Ack` goes out with the next
                // write, at the latest with its `End`.
                if self.ended {
                    self.send_queued();
                }
            }
            Some(ChunkKind::Ack) if self.ended => self.acknowledged = true,
            Some(ChunkKind::Stop) => self.stopped_by_peer = true,
            Some(ChunkKind::Alive) => {}
            Some(ChunkKind::Full) => self.abort(NetError::LimitReached),
            Some(ChunkKind::Data | ChunkKind::End | ChunkKind::Ack) | None => {
                self.abort(NetError::Protocol)
            }
        }
        self.check_failure()?;
        Poll::Ready(kind.ok_or(NetError::Protocol))
    }

    /// Records a read of `read` bytes as a sign of life. Zero bytes mean that the peer has closed
    /// the connection.
    fn record_read(&mut self, read: usize) -> Result<(), NetError> {
        if read == 0 {
            self.failure.get_or_insert(NetError::ClosedByPeer);
            return self.check_failure();
        }
        self.last_read_at = Instant::now();
        self.read_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Stores the reader's waker if the poll is pending.
    fn register_reader<T>(&mut self, cx: &Context<'_>, polled: Poll<T>) -> Poll<T> {
        if polled.is_pending()
            && !self
                .read_waker
                .as_ref()
                .is_some_and(|read_waker| read_waker.will_wake(cx.waker()))
        {
            self.read_waker = Some(cx.waker().clone());
        }
        polled
    }

    /// Starts a stream. The peer's silence is measured from now.
    pub(super) fn begin_stream(&mut self) {
        self.stream_started_at = Instant::now();
        self.last_read_at = self.stream_started_at;
    }

    /// Returns the time since the last successful read.
    pub(super) fn silent_for(&self) -> Duration {
        self.last_read_at.elapsed()
    }

    /// Sends a keep-alive if one is due, and checks that the peer is alive. The peer sends one
    /// every `keep_alive`, so silence for `silence_timeout` means that it is dead, frozen or
    /// unreachable. Before its first bytes, the limit is `first_byte_timeout`.
    pub(super) fn keep_alive_tick(
        &mut self,
        keep_alive: Duration,
        silence_timeout: Duration,
        first_byte_timeout: Duration,
    ) {
        if self.last_write_at.elapsed() >= keep_alive && self.send_queue.is_empty() {
            self.send_control(ChunkKind::Alive);
        }
        self.send_queued();
        // This poll replaces the reader's waker, so the reader is woken afterwards.
        let read_waker = self.read_waker.take();
        let polled = self.poll_control(&mut Context::from_waker(Waker::noop()));
        // A poll that is ready has found unread data. Keep-alives that follow that data cannot be
        // read yet, so only a pending poll shows silence. The peer has sent nothing on this stream
        // while `last_read_at` is still the stream's start.
        let silence_max = if self.last_read_at == self.stream_started_at {
            first_byte_timeout
        } else {
            silence_timeout
        };
        if polled.is_pending() && self.last_read_at.elapsed() >= silence_max {
            self.abort(NetError::Silent);
        }
        if let Some(read_waker) = read_waker {
            read_waker.wake();
        }
    }

    // === Between streams ===

    /// Ready when the peer begins a stream.
    pub(super) fn poll_next_stream(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        while self.unread == 0 && !self.ended_by_peer {
            ready!(self.poll_chunk_header(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Completes the stream on both sides and discards its remaining data, so that the next stream
    /// can begin.
    pub(super) fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        self.end_sending(true);
        let mut discarded = BytesMut::new();
        loop {
            // Poll both directions, because reading may queue control chunks.
            let written = self.poll_send_queue(cx)?;
            if self.ended_by_peer && self.acknowledged {
                ready!(written);
                break;
            }
            if self.unread > DISCARD_BYTES_MAX {
                return Poll::Ready(Err(NetError::AbortedByPeer));
            }
            if self.unread > 0 {
                let limit_bytes = DISCARD_BYTES_MAX;
                ready!(self.poll_read(cx, &mut discarded, limit_bytes))?;
                if discarded.len() >= DISCARD_BYTES_MAX {
                    return Poll::Ready(Err(NetError::AbortedByPeer));
                }
            } else {
                ready!(self.poll_chunk_header(cx))?;
            }
        }
        self.ended_by_peer = false;
        self.acknowledged = false;
        self.stopped_by_peer = false;
        self.ended = false;
        let (socket, _) = self.tls.get_mut();
        socket.shrink_read_ahead();
        Poll::Ready(Ok(()))
    }

    /// Returns whether an idle connection is reusable: it is open and has received no unexpected
    /// data.
    pub(super) fn is_usable(&mut self) -> bool {
        self.poll_next_stream(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    /// Shuts the socket down in both directions, which wakes any waiting task.
    pub(super) fn abort(&mut self, reason: NetError) {
        self.failure.get_or_insert(reason);
        let (socket, _) = self.tls.get_ref();
        // This fails if the socket is already closed.
        let _ = SockRef::from(socket.stream()).shutdown(std::net::Shutdown::Both);
    }

    /// Marks the connection as failed, and returns its first error.
    fn fail(&mut self, error: &io::Error) -> NetError {
        self.failure
            .get_or_insert_with(|| map_io_error(error))
            .clone()
    }

    fn check_failure(&self) -> Result<(), NetError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }
}

/// Converts a socket or TLS error into the error for the stream's user.
pub(super) fn map_io_error(error: &io::Error) -> NetError {
    match tls_error(error) {
        Some(rustls::Error::AlertReceived(_)) => NetError::RefusedByPeer,
        Some(_) => NetError::Protocol,
        None => match error.kind() {
            io::ErrorKind::TimedOut
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable => NetError::Silent,
            _ => NetError::ClosedByPeer,
        },
    }
}

/// Extracts the TLS library's error from an I/O error.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn chunk_header_round_trips() {
        for kind in [
            ChunkKind::Data,
            ChunkKind::End,
            ChunkKind::Ack,
            ChunkKind::Alive,
            ChunkKind::Stop,
            ChunkKind::Full,
        ] {
            let header = kind.header(CHUNK_BYTES_MAX).get_u32_le();
            assert_eq!(
                (
                    ChunkKind::from_header(header),
                    header as usize & ((1 << KIND_SHIFT) - 1)
                ),
                (Some(kind), CHUNK_BYTES_MAX)
            );
        }
        assert_eq!(ChunkKind::from_header(u32::MAX), None);
    }
}
