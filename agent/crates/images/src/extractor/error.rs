//! The error of a job.

use std::io;

use darter_extract::ExtractError;
use darter_tracker::Digest;

/// The reason that a job has ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    /// Nothing has failed, but the job is not for this node.
    #[error("{0}")]
    Skipped(String),
    #[error("layer {0} does not match its diff ID in the image's configuration")]
    DiffIdMismatch(Digest),
    #[error("layer {0} was not unpacked: {1}")]
    Layer(Digest, ExtractError),
    #[error("a call to containerd or its disk failed: {0}")]
    Runtime(#[from] io::Error),
}

impl JobError {
    pub(super) fn skipped(reason: impl ToString) -> Self {
        Self::Skipped(reason.to_string())
    }

    pub(super) fn too_little_space() -> Self {
        Self::skipped(
            "unpacking would leave less free space than unpack.min_free, or less than a tenth of \
             the inodes free",
        )
    }
}
