//! One TCP connection: TLS over the socket, with chunks inside that mark where a stream ends.
//!
//! A chunk header is a little-endian u32. The top three bits are the kind, and for data the rest is
//! the length. `END` ends a direction and is answered with `ACK`. The next stream begins once both
//! have been sent in both directions. `ALIVE` is a keep-alive. An accepted connection starts with
//! one, which shows the dialler that it was accepted.
//!
//! Either half of the stream polls the connection as needed. No method waits for two things at
//! once.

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
use super::{ALIVE_EVERY, WRITE_BYTES};
use crate::error::NetError;

/// The size of a chunk header.
const HEAD_BYTES: usize = 4;
/// The bit position of the kind in a header.
const KIND_SHIFT: u32 = 29;
/// The largest data chunk. Keep-alives can be sent between chunks.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Buffers passed to TLS per write: a chunk with a frame and a piece, anything queued before it,
/// and the end marker.
const PARTS_AT_ONCE: usize = 8;
/// Bytes of an abandoned stream that are read and discarded. Beyond this, the connection is closed
/// instead.
const UNWANTED_BYTES_MAX: usize = 64 * 1024;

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
    /// The receiver wants no more data.
    Stop = 4,
    /// The peer has no capacity for this connection.
    Full = 5,
}

impl ChunkKind {
    fn of(head: u32) -> Option<Self> {
        let all = [
            Self::Data,
            Self::End,
            Self::Ack,
            Self::Alive,
            Self::Stop,
            Self::Full,
        ];
        all.into_iter()
            .find(|kind| *kind as u32 == head >> KIND_SHIFT)
    }

    fn head(self, bytes: usize) -> Bytes {
        // The length fits, because a chunk has at most a megabyte.
        Bytes::copy_from_slice(&((self as u32) << KIND_SHIFT | bytes as u32).to_le_bytes())
    }
}

/// A connection to an authenticated peer.
#[derive(Debug)]
pub(super) struct Conn {
    tls: TlsStream<BufferedTcp>,
    /// Counts the reads from the peer, across all its connections.
    heard: Arc<AtomicU64>,
    head: [u8; HEAD_BYTES],
    head_read: usize,
    /// Unread bytes of the current data chunk.
    unread: usize,
    ended_by_peer: bool,
    stopped_by_peer: bool,
    acknowledged: bool,
    /// Chunk headers and data that TLS has not accepted yet.
    out: VecDeque<Bytes>,
    /// Bytes in `out` up to the end of its last data chunk.
    unwritten: usize,
    ended: bool,
    /// The error that made the connection unusable.
    failure: Option<NetError>,
    wrote: Instant,
    /// The time of the last read, or else the start of the stream.
    heard_at: Instant,
    /// The start of the stream.
    began: Instant,
    /// The task that waits for incoming data.
    reader: Option<Waker>,
}

impl Conn {
    pub(super) fn new(mut tls: TlsStream<BufferedTcp>, heard: Arc<AtomicU64>) -> Self {
        match &mut tls {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
        }
        Self {
            tls,
            heard,
            head: [0; HEAD_BYTES],
            head_read: 0,
            unread: 0,
            ended_by_peer: false,
            stopped_by_peer: false,
            acknowledged: false,
            out: VecDeque::new(),
            unwritten: 0,
            ended: false,
            failure: None,
            wrote: Instant::now(),
            heard_at: Instant::now(),
            began: Instant::now(),
            reader: None,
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
            self.sound()?;
            let more = parts.iter().any(|part| !part.is_empty());
            let queue = more && self.unwritten == 0;
            if queue && self.ended {
                return Poll::Ready(Err(NetError::Finished));
            }
            if (queue || self.unwritten > 0) && self.stopped_by_peer {
                return Poll::Ready(Err(NetError::Abandoned));
            }
            if queue {
                self.queue(parts, last);
            } else if last && !more && !self.ended {
                self.queue_end();
            }
            ready!(self.poll_out(cx))?;
            if parts.iter().all(Bytes::is_empty) {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Queues as much of `parts` as fits in one data chunk. The chunk shares a TLS record and a
    /// packet with its neighbours in the queue.
    fn queue(&mut self, parts: &mut [Bytes], last: bool) {
        let bytes = parts
            .iter()
            .map(Bytes::len)
            .sum::<usize>()
            .min(CHUNK_BYTES_MAX);
        self.out.push_back(ChunkKind::Data.head(bytes));
        let mut room = bytes;
        for part in parts.iter_mut() {
            let taken = part.split_to(part.len().min(room));
            room -= taken.len();
            if !taken.is_empty() {
                self.out.push_back(taken);
            }
        }
        self.unwritten = self.out.iter().map(Bytes::len).sum();
        if last && parts.iter().all(Bytes::is_empty) {
            self.queue_end();
        }
    }

    fn queue_end(&mut self) {
        self.ended = true;
        self.out.push_back(ChunkKind::End.head(0));
    }

    /// Ends the sending direction. A stream cannot end cleanly in the middle of a chunk, so the
    /// connection is closed in that case.
    pub(super) fn end(&mut self, complete: bool) {
        if self.unwritten > 0 || !self.ended && !complete {
            self.ended = true;
            self.cut(NetError::Abandoned);
        } else if !self.ended {
            self.queue_end();
            self.send_queued();
        }
    }

    /// Queues a control chunk and sends it if that does not block. Otherwise it precedes the next
    /// write.
    pub(super) fn say(&mut self, kind: ChunkKind) {
        self.out.push_back(kind.head(0));
        self.send_queued();
    }

    /// Asks the peer to stop sending, unless it has already ended its direction.
    pub(super) fn say_unwanted(&mut self) {
        if !self.ended_by_peer {
            self.say(ChunkKind::Stop);
        }
    }

    /// Sends the queue if that does not block.
    fn send_queued(&mut self) {
        // A blocked writer has registered its waker with the socket, and it must not be replaced.
        if self.is_flushed() && self.unwritten == 0 {
            // Any error is returned again by the next call.
            let _ = self.poll_out(&mut Context::from_waker(Waker::noop()));
        }
    }

    /// Sends the queue.
    pub(super) fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        self.sound()?;
        while !self.out.is_empty() {
            let mut slices = [IoSlice::new(&[]); PARTS_AT_ONCE];
            slices
                .iter_mut()
                .zip(&self.out)
                .for_each(|(slice, part)| *slice = IoSlice::new(part));
            let count = self.out.len().min(PARTS_AT_ONCE);
            let written = Pin::new(&mut self.tls).poll_write_vectored(cx, &slices[..count]);
            let written = ready!(written).map_err(|error| self.fail(&error))?;
            self.written(written);
        }
        self.poll_flush(cx)
    }

    /// Removes the bytes that TLS has accepted from the queue.
    fn written(&mut self, mut bytes: usize) {
        self.unwritten = self.unwritten.saturating_sub(bytes);
        self.wrote = Instant::now();
        while let Some(part) = self.out.front_mut() {
            let taken = bytes.min(part.len());
            part.advance(taken);
            bytes -= taken;
            if !part.is_empty() {
                break;
            }
            self.out.pop_front();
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
        !self.tls.get_ref().1.wants_write()
    }

    // === Receiving ===

    /// Reads at most `max` bytes of the stream into `into`. Returns `false` at the end of the
    /// stream.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut BytesMut,
        max: usize,
    ) -> Poll<Result<bool, NetError>> {
        while self.unread == 0 {
            if self.ended_by_peer {
                return Poll::Ready(Ok(false));
            }
            ready!(self.poll_chunk(cx))?;
        }
        self.sound()?;
        let read = tokio_util::io::poll_read_buf(
            Pin::new(&mut self.tls),
            cx,
            &mut into.limit(self.unread.min(max)),
        );
        let read = self.waits(cx, read);
        let read = ready!(read).map_err(|error| self.fail(&error))?;
        self.heard(read)?;
        self.unread -= read;
        if self.wrote.elapsed() >= ALIVE_EVERY && self.out.is_empty() {
            self.wrote = Instant::now();
            self.say(ChunkKind::Alive);
        }
        Poll::Ready(Ok(true))
    }

    /// Processes control chunks such as keep-alives and acknowledgements. Pending until data
    /// arrives or the end is acknowledged.
    pub(super) fn poll_listen(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        while self.unread == 0 && !(self.ended && self.acknowledged) {
            ready!(self.poll_chunk(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Ready once the peer has acknowledged the end or declined the data. Also ready if unread data
    /// from the peer is in front of the acknowledgement.
    pub(super) fn poll_acknowledged(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        if let Poll::Ready(Err(error)) = self.poll_out(cx) {
            return Poll::Ready(Err(error));
        }
        while !self.acknowledged && !self.stopped_by_peer && self.unread == 0 {
            ready!(self.poll_chunk(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads the header of the next chunk.
    pub(super) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<ChunkKind, NetError>> {
        self.sound()?;
        while self.head_read < HEAD_BYTES {
            let mut head = ReadBuf::new(&mut self.head[self.head_read..]);
            let read = AsyncRead::poll_read(Pin::new(&mut self.tls), cx, &mut head);
            let read = read.map_ok(|()| head.filled().len());
            let read = self.waits(cx, read);
            let read = ready!(read).map_err(|error| self.fail(&error))?;
            self.heard(read)?;
            self.head_read += read;
        }
        self.head_read = 0;
        let head = u32::from_le_bytes(self.head);
        let bytes = (head & ((1 << KIND_SHIFT) - 1)) as usize;
        let kind = ChunkKind::of(head);
        match kind {
            Some(ChunkKind::Data)
                if bytes > 0 && bytes <= CHUNK_BYTES_MAX && !self.ended_by_peer =>
            {
                self.unread = bytes
            }
            Some(ChunkKind::End) if !self.ended_by_peer => {
                self.ended_by_peer = true;
                self.out.push_back(ChunkKind::Ack.head(0));
                // Otherwise the `ACK` goes out with the next write, at the latest with this
                // direction's end.
                if self.ended {
                    self.send_queued();
                }
            }
            Some(ChunkKind::Ack) if self.ended => self.acknowledged = true,
            Some(ChunkKind::Stop) => self.stopped_by_peer = true,
            Some(ChunkKind::Alive) => {}
            Some(ChunkKind::Full) => self.cut(NetError::Full),
            Some(ChunkKind::Data | ChunkKind::End | ChunkKind::Ack) | None => {
                self.cut(NetError::Protocol)
            }
        }
        self.sound()?;
        Poll::Ready(kind.ok_or(NetError::Protocol))
    }

    fn heard(&mut self, read: usize) -> Result<(), NetError> {
        if read == 0 {
            self.failure.get_or_insert(NetError::ClosedByPeer);
            return self.sound();
        }
        self.heard_at = Instant::now();
        self.heard.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Stores the reader's waker if the poll is pending.
    fn waits<T>(&mut self, cx: &Context<'_>, polled: Poll<T>) -> Poll<T> {
        if polled.is_pending()
            && !self
                .reader
                .as_ref()
                .is_some_and(|reader| reader.will_wake(cx.waker()))
        {
            self.reader = Some(cx.waker().clone());
        }
        polled
    }

    /// Starts a stream. The peer's silence is measured from now.
    pub(super) fn begins(&mut self) {
        self.began = Instant::now();
        self.heard_at = self.began;
    }

    /// Returns the time since the last successful read.
    pub(super) fn silent_for(&self) -> Duration {
        self.heard_at.elapsed()
    }

    /// Sends a keep-alive if one is due, and checks that the peer is alive. The peer sends one
    /// every `keep_alive`, so silence for `idle` means that it is dead, frozen or unreachable.
    /// Before its first bytes, the limit is `first`.
    pub(super) fn pulse(&mut self, keep_alive: Duration, idle: Duration, first: Duration) {
        if self.wrote.elapsed() >= keep_alive && self.out.is_empty() {
            self.say(ChunkKind::Alive);
        }
        self.send_queued();
        // This poll replaces the reader's waker, so the reader is woken afterwards.
        let reader = self.reader.take();
        let heard = self.poll_listen(&mut Context::from_waker(Waker::noop()));
        // Unread data hides any keep-alives behind it.
        let silence_max = if self.heard_at == self.began {
            first
        } else {
            idle
        };
        if heard.is_pending() && self.heard_at.elapsed() >= silence_max {
            self.cut(NetError::Silent);
        }
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    // === Between streams ===

    /// Ready when the peer begins a stream.
    pub(super) fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        while self.unread == 0 && !self.ended_by_peer {
            ready!(self.poll_chunk(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Completes the stream on both sides and discards its remaining data, so that the next stream
    /// can begin.
    pub(super) fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetError>> {
        self.end(true);
        let mut unwanted = BytesMut::new();
        loop {
            // Poll both directions, because reading may queue control chunks.
            let written = self.poll_out(cx)?;
            if self.ended_by_peer && self.acknowledged {
                ready!(written);
                break;
            }
            if self.unread > UNWANTED_BYTES_MAX {
                return Poll::Ready(Err(NetError::Abandoned));
            }
            if self.unread > 0 {
                let left = UNWANTED_BYTES_MAX;
                ready!(self.poll_read(cx, &mut unwanted, left))?;
                if unwanted.len() >= UNWANTED_BYTES_MAX {
                    return Poll::Ready(Err(NetError::Abandoned));
                }
            } else {
                ready!(self.poll_chunk(cx))?;
            }
        }
        self.ended_by_peer = false;
        self.acknowledged = false;
        self.stopped_by_peer = false;
        self.ended = false;
        self.tls.get_mut().0.shrink();
        Poll::Ready(Ok(()))
    }

    /// Returns whether an idle connection is reusable: it is open and has received no unexpected
    /// data.
    pub(super) fn is_usable(&mut self) -> bool {
        self.poll_request(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    /// Shuts the socket down in both directions, which wakes any waiting task.
    pub(super) fn cut(&mut self, reason: NetError) {
        self.failure.get_or_insert(reason);
        // This fails if the socket is already closed.
        let _ = SockRef::from(self.tls.get_ref().0.stream()).shutdown(std::net::Shutdown::Both);
    }

    fn fail(&mut self, error: &io::Error) -> NetError {
        self.failure.get_or_insert_with(|| lost(error)).clone()
    }

    fn sound(&self) -> Result<(), NetError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Converts a socket or TLS error into the error for the stream's user.
pub(super) fn lost(error: &io::Error) -> NetError {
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
    fn heads_are_read_as_they_are_written() {
        for kind in [
            ChunkKind::Data,
            ChunkKind::End,
            ChunkKind::Ack,
            ChunkKind::Alive,
            ChunkKind::Stop,
            ChunkKind::Full,
        ] {
            let head = kind.head(CHUNK_BYTES_MAX).get_u32_le();
            assert_eq!(
                (ChunkKind::of(head), head as usize & ((1 << KIND_SHIFT) - 1)),
                (Some(kind), CHUNK_BYTES_MAX)
            );
        }
        assert_eq!(ChunkKind::of(u32::MAX), None);
    }
}
