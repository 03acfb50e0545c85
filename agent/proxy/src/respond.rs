//! The one place where what went wrong becomes an HTTP answer.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::metrics::Metrics;
use darter_common::readable::chain;
use darter_upstream::{OriginError, UpstreamError};
use http::header::{CONNECTION, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use http::{HeaderName, Response, StatusCode};

use super::body::{self, AnswerBody, BoxError, SilentError};

/// Whether the log has told of clients that name no registry, and of those that call this host by a name of their own: they ask all
/// the time.
static UNNAMED_TOLD: AtomicBool = AtomicBool::new(false);
static RENAMED_TOLD: AtomicBool = AtomicBool::new(false);

/// Why a client does not get what it asked for. Nothing was changed by any of these.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// The request is not one that a proxy, or a registry, understands. The client's mistake.
    #[error("{0}")]
    Malformed(&'static str),
    /// The request is one to a mirror and may be for any registry. The operator has to say which, or the client.
    #[error(
        "this request names no registry (no ns=): set registry_mirror.remote in the agent's configuration to the one that is \
         meant, or add a port of its own under registry_mirror.listeners"
    )]
    Unnamed,
    /// The Host is a name that a web page may have given this machine. If it is the operator's, he has to say so.
    #[error(
        "this host is not known by that name: add it to node.host_names in the agent's configuration, or ask for an address"
    )]
    Renamed,
    /// The port is for models and packages.
    #[error("this port serves models below /hf, packages below /pypi, and nothing else")]
    EndpointsAlone,
    /// They are for clients of this host, and for those of the port that the operator has opened.
    #[error(
        "models and packages are for this host's own programs: set endpoints.listen to serve them to others, pods for example"
    )]
    EndpointsElsewhere,
    /// More ranges at once than are answered. The client may ask for them one by one.
    #[error(
        "too many ranges at once, or the registry alone has the blob: ask for one range at a time"
    )]
    Ranges,
    /// The request has more header fields than anybody needs.
    #[error("the request has too many header fields")]
    TooManyHeaders,
    /// The client has stopped in the middle of its request. What the registry got of it is the registry's to forget.
    #[error(transparent)]
    Silent(SilentError),
    /// The client may not go there through this proxy.
    #[error("this proxy does not connect to {host}")]
    Forbidden {
        /// Where it wanted to go.
        host: String,
    },
    /// The request is for another host than its connection.
    #[error("this connection is for {host} only")]
    Misdirected {
        /// Whom the connection is for.
        host: String,
    },
    /// The path names a blob by something that is no digest.
    #[error("the digest is malformed")]
    Digest,
    /// The Range header cannot be read.
    #[error("invalid range")]
    RangeSyntax,
    /// The range begins past the end of the blob.
    #[error("invalid range: failed to overlap")]
    RangePastEnd {
        /// The blob's length in bytes.
        length: u64,
    },
    /// The host did not answer, or not usefully.
    #[error("{host} {fault}")]
    Upstream {
        /// Which host.
        host: String,
        /// Whose fault it is.
        fault: Fault,
        /// What happened.
        #[source]
        source: BoxError,
    },
    /// The registry, or a peer, gave other bytes than the digest stands for.
    #[error("the blob does not match its digest")]
    Wrong(#[source] BoxError),
    /// Nobody could be asked whether the client may have the blob.
    #[error("the registry cannot be asked")]
    Unavailable(#[source] Arc<OriginError>),
}

/// Whose fault it is that a host did not answer, which is all that a client is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The client asked for an address that the agent does not connect to. Asking again changes nothing.
    Forbidden,
    /// The host cannot be reached, or took too long. May be retried.
    Unreachable,
    /// The host has asked to be left alone, and was. May be retried after that time.
    Busy {
        /// How it said so.
        status: StatusCode,
        /// For how long.
        retry_after: Duration,
    },
    /// The host was reached and what it said is no use, an untrusted certificate for example.
    Broken,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy { .. } => "wants to be left alone for a while",
            Self::Forbidden | Self::Unreachable | Self::Broken => "did not answer",
        })
    }
}

impl Fault {
    pub(super) fn of(error: &UpstreamError) -> Self {
        if let UpstreamError::Busy {
            status,
            retry_after,
            ..
        } = *error
        {
            Self::Busy {
                status,
                retry_after,
            }
        } else if error.is_refused() {
            Self::Forbidden
        } else if error.is_down() {
            Self::Unreachable
        } else {
            Self::Broken
        }
    }
}

impl Refusal {
    fn status(&self) -> StatusCode {
        match self {
            Self::Malformed(_) | Self::Unnamed | Self::Ranges | Self::Digest => {
                StatusCode::BAD_REQUEST
            }
            Self::Silent(_) => StatusCode::REQUEST_TIMEOUT,
            Self::TooManyHeaders => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::Renamed
            | Self::EndpointsAlone
            | Self::EndpointsElsewhere
            | Self::Forbidden { .. }
            | Self::Upstream {
                fault: Fault::Forbidden,
                ..
            } => StatusCode::FORBIDDEN,
            Self::Misdirected { .. } => StatusCode::MISDIRECTED_REQUEST,
            Self::RangeSyntax | Self::RangePastEnd { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::Upstream {
                fault: Fault::Busy { status, .. },
                ..
            } => *status,
            Self::Upstream {
                fault: Fault::Unreachable,
                ..
            } => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unavailable(error) => match **error {
                OriginError::Busy { status, .. } => status,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            },
            Self::Upstream {
                fault: Fault::Broken,
                ..
            }
            | Self::Wrong(_) => StatusCode::BAD_GATEWAY,
        }
    }

    /// When the client may ask again, if the registry has said so.
    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Upstream {
                fault: Fault::Busy { retry_after, .. },
                ..
            } => Some(*retry_after),
            Self::Unavailable(error) => match **error {
                OriginError::Busy { retry_after, .. } => Some(retry_after),
                _ => None,
            },
            _ => None,
        }
    }
}

/// The answer to a request that is refused; logged and counted here, once.
pub(super) fn refuse(refusal: &Refusal, metrics: &Metrics) -> Response<AnswerBody> {
    let status = refusal.status();
    if status.is_client_error() {
        metrics.client_refusals.inc();
        let told = match refusal {
            Refusal::Unnamed => Some(&UNNAMED_TOLD),
            Refusal::Renamed => Some(&RENAMED_TOLD),
            _ => None,
        };
        if told.is_some_and(|told| !told.swap(true, Ordering::Relaxed)) {
            tracing::warn!("refused a client's request: {refusal}");
        }
        tracing::debug!(%status, refusal = %refusal, "refused a client's request");
    } else {
        tracing::warn!(%status, error = %chain(refusal), "a request failed");
    }
    let mut answer = match refusal {
        Refusal::Digest => digest_invalid(),
        Refusal::Unavailable(error) => match &**error {
            OriginError::Busy {
                answer: Some(answer),
                ..
            } => return pass_on(Response::clone(answer)),
            _ => text(status, refusal),
        },
        _ => text(status, refusal),
    };
    if let Some(wait) = refusal.retry_after() {
        // Whole seconds, none of them too early.
        answer
            .headers_mut()
            .insert(RETRY_AFTER, wait.as_secs().saturating_add(1).into());
    }
    if matches!(refusal, Refusal::Malformed(_) | Refusal::Silent(_)) {
        // Who is not understood once may mean something else by what follows, too.
        answer
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if let Refusal::RangePastEnd { length } = refusal
        && let Ok(value) = HeaderValue::try_from(format!("bytes */{length}"))
    {
        answer.headers_mut().insert(CONTENT_RANGE, value);
    }
    answer
}

/// The registry's own answer, passed on.
pub(super) fn pass_on(answer: Response<Bytes>) -> Response<AnswerBody> {
    answer.map(body::full)
}

/// The answer that turns a CONNECT into a tunnel.
pub(super) fn connected() -> Response<AnswerBody> {
    Response::new(body::full(Bytes::new()))
}

/// Plain text, as Go's `http.Error` writes it, which is what registries answer with outside the API's own errors.
fn text(status: StatusCode, message: &Refusal) -> Response<AnswerBody> {
    let mut answer = Response::new(body::full(format!("{message}\n")));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(
        HeaderName::from_static("x-content-type-options"),
        HeaderValue::from_static("nosniff"),
    );
    answer
}

/// The distribution specification's error document for a digest that is none.
fn digest_invalid() -> Response<AnswerBody> {
    let document = serde_json::json!({
        "errors": [{"code": "DIGEST_INVALID", "message": "provided digest is malformed"}]
    });
    let mut answer = Response::new(body::full(document.to_string()));
    *answer.status_mut() = StatusCode::BAD_REQUEST;
    answer
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}
