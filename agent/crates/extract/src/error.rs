//! The error of this crate.

use std::io;

/// The reason that a layer was not extracted. Its folder may have some of the files.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    /// The archive is unusual or malformed.
    #[error("it has {0}")]
    Unsupported(&'static str),
    /// The archive exceeds a limit.
    #[error("it has more than {0} {1}")]
    TooLarge(u64, &'static str),
    /// The caller has stopped the work.
    #[error("it was cancelled")]
    Cancelled,
    /// The layer broke off or is damaged, or a file cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<rustix::io::Errno> for ExtractError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}
