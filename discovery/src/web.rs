//! Bootstrap addresses from a web server, such as a host inventory. The response is a list with one
//! address per line, as in the module `file`, or a JSON array of addresses.
//!
//! A *bootstrap address*, or *seed* in this crate, is one that an agent contacts to join the
//! cluster.

use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, vec};

use darter_common::readable::error_chain;
use darter_common::resolve::lookup_host;
use darter_common::url::redact;
use futures_util::future::BoxFuture;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioExecutor;

use crate::backoff::Backoff;
use crate::file::{FILE_BYTES_MAX, decode as decode_text, parse_and_log};
use crate::list::{REFRESH_INTERVAL, SeedList};

/// Timeout for the whole response. After a timeout, the request is retried with a backoff.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

type WebClient = Client<HttpsConnector<HttpConnector<Resolver>>, Empty<&'static [u8]>>;

/// Polls the URL until the receiver of `list`'s updates is dropped.
pub(crate) async fn run(url: Uri, mut list: SeedList) {
    let mut backoff = Backoff::default();
    // The previous result, so that only changes are logged and applied.
    let mut previous = None;
    loop {
        let current = fetch(&url).await;
        let wait = if current.is_ok() {
            REFRESH_INTERVAL
        } else {
            let jitter = rand::random();
            // This records the failure, and returns the delay before the next attempt.
            backoff.failed(jitter)
        };
        if previous.as_ref() != Some(&current) {
            match &current {
                Ok(text) => {
                    backoff.succeeded();
                    list.replace(parse_and_log(&redact(&url), text)).await;
                }
                // Keep the previous addresses while the server is down.
                Err(error) => {
                    tracing::warn!(
                        url = %redact(&url),
                        error,
                        "cannot fetch the seed list, retrying"
                    )
                }
            }
            previous = Some(current);
        }
        // The list's host names are resolved during the wait for the next poll.
        let has_receiver = list.wait_while_resolving_names(wait).await;
        if !has_receiver {
            return;
        }
    }
}

/// Fetches the list, and returns it with one address per line. The error is a text for the log.
async fn fetch(url: &Uri) -> Result<String, String> {
    let fetch_text = async {
        let request = Request::get(url)
            .body(Empty::new())
            .map_err(|error| error.to_string())?;
        let response = build_client()?
            .request(request)
            .await
            .map_err(|error| error_chain(&error))?;
        if response.status() != StatusCode::OK {
            return Err(format!("the server returned {}", response.status()));
        }
        let body = Limited::new(response.into_body(), FILE_BYTES_MAX as usize)
            .collect()
            .await;
        let body = body.map_err(|error| {
            format!(
                "the response was interrupted or is larger than {FILE_BYTES_MAX} bytes: {error}"
            )
        })?;
        let text = decode_text(&body.to_bytes()).ok_or("the response is not text")?;
        // A response that is no JSON array is assumed to have one address per line already.
        Ok(serde_json::from_str::<Vec<String>>(&text)
            .map_or(text, |addresses| addresses.join("\n")))
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, fetch_text)
        .await
        .unwrap_or_else(|_| Err("the request timed out".to_owned()))
}

/// Each request gets a new client, since requests are rare and the system's trust store may change.
fn build_client() -> Result<WebClient, String> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let tls_builder = HttpsConnectorBuilder::new().with_provider_and_native_roots(provider);
    let tls_builder = tls_builder
        .map_err(|error| format!("the system's certificate authorities cannot be read: {error}"))?;
    let mut tcp_connector = HttpConnector::new_with_resolver(Resolver);
    // The TCP connector must accept `https` URLs too. The `HttpsConnector` around it adds TLS.
    tcp_connector.enforce_http(false);
    let tls_builder = tls_builder.https_or_http().enable_http1();
    Ok(Client::builder(TokioExecutor::new()).build(tls_builder.wrap_connector(tcp_connector)))
}

/// Lets hyper resolve host names with [`lookup_host`].
#[derive(Clone)]
struct Resolver;

impl tower_service::Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // hyper replaces the port 0 with that of the URL.
        Box::pin(async move { Ok(lookup_host(name.as_str(), 0).await?.into_iter()) })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::SocketAddr;
    use std::sync::{Arc, Mutex};

    use http::Response;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;
    use crate::index::SourceId;

    /// Starts a server that responds with the status and body that `reply` has at that time.
    async fn serve(reply: Arc<Mutex<(u16, String)>>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service_fn(|request: Request<hyper::body::Incoming>| {
                    assert_eq!(request.uri(), "/peers?region=eu&availabilityZone=a");
                    let (status, text) = reply.lock().unwrap().clone();
                    async move { Response::builder().status(status).body(text) }
                });
                let _ = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
            }
        });
        address
    }

    #[tokio::test]
    async fn the_list_arrives_once_the_server_is_up() {
        let reply = Arc::new(Mutex::new((503, "10.0.0.9:8002".to_owned())));
        let url: Uri = format!(
            "http://{}/peers?region=eu&availabilityZone=a",
            serve(reply.clone()).await
        )
        .parse()
        .unwrap();
        let (updates, mut receiver) = mpsc::channel(1);
        let poller = tokio::spawn(run(url.clone(), SeedList::new(SourceId(3), updates)));
        assert_eq!(
            fetch(&url).await,
            Err("the server returned 503 Service Unavailable".to_owned())
        );
        *reply.lock().unwrap() = (200, "[\"10.0.0.1:8002\", \"[fd00::1]:8002\"]".to_owned());
        let update = receiver.recv().await.unwrap();
        let expected = ["10.0.0.1:8002", "[fd00::1]:8002"].map(|seed| seed.parse().unwrap());
        // The list has no host names, so no DNS query is left to answer.
        assert_eq!(
            (update.source, update.seeds, update.all_queries_answered),
            (SourceId(3), BTreeSet::from(expected), true)
        );
        *reply.lock().unwrap() = (200, "# two lines\n10.0.0.2:8002\n".to_owned());
        assert_eq!(fetch(&url).await.unwrap(), "# two lines\n10.0.0.2:8002\n");
        *reply.lock().unwrap() = (200, "#".repeat(FILE_BYTES_MAX as usize + 1));
        assert!(
            fetch(&url)
                .await
                .is_err_and(|error| error.contains("larger than"))
        );
        drop(receiver);
        poller.await.unwrap();
    }
}
