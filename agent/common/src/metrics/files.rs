//! What becomes of the files that `darter get` and `dfget` ask for.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::{bytes, plain};

/// Upper ends of the buckets, in seconds: those of Dragonfly v1.
const SECONDS: [f64; 6] = [10.0, 30.0, 60.0, 120.0, 300.0, 600.0];

/// Counters of these files.
#[derive(Debug)]
pub struct Files {
    /// Files that were asked for.
    pub asked: Counter,
    /// What was sent of them.
    pub bytes: Counter,
    /// How long those took that were sent to their end.
    pub seconds: Histogram,
    failed: Family<FailureLabel, Counter>,
}

/// Why a call did not get its file from the agent. It may have gone to the source then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FileFailure {
    /// The agent refused it, or could not reach the source.
    Refused,
    /// The source answered with an error.
    Source,
    /// The bytes ended too early.
    Cut,
    /// The call left before they had ended.
    Left,
}

/// Label `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabel {
    reason: FileFailure,
}

impl Files {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let files = Self {
            asked: plain(
                registry,
                "files",
                "Files that darter get and dfget asked for",
            ),
            failed: plain(
                registry,
                "files_failed",
                "Those of them that were not sent to their end",
            ),
            bytes: bytes(registry, "files_sent", "Bytes sent of them"),
            seconds: Histogram::new(SECONDS),
        };
        let help = "How long files took that were sent to their end";
        registry.register_with_unit("file_duration", help, Unit::Seconds, files.seconds.clone());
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

    /// Counts one that failed.
    pub fn fail(&self, reason: FileFailure) {
        self.failed.get_or_create(&FailureLabel { reason }).inc();
    }
}
