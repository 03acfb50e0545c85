//! A client of this node's own proxy that throws away what it gets, and answers a registry's question for a token.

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

use super::{Connect, Progress};

/// How long the proxy may send nothing: longer than its own patience with everybody, after which it cuts the answer.
const STALL_MAX: Duration = Duration::from_secs(900);

/// Bytes of an answer that is read as a whole: a list of files, a manifest or a token.
const BYTES_MAX: usize = darter_common::model::LIST_BYTES_MAX;

/// Why something could not be fetched. It may be asked for again.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The answer is no success.
    #[error("{path} was answered with {status}: {said}")]
    Status {
        path: String,
        status: StatusCode,
        said: String,
    },
    /// The answer ended early.
    #[error("{path} broke off")]
    Broken { path: String },
    /// The registry asks for credentials in a way that is not known, or its token server gives none.
    #[error("no token for {path}: {why}")]
    Token { path: String, why: &'static str },
    /// A manifest that cannot be read.
    #[error("{path} is no manifest that is known")]
    Manifest { path: String },
    /// The hub lists no such thing.
    #[error("the hub knows no files of {model}, or not the one that is named")]
    Model { model: String },
    /// The swarm does not carry it, so other members cannot have it.
    #[error(
        "{path} is too short for the swarm, or its source does not let others share it: only this node has had it"
    )]
    Unshared { path: String },
    /// It is here, and not everywhere it was wanted.
    #[error("it is in the cache of {done} of {wanted} nodes, {missing}")]
    Nodes {
        done: usize,
        wanted: usize,
        missing: String,
    },
    /// It is here, and not kept as ordered.
    #[error(transparent)]
    Keep(#[from] darter_images::KeepError),
    /// No image of an index is for that platform.
    #[error("{path} has no image for {platform}")]
    Platform { path: String, platform: String },
}

pub(super) struct Client {
    connect: Connect,
    /// Sent with every request to the host that was named. They may hold credentials.
    headers: HeaderMap,
    /// The last token that the registry took.
    token: Mutex<Option<HeaderValue>>,
}

struct Answer(Response<Incoming>);

impl Answer {
    async fn whole(mut self, url: &Uri) -> Result<Bytes, Failure> {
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

    /// Only a success goes on.
    async fn success(self, url: &Uri) -> Result<Self, Failure> {
        let status = self.0.status();
        if status == StatusCode::OK {
            return Ok(self);
        }
        let said = self.whole(url).await.unwrap_or_default();
        let said = String::from_utf8_lossy(&said[..said.len().min(200)])
            .trim()
            .escape_debug()
            .to_string();
        Err(Failure::Status {
            path: url.path().to_owned(),
            status,
            said,
        })
    }
}

fn broken(url: &Uri) -> Failure {
    Failure::Broken {
        path: url.path().to_owned(),
    }
}

impl Client {
    pub(super) fn new(connect: Connect, headers: HeaderMap) -> Self {
        Self {
            connect,
            headers,
            token: Mutex::default(),
        }
    }

    /// Something small, with its media type.
    pub(super) async fn read(&self, url: &Uri, accept: String) -> Result<Bytes, Failure> {
        self.get(url, Some(accept)).await?.whole(url).await
    }

    /// Gets all of something, `length` bytes as far as that is known, and keeps nothing. Tells how long it was, and the name under
    /// which the swarm has it if the proxy says one.
    pub(super) async fn drain(
        &self,
        url: &Uri,
        length: Option<u64>,
        progress: &Progress,
    ) -> Result<(u64, Option<TaskId>), Failure> {
        let Answer(mut response) = self.get(url, None).await?;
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

    async fn get(&self, url: &Uri, accept: Option<String>) -> Result<Answer, Failure> {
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

    /// Asks the token server that a registry names, with the credentials that were given, as every client does
    /// (distribution specification, token authentication).
    async fn token(&self, url: &Uri, challenge: &str) -> Result<HeaderValue, Failure> {
        let none = |why| Failure::Token {
            path: url.path().to_owned(),
            why,
        };
        let realm = token::server(challenge)
            .ok_or_else(|| none("the registry asks for something else than a token"))?;
        // A password does not go out in the clear because a registry says so.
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
        token::bearer(&answer).ok_or_else(|| none("the token server gave none"))
    }

    async fn ask(&self, url: &Uri, mut headers: HeaderMap) -> Result<Answer, Failure> {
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
        answer.map(Answer).map_err(|_| broken(url))
    }
}
