//! Metrics for the requests of `darter get` and of `dfget`, the downloader of Dragonfly v1.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::{register, register_bytes};

/// The upper bounds of the buckets for the duration of a transfer. They are those of Dragonfly
/// v1.0.6:
/// <https://github.com/dragonflyoss/Dragonfly/blob/v1.0.6/supernode/server/metrics.go>
const DURATION_BUCKET_SECONDS: [f64; 6] = [10.0, 30.0, 60.0, 120.0, 300.0, 600.0];

/// The metrics of file requests.
#[derive(Debug)]
pub struct FileMetrics {
    /// Files requested.
    pub requested: Counter,
    /// Bytes sent to clients.
    pub sent_bytes: Counter,
    /// Duration of complete transfers.
    pub duration_seconds: Histogram,
    failed: Family<FailureLabel, Counter>,
}

/// The reason the agent did not deliver a file. The client may have fallen back to the upstream.
/// The variants' names are released values of a metric's label, and must stay as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FileFailure {
    /// The request ended before its response began, for any reason but `Source`. For example, the
    /// agent refused it or could not reach the upstream, or the client disconnected.
    Refused,
    /// The upstream answered with an error.
    Source,
    /// The response's body ended early with an error.
    Cut,
    /// The client disconnected during the response.
    Left,
}

/// The label of the counter of failed requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabel {
    reason: FileFailure,
}

impl FileMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let files = Self {
            requested: register(
                registry,
                "files",
                "Files that darter get and dfget asked for",
            ),
            failed: register(
                registry,
                "files_failed",
                "Requested files that were not sent completely",
            ),
            sent_bytes: register_bytes(
                registry,
                "files_sent",
                "Bytes of requested files that were sent",
            ),
            duration_seconds: Histogram::new(DURATION_BUCKET_SECONDS),
        };
        let help = "Duration of complete file transfers";
        registry.register_with_unit(
            "file_duration",
            help,
            Unit::Seconds,
            files.duration_seconds.clone(),
        );
        // Create each series up front, so that its first increment shows as an increase.
        for reason in [
            FileFailure::Refused,
            FileFailure::Source,
            FileFailure::Cut,
            FileFailure::Left,
        ] {
            drop(files.failed.get_or_create(&FailureLabel { reason }));
        }
        files
    }

    /// Counts a failed request.
    pub fn record_failure(&self, reason: FileFailure) {
        self.failed.get_or_create(&FailureLabel { reason }).inc();
    }
}
