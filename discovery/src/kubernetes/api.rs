//! Requests to the Kubernetes API server, and their failures.

use std::path::Path;
use std::time::Duration;

use darter_common::readable::error_chain;
use http_body_util::{BodyExt as _, Limited};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::Status;
use kube::{Client, Config};
use serde::de::DeserializeOwned;

/// A longer `Retry-After` from the server is reduced to this.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Maximum size of an error response's body that is parsed as a Kubernetes `Status`.
pub(super) const STATUS_BYTES_MAX: usize = 64 << 10;

/// Maximum size of one Kubernetes object as JSON. By default, etcd stores no object over 1.5 MiB.
pub(super) const OBJECT_BYTES_MAX: usize = 2 << 20;

/// The connect timeout, which counts towards `RESPONSE_TIMEOUT`.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a single request, for one page of a list, or for the start of a watch. A slower
/// server is overloaded, and retrying later puts less load on it.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A failed request to the API server. The list-and-watch loop in the module `follow` retries after
/// every failure, even after one that only the operator can fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestError {
    /// The server's address is not configured, the credentials cannot be read, or the request
    /// cannot be built.
    #[error("the Kubernetes API cannot be used from here: {0}")]
    Configuration(String),
    /// The server rejects the agent's credentials (401), or the agent's service account lacks
    /// permission (403). The operator must fix this.
    #[error("the API server denied access to the agent's account ({code}): {message}")]
    Forbidden { code: u16, message: String },
    /// The resource version has expired. This is normal, since the API server keeps its history for
    /// only a few minutes.
    #[error("the resource version of the watch has expired")]
    ResourceVersionExpired,
    /// The server returned an error other than `Forbidden` and `ResourceVersionExpired`, such as
    /// 404, 429 or 500.
    #[error("the API server refused the request ({code}): {message}")]
    OtherErrorStatus {
        code: u16,
        message: String,
        /// The delay that the `Retry-After` header asks for.
        retry_after: Option<Duration>,
    },
    /// The server or the network is down.
    #[error("the API server cannot be reached: {0}")]
    Unreachable(String),
    /// The response was interrupted or exceeded its size limit.
    #[error("the response was interrupted or too large: {0}")]
    InterruptedOrTooLarge(String),
    /// The response could not be parsed.
    #[error("malformed response: {0}")]
    Malformed(String),
    /// The server or the network is too slow.
    #[error("no answer within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
}

impl RequestError {
    /// Whether the failure needs action from the operator.
    pub(super) fn needs_operator(&self) -> bool {
        matches!(self, Self::Configuration(_) | Self::Forbidden { .. })
    }

    /// The backoff that the server asked for, or zero if it asked for none.
    pub(super) fn retry_after(&self) -> Duration {
        let Self::OtherErrorStatus {
            retry_after: Some(retry_after),
            ..
        } = self
        else {
            return Duration::ZERO;
        };
        (*retry_after).min(RETRY_AFTER_MAX)
    }
}

/// Creates a client. Without `kubeconfig`, it looks for a kubeconfig file where `kubectl` does. If
/// it finds none, it uses the pod's service account. The client's default namespace is that of the
/// kubeconfig's context, or of the service account.
pub(super) async fn connect(kubeconfig: Option<&Path>) -> Result<Client, RequestError> {
    let configuration_error =
        |error: &dyn std::error::Error| RequestError::Configuration(error_chain(error));
    let mut config = match kubeconfig {
        Some(path) => {
            let parsed =
                Kubeconfig::read_from(path).map_err(|error| configuration_error(&error))?;
            let options = KubeConfigOptions::default();
            Config::from_custom_kubeconfig(parsed, &options)
                .await
                .map_err(|error| configuration_error(&error))?
        }
        None => Config::infer()
            .await
            .map_err(|error| configuration_error(&error))?,
    };
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // The callers decide about retries, so the client must not retry by itself.
    config.default_retry = false;
    // Connect directly. An HTTP proxy in the agent's environment is meant for registries.
    config.proxy_url = None;
    Client::try_from(config).map_err(|error| configuration_error(&error))
}

/// Sends a request and returns the body of a successful response. The caller must apply
/// `RESPONSE_TIMEOUT`.
pub(super) async fn send(
    client: &Client,
    request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<Body, RequestError> {
    let request = request.map_err(|error| RequestError::Configuration(error_chain(&error)))?;
    let sent = client.send(request.map(Body::from)).await;
    let response = sent.map_err(|error| RequestError::Unreachable(error_chain(&error)))?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let code = response.status().as_u16();
    let retry_after = response.headers().get(http::header::RETRY_AFTER);
    let retry_after = retry_after
        .and_then(|value| value.to_str().ok()?.trim().parse().ok())
        .map(Duration::from_secs);
    let body = Limited::new(response.into_body(), STATUS_BYTES_MAX)
        .collect()
        .await;
    let body = body
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    // The response may come from something other than an API server, and have no `Status` in its
    // body. The HTTP status code alone then classifies the error.
    let status = serde_json::from_slice::<Status>(&body).unwrap_or_default();
    Err(classify_error(code, &status, retry_after))
}

/// Reads a body of at most `bytes_max` and parses it as JSON.
pub(super) async fn read_json_body<T: DeserializeOwned>(
    body: Body,
    bytes_max: usize,
) -> Result<T, RequestError> {
    let body = Limited::new(body, bytes_max).collect().await;
    let body = body
        .map_err(|error| RequestError::InterruptedOrTooLarge(error_chain(&*error)))?
        .to_bytes();
    serde_json::from_slice(&body).map_err(|error| RequestError::Malformed(error.to_string()))
}

/// Classifies an error. `code` comes from the HTTP response or from a watch's error event.
pub(super) fn classify_error(
    code: u16,
    status: &Status,
    retry_after: Option<Duration>,
) -> RequestError {
    let message = if status.message.is_empty() {
        status.reason.clone()
    } else {
        status.message.clone()
    };
    match code {
        410 => RequestError::ResourceVersionExpired,
        _ if matches!(status.reason.as_str(), "Expired" | "Gone") => {
            RequestError::ResourceVersionExpired
        }
        401 | 403 => RequestError::Forbidden { code, message },
        _ => RequestError::OtherErrorStatus {
            code,
            message,
            retry_after,
        },
    }
}
