//! Request bodies forwarded from a client to a registry.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::watch;
use tokio::time::Instant;

/// The error that ends a body early.
pub type BodyError = Box<dyn Error + Send + Sync>;

/// A streamed request body. It records its last activity, to distinguish a slow upload from an
/// unresponsive registry.
pub struct ProxyBody {
    inner: BoxBody<Bytes, BodyError>,
    last_activity: Arc<watch::Sender<Instant>>,
}

impl ProxyBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self::new(Empty::new())
    }

    /// Wraps another body, such as a client's.
    pub fn new<B>(body: B) -> Self
    where
        B: Body<Data = Bytes> + Send + Sync + 'static,
        B::Error: Into<BodyError>,
    {
        Self {
            inner: body.map_err(Into::into).boxed(),
            last_activity: Arc::new(watch::Sender::new(Instant::now())),
        }
    }

    /// Subscribes to the time of the body's last activity.
    pub(super) fn last_activity(&self) -> watch::Receiver<Instant> {
        self.last_activity.subscribe()
    }
}

impl Body for ProxyBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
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
