//! Records metrics for the files that `darter get` requests, also in its `dfget` mode, which
//! imitates Dragonfly's client.

use std::sync::Arc;
use std::task::{Poll, ready};

use darter_common::metrics::{FileFailure, Metrics};
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::body::{self, ResponseBody};
use crate::outcome::{Failure, Outcome};

/// Records the metrics of one such request. If it is dropped before the file's last byte, it counts
/// a failure.
pub(crate) struct DownloadMetrics {
    metrics: Arc<Metrics>,
    started_at: Instant,
    /// The failure to count if the request ends now, or `None` once the file has been sent.
    failure: Option<FileFailure>,
}

impl DownloadMetrics {
    /// Counts a new request.
    pub(crate) fn begin(metrics: &Arc<Metrics>) -> Self {
        metrics.files.requested.inc();
        Self {
            metrics: Arc::clone(metrics),
            started_at: Instant::now(),
            // `Refused` covers every end before the response begins, except an error response of
            // the upstream, which is `Source`.
            failure: Some(FileFailure::Refused),
        }
    }

    /// Returns the same outcome, with a body that records its bytes and its end.
    pub(crate) fn track(mut self, outcome: Outcome) -> Outcome {
        let mut reply = match outcome {
            Ok(reply) => reply,
            Err(failure) => {
                if matches!(failure, Failure::ErrorResponse { .. }) {
                    self.failure = Some(FileFailure::Source);
                }
                return Err(failure);
            }
        };
        // From here on, an early drop means that the client has disconnected.
        self.failure = Some(FileFailure::Left);
        reply.response = reply.response.map(|body| self.track_body(body));
        Ok(reply)
    }

    fn track_body(mut self, body: ResponseBody) -> ResponseBody {
        let (mut chunks, length) = body::into_chunks(body);
        // hyper stops polling a body after its announced length, so the end is found by counting.
        let mut remaining = length;
        self.finish_if_complete(remaining);
        let chunks = stream::poll_fn(move |cx| {
            let chunk = ready!(chunks.poll_next_unpin(cx));
            match &chunk {
                Some(Ok(bytes)) => {
                    self.metrics.files.bytes.inc_by(bytes.len() as u64);
                    remaining = remaining.map(|count| count.saturating_sub(bytes.len() as u64));
                }
                Some(Err(_)) => self.failure = Some(FileFailure::Cut),
                None => remaining = Some(0),
            }
            self.finish_if_complete(remaining);
            Poll::Ready(chunk)
        });
        body::streamed(chunks, length)
    }

    /// Records a success, once, when no bytes remain.
    fn finish_if_complete(&mut self, remaining: Option<u64>) {
        if remaining == Some(0) && self.failure.take().is_some() {
            self.metrics
                .files
                .seconds
                .observe(self.started_at.elapsed().as_secs_f64());
        }
    }
}

impl Drop for DownloadMetrics {
    fn drop(&mut self) {
        if let Some(failure) = self.failure {
            self.metrics.files.record_failure(failure);
        }
    }
}
