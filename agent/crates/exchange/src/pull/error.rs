//! The reasons for which a pull fails.

use darter_store::{Blob, StoreError};
use darter_swarm::retry::ErrorClass;
use darter_upstream::UpstreamError;

/// The reason that a pull has failed. Most variants also say what the caller should do then.
/// Verified pieces stay in the cache and a retry resumes from them, except after `Poisoned`.
///
/// After a hot restart, the retired agent reads the rest of its transfers from its successor. If
/// such a read fails, the successor sends this error as JSON. The two agents may be of different
/// releases. So the serialised names must stay as they are.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum PullError {
    /// The swarm declines the blob, for example because it is empty, has more pieces than
    /// `Geometry::PIECES_MAX`, or this node runs too many pulls. Forward the request to the
    /// upstream.
    #[error("the swarm cannot handle the blob: {reason}")]
    #[serde(rename = "Unsuited")]
    Declined {
        /// Why the blob is declined.
        reason: String,
    },
    /// The cluster has no verified copy of the range, or fetching its pieces is not worthwhile.
    /// Forward the request to the upstream.
    #[error("it is a range that the cluster does not have")]
    RangeNotShared,
    /// The upstream has replaced the content. Forward the request to the upstream.
    #[error("the swarm cannot handle the blob: {reason}")]
    #[serde(rename = "Replaced")]
    ContentReplaced {
        /// What has changed: the version, such as the `ETag`, or the length.
        reason: String,
    },
    /// The upstream refuses the requests of all clients of this pull, and no peer delivers. A later
    /// client with other credentials may succeed.
    #[error("the registry refuses the blob and no peer has it")]
    Refused,
    /// The upstream does not support range requests. Forward the request to it.
    #[error("the registry does not serve ranges")]
    #[serde(rename = "NoRange")]
    UpstreamIgnoresRanges,
    /// Neither the upstream nor a peer delivers. `swarm::retry` decides when a pull gives up for
    /// that reason. A later retry may succeed.
    #[error("no source is available: {reason}")]
    Unavailable {
        /// The most recent failure.
        reason: String,
    },
    /// The bytes do not match the digest, or the checksum in the upstream's response, and were all
    /// discarded. A retry fetches them from the registry.
    #[error("the bytes do not match the digest")]
    Poisoned,
    /// The client may have received wrong bytes from this or an earlier response. It must start
    /// again from the first byte.
    #[error("bytes that were already sent may be damaged")]
    #[serde(rename = "Damaged")]
    UnsafeResume,
    /// The cache is full. Forward the request to the upstream, or wait for other clients to finish
    /// reading.
    #[error("{reason}")]
    #[serde(rename = "Full")]
    CacheFull {
        /// The limit that was reached, and the remedy.
        reason: String,
    },
    /// The cache cannot be read or written. Forward the request to the upstream.
    #[error("the cache failed: {reason}")]
    Store {
        /// The disk error.
        reason: String,
    },
    /// The pull has ended because no client is left. If a client tries to join the pull just as it
    /// ends, the caller should start a new pull.
    #[error("the download has stopped because no client reads it any more")]
    #[serde(rename = "Resting")]
    Abandoned,
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Stopping,
}

impl PullError {
    pub(super) fn declined(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::Declined { reason }
    }

    pub(super) fn unavailable(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::Unavailable { reason }
    }

    pub(super) fn store(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::Store { reason }
    }

    /// Fails unless the stored `blob` has the `length` that the client expects.
    pub(super) fn check_length(blob: &Blob, length: u64) -> Result<(), Self> {
        if blob.geometry().length() == length {
            Ok(())
        } else {
            Err(Self::declined(
                "its length differs from the expected length",
            ))
        }
    }
}

impl From<UpstreamError> for PullError {
    fn from(error: UpstreamError) -> Self {
        let reason = error.to_string();
        match (error.error_class(), error) {
            (_, UpstreamError::FileChanged | UpstreamError::LengthMismatch) => {
                Self::ContentReplaced { reason }
            }
            // The bytes differ from the checksum in the upstream's response header.
            (_, UpstreamError::WrongChecksum) => Self::Poisoned,
            (ErrorClass::UnusableByAgent, _) => Self::Declined { reason },
            (ErrorClass::IgnoresRanges, _) => Self::UpstreamIgnoresRanges,
            _ => Self::Unavailable { reason },
        }
    }
}

impl From<StoreError> for PullError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Poisoned => Self::Poisoned,
            // Bytes that a client got straight from the upstream differ from the stored piece.
            StoreError::StreamedBytesDiffer => Self::UnsafeResume,
            StoreError::Full { .. } => Self::CacheFull {
                reason: error.to_string(),
            },
            error => Self::store(error),
        }
    }
}
