//! The ways in which a conversation fails.

use http::{HeaderMap, StatusCode};

/// The reason that a client gave up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Letdown {
    Status {
        status: StatusCode,
        has_retry_after: bool,
        /// Whether it came with a gateway's page.
        is_page: bool,
    },
    /// No response came.
    Silence,
    /// A body ended early.
    Cut,
    /// The client's own check failed.
    Mismatch,
    /// A response lacked something, or one of darter's commands failed with this message.
    Other(String),
}

impl Letdown {
    /// Returns the failure that a response is, unless it is a success.
    pub(crate) fn of(status: StatusCode, headers: &HeaderMap) -> Option<Self> {
        (!status.is_success()).then(|| Self::Status {
            status,
            has_retry_after: headers.contains_key("retry-after"),
            is_page: headers
                .get("content-type")
                .is_some_and(|it| it == "text/html"),
        })
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }

    /// Returns whether the source is down, overloaded or limiting the rate.
    pub(crate) fn is_trouble(&self) -> bool {
        *self == Self::Silence || self.is_page() || matches!(self.status(), Some(429 | 500..))
    }

    pub(crate) fn is_page(&self) -> bool {
        matches!(self, Self::Status { is_page: true, .. })
    }

    pub(crate) fn is_pause(&self) -> bool {
        matches!(self, Self::Status { has_retry_after, .. } if *has_retry_after)
    }

    pub(crate) fn says(&self, words: &str) -> bool {
        matches!(self, Self::Other(message) if message.contains(words))
    }

    /// Returns a word for the name of a class.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Status { status, .. } if self.is_pause() => format!("{}+", status.as_u16()),
            Self::Status { status, .. } => status.as_u16().to_string(),
            Self::Other(_) => "Other".to_owned(),
            _ => format!("{self:?}"),
        }
    }
}
