//! The socket beneath TLS. Reads are served from a buffer that takes as much as the kernel has.
//!
//! The TLS library reads 4 KiB at a time. The buffer starts small, grows while reads fill it, and
//! is freed when a stream ends. An idle connection therefore costs only kilobytes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::{READ_AHEAD_BYTES_MAX, READ_AHEAD_BYTES_MIN};

/// A TCP stream with read-ahead.
#[derive(Debug)]
pub(super) struct BufferedTcp {
    stream: TcpStream,
    ahead: BytesMut,
    /// The size of the next read.
    want: usize,
}

impl BufferedTcp {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            ahead: BytesMut::new(),
            want: READ_AHEAD_BYTES_MIN,
        }
    }

    pub(super) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Frees the memory that was used for a piece.
    pub(super) fn shrink(&mut self) {
        self.want = READ_AHEAD_BYTES_MIN;
        if self.ahead.is_empty() {
            self.ahead = BytesMut::new();
        }
    }
}

impl AsyncRead for BufferedTcp {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ahead.is_empty() {
            this.ahead.clear();
            this.ahead.reserve(this.want);
            let read = ready!(tokio_util::io::poll_read_buf(
                Pin::new(&mut this.stream),
                cx,
                &mut this.ahead
            ))?;
            if read >= this.want {
                this.want = (this.want * 2).min(READ_AHEAD_BYTES_MAX);
            }
        }
        let len = this.ahead.len().min(into.remaining());
        into.put_slice(&this.ahead[..len]);
        this.ahead.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BufferedTcp {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
