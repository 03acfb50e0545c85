//! The tracing span of a request, which connects all log lines that the request causes.
//!
//! The span has no URL, because a URL's path and query may hold secrets.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use http::Method;
use hyper::body::{Body, Frame, SizeHint};
use tracing::Span;

/// The ID of this process's next request.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Creates the span of a new request. The module `open` fills in the field `task`, if the request
/// reads a task.
pub(crate) fn for_request(method: &Method) -> Span {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    // A span is shown only if its level is enabled. This one has the level `error`, so that
    // warnings still show it with the setting `log: warn`.
    tracing::error_span!("request", id, method = %loggable(method), task = tracing::field::Empty)
}

/// Returns the name of a common method, or else "other". A client can send any text of any length
/// as a method, which must not reach the log.
fn loggable(method: &Method) -> &str {
    match method.as_str() {
        name @ ("GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS" | "CONNECT") => {
            name
        }
        _ => "other",
    }
}

/// A response body that is polled inside its request's span. A body streams after the handler has
/// returned, so the handler's span does not cover it.
pub(crate) struct InstrumentedBody<B> {
    pub(crate) body: B,
    pub(crate) span: Span,
}

impl<B: Body + Unpin> Body for InstrumentedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Self { body, span } = self.get_mut();
        span.in_scope(|| Pin::new(body).poll_frame(cx))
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
    use super::*;

    #[test]
    fn a_made_up_method_does_not_reach_the_log() {
        assert_eq!(loggable(&Method::HEAD), "HEAD");
        assert_eq!(loggable(&"hunter2".parse().unwrap()), "other");
    }
}
