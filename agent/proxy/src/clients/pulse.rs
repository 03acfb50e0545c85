//! Tracks whether a client is still reading its responses.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use darter_common::lock::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The activity timestamps of a connection.
#[derive(Clone, Debug)]
pub struct Activity(Arc<Mutex<ActivityState>>);

#[derive(Clone, Copy, Debug)]
struct ActivityState {
    moved: Instant,
    /// Since when writes have been blocked.
    refuses: Option<Instant>,
    /// Since when all streams have been blocked by their own flow control.
    leaves_all: Option<Instant>,
}

impl Activity {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(ActivityState {
            moved: Instant::now(),
            refuses: None,
            leaves_all: None,
        })))
    }

    /// Returns the time of the last read or write.
    pub fn silent(&self) -> Option<Instant> {
        Some(lock(&self.0).moved)
    }

    /// Returns since when the client has left pending data unread, or `None` if it is keeping up.
    pub(crate) fn refuses(&self) -> Option<Instant> {
        let ActivityState {
            refuses,
            leaves_all,
            ..
        } = *lock(&self.0);
        refuses.into_iter().chain(leaves_all).min()
    }

    /// Records whether the client has stopped reading all its responses, for protocols where the
    /// socket does not show this.
    pub(crate) fn leaves_all(&self, leaves: bool) {
        let since = &mut lock(&self.0).leaves_all;
        *since = if leaves {
            since.or_else(|| Some(Instant::now()))
        } else {
            None
        };
    }

    fn moves(&self) {
        lock(&self.0).moved = Instant::now();
    }

    pub(super) fn takes(&self) {
        let mut beat = lock(&self.0);
        (beat.moved, beat.refuses) = (Instant::now(), None);
    }

    pub(super) fn refuse(&self) -> Instant {
        *lock(&self.0).refuses.get_or_insert_with(Instant::now)
    }
}

/// A connection that records its activity. Writes fail once the client has read nothing for too
/// long.
#[derive(Debug)]
pub struct WatchedConnection<I> {
    io: I,
    pulse: Activity,
    give_up: Duration,
    /// Set at the first blocked write, and postponed if the client has read since.
    alarm: Option<Pin<Box<Sleep>>>,
}

impl<I> WatchedConnection<I> {
    pub(crate) fn new(io: I, give_up: Duration) -> Self {
        Self {
            io,
            pulse: Activity::new(),
            give_up,
            alarm: None,
        }
    }

    pub(crate) fn pulse(&self) -> Activity {
        self.pulse.clone()
    }

    /// Returns the underlying connection.
    pub fn get_ref(&self) -> &I {
        &self.io
    }

    fn wrote(
        &mut self,
        written: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.pulse.takes();
            return written;
        }
        let end = self.pulse.refuse() + self.give_up;
        let alarm = self.alarm.get_or_insert_with(|| Box::pin(sleep_until(end)));
        loop {
            ready!(alarm.as_mut().poll(cx));
            if end <= Instant::now() {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client has stopped reading",
                )));
            }
            alarm.as_mut().reset(end);
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for WatchedConnection<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(Pin::new(&mut this.io).poll_read(cx, buffer))?;
        this.pulse.moves();
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for WatchedConnection<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write(cx, bytes);
        this.wrote(written, cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write_vectored(cx, bytes);
        this.wrote(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::{sleep, timeout};

    use super::*;

    const GIVE_UP: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn who_reads_nothing_is_given_up_and_who_reads_a_little_is_not() {
        let (near, mut far) = duplex(10);
        let mut watched = WatchedConnection::new(near, GIVE_UP);
        let (pulse, start) = (watched.pulse(), Instant::now());
        watched.write_all(&[0; 10]).await.unwrap();
        assert_eq!(pulse.refuses(), None);
        // One byte every 30 seconds.
        let reads = async {
            for _ in 0..10 {
                sleep(GIVE_UP / 2).await;
                far.read_u8().await.unwrap();
            }
        };
        let (written, ()) = tokio::join!(watched.write_all(&[0; 11]), reads);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs(), 6 * 60);
        assert_eq!(
            pulse.refuses().unwrap().duration_since(start).as_secs(),
            5 * 60
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silence_without_anything_to_send_is_no_refusal() {
        let (near, _far) = duplex(10);
        let mut watched = WatchedConnection::new(near, GIVE_UP);
        let start = Instant::now();
        assert!(timeout(10 * GIVE_UP, watched.read_u8()).await.is_err());
        assert_eq!(
            (watched.pulse().refuses(), watched.pulse().silent()),
            (None, Some(start))
        );
    }
}
