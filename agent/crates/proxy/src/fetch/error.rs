//! The errors of the agent's own downloads.

use std::time::Duration;

use darter_common::readable::ByteSize;
use darter_common::url::{redact, redact_urls_in};
use darter_hub::revision::{RateLimited, RevisionError};
use darter_sources::artifact::ArtifactError;
use darter_sources::bucket::BucketError;
use http::{StatusCode, Uri};

/// Limit on the characters that are shown of an upstream's error text.
const SUMMARY_CHARS_MAX: usize = 200;

/// The reason that a fetch failed. In every variant, `path` names the content, usually by its URL
/// without secrets.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The response has an error status.
    #[error("{path} returned {status}{}{error_text}", if error_text.is_empty() { "" } else { ": " })]
    Status {
        path: String,
        status: StatusCode,
        /// The start of the upstream's error text.
        error_text: String,
        /// The time until the upstream's rate limit ends, if the response says so.
        time_until_reset: Option<Duration>,
    },
    /// The response ended early.
    #[error("the response for {path} ended early")]
    ResponseEndedEarly { path: String },
    /// A response that is read into memory, such as a manifest, exceeds its size limit.
    #[error("{path} is longer than the limit of {}", ByteSize(*bytes_max))]
    ResponseTooLong { path: String, bytes_max: u64 },
    /// The response is no error, but is not the requested file either. It may be a gateway's
    /// sign-in page.
    #[error("{path} returned {status}, but not the file")]
    NotTheRequestedFile { path: String, status: StatusCode },
    /// The request to `next`, the target of a redirect, has failed, or the agent does not follow
    /// that redirect.
    #[error("{path} redirects to {}, where the agent cannot read it", redact(next))]
    UnusableRedirect { path: String, next: Uri },
    /// There are more redirects in a row than the agent follows.
    #[error("{path} redirects too often")]
    TooManyRedirects { path: String },
    /// The manifest cannot be parsed.
    #[error("{path} is not a supported manifest")]
    UnsupportedManifest { path: String },
    /// The model hub's listing of a model's files cannot be used.
    #[error(transparent)]
    Revision(#[from] RevisionError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Artifact(#[from] ArtifactError),
    /// The source is a model.
    #[error("this agent has no hub: endpoints.hf is null")]
    NoHub,
    /// The image index has no image for the platform.
    #[error("{path} has no image for {platform}")]
    NoImageForPlatform { path: String, platform: String },
}

impl FetchError {
    /// Returns whether the upstream has rejected the name of the content or the credentials. Many
    /// upstreams do not say which of the two. A response that is not the requested file counts too,
    /// because it may be a sign-in page.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self.status(), Some(401 | 403 | 404 | 451))
            || matches!(self, Self::NotTheRequestedFile { .. })
    }

    /// Returns whether the upstream has answered 401 or 403.
    #[must_use]
    pub fn is_access_denied(&self) -> bool {
        matches!(self.status(), Some(401 | 403))
    }

    fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(status.as_u16()),
            Self::Bucket(error) => error.status().map(u16::from),
            _ => None,
        }
    }

    /// Returns whether the upstream is down or rate-limited, so that a later request may succeed.
    /// A response that has ended early counts as an outage.
    #[must_use]
    pub fn is_outage_or_rate_limit(&self) -> bool {
        match self {
            Self::Status { status, .. } => darter_hub::revision::is_outage_or_rate_limit(*status),
            Self::Bucket(error) => error.is_outage(),
            error => matches!(error, Self::ResponseEndedEarly { .. }),
        }
    }
}

impl RateLimited for FetchError {
    fn time_until_reset(&self) -> Option<Duration> {
        match self {
            Self::Status {
                time_until_reset, ..
            } => *time_until_reset,
            _ => None,
        }
    }
}

/// Returns the start of an error's text, without the JSON that a registry or a hub puts around it.
pub(super) fn error_summary(body: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let registry_field = |name: &str| document["errors"][0][name].as_str();
    let text = match (
        registry_field("code"),
        registry_field("message"),
        document["error"].as_str(),
    ) {
        (Some(code), Some(message), _) => format!("{code}: {message}").into(),
        (.., Some(message)) => message.into(),
        _ if body == b"{}" => "".into(),
        _ => String::from_utf8_lossy(body),
    };
    // An error page may repeat the request's URL, which can contain secrets. They are hidden first,
    // because a URL that has been cut short may no longer show where its password is.
    let redacted = redact_urls_in(&text);
    let start: String = redacted.chars().take(SUMMARY_CHARS_MAX).collect();
    start.trim().escape_debug().to_string()
}

#[cfg(test)]
mod tests {
    use super::{SUMMARY_CHARS_MAX, error_summary};

    #[test]
    fn a_password_is_hidden_wherever_the_text_is_cut() {
        for padding in 0..SUMMARY_CHARS_MAX {
            let text = format!("{} https://me:QQQQ@host/a", "-".repeat(padding));
            assert!(!error_summary(text.as_bytes()).contains('Q'), "{text}");
        }
    }

    #[test]
    fn a_registrys_error_is_shown_without_its_json() {
        let error = br#"{"errors":[{"code":"DENIED","message":"no\naccess"}]}"#;
        assert_eq!(error_summary(error), r"DENIED: no\naccess");
        assert_eq!(error_summary(br#"{"error":"too many"}"#), "too many");
        assert_eq!(error_summary(b"{}"), "");
        assert_eq!(error_summary(b"[1]\n"), "[1]");
    }
}
