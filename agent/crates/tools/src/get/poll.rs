//! Polls the agent for how much of a file comes from peers, to show with the progress. Failures are
//! ignored.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use darter_common::headers::PROGRESS_URL_HEADER;
use http::{HeaderMap, Method, StatusCode, Uri};
use tokio::time::{sleep, timeout};

use super::progress::{AgentPullReport, TransferMeter};
use crate::client::RegistryClient;

/// The path prefix that a progress URL must have. The agent sends that URL in the header
/// `PROGRESS_URL_HEADER`. The header is not trusted, because it could come from an upstream whose
/// response the agent has forwarded.
const PROGRESS_PATH_PREFIX: &str = "/api/v1/tasks/";

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout, which is short because the agent is usually on this machine.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Polls the agent's progress URL for one file.
pub(super) struct ProgressPoller {
    /// Serves as a plain HTTP client for the agent's admin port. No registry is involved.
    client: RegistryClient,
    path: String,
}

impl ProgressPoller {
    /// Reads the progress URL from a response of the agent. Returns `None` if the URL is missing,
    /// lacks the prefix [`PROGRESS_PATH_PREFIX`], or has an address that is neither loopback nor
    /// the agent's.
    pub(super) fn from_headers(agent_address: &str, headers: &HeaderMap) -> Option<Self> {
        let url: Uri = headers
            .get(PROGRESS_URL_HEADER)?
            .to_str()
            .ok()?
            .parse()
            .ok()?;
        let address: SocketAddr = url.authority()?.as_str().parse().ok()?;
        let is_agents_ip = agent_address
            .parse::<SocketAddr>()
            .is_ok_and(|agent_address| agent_address.ip() == address.ip());
        let is_trusted = url.path().starts_with(PROGRESS_PATH_PREFIX)
            && (address.ip().is_loopback() || is_agents_ip);
        let tls = None;
        is_trusted.then(|| Self {
            client: RegistryClient::direct(address, tls),
            path: url.path().to_owned(),
        })
    }

    /// Polls until the future is dropped. Without a poller it never polls, but does not return
    /// either.
    pub(super) async fn poll_forever(poller: Option<&Self>, meter: &TransferMeter) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            Self::poll_once(poller, meter).await;
        }
    }

    /// Polls once, and records the result in `meter`. Without a poller it does nothing.
    pub(super) async fn poll_once(poller: Option<&Self>, meter: &TransferMeter) {
        let Some(Self { client, path }) = poller else {
            return;
        };
        let response = timeout(
            POLL_TIMEOUT,
            client.request(Method::GET, path, HeaderMap::new()),
        )
        .await;
        let response = response
            .ok()
            .and_then(Result::ok)
            .filter(|response| response.status() == StatusCode::OK);
        let report: Option<AgentPullReport> =
            response.and_then(|response| serde_json::from_slice(response.body()).ok());
        if let Some(report) = report {
            meter.record_report(report);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_an_agent_on_this_machine_or_at_its_address_is_asked() {
        let is_polled = |agent_address: &str, url: &str| {
            let headers = [(PROGRESS_URL_HEADER, url.parse().unwrap())]
                .into_iter()
                .collect();
            ProgressPoller::from_headers(agent_address, &headers).is_some()
        };
        assert!(is_polled(
            "127.0.0.1:65001",
            "http://127.0.0.1:15003/api/v1/tasks/sha256:ab"
        ));
        assert!(is_polled(
            "localhost:65001",
            "http://[::1]:15003/api/v1/tasks/x"
        ));
        assert!(is_polled(
            "10.0.0.1:65001",
            "http://10.0.0.1:15003/api/v1/tasks/x"
        ));
        for url in [
            "http://10.0.0.2:15003/api/v1/tasks/x",
            "http://127.0.0.1:1/other",
            "http://h/api/v1/tasks/x",
            "?",
        ] {
            assert!(!is_polled("10.0.0.1:65001", url), "{url}");
        }
        assert!(ProgressPoller::from_headers("127.0.0.1:65001", &HeaderMap::new()).is_none());
    }
}
