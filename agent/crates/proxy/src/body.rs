//! HTTP bodies between clients, the swarm and upstreams. All apply backpressure: they fetch data
//! only as the client reads it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use darter_common::http::BoxError;
use darter_common::readable::error_chain;
use darter_exchange::pull::{PullError, verify_digest};
use darter_tracker::{Digest, TaskId};
use darter_upstream::UpstreamRequestBody;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Sleep;

/// The body of a response to a client.
pub(crate) type ResponseBody = UnsyncBoxBody<Bytes, BoxError>;

/// The bytes of a body, as a stream.
pub(crate) type Chunks = BoxStream<'static, Result<Bytes, BoxError>>;

/// The timeout for a client that stalls in its request body while the upstream is ready for more.
/// It equals the timeout for a client's connection that is idle between requests.
pub(crate) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client stalled in the middle of its request.
#[derive(Debug, thiserror::Error)]
#[error("the client's request stalled for {} s", BODY_IDLE_TIMEOUT.as_secs())]
pub(crate) struct StalledRequest;

impl StalledRequest {
    /// Returns whether a stalled client has caused `error`, the failure of a request to an
    /// upstream.
    pub(crate) fn is_cause_of(error: &(dyn std::error::Error + 'static)) -> bool {
        std::iter::successors(Some(error), |error| error.source()).any(|error| error.is::<Self>())
    }
}

/// Wraps the body of a client's request, to stream it to the upstream. Returns `None` if the
/// request has no body.
pub(crate) fn request_body(body: Incoming) -> Option<UpstreamRequestBody> {
    if body.is_end_stream() {
        return None;
    }
    Some(UpstreamRequestBody::new(RequestBody {
        body,
        idle_timer: None,
    }))
}

/// A request body that fails if the client stalls.
struct RequestBody {
    body: Incoming,
    /// Runs while the body waits for the client.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.idle_timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let idle_timer = this
            .idle_timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(BODY_IDLE_TIMEOUT)));
        ready!(idle_timer.as_mut().poll(cx));
        Poll::Ready(Some(Err(StalledRequest.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Creates a response body from bytes in memory.
pub(crate) fn full(bytes: impl Into<Bytes>) -> ResponseBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Creates a response body from `chunks`. If `length` is known, the body fails if `chunks` ends
/// early, or if a chunk goes beyond that length. Once it has that many bytes, it polls `chunks` no
/// further.
pub(crate) fn streamed(
    chunks: impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static,
    length: Option<u64>,
) -> ResponseBody {
    let body = ChunkBody {
        chunks: chunks.fuse().boxed(),
        remaining_bytes: length,
    };
    body.boxed_unsync()
}

/// Splits a body into its bytes and, if it is known, its length. Trailers are dropped.
pub(crate) fn into_chunks<B>(body: B) -> (Chunks, Option<u64>)
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let length = if body.is_end_stream() {
        Some(0)
    } else {
        body.size_hint().exact()
    };
    (body.into_data_stream().map_err(Into::into).boxed(), length)
}

/// Wraps a body to tell `count` the length of each chunk.
pub(crate) fn counted<B>(body: B, count: impl Fn(u64) + Send + 'static) -> ResponseBody
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (chunks, length) = into_chunks(body);
    streamed(
        chunks.inspect_ok(move |chunk| count(chunk.len() as u64)),
        length,
    )
}

/// Creates the body for bytes of `task` from the swarm, and counts them in `sent_bytes`.
pub(crate) fn from_swarm(
    bytes: impl Stream<Item = Result<Bytes, PullError>> + Send + 'static,
    length: Option<u64>,
    task: TaskId,
    sent_bytes: Counter,
) -> ResponseBody {
    let counted = bytes.inspect_ok(move |chunk| {
        sent_bytes.inc_by(chunk.len() as u64);
    });
    streamed_with_abort_log(counted, length, task)
}

/// Creates the body for bytes of `task`, and logs any error that aborts it.
pub(crate) fn streamed_with_abort_log(
    chunks: impl Stream<Item = Result<Bytes, PullError>> + Send + 'static,
    length: Option<u64>,
    task: TaskId,
) -> ResponseBody {
    let log = move |error: BoxError| {
        let reason = error_chain(&*error);
        tracing::warn!(%task, error = reason, "a response was aborted; the client must retry");
        error
    };
    streamed(chunks.err_into(), length)
        .map_err(log)
        .boxed_unsync()
}

/// Withholds the last chunk until the whole stream has matched `digest`, so that corrupt data never
/// looks like a success. `length` is the number of bytes that the client was promised, if known.
/// The stream fails if `chunks` has more.
pub(crate) fn verified(chunks: Chunks, digest: Digest, length: Option<u64>) -> Chunks {
    // Excess bytes must fail the stream here. `verify_digest` withholds a chunk only until the next
    // one arrives. An excess chunk would thus release the chunk that completes the promised length.
    // The client would then stop reading and see a success, before the digest is checked.
    let mut remaining_bytes = length.unwrap_or(u64::MAX);
    let length_checked = chunks.map(move |chunk| {
        let chunk = chunk?;
        remaining_bytes = remaining_bytes
            .checked_sub(chunk.len() as u64)
            .ok_or(AbortError::ExcessBytes)?;
        Ok(chunk)
    });
    verify_digest(length_checked.boxed(), digest, || {
        AbortError::DigestMismatch.into()
    })
}

/// Wraps a body so that an error is passed to `report`, with the number of bytes sent so far. If
/// `report` returns a future, the client sees the error only after that future has completed.
pub(crate) fn reporting_errors(
    body: ResponseBody,
    report: impl Fn(&BoxError, u64) -> Option<BoxFuture<'static, ()>> + Send + 'static,
) -> ResponseBody {
    let (chunks, length) = into_chunks(body);
    let mut sent_bytes = 0;
    let chunks = chunks.then(move |next| {
        let reporting = match &next {
            Ok(chunk) => {
                sent_bytes += chunk.len() as u64;
                None
            }
            Err(error) => report(error, sent_bytes),
        };
        OptionFuture::from(reporting).map(|_| next)
    });
    streamed(chunks, length)
}

/// The reason that the agent aborts a body. The client sees a broken connection, never a truncated
/// success.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AbortError {
    /// The stream ended this many bytes before the promised length.
    #[error("the blob ended {0} bytes early")]
    MissingBytes(u64),
    #[error("the registry's bytes do not match the digest")]
    DigestMismatch,
    #[error("the blob is longer than its registry reported")]
    ExcessBytes,
}

/// A body that yields exactly the promised length, or fails.
struct ChunkBody {
    chunks: Chunks,
    /// The bytes that are still due, if the length is known.
    remaining_bytes: Option<u64>,
}

impl Body for ChunkBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let Some(bytes) = ready!(self.chunks.poll_next_unpin(cx)?) else {
            if let Some(missing) = self.remaining_bytes {
                return Poll::Ready(Some(Err(AbortError::MissingBytes(missing).into())));
            }
            self.remaining_bytes = Some(0);
            return Poll::Ready(None);
        };
        if let Some(left) = &mut self.remaining_bytes {
            *left = left
                .checked_sub(bytes.len() as u64)
                .ok_or(AbortError::ExcessBytes)?;
        }
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining_bytes == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes
            .map(SizeHint::with_exact)
            .unwrap_or_default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::stream;

    use super::*;

    /// Reads a body up to its end or its first error. Returns the bytes so far, and that error.
    fn read(mut body: ResponseBody) -> (Vec<u8>, Option<BoxError>) {
        let mut received = Vec::new();
        while let Some(frame) = body.frame().now_or_never().unwrap() {
            match frame {
                Ok(frame) => received.extend_from_slice(&frame.into_data().unwrap()),
                Err(error) => return (received, Some(error)),
            }
        }
        assert!(body.is_end_stream());
        (received, None)
    }

    fn read_until_abort(body: ResponseBody) -> (Vec<u8>, Option<AbortError>) {
        let (received, error) = read(body);
        (received, error.map(|it| *it.downcast().unwrap()))
    }

    fn chunks(texts: &'static [&'static str]) -> Chunks {
        stream::iter(texts.iter().map(|it| Ok(Bytes::from(*it)))).boxed()
    }

    #[test]
    fn a_body_of_the_wrong_length_is_aborted() {
        for (promised_length, received, error) in [
            (None, "abcde", None),
            (Some(5), "abcde", None),
            (Some(7), "abcde", Some(AbortError::MissingBytes(2))),
            (Some(4), "abc", Some(AbortError::ExcessBytes)),
        ] {
            // `counted` must pass on the length and the error. `drop` discards the counts.
            let body = counted(
                streamed(chunks(&["ab", "c", "", "de"]), promised_length),
                drop,
            );
            assert_eq!(body.size_hint().exact(), promised_length);
            assert_eq!(read_until_abort(body), (received.into(), error));
        }
    }

    #[test]
    fn a_failed_pull_aborts_its_body() {
        let sent_bytes = Counter::default();
        let task = TaskId::blob(Digest::Sha256([0; 32]));
        let bytes = stream::iter([Ok(Bytes::from("abc")), Err(PullError::Stopping)]);
        let (received, error) = read(from_swarm(bytes, Some(5), task, sent_bytes.clone()));
        assert_eq!(error.unwrap().downcast_ref(), Some(&PullError::Stopping));
        assert_eq!((received.len(), sent_bytes.get()), (3, 3));
    }

    #[test]
    fn a_digest_mismatch_withholds_the_last_chunk() {
        // This is the digest of "abcd".
        let digest = "sha256:88d4266fd4e6338d13b845fcf289579d209c897823b9217da3e161936f031589";
        let check = |texts, length| {
            let checked = verified(chunks(texts), digest.parse().unwrap(), length);
            read_until_abort(streamed(checked, length))
        };
        assert_eq!(check(&["ab", "", "cd", ""], None), ("abcd".into(), None));
        let too_long = check(&["ab", "cx", "e", "f"], Some(4));
        assert_eq!(too_long, ("ab".into(), Some(AbortError::ExcessBytes)));
        let wrong = check(&["ab", "", "cx", ""], None);
        assert_eq!(wrong, ("ab".into(), Some(AbortError::DigestMismatch)));
    }
}
