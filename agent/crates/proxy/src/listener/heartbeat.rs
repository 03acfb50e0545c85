//! Heartbeats for the S3 client of the AWS Common Runtime (CRT), which closes a connection whose
//! throughput stays too low:
//! <https://github.com/awslabs/aws-c-http/blob/07a34d027952d8d4f462acff626f15f7c9552706/source/connection_monitor.c>
//!
//! Run:ai's model streamer, a library that loads models from S3, uses that client. With the
//! streamer's settings, the client closes a slow connection after 3 s. The streamer requests 200
//! ranges at once, and most of them must wait for their pieces. A *heartbeat* is a few bytes that
//! keep the connection of a waiting request open. Before the response's head, it is an interim
//! (1xx) response. Within the body, it is a few bytes that were held back for this purpose.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use darter_common::http::BoxError;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;

use crate::body::{self, Chunks, ResponseBody};
use crate::identify::inbound::needs_heartbeats;

/// The time between two heartbeats. The client measures its throughput once a second.
const INTERVAL: Duration = Duration::from_secs(1);

/// The most heartbeats during one wait for a response's head or next chunk. Together they last
/// three minutes. That is long enough for the swarm to deliver the client's other ranges, and then
/// the first bytes of the range that waits. After the last heartbeat, the client's own timeout
/// applies.
const BEATS_MAX: usize = 180;

/// The bytes of one heartbeat within a body. The client truncates its throughput to whole bytes per
/// second, so a single byte could count as none.
const BEAT_BYTES: usize = 8;

/// The interim response that serves as a heartbeat.
const INTERIM_RESPONSE: &[u8] = b"HTTP/1.1 102 Processing\r\n\r\n";

/// Returns whether a request gets heartbeats. Only the CRT's client gets them, only over HTTP/1.1,
/// and not through a *gateway* (a proxy between it and the agent), which may mistake an interim
/// response for the final one.
pub(super) fn is_needed<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET && needs_heartbeats(request.version(), request.headers())
}

/// The heartbeat of one connection.
#[derive(Clone, Default)]
pub(super) struct Heartbeat {
    /// Whether an interim response is due. Only the connection's tokio task uses this flag, so
    /// relaxed memory ordering suffices.
    is_due: Arc<AtomicBool>,
}

impl Heartbeat {
    /// Wraps the connection on which the interim responses are sent.
    pub(super) fn wrap<I>(&self, io: I) -> HeartbeatConnection<I> {
        HeartbeatConnection {
            io,
            heartbeat: self.clone(),
            unsent: &[],
        }
    }

    /// Sends heartbeats until `response` is ready, and then whenever its body stalls after a chunk.
    /// No heartbeat is sent between the head and the first chunk, because no bytes have been held
    /// back yet.
    pub(super) async fn send_during(
        &self,
        response: impl Future<Output = Response<ResponseBody>>,
    ) -> Response<ResponseBody> {
        // Each sleep wakes the connection's tokio task. hyper then flushes the
        // `HeartbeatConnection`, which sends the interim response.
        let mark_heartbeats_due = async {
            for _ in 0..BEATS_MAX {
                sleep(INTERVAL).await;
                self.is_due.store(true, Ordering::Relaxed);
            }
            std::future::pending().await
        };
        let response: Response<ResponseBody> = tokio::select! {
            biased;
            response = response => response,
            never = mark_heartbeats_due => never,
        };
        self.is_due.store(false, Ordering::Relaxed);
        response.map(with_held_back_bytes)
    }
}

/// Holds back the end of each chunk, and sends those bytes as one heartbeat per `INTERVAL` until
/// the next chunk arrives.
fn with_held_back_bytes(body: ResponseBody) -> ResponseBody {
    let (chunks, length) = body::into_chunks(body);
    let step = |(mut chunks, mut held_back): (Chunks, Bytes)| async move {
        // Only the bytes for `BEATS_MAX` heartbeats are held back. The bytes before them are sent
        // at once.
        let surplus_bytes = held_back.len().saturating_sub(BEATS_MAX * BEAT_BYTES);
        if surplus_bytes > 0 {
            let bytes = held_back.split_to(surplus_bytes);
            return Ok(Some((bytes, (chunks, held_back))));
        }
        let bytes = tokio::select! {
            biased;
            next = chunks.try_next() => match next? {
                None if held_back.is_empty() => return Ok(None),
                // The next chunk, or the end of the body, releases all bytes that were held back.
                next => std::mem::replace(&mut held_back, next.unwrap_or_default()),
            },
            () = sleep(INTERVAL), if held_back.len() > BEAT_BYTES => held_back.split_to(BEAT_BYTES),
        };
        Ok::<_, BoxError>(Some((bytes, (chunks, held_back))))
    };
    // When `chunks` ends, `step` first yields the bytes that were held back, and then polls
    // `chunks` again. So that stream must be fused.
    let start = (chunks.fuse().boxed(), Bytes::new());
    body::streamed(stream::try_unfold(start, step), length)
}

/// A connection that sends a due interim response when it is flushed. hyper has no API for sending
/// interim responses. hyper 1.12 flushes only after it has written its whole buffer, so the interim
/// response lands between two HTTP messages, and not inside one:
/// <https://github.com/hyperium/hyper/blob/v1.12.0/src/proto/h1/io.rs>
pub(super) struct HeartbeatConnection<I> {
    io: I,
    heartbeat: Heartbeat,
    /// The rest of an interim response. It must be written before any other bytes.
    unsent: &'static [u8],
}

impl<I: AsyncWrite + Unpin> HeartbeatConnection<I> {
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent = &self.unsent[count..],
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for HeartbeatConnection<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for HeartbeatConnection<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.io).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() && self.heartbeat.is_due.swap(false, Ordering::Relaxed) {
            self.unsent = INTERIM_RESPONSE;
        }
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::clients::activity::Activity;
    use crate::listener::http1;

    #[tokio::test(start_paused = true)]
    async fn only_a_crt_client_without_a_gateway_gets_heartbeats() {
        for (user_agent, needs_beats) in [
            ("CRTS3NativeClient/1.3.1", true),
            // The line break adds a `Via` header, which reveals a gateway.
            ("CRTS3NativeClient/1.3.1\r\nvia: 1.1 gateway", false),
            ("Boto3/1", false),
        ] {
            let (mut client, server) = duplex(16);
            let activity = Activity::new();
            let stop = CancellationToken::new();
            let stall = || sleep(Duration::from_secs(9));
            let serve = http1::serve(server, &activity, &stop, move |_| async move {
                stall().await;
                let chunks = stream::iter(*b"ab").then(move |byte| async move {
                    if byte == b'b' {
                        stall().await;
                    }
                    Ok(Bytes::from(vec![byte; 1000]))
                });
                Response::new(body::streamed(chunks, Some(2000)))
            });
            let read = async {
                let head = format!(
                    "GET / HTTP/1.1\r\nuser-agent: {user_agent}\r\nconnection: close\r\n\r\n"
                );
                client.write_all(head.as_bytes()).await.unwrap();
                let mut received = Vec::new();
                let silence_max = Duration::from_secs(if needs_beats { 2 } else { 10 });
                while timeout(silence_max, client.read_buf(&mut received))
                    .await
                    .unwrap()
                    .unwrap()
                    > 0
                {}
                received
            };
            let ((), received) = tokio::join!(serve, read);
            assert_eq!(received.starts_with(INTERIM_RESPONSE), needs_beats);
            assert!(received.ends_with(&[[b'a'; 1000], [b'b'; 1000]].concat()));
        }
    }
}
