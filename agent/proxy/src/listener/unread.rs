//! Tracks whether an HTTP/2 client reads any of its responses. The socket does not show this: each
//! stream has its own flow control, and control frames keep flowing.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use darter_common::lock::lock;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use super::PLACES;
use crate::clients::pulse::Activity;

/// The responses of one connection.
#[derive(Clone)]
pub(super) struct ResponseTracker {
    count: Arc<Mutex<ResponseCounts>>,
    pulse: Activity,
}

#[derive(Default)]
struct ResponseCounts {
    open: usize,
    /// Responses whose latest frame the client has not read yet.
    unread: usize,
}

impl ResponseTracker {
    pub(super) fn new(pulse: Activity) -> Self {
        Self {
            count: Arc::default(),
            pulse,
        }
    }

    /// Counts a response until the returned value is dropped.
    pub(super) fn begin(&self) -> ResponseGuard {
        self.change(|count| count.open += 1);
        ResponseGuard {
            of: self.clone(),
            unread: false,
        }
    }

    fn change(&self, change: impl FnOnce(&mut ResponseCounts)) {
        let mut count = lock(&self.count);
        change(&mut count);
        self.pulse
            .leaves_all(count.open > 0 && count.unread == count.open);
    }

    /// Completes once the client has read nothing for too long. The timeout is shorter when `turns`
    /// is exhausted.
    pub(super) async fn given_up(&self, turns: &Semaphore) {
        loop {
            let now = Instant::now();
            let needed = turns.available_permits() == 0;
            let look_again = match self.pulse.refuses() {
                Some(since) if now >= since + PLACES.give_up => return,
                Some(since) if now >= since + PLACES.patience && needed => return,
                Some(since) if now < since + PLACES.patience => since + PLACES.patience,
                _ => now + PLACES.patience,
            };
            sleep_until(look_again).await;
        }
    }
}

/// One open response.
pub(super) struct ResponseGuard {
    of: ResponseTracker,
    unread: bool,
}

impl ResponseGuard {
    fn is_unread(&mut self, unread: bool) {
        if unread != self.unread {
            self.unread = unread;
            self.of.change(|count| {
                if unread {
                    count.unread += 1
                } else {
                    count.unread -= 1
                }
            });
        }
    }

    /// Wraps the response body to track reads.
    pub(super) fn of<B>(self, body: B) -> TrackedBody<B> {
        TrackedBody { body, answer: self }
    }
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.is_unread(false);
        self.of.change(|count| count.open -= 1);
    }
}

/// A tracked body. It is polled only when the client can accept more data.
pub(super) struct TrackedBody<B> {
    body: B,
    answer: ResponseGuard,
}

impl<B: Body + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = self.get_mut();
        this.answer.is_unread(false);
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        this.answer.is_unread(frame.is_some());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use http_body_util::{BodyExt as _, Full};
    use tokio::time::advance;

    use super::*;

    fn body(answers: &ResponseTracker) -> TrackedBody<Full<Bytes>> {
        answers.begin().of(Full::new(Bytes::from("a")))
    }

    #[tokio::test(start_paused = true)]
    async fn who_reads_one_of_its_answers_is_no_idler() {
        let answers = ResponseTracker::new(Activity::new());
        let (mut one, mut other) = (body(&answers), body(&answers));
        // There is nothing to read yet.
        assert_eq!(answers.pulse.refuses(), None);
        one.frame().await.unwrap().unwrap();
        assert_eq!(answers.pulse.refuses(), None);
        other.frame().await.unwrap().unwrap();
        assert_eq!(answers.pulse.refuses(), Some(Instant::now()));
        assert!(one.frame().now_or_never().unwrap().is_none());
        assert_eq!(answers.pulse.refuses(), None);
        drop(one);
        assert!(answers.pulse.refuses().is_some());
        drop(other);
        assert_eq!(answers.pulse.refuses(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn who_reads_nothing_is_given_up_where_others_wait() {
        for (turns, seconds) in [(0, 90), (1, 30 * 60)] {
            let answers = ResponseTracker::new(Activity::new());
            let mut unread = body(&answers);
            unread.frame().await.unwrap().unwrap();
            let start = Instant::now();
            answers.given_up(&Semaphore::new(turns)).await;
            assert!(
                start.elapsed().as_secs().abs_diff(seconds) <= 90,
                "{:?}",
                start.elapsed()
            );
        }
        let answers = ResponseTracker::new(Activity::new());
        let reads = answers.given_up(&Semaphore::new(0)).now_or_never();
        advance(Duration::from_secs(3600)).await;
        assert!(
            reads.is_none()
                && answers
                    .given_up(&Semaphore::new(0))
                    .now_or_never()
                    .is_none()
        );
    }
}
