//! A connection to an upstream, over any combination of TCP, TLS and a forward proxy.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use darter_common::http::Io;
use hyper_util::client::legacy::connect::{Connected, Connection};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// Plain TCP, or a layer on top of another stream.
#[derive(Debug)]
pub enum UpstreamStream {
    /// Plain TCP.
    Plain(TcpStream),
    /// TLS. There are two layers of TLS if the connection goes through a proxy that itself uses
    /// TLS.
    Tls(Box<TlsStream<BufReader<UpstreamStream>>>),
    /// A connection to a proxy, for requests with `http` URLs. These need the absolute URL in the
    /// request line.
    Proxy(Box<UpstreamStream>),
}

impl UpstreamStream {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => {
                let (buffered, _tls_state) = stream.get_ref();
                buffered.get_ref().socket()
            }
            Self::Proxy(inner) => inner.socket(),
        }
    }

    /// Makes the kernel close the connection when data or keep-alive probes go unacknowledged for
    /// `timeout`. A host that is merely slow to respond still acknowledges them.
    pub(crate) fn set_ack_timeout(&self, timeout: Duration) -> io::Result<()> {
        let socket = self.socket();
        sockopt::set_tcp_user_timeout(
            socket,
            u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
        )?;
        sockopt::set_tcp_keepidle(socket, timeout)?;
        sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
        sockopt::set_socket_keepalive(socket, true)?;
        Ok(())
    }

    fn stream(&mut self) -> Pin<&mut dyn Io> {
        match self {
            Self::Plain(stream) => Pin::new(stream),
            Self::Tls(stream) => Pin::new(stream),
            Self::Proxy(inner) => inner.stream(),
        }
    }
}

impl Connection for UpstreamStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(matches!(self, Self::Proxy(_)))
    }
}

impl AsyncRead for UpstreamStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, buf)
    }
}

impl AsyncWrite for UpstreamStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn the_ack_timeout_is_set_on_the_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let stream = UpstreamStream::Proxy(Box::new(UpstreamStream::Plain(stream)));
        stream.set_ack_timeout(Duration::from_secs(5)).unwrap();
        assert_eq!(sockopt::tcp_user_timeout(stream.socket()).unwrap(), 5000);
        assert!(sockopt::socket_keepalive(stream.socket()).unwrap());
    }
}
