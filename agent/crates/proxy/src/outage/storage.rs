//! Recognises an upstream that responds to probes, but has lost its storage.
//!
//! A client must not be able to provoke that finding, because an outage opens content to it. So the
//! agent repeats the request without anything that the client has chosen, apart from the URL and
//! credentials that the upstream accepts at this moment.

use std::time::Duration;

use darter_upstream::{ErrorClass, UpstreamRequest};
use http::{Method, Uri};
use tokio::time::{sleep, timeout};

use super::{Cause, SILENCE_TIMEOUT};
use crate::forward::{Forwarder, UpstreamResponse};

/// The delay before each request for the content. A stray failure must not count, so all must fail.
const CHECK_DELAYS_MS: [u64; 4] = [0, 200, 300, 500];

/// How long the request for the content must hang after the client's own has. The long time applies
/// if the client could get an old image although it would have waited for the new one.
const SHORT_HANG: Duration = Duration::from_secs(1);
const LONG_HANG: Duration = Duration::from_secs(100);

/// The requests that show whether an upstream has lost its storage.
pub(crate) struct StorageCheck {
    pub(crate) content: UpstreamRequest,
    /// If `content` has credentials: a URL that checks them and needs no storage. An upstream that
    /// fails there too may be failing only this client.
    pub(crate) sign_in_url: Option<Uri>,
}

impl StorageCheck {
    /// Returns the kind of outage behind a server error, or `None` if there is none.
    pub(crate) async fn after_server_error(self, forwarder: &Forwarder) -> Option<Cause> {
        let mut cause = Cause::Outage;
        for delay in CHECK_DELAYS_MS.map(Duration::from_millis) {
            sleep(delay).await;
            match send(forwarder, &Method::HEAD, &self.content).await?.error? {
                (ErrorClass::Down, _) => {}
                // A rate limiter may send 503 too.
                (ErrorClass::Overloaded(_), _) => cause = Cause::LocalOutage,
                _ => return None,
            }
        }
        self.can_sign_in(forwarder).await.then_some(cause)
    }

    /// Like [`Self::after_server_error`], for a request that hangs.
    pub(crate) async fn after_silence(
        self,
        forwarder: &Forwarder,
        may_be_outdated: bool,
    ) -> Option<Cause> {
        let hang = if may_be_outdated {
            LONG_HANG
        } else {
            SHORT_HANG
        };
        let follows_redirects = true;
        let head = forwarder.send_without_body(&Method::HEAD, &self.content, follows_redirects);
        // A rate limiter may let requests hang too.
        let cause = timeout(hang, head)
            .await
            .is_err()
            .then_some(Cause::LocalOutage)?;
        self.can_sign_in(forwarder).await.then_some(cause)
    }

    async fn can_sign_in(self, forwarder: &Forwarder) -> bool {
        let Some(url) = self.sign_in_url else {
            return true;
        };
        let sign_in = UpstreamRequest {
            url,
            ..self.content
        };
        let signed_in = send(forwarder, &Method::GET, &sign_in).await;
        signed_in.is_some_and(|signed_in| signed_in.response.status().is_success())
    }
}

async fn send(
    forwarder: &Forwarder,
    method: &Method,
    request: &UpstreamRequest,
) -> Option<UpstreamResponse> {
    let follows_redirects = true;
    let response = forwarder.send_without_body(method, request, follows_redirects);
    timeout(SILENCE_TIMEOUT, response).await.ok()?.ok()
}
