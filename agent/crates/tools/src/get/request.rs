//! Requests a file for `darter get` ("this command"), through the agent or from its upstream.
//!
//! The command falls back from the agent to the upstream, unless it has the flag `--notbs`, which
//! is Dragonfly v1's abbreviation of "not back to source".

use std::time::Duration;

use bytes::Bytes;
use darter_common::headers::FILE_REQUEST_HEADER;
use darter_common::proxy_status;
use darter_common::readable::{error_chain, sanitized};
use darter_upstream::dial::DialError;
use darter_upstream::{UpstreamError, time_until_rate_limit_reset};
use http::header::{HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Collected, Empty, Limited};
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::timeout;

use super::options::GetOptions;
use super::output::OutputError;
use super::source::DirectClient;
use crate::client::send_to_proxy;
use darter_hub::user as hub;

/// The timeout for the agent's response headers. The agent first contacts the upstream, which may
/// be far away.
const AGENT_HEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the agent may send nothing before this command falls back to the upstream. A working
/// agent resumes sooner: if its peers do not deliver, it turns to the upstream in under a second.
const AGENT_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a server may send nothing if this command has no other to fall back to. That server is
/// the upstream, or the agent with `--notbs`.
const NO_FALLBACK_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// An upper bound for the body of an agent's own refusal, which is one short line that may
/// include a host name.
const REFUSAL_BYTES_MAX: usize = 1024;

/// Where a request is sent.
#[derive(Clone, Copy)]
pub(super) enum FetchRoute<'a> {
    /// The agent, with its address.
    Agent(&'a str),
    /// The upstream itself.
    Upstream(&'a DirectClient),
}

/// The reason that a response did not complete the file.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    /// No response came, or it broke off, stalled, or came from the agent more slowly than
    /// `--minrate` allows. The text is the whole message for the user.
    #[error("{0}")]
    Broken(String),
    /// The response has an error status.
    #[error("{who} answered {status}{}", explanation.as_ref().map(|text| format!(": {text}")).unwrap_or_default())]
    Status {
        /// The server's name for messages.
        who: String,
        status: StatusCode,
        /// Whether the upstream was asked directly, or the agent has relayed a refusal that a
        /// direct request would only repeat. *Source* is Dragonfly v1's word for the upstream.
        ///
        /// Renaming this field would change a log that users may search: `dfget --verbose` logs
        /// this error with `Debug`. `dfget` is this command's mode for Dragonfly v1's scripts.
        by_source: bool,
        /// What a model hub or the agent says about the error.
        explanation: Option<String>,
        /// The time until a rate limit ends.
        reset: Option<Duration>,
    },
    /// An interrupted download cannot be resumed, because the upstream has another version of the
    /// file.
    #[error("the file has changed at its source")]
    Changed,
    /// A disk error rather than a network error.
    #[error(transparent)]
    Output(#[from] OutputError),
}

impl AttemptError {
    pub(super) fn stalled(who: &str, silence: Duration) -> Self {
        Self::Broken(format!("{who} sent nothing for {} s", silence.as_secs()))
    }
}

impl FetchRoute<'_> {
    /// Returns how messages name the server on this route.
    pub(super) fn server_name(self, url: &Uri) -> String {
        match self {
            Self::Agent(_) => "the agent".to_owned(),
            Self::Upstream(_) => upstream_name(url),
        }
    }

    /// Converts a response with an unexpected status into an error.
    pub(super) async fn status_error(
        self,
        url: &Uri,
        mut response: Response<Incoming>,
    ) -> AttemptError {
        let status = response.status();
        let reset = time_until_rate_limit_reset(&response);
        let is_agents_own_error =
            matches!(self, Self::Agent(_)) && proxy_status::is_agent_error(response.headers());
        if is_agents_own_error {
            return AttemptError::Status {
                who: self.server_name(url),
                status,
                by_source: false,
                explanation: agents_message(&mut response).await,
                reset,
            };
        }
        let explanation = hub::error_explanation(response.headers());
        let by_source = matches!(self, Self::Upstream(_)) || is_relayed_refusal(&response);
        AttemptError::Status {
            who: if by_source {
                upstream_name(url)
            } else {
                format!("{} (through the agent)", upstream_name(url))
            },
            status,
            by_source,
            explanation,
            reset,
        }
    }

    /// Returns the timeout for a stalled response.
    ///
    /// With `--notbs` there is no fallback, and so nothing to gain from giving up on the agent
    /// early.
    pub(super) fn stall_timeout(self, options: &GetOptions) -> Duration {
        match self {
            Self::Agent(_) if !options.notbs => AGENT_STALL_TIMEOUT,
            _ => NO_FALLBACK_STALL_TIMEOUT,
        }
    }

    /// Requests the file.
    pub(super) async fn request(
        self,
        url: &Uri,
        mut headers: HeaderMap,
        options: &GetOptions,
        object_bytes: Option<u64>,
    ) -> Result<Response<Incoming>, AttemptError> {
        let agent_address = match self {
            Self::Agent(address) => address,
            Self::Upstream(upstream) => {
                return match upstream
                    .request_with_retries(&Method::GET, url, headers)
                    .await
                {
                    Ok(after_redirects) => Ok(after_redirects.response),
                    Err(error) => Err(AttemptError::Broken(describe_upstream_error(&error))),
                };
            }
        };
        if let Some(value) = file_request_value(options, object_bytes) {
            headers.insert(FILE_REQUEST_HEADER, value);
        }
        let mut request = Request::new(Empty::new());
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;
        let headers_timeout = AGENT_HEADERS_TIMEOUT.max(self.stall_timeout(options));
        match timeout(headers_timeout, send_to_proxy(agent_address, request)).await {
            Ok(response) => response.map_err(|error| {
                AttemptError::Broken(format!("no response from the agent: {error:#}"))
            }),
            Err(_) => Err(AttemptError::stalled(
                &self.server_name(url),
                headers_timeout,
            )),
        }
    }
}

fn upstream_name(url: &Uri) -> String {
    url.host().unwrap_or("the source").to_owned()
}

/// Returns whether the agent relayed a refusal from the upstream. The upstream is then not tried
/// directly: it may lock the account after repeated wrong passwords, or prolong its rate limit
/// after further requests.
///
/// Only a 401, a 403, a 429 or a model hub's 404 can be such a refusal. Any other error may come
/// from a different server than this command would reach, if the host's name resolves differently
/// for the agent. A direct request after it is harmless.
fn is_relayed_refusal(response: &Response<Incoming>) -> bool {
    match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS => true,
        // Only a model hub sends this header. So the agent has reached the hub itself, and a direct
        // request would get the same answer.
        StatusCode::NOT_FOUND => response.headers().contains_key("x-error-code"),
        _ => false,
    }
}

/// Returns the message in an error response that the agent has generated itself. The body is plain
/// text, or an error in the JSON format of the OCI distribution specification.
async fn agents_message(response: &mut Response<Incoming>) -> Option<String> {
    let body = read_short_body(response).await?;
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let message = document["errors"][0]["message"].as_str().unwrap_or(&text);
    let message = sanitized(message.trim());
    // The agent does not tell a client why it may not reach a server, but records the reason.
    let is_server_blocked = message.contains(" is blocked by darter")
        || message.starts_with("this proxy does not connect to ");
    Some(if is_server_blocked {
        format!("{message} (`darter why` with this URL shows the reason)")
    } else {
        message.into_owned()
    })
}

/// Reads a body of at most `REFUSAL_BYTES_MAX`.
async fn read_short_body(response: &mut Response<Incoming>) -> Option<Bytes> {
    // The body is only borrowed. `into_body` would drop the response's extensions, and that closes
    // the connection (see `darter_common::http::send`).
    let body = Limited::new(response.body_mut(), REFUSAL_BYTES_MAX).collect();
    let body = timeout(AGENT_STALL_TIMEOUT, body).await.ok()?;
    body.ok().map(Collected::to_bytes)
}

/// Returns the value of [`FILE_REQUEST_HEADER`], the header that asks the agent to serve the file
/// from the swarm. The value is a URL-encoded list of the options `--filter` (query parameters to
/// ignore), `--identifier` (a text that tells apart files with the same URL) and `--digest`, and of
/// the length of a bucket's object.
fn file_request_value(options: &GetOptions, object_bytes: Option<u64>) -> Option<HeaderValue> {
    let mut fields = form_urlencoded::Serializer::new(String::new());
    for (name, value) in [
        ("filter", &options.filter),
        ("identifier", &options.identifier),
    ] {
        if !value.is_empty() {
            fields.append_pair(name, value);
        }
    }
    if let Some(digest) = &options.digest {
        fields.append_pair("digest", &digest.to_string());
    }
    if let Some(bytes) = object_bytes {
        fields.append_pair("object", &bytes.to_string());
    }
    fields.finish().try_into().ok()
}

/// Describes an upstream failure for this command's user. The error's own messages would refer to
/// the agent's configuration, which does not apply here.
pub(super) fn describe_upstream_error(error: &UpstreamError) -> String {
    match error {
        UpstreamError::Dial(DialError::Untrusted { host, .. }) => {
            format!(
                "{host} shows a certificate of no trusted CA; name the CA's file with --cacerts"
            )
        }
        UpstreamError::Dial(DialError::ServerLacksTls { host, .. }) => {
            format!("{host} speaks HTTP, not HTTPS: use http://")
        }
        UpstreamError::Dial(DialError::AddressForbidden { host, reason }) => {
            format!("{host} is {reason}; nothing is fetched from there")
        }
        UpstreamError::Dial(DialError::Proxy {
            host,
            proxy,
            reason,
        }) => {
            format!(
                "cannot reach {host} through the proxy {proxy} from the environment: {}",
                error_chain(reason)
            )
        }
        error => error_chain(error),
    }
}
