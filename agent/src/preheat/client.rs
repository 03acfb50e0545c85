//! A client of this node's proxy that discards response bodies and handles token challenges.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_common::headers::FILE_PROGRESS;
use darter_common::http::send;
use darter_common::lock::lock;
use darter_common::url::{shown, shown_in};
use darter_tracker::TaskId;
use darter_upstream::token;
use futures_util::StreamExt as _;
use http::header::{ACCEPT, AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::{Body as _, Incoming};
use tokio::time::timeout;

use super::{PreheatProgress, ProxyConnector};

/// The timeout for a silent proxy. It exceeds the proxy's own timeouts, which abort the response.
const STALL_TIMEOUT: Duration = Duration::from_secs(900);

/// The size limit for a token or an error page.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The reason that a fetch failed. The request can be retried.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    /// The response has an error status.
    #[error("{path} returned {status}: {excerpt}")]
    Status {
        path: String,
        status: StatusCode,
        excerpt: String,
    },
    /// The response ended early.
    #[error("{path} broke off")]
    Broken { path: String },
    /// The registry's challenge is unsupported, or its token server returned no token.
    #[error("no token for {path}: {why}")]
    Token { path: String, why: &'static str },
    /// The manifest cannot be parsed.
    #[error("{path} is not a supported manifest")]
    Manifest { path: String },
    /// The hub does not list the model or file.
    #[error("the hub lists no files for {model}, or not the requested one")]
    Model { model: String },
    /// The content bypasses the swarm, so other members cannot fetch it.
    #[error(
        "{path} is too short for the swarm, or its source does not allow sharing: only this node \
         fetched it"
    )]
    Unshared { path: String },
    /// The content is cached here, but not on all target nodes.
    #[error("it is in the cache of {done} of {wanted} nodes, {missing}")]
    Nodes {
        done: usize,
        wanted: usize,
        missing: String,
    },
    /// The image is cached here, but could not be kept as requested.
    #[error(transparent)]
    Keep(#[from] darter_images::KeepError),
    /// The index has no image for the platform.
    #[error("{path} has no image for {platform}")]
    Platform { path: String, platform: String },
}

pub(super) struct PreheatClient {
    connect: ProxyConnector,
    /// Headers for every request to the named host. They may contain credentials.
    headers: HeaderMap,
    /// The most recent token.
    token: Mutex<Option<HeaderValue>>,
}

struct PreheatResponse(Response<Incoming>);

impl PreheatResponse {
    async fn bytes(mut self, url: &Uri, bytes_max: usize) -> Result<Bytes, FetchError> {
        let bytes = timeout(
            STALL_TIMEOUT,
            Limited::new(self.0.body_mut(), bytes_max).collect(),
        )
        .await;
        Ok(bytes
            .map_err(|_| broken(url))?
            .map_err(|_| broken(url))?
            .to_bytes())
    }

    /// Turns any status but 200 into an error.
    async fn error_for_status(self, url: &Uri) -> Result<Self, FetchError> {
        let status = self.0.status();
        if status == StatusCode::OK {
            return Ok(self);
        }
        let excerpt = self.bytes(url, MESSAGE_BYTES_MAX).await.unwrap_or_default();
        let excerpt = String::from_utf8_lossy(&excerpt[..excerpt.len().min(200)]);
        // An error page may repeat the URL.
        let excerpt = shown_in(excerpt.trim()).escape_debug().to_string();
        Err(FetchError::Status {
            path: shown(url),
            status,
            excerpt,
        })
    }
}

fn broken(url: &Uri) -> FetchError {
    FetchError::Broken { path: shown(url) }
}

impl PreheatClient {
    pub(super) fn new(connect: ProxyConnector, headers: HeaderMap) -> Self {
        Self {
            connect,
            headers,
            token: Mutex::default(),
        }
    }

    /// Fetches a document of the accepted media types, of up to `bytes_max`.
    pub(super) async fn read(
        &self,
        url: &Uri,
        accept: String,
        bytes_max: usize,
    ) -> Result<Bytes, FetchError> {
        self.get(url, Some(accept))
            .await?
            .bytes(url, bytes_max)
            .await
    }

    /// Downloads and discards a body, whose `length` may be known. Returns its length, and its task
    /// ID if the proxy reports one.
    pub(super) async fn drain(
        &self,
        url: &Uri,
        length: Option<u64>,
        progress: &PreheatProgress,
    ) -> Result<(u64, Option<TaskId>), FetchError> {
        let PreheatResponse(mut response) = self.get(url, None).await?;
        if length.is_none() {
            progress.wanted.fetch_add(
                response.body().size_hint().exact().unwrap_or(0),
                Ordering::Relaxed,
            );
        }
        let task = response.headers().get(FILE_PROGRESS);
        let task = task.and_then(|task| task.to_str().ok()?.rsplit('/').next()?.parse().ok());
        let (mut body, mut received) = (response.body_mut().into_data_stream(), 0);
        while let Some(bytes) = timeout(STALL_TIMEOUT, body.next())
            .await
            .map_err(|_| broken(url))?
        {
            let bytes = bytes.map_err(|_| broken(url))?.len() as u64;
            received += bytes;
            progress.done.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok((received, task))
    }

    async fn get(&self, url: &Uri, accept: Option<String>) -> Result<PreheatResponse, FetchError> {
        let mut headers = self.headers.clone();
        if let Some(accept) = accept {
            headers.insert(
                ACCEPT,
                HeaderValue::try_from(accept).map_err(|_| broken(url))?,
            );
        }
        if let Some(token) = lock(&self.token).clone() {
            headers.insert(AUTHORIZATION, token);
        }
        let reply = self.send_request(url, headers.clone()).await?;
        let challenge = reply
            .0
            .headers()
            .get(WWW_AUTHENTICATE)
            .and_then(|value| value.to_str().ok());
        let Some(challenge) = challenge.filter(|_| reply.0.status() == StatusCode::UNAUTHORIZED)
        else {
            return reply.error_for_status(url).await;
        };
        let token = self.token(url, challenge).await?;
        headers.insert(AUTHORIZATION, token.clone());
        *lock(&self.token) = Some(token);
        self.send_request(url, headers)
            .await?
            .error_for_status(url)
            .await
    }

    /// Requests a token from the registry's token server with the given credentials (distribution
    /// specification, token authentication).
    async fn token(&self, url: &Uri, challenge: &str) -> Result<HeaderValue, FetchError> {
        let token_error = |why| FetchError::Token {
            path: shown(url),
            why,
        };
        let realm = token::server(challenge)
            .ok_or_else(|| token_error("the registry does not use token authentication"))?;
        // A registry must not be able to downgrade a password to plain HTTP.
        let secure = realm.scheme_str() == Some("https") || url.scheme_str() == Some("http");
        let credentials = self.headers.get(AUTHORIZATION).filter(|_| secure);
        let headers = credentials
            .map(|credentials| (AUTHORIZATION, credentials.clone()))
            .into_iter()
            .collect();
        let reply = self
            .send_request(&realm, headers)
            .await?
            .error_for_status(&realm)
            .await?
            .bytes(&realm, MESSAGE_BYTES_MAX)
            .await?;
        token::bearer(&reply).ok_or_else(|| token_error("the token server returned no token"))
    }

    async fn send_request(
        &self,
        url: &Uri,
        mut headers: HeaderMap,
    ) -> Result<PreheatResponse, FetchError> {
        let host = url
            .authority()
            .and_then(|host| HeaderValue::from_str(host.as_str()).ok())
            .ok_or_else(|| broken(url))?;
        headers.insert(HOST, host);
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;
        let reply = timeout(STALL_TIMEOUT, send((self.connect)(), request))
            .await
            .map_err(|_| broken(url))?;
        reply.map(PreheatResponse).map_err(|_| broken(url))
    }
}
