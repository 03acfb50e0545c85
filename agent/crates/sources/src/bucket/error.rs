//! The reasons that a bucket gives no folder.

use std::error::Error;
use std::iter::successors;

use darter_common::readable::sanitized;
use darter_hub::revision::{FILES_MAX, RevisionError, is_outage_or_rate_limit};
use http::StatusCode;

/// No message quotes a credential or a signed URL.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BucketError {
    #[error("{what} returned {status}{explanation}")]
    Status {
        what: String,
        status: StatusCode,
        explanation: String,
    },
    #[error("{0}")]
    Unreachable(String),
    /// The login or the endpoint cannot work.
    #[error("{0}")]
    Unusable(String),
    #[error("{0} has no files. Check the name, which is case-sensitive")]
    Empty(String),
    #[error("{0} has more than {FILES_MAX} objects. Name a longer prefix")]
    TooMany(String),
    #[error("{0} has changed during the download")]
    Changed(String),
    #[error(transparent)]
    Revision(#[from] RevisionError),
}

impl BucketError {
    #[must_use]
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Status { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Returns whether the store is down or busy, so that a later request may succeed.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable(_)) || self.status().is_some_and(is_outage_or_rate_limit)
    }
}

/// The library's own messages quote URLs, responses and parts of keys, so none is passed on.
impl From<object_store::Error> for BucketError {
    fn from(error: object_store::Error) -> Self {
        if let object_store::Error::InvalidPath { source } = &error {
            let reason = source.to_string();
            let reason = sanitized(&reason);
            return Self::Unusable(format!("an object's name cannot be a file's: {reason}"));
        }
        let mut causes = successors(Some(&error as &dyn Error), |&cause| cause.source());
        let own = causes.find_map(|cause| cause.downcast_ref::<Self>());
        own.cloned().unwrap_or_else(|| {
            Self::Unusable(
                "the credentials cannot be read, or the endpoint does not answer as a bucket's \
                 store does"
                    .to_owned(),
            )
        })
    }
}
