//! Sends requests directly to the upstream, and retries them while it may be restarting.

use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::proxy_status;
use darter_upstream::dial::DialError;
use darter_upstream::{FollowedResponse, Upstream, UpstreamError};
use http::header::RETRY_AFTER;
use http::{HeaderMap, Method, Uri};
use tokio::time::{Instant, sleep};

/// How long an upstream may take to restart. After that, requests are not retried until it has
/// answered one, so that the download of a directory does not wait again for each file.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The client for all direct requests of one invocation.
pub(super) struct DirectClient {
    upstream: Upstream,
    /// Since when all requests have failed in a way that looks like a restart. It is `None` if the
    /// latest result did not look like one.
    failing_since: Mutex<Option<Instant>>,
}

impl DirectClient {
    pub(super) fn new(upstream: Upstream) -> Self {
        Self {
            upstream,
            failing_since: Mutex::default(),
        }
    }

    /// Sends a request, with retries for up to [`RESTART_TIMEOUT`].
    pub(super) async fn request_with_retries(
        &self,
        method: &Method,
        url: &Uri,
        headers: HeaderMap,
    ) -> Result<FollowedResponse, UpstreamError> {
        loop {
            let sent_at = Instant::now();
            let result = self
                .upstream
                .request_url(method, url, headers.clone())
                .await;
            if !may_be_restart(&result) {
                *lock(&self.failing_since) = None;
                return result;
            }
            if lock(&self.failing_since).get_or_insert(sent_at).elapsed() >= RESTART_TIMEOUT {
                return result;
            }
            // Release the connection before the pause.
            drop(result);
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns whether a failure looks like a restart. The server may be an agent, if the URL is on its
/// endpoint `/hf`. An agent's own error does not count, because the agent has already retried. Nor
/// does a response with `Retry-After`, which forbids an early retry.
fn may_be_restart(result: &Result<FollowedResponse, UpstreamError>) -> bool {
    match result {
        Ok(FollowedResponse { response, .. }) => {
            matches!(response.status().as_u16(), 502..=504)
                && !response.headers().contains_key(RETRY_AFTER)
                && !proxy_status::is_agent_error(response.headers())
        }
        Err(error) => matches!(
            error,
            UpstreamError::Dial(DialError::Connect { .. }) | UpstreamError::HttpTransport { .. }
        ),
    }
}
