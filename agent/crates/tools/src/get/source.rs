//! Sends requests of `darter get` directly to the upstream, and retries them while the upstream may
//! be restarting.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::proxy_status;
use darter_upstream::dial::DialError;
use darter_upstream::{FollowedResponse, Upstream, UpstreamError};
use http::header::RETRY_AFTER;
use http::{HeaderMap, Method, Uri};
use tokio::time::{Instant, sleep};

/// How long an upstream may take to restart. Once it has failed for this long, no request is
/// retried until one has a result that does not look like a restart. So the download of a directory
/// does not wait again for each file.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The client for all direct requests of one `darter get` command.
pub(super) struct DirectClient {
    pub(super) upstream: Arc<Upstream>,
    /// Since when all requests have failed in a way that looks like a restart. It is `None` if the
    /// latest result did not look like one.
    failing_since: Mutex<Option<Instant>>,
}

impl DirectClient {
    pub(super) fn new(upstream: Upstream) -> Self {
        Self {
            upstream: Arc::new(upstream),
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
            // Release the connection before sleeping.
            drop(result);
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns whether `result` looks as if the server were restarting. A response with `Retry-After`
/// does not count, because that header forbids an early retry. The server may itself be an agent,
/// if the URL names an agent's endpoint `/hf`. An error that such an agent generates does not count
/// either, because the agent has already retried.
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
