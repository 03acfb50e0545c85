//! A client of this node's proxy that discards response bodies and handles token challenges.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_common::headers::FILE_PROGRESS;
use darter_common::http::send;
use darter_common::lock::lock;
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
const STALL_MAX: Duration = Duration::from_secs(900);

/// The size limit for a buffered response: a file list, a manifest or a token.
const BYTES_MAX: usize = darter_common::model::LIST_BYTES_MAX;

/// The reason that a fetch failed. The request can be retried.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    /// The response has an error status.
    #[error("{path} returned {status}: {said}")]
    Status {
        path: String,
        status: StatusCode,
        said: String,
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
    async fn whole(mut self, url: &Uri) -> Result<Bytes, FetchError> {
        let whole = timeout(
            STALL_MAX,
            Limited::new(self.0.body_mut(), BYTES_MAX).collect(),
        )
        .await;
        Ok(whole
            .map_err(|_| broken(url))?
            .map_err(|_| broken(url))?
            .to_bytes())
    }

    /// Turns any status but 200 into an error.
    async fn success(self, url: &Uri) -> Result<Self, FetchError> {
        let status = self.0.status();
        if status == StatusCode::OK {
            return Ok(self);
        }
        let said = self.whole(url).await.unwrap_or_default();
        let said = String::from_utf8_lossy(&said[..said.len().min(200)])
            .trim()
            .escape_debug()
            .to_string();
        Err(FetchError::Status {
            path: url.path().to_owned(),
            status,
            said,
        })
    }
}

fn broken(url: &Uri) -> FetchError {
    FetchError::Broken {
        path: url.path().to_owned(),
    }
}

impl PreheatClient {
    pub(super) fn new(connect: ProxyConnector, headers: HeaderMap) -> Self {
        Self {
            connect,
            headers,
            token: Mutex::default(),
        }
    }

    /// Fetches a small document of the accepted media types.
    pub(super) async fn read(&self, url: &Uri, accept: String) -> Result<Bytes, FetchError> {
        self.get(url, Some(accept)).await?.whole(url).await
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
        let shown = response.headers().get(FILE_PROGRESS);
        let shown = shown.and_then(|shown| shown.to_str().ok()?.rsplit('/').next()?.parse().ok());
        let (mut body, mut come) = (response.body_mut().into_data_stream(), 0);
        while let Some(bytes) = timeout(STALL_MAX, body.next())
            .await
            .map_err(|_| broken(url))?
        {
            let bytes = bytes.map_err(|_| broken(url))?.len() as u64;
            come += bytes;
            progress.done.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok((come, shown))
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
        let answer = self.ask(url, headers.clone()).await?;
        let challenge = answer
            .0
            .headers()
            .get(WWW_AUTHENTICATE)
            .and_then(|value| value.to_str().ok());
        let Some(challenge) = challenge.filter(|_| answer.0.status() == StatusCode::UNAUTHORIZED)
        else {
            return answer.success(url).await;
        };
        let token = self.token(url, challenge).await?;
        headers.insert(AUTHORIZATION, token.clone());
        *lock(&self.token) = Some(token);
        self.ask(url, headers).await?.success(url).await
    }

    /// Requests a token from the registry's token server with the given credentials (distribution
    /// specification, token authentication).
    async fn token(&self, url: &Uri, challenge: &str) -> Result<HeaderValue, FetchError> {
        let none = |why| FetchError::Token {
            path: url.path().to_owned(),
            why,
        };
        let realm = token::server(challenge)
            .ok_or_else(|| none("the registry does not use token authentication"))?;
        // A registry must not be able to downgrade a password to plain HTTP.
        let secure = realm.scheme_str() == Some("https") || url.scheme_str() == Some("http");
        let given = self.headers.get(AUTHORIZATION).filter(|_| secure);
        let headers = given
            .map(|given| (AUTHORIZATION, given.clone()))
            .into_iter()
            .collect();
        let answer = self
            .ask(&realm, headers)
            .await?
            .success(&realm)
            .await?
            .whole(&realm)
            .await?;
        token::bearer(&answer).ok_or_else(|| none("the token server returned no token"))
    }

    async fn ask(&self, url: &Uri, mut headers: HeaderMap) -> Result<PreheatResponse, FetchError> {
        let host = url
            .authority()
            .and_then(|host| HeaderValue::from_str(host.as_str()).ok())
            .ok_or_else(|| broken(url))?;
        headers.insert(HOST, host);
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;
        let answer = timeout(STALL_MAX, send((self.connect)(), request))
            .await
            .map_err(|_| broken(url))?;
        answer.map(PreheatResponse).map_err(|_| broken(url))
    }
}
