//! The outcome of a request, as a value: a [`Reply`] or a [`Failure`]. The module `respond` turns
//! either into an HTTP response.

use std::sync::Arc;

use bytes::Bytes;
use darter_common::http::BoxError;
use darter_metrics::MissReason;
use darter_swarm::retry::ErrorClass;
use darter_tracker::TaskId;
use darter_upstream::{UpstreamError, token};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use crate::body::{self, ResponseBody, StalledRequest};

pub(crate) type Outcome = Result<Reply, Failure>;

/// A successful outcome.
pub(crate) struct Reply {
    /// The status, the headers and the body. URLs in the headers still point at the upstream, until
    /// `respond` rewrites them.
    pub(crate) response: Response<ResponseBody>,
    /// Where the body comes from.
    pub(crate) served_from: ServedFrom,
    /// A `Location` that the agent itself has chosen. The client can use it as it is, so it is not
    /// rewritten. An upstream's `Location` is among the headers of `response` instead.
    pub(crate) agent_location: Option<String>,
}

/// Where the body of a reply comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServedFrom {
    /// The swarm serves the body, as this task. The task is `None` for a file of unknown length,
    /// because each of its segments is a task of its own.
    Swarm(Option<TaskId>),
    /// The content bypasses the swarm for this reason. The string has details, and may be empty.
    Missed(MissReason, String),
    /// The reply counts neither as served by the swarm nor as a miss. Its body is one that the
    /// swarm could not serve, such as a token, a page or the response to a HEAD. Manifests are not
    /// counted either, even if they come from the swarm.
    NotSwarmContent,
}

impl Reply {
    pub(crate) fn new(response: Response<ResponseBody>, served_from: ServedFrom) -> Self {
        Self {
            response,
            served_from,
            agent_location: None,
        }
    }

    /// Creates a reply whose content has bypassed the swarm for `reason`.
    pub(crate) fn bypassed(response: Response<ResponseBody>, reason: MissReason) -> Self {
        Self::new(response, ServedFrom::Missed(reason, String::new()))
    }

    /// Creates a reply from a body in memory, which is not content that the swarm could serve.
    pub(crate) fn in_memory(
        status: StatusCode,
        headers: HeaderMap,
        body: impl Into<Bytes>,
    ) -> Self {
        let mut response = Response::new(body::full(body));
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Self::new(response, ServedFrom::NotSwarmContent)
    }

    pub(crate) fn json(status: StatusCode, body: impl Into<Bytes>) -> Self {
        let content_type = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Self::in_memory(status, HeaderMap::from_iter([content_type]), body)
    }

    /// Creates the reply to a HEAD for content of `length` bytes.
    pub(crate) fn head(mut headers: HeaderMap, length: u64) -> Self {
        headers.insert(CONTENT_LENGTH, length.into());
        Self::in_memory(StatusCode::OK, headers, "")
    }

    /// Creates a temporary redirect. The client gets `location` exactly as it is given here.
    pub(crate) fn redirect(location: String) -> Self {
        Self {
            agent_location: Some(location),
            ..Self::in_memory(StatusCode::TEMPORARY_REDIRECT, HeaderMap::new(), "")
        }
    }
}

/// The reason that a client does not get what it asked for.
pub(crate) enum Failure {
    /// The upstream has answered, but not with the content. This variant also holds the response of
    /// a gateway in front of the upstream, and a challenge that the agent sends in an outage.
    ErrorResponse {
        /// The kind of failure. It follows from `status`, except that the response of a gateway
        /// whose upstream is gone has the class `Down` with any status.
        error_class: ErrorClass,
        /// The status at the end of any redirects.
        status: StatusCode,
        /// The response for the client. If the agent has followed redirects and their target has
        /// refused the agent, that target may still accept the client. This field then holds the
        /// first redirect instead of the refusal, so that the client can follow the redirects
        /// itself.
        response: Box<Response<ResponseBody>>,
    },
    /// The upstream has sent no response that the client could be given.
    NoUsableResponse(Arc<UpstreamError>),
    /// The agent refuses the request.
    RefusedByAgent(Refusal),
}

impl Failure {
    /// Wraps an upstream's refusal. If `response` is a redirect whose target has refused, the
    /// target's `StatusCode` is among the response's extensions.
    pub(crate) fn refused_by_upstream(response: Response<Bytes>) -> Self {
        Self::ErrorResponse {
            error_class: ErrorClass::Refused,
            status: *response.extensions().get().unwrap_or(&response.status()),
            response: Box::new(response.map(body::full)),
        }
    }

    /// Returns the class of the upstream's error, or `None` if the agent itself has refused.
    pub(crate) fn error_class(&self) -> Option<ErrorClass> {
        match self {
            Self::ErrorResponse { error_class, .. } => Some(*error_class),
            Self::NoUsableResponse(error) => Some(error.error_class()),
            Self::RefusedByAgent(_) => None,
        }
    }

    /// Returns whether the failure stems from the upstream, so that the same request might succeed
    /// at another upstream. The upstream's refusals count too.
    pub(crate) fn stems_from_upstream(&self) -> bool {
        self.error_class().is_some()
            || matches!(self, Self::RefusedByAgent(Refusal::DigestMismatch(_)))
    }

    /// Returns whether the failure suggests that the upstream is down, overloaded or limiting the
    /// rate of requests.
    pub(crate) fn may_be_outage(&self) -> bool {
        match self {
            Self::NoUsableResponse(error) => error.is_outage_or_rate_limit(),
            _ => self
                .error_class()
                .is_some_and(ErrorClass::is_outage_or_rate_limit),
        }
    }

    /// Returns whether the upstream, or its token service, has responded with a 429.
    pub(crate) fn is_rate_limit(&self) -> bool {
        self.status() == Some(StatusCode::TOO_MANY_REQUESTS)
    }

    /// Returns the upstream's status, or the status that represents the failure to reach it.
    pub(crate) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::ErrorResponse { status, .. } => Some(*status),
            Self::NoUsableResponse(error) => Some(error.status()),
            Self::RefusedByAgent(_) => None,
        }
    }

    /// Returns the status with which the upstream has refused the client.
    #[must_use]
    pub(crate) fn upstream_refusal_status(&self) -> Option<StatusCode> {
        match self {
            Self::ErrorResponse {
                error_class: ErrorClass::Refused,
                status,
                ..
            } => Some(*status),
            _ => None,
        }
    }

    /// Returns whether the failure is a 401 whose challenge names a token service.
    #[must_use]
    pub(crate) fn asks_for_token(&self) -> bool {
        self.challenge()
            .is_some_and(|response| token::url_without_scope(response.headers()).is_some())
    }

    /// Returns the 401 response, which the client can answer by repeating its request with
    /// credentials.
    #[must_use]
    pub(crate) fn challenge(&self) -> Option<&Response<ResponseBody>> {
        match self {
            Self::ErrorResponse { response, .. }
                if response.status() == StatusCode::UNAUTHORIZED =>
            {
                Some(response)
            }
            _ => None,
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::RefusedByAgent(refusal)
    }
}

impl From<Arc<UpstreamError>> for Failure {
    fn from(error: Arc<UpstreamError>) -> Self {
        // If a client stalls in its request body, the request to the upstream fails too, but the
        // upstream is not at fault.
        if StalledRequest::is_cause_of(&*error) {
            Self::RefusedByAgent(Refusal::ClientStalled(StalledRequest))
        } else {
            Self::NoUsableResponse(error)
        }
    }
}

impl From<UpstreamError> for Failure {
    fn from(error: UpstreamError) -> Self {
        Arc::new(error).into()
    }
}

/// The agent's own reason to refuse a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// The client sent an invalid request.
    #[error("{0}")]
    Malformed(&'static str),
    /// A mirror request names no registry. The operator or the client must specify one.
    #[error(
        "this request names no registry (no ns=): set registry_mirror.remote in the agent's \
         configuration to the intended registry, or give it a dedicated port under \
         registry_mirror.listeners"
    )]
    NoRegistryNamed,
    /// The `Host` header is none of this node's known names, so the request may come from DNS
    /// rebinding. The operator must list further names in `node.host_names`.
    #[error(
        "this host is not known by that name: add it to node.host_names in the agent's \
         configuration, or use an IP address"
    )]
    UnknownHostName,
    /// A browser has sent the request on behalf of a web page, as its `Sec-Fetch-Site` header
    /// shows.
    #[error("this agent refuses requests that come from web pages")]
    RequestFromWebPage,
    /// The request would write to a host that the agent knows only from a link in a page of a
    /// package index.
    #[error("packages can only be read")]
    WriteToPackageServer,
    /// The port serves only what the section `endpoints` configures (`/hf`, `/pypi` and S3 stores),
    /// and the request is for something else.
    #[error(
        "this port serves only models under /hf and packages under /pypi, and the stores in \
         endpoints.s3 and endpoints.s3_hosts"
    )]
    NotAnEndpoint,
    /// The agent cannot use its configuration, so it does not know which upstream the request is
    /// meant for.
    #[error(
        "the agent cannot use its configuration, and is only a plain proxy for this host: see \
         darter status"
    )]
    PassThroughMode,
    /// The request is for an endpoint, but this port does not serve endpoints to this client.
    /// Endpoints are served on their own port (`endpoints.listen`). The proxy's port serves them
    /// only if it listens on loopback.
    #[error(
        "models and packages are served only to this host, and only if proxy.listen is on \
         loopback: set endpoints.listen to serve them to other clients, such as pods"
    )]
    EndpointsNotOnThisPort,
    /// The request has more than `range::RANGES_MAX` ranges, or several ranges of a blob in a
    /// `shared` repository. The client can request the ranges one at a time.
    #[error(
        "the request has too many ranges, or several ranges of a blob that the cluster cannot \
         serve in one response: request one range at a time"
    )]
    UnservableRanges,
    /// The request has more than `framing::heads::HEADERS_MAX` header fields.
    #[error("the request has too many header fields")]
    TooManyHeaders,
    /// The client has sent no more of its request body for `body::BODY_IDLE_TIMEOUT`, so the
    /// upstream has received only a part of that body.
    #[error(transparent)]
    ClientStalled(StalledRequest),
    /// The client may not reach this host through the proxy.
    #[error("this proxy does not connect to {host}")]
    Forbidden {
        /// The requested host.
        host: String,
    },
    /// The request would pass the company's proxy with the agent's login.
    #[error(
        "only root and the agent's user or group may use the agent's login at the company's proxy"
    )]
    ProxyLogin,
    /// A signed S3 request would go to AWS in the clear. The client has used an `http` URL, and the
    /// agent adds TLS only for the hosts that the operator has listed.
    #[error("add {host} to endpoints.s3_hosts in the agent's configuration")]
    UnlistedS3Host {
        /// The requested host.
        host: String,
    },
    /// The request names another host than the one for which its connection was opened.
    #[error("this connection is for {host} only")]
    Misdirected {
        /// The connection's host.
        host: String,
    },
    /// The blob's digest is malformed.
    #[error("the digest is malformed")]
    MalformedDigest,
    /// The `Range` header is malformed.
    #[error("invalid range")]
    RangeSyntax,
    /// The range begins past the end of the blob.
    #[error("invalid range: failed to overlap")]
    RangePastEnd {
        /// The blob's length in bytes.
        length: u64,
    },
    /// The bytes from the registry or a peer do not match the digest.
    #[error("the blob does not match its digest")]
    DigestMismatch(#[source] BoxError),
    /// The client resumes a download, but the bytes that it has received earlier may be wrong. It
    /// must start again from the first byte.
    #[error("the bytes received earlier may be damaged: delete them, and download the file anew")]
    UnsafeResume,
    /// The client deletes a manifest whose digest it may have got from a stale response for a tag
    /// within the last minute. The tag may point to another manifest by now.
    #[error(
        "the cluster has just resolved a tag to this manifest while the registry was failing, so \
         the tag may point elsewhere by now: resolve the tag again, and retry the deletion in a \
         minute"
    )]
    DeleteAfterStaleTag,
    /// The sealed credentials in the URL have expired, or this agent has not issued them for this
    /// URL.
    #[error("this URL has expired: request the blob again")]
    ExpiredUrl,
    /// The URL lies below the path of the agent's own token service (its realm), but it is not one
    /// that an agent has put into a challenge.
    #[error("no registry has named this token service: request the image again")]
    UnknownRealm,
    /// The agent has issued a challenge in place of a registry that did not respond. The client now
    /// asks for a token, but the agent cannot issue a substitute token. That happens if the client
    /// asks for more than the right to pull, if it names no image, or if the agent cannot sign in
    /// with its credentials.
    #[error(
        "the registry has not answered, and the agent can issue a token in its place only to pull \
         a named image, with credentials that it can sign in with"
    )]
    NoSubstituteToken,
}
