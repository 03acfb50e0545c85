//! Records metrics for the files that `darter get` requests, also in its `dfget` mode, which
//! imitates Dragonfly's client.

use std::sync::Arc;
use std::task::{Poll, ready};

use darter_metrics::{FileFailure, Metrics};
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::body::{self, ResponseBody};
use crate::outcome::{Failure, Outcome};

/// Records the metrics of one request of `darter get`. Dropping this value before the file's last
/// byte counts as a failure.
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
            // A request that ends before its response begins counts as `Refused`, whatever the
            // cause. The exception is an error response of the upstream, which counts as `Source`.
            failure: Some(FileFailure::Refused),
        }
    }

    /// Returns the same outcome, with a body that counts the bytes sent, and records how the
    /// download ends.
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
        // From here on, an early drop means that the client has disconnected, which counts as
        // `Left`.
        self.failure = Some(FileFailure::Left);
        reply.response = reply.response.map(|body| self.track_body(body));
        Ok(reply)
    }

    fn track_body(mut self, body: ResponseBody) -> ResponseBody {
        let (mut chunks, length) = body::into_chunks(body);
        // hyper stops polling a body after its announced length, so the end is found by counting.
        let mut remaining_bytes = length;
        self.finish_if_complete(remaining_bytes);
        let chunks = stream::poll_fn(move |cx| {
            let chunk = ready!(chunks.poll_next_unpin(cx));
            match &chunk {
                Some(Ok(bytes)) => {
                    self.metrics.files.sent_bytes.inc_by(bytes.len() as u64);
                    remaining_bytes =
                        remaining_bytes.map(|count| count.saturating_sub(bytes.len() as u64));
                }
                // `Cut` means that an error has ended the body early.
                Some(Err(_)) => self.failure = Some(FileFailure::Cut),
                None => remaining_bytes = Some(0),
            }
            self.finish_if_complete(remaining_bytes);
            Poll::Ready(chunk)
        });
        body::streamed(chunks, length)
    }

    /// If no bytes remain, clears `failure` and records the download's duration, but only the first
    /// time. `remaining_bytes` is `None` if the body's length is unknown.
    fn finish_if_complete(&mut self, remaining_bytes: Option<u64>) {
        if remaining_bytes == Some(0) && self.failure.take().is_some() {
            self.metrics
                .files
                .duration_seconds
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
