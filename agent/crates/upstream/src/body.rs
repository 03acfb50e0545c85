//! Request bodies forwarded from a client to an upstream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use darter_common::http::BoxError;
use http::Request;
use http::header::EXPECT;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

/// How long a body waits for a `100 Continue`, as in curl and boto3. Some servers send none, so the
/// body is then sent anyway.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// A streamed request body. It records its last activity, which is when it last yielded a frame, to
/// distinguish a slow upload from an unresponsive upstream.
pub struct UpstreamRequestBody {
    inner: BoxBody<Bytes, BoxError>,
    last_activity: watch::Sender<Instant>,
    /// Completes when the body may be sent. It is `None` if there is nothing to wait for.
    continue_signal: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl UpstreamRequestBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self::new(Empty::new())
    }

    /// Wraps another body, such as a client's.
    pub fn new<B>(body: B) -> Self
    where
        B: Body<Data = Bytes> + Send + Sync + 'static,
        B::Error: Into<BoxError>,
    {
        Self {
            inner: body.map_err(Into::into).boxed(),
            last_activity: watch::Sender::new(Instant::now()),
            continue_signal: None,
        }
    }

    /// Subscribes to the time of the body's last activity.
    pub(super) fn last_activity(&self) -> watch::Receiver<Instant> {
        self.last_activity.subscribe()
    }
}

/// Holds back the body of a request that has an `Expect` header, until the upstream sends an
/// interim response such as `100 Continue`, or `CONTINUE_TIMEOUT` has passed. If the body were sent
/// at once, an upstream that refuses the upload would reset the connection, and its response would
/// be lost.
pub(super) fn delay_body_until_continue(request: &mut Request<UpstreamRequestBody>) {
    if !request.headers().contains_key(EXPECT) {
        return;
    }
    let interim_response = Arc::new(Notify::new());
    let notifier = interim_response.clone();
    hyper::ext::on_informational(request, move |_| notifier.notify_one());
    let continue_signal =
        async move { _ = timeout(CONTINUE_TIMEOUT, interim_response.notified()).await };
    request.body_mut().continue_signal = Some(Box::pin(continue_signal));
}

impl Body for UpstreamRequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        if let Some(continue_signal) = &mut self.continue_signal {
            ready!(continue_signal.as_mut().poll(cx));
            self.continue_signal = None;
        }
        let frame = Pin::new(&mut self.inner).poll_frame(cx);
        if frame.is_ready() {
            self.last_activity.send_replace(Instant::now());
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
