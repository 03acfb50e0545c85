//! A preheat's requests to the proxy's pipeline. After a token challenge, the agent signs in with
//! the credentials in the preheat's headers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_common::headers::{STALE_RESPONSE, list_elements};
use darter_common::image::accept_any_manifest;
use darter_common::metrics::MissReason;
use darter_common::readable::ByteSize;
use darter_common::server::Server;
use darter_common::url::{redact, redact_urls_in};
use darter_proxy::{Failure, Proxy, Reply, ResponseBody, ServedFrom};
use darter_tracker::{Digest, TaskId};
use darter_upstream::{content_range, is_redirect, resolve, strip_credentials};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::header::{ACCEPT, CONTENT_TYPE, LINK, LOCATION, RANGE, VIA};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body as _;

use super::status::NodeUnpack;

/// The size limit for an error page.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of redirects. A renamed repository needs one.
const REDIRECTS_MAX: usize = 5;

/// The number of concurrent downloads, as in docker and containerd.
const CONCURRENT_DOWNLOADS: usize = 3;

/// The statuses with which registries reject a `HEAD` that they do not support.
const HEAD_UNSUPPORTED: [StatusCode; 3] = [
    StatusCode::BAD_REQUEST,
    StatusCode::METHOD_NOT_ALLOWED,
    StatusCode::NOT_IMPLEMENTED,
];

/// The progress of a preheat.
#[derive(Debug, Default)]
pub(crate) struct PreheatProgress {
    /// The bytes to download, as far as they are known.
    pub(crate) total: AtomicU64,
    /// The bytes received.
    pub(crate) done: AtomicU64,
    /// The number of target nodes.
    pub(crate) nodes: AtomicU64,
    /// The number of nodes that have everything.
    pub(crate) nodes_done: AtomicU64,
    /// Each node's progress in unpacking.
    pub(crate) unpack: Mutex<Vec<NodeUnpack>>,
}

/// The reason that a fetch failed. The request can be retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// The response has an error status.
    #[error("{path} returned {status}{}{excerpt}", if excerpt.is_empty() { "" } else { ": " })]
    Status {
        path: String,
        status: StatusCode,
        excerpt: String,
    },
    /// The response ended early.
    #[error("{path} broke off")]
    Broken { path: String },
    /// The response is successful, but is not the listed file.
    #[error("{path} returned {status}, but not the file")]
    OtherContent { path: String, status: StatusCode },
    /// The target of a redirect has failed, or is not followed.
    #[error("{path} redirects to {}, where the agent cannot read it", redact(next))]
    Redirected { path: String, next: Uri },
    /// The redirects do not end.
    #[error("{path} redirects too often")]
    Redirects { path: String },
    /// The manifest cannot be parsed.
    #[error("{path} is not a supported manifest")]
    Manifest { path: String },
    /// The hub does not list the model or file.
    #[error("the hub lists no files for {model}, or not the requested one")]
    Model { model: String },
    /// The content bypasses the swarm, so other members cannot fetch it.
    #[error(
        "{path} is too short for the swarm, or its source reports no length or does not allow \
         sharing: only this node fetched it"
    )]
    Unshared { path: String },
    /// The content bypasses the swarm, so it is not cached.
    #[error("{path} is not cached: {reason}")]
    Missed { path: String, reason: String },
    /// The cache has evicted some of the content to make room for the rest.
    #[error("only {} of {} stay in the cache: raise cache.max_size, or free disk space", ByteSize(*cached), ByteSize(*all))]
    Evicted { cached: u64, all: u64 },
    /// The content is larger than the part of the cache that may be pinned for it.
    #[error("it has {}, and the cache can keep {} of it: raise cache.max_size, or free disk space", ByteSize(*bytes), ByteSize(*room))]
    TooLarge { bytes: u64, room: u64 },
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
    /// The image is cached, but some nodes have failed to unpack it.
    #[error("it is cached, but not unpacked on {0}")]
    Unpack(String),
    /// The index has no image for the platform.
    #[error("{path} has no image for {platform}")]
    Platform { path: String, platform: String },
}

/// Sends the requests of one preheat through the proxy.
pub(crate) struct PreheatClient {
    proxy: Arc<Proxy>,
    /// Headers for every request to the named host. They may contain credentials.
    headers: HeaderMap,
    /// Whether the proxy is told to sign in on behalf of this client (delegation). It is set once
    /// the registry has asked for a token.
    delegates: AtomicBool,
    /// Whether any response was a stale response, served while the upstream was down.
    pub(crate) got_stale_response: Arc<AtomicBool>,
    /// The most bytes to download. A download of known length that would exceed this is refused
    /// before it starts.
    pub(crate) room: u64,
    /// The tasks that are known to be cached. They are authorized, but not read.
    pub(crate) cached: BTreeSet<TaskId>,
    /// Whether this node is meant to keep the downloads in its cache.
    pub(super) keeps_copy: bool,
}

impl PreheatClient {
    pub(crate) fn new(proxy: Arc<Proxy>, headers: HeaderMap) -> Self {
        Self {
            proxy,
            headers,
            delegates: AtomicBool::new(false),
            got_stale_response: Arc::default(),
            room: u64::MAX,
            cached: BTreeSet::new(),
            keeps_copy: false,
        }
    }

    /// Fetches a document of the accepted media types, of up to `bytes_max`.
    pub(crate) async fn read(
        &self,
        url: &Uri,
        accept: String,
        bytes_max: usize,
    ) -> Result<Bytes, FetchError> {
        let (url, response) = self.open(url, accept).await?;
        read_body(&url, response, bytes_max).await
    }

    /// Fetches and discards one page of a JSON listing. Returns the URL of the next page, if it is
    /// on the same server.
    pub(crate) async fn read_page(&self, url: &Uri, bytes_max: usize) -> Option<Uri> {
        let (url, response) = self.open(url, "application/json".to_owned()).await.ok()?;
        let next = next_page(&url, response.headers());
        read_body(&url, response, bytes_max).await.ok()?;
        next.filter(|next| Server::from_url(next) == Server::from_url(&url))
    }

    /// Requests a document, and follows redirects on its server. Returns the last URL too.
    async fn open(
        &self,
        url: &Uri,
        accept: String,
    ) -> Result<(Uri, Response<ResponseBody>), FetchError> {
        let mut url = url.clone();
        let mut headers = self.headers.clone();
        headers.extend(HeaderValue::try_from(accept).map(|value| (ACCEPT, value)));
        for _ in 0..=REDIRECTS_MAX {
            let response = self.get(&url, headers.clone()).await?.response;
            match redirect_target(&url, &response)
                .filter(|next| Server::from_url(next) == Server::from_url(&url))
            {
                Some(next) => url = next,
                None => return Ok((url, response)),
            }
        }
        Err(FetchError::Redirects { path: redact(&url) })
    }

    /// Downloads blobs or files into the cache, and discards the responses. Each is given by its
    /// URL, and by its length if that is known. Returns the task and length of each, unless it is
    /// too short for the swarm or its upstream reports no length.
    pub(crate) async fn download_all(
        &self,
        contents: Vec<(Uri, Option<u64>)>,
        progress: &PreheatProgress,
    ) -> Result<Vec<(TaskId, u64)>, FetchError> {
        let known = contents.iter().filter_map(|(_, length)| *length);
        self.add_to_total(known.fold(0, u64::saturating_add), progress)?;
        let download = |(url, length)| async move { self.download(&url, length, progress).await };
        let tasks = stream::iter(contents)
            .map(download)
            .buffer_unordered(CONCURRENT_DOWNLOADS);
        Ok(tasks
            .try_collect::<Vec<_>>()
            .await?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Adds `bytes` to the total to download, and fails if that exceeds `room`.
    fn add_to_total(&self, bytes: u64, progress: &PreheatProgress) -> Result<(), FetchError> {
        let before = progress.total.fetch_add(bytes, Ordering::Relaxed);
        let bytes = before.saturating_add(bytes);
        let room = self.room;
        if bytes > room {
            return Err(FetchError::TooLarge { bytes, room });
        }
        Ok(())
    }

    /// Requests all of a file. Returns its bytes, and where they come from.
    pub(crate) async fn open_file(
        &self,
        url: &Uri,
    ) -> Result<(ResponseBody, ServedFrom), FetchError> {
        let Reply {
            response,
            served_from,
            ..
        } = self.get_file(url, self.headers.clone()).await?;
        match response.status() {
            StatusCode::OK => Ok((response.into_body(), served_from)),
            _ => Err(status_error(url, response).await),
        }
    }

    /// Downloads one blob or file into the cache, and returns its task and length.
    async fn download(
        &self,
        url: &Uri,
        length: Option<u64>,
        progress: &PreheatProgress,
    ) -> Result<Option<(TaskId, u64)>, FetchError> {
        let Reply {
            response,
            served_from,
            ..
        } = self.get(url, self.headers.clone()).await?;
        let size = match response.status() {
            StatusCode::OK => response.size_hint().exact(),
            _ => None,
        };
        let missed = |reason| FetchError::Missed {
            path: redact(url),
            reason,
        };
        let task = match served_from {
            ServedFrom::Swarm(task) => task,
            ServedFrom::Missed(MissReason::Small, _) => None,
            _ if size.or(length) == Some(0) => None,
            ServedFrom::Missed(reason, detail) => return Err(missed(reason.with_detail(&detail))),
            ServedFrom::Other => return Err(missed(MissReason::Unusual.to_string())),
        };
        if let (None, Some(size)) = (length, size) {
            self.add_to_total(size, progress)?;
        }
        if let Some((task, size)) = task.filter(|task| self.cached.contains(task)).zip(size) {
            progress.done.fetch_add(size, Ordering::Relaxed);
            return Ok(Some((task, size)));
        }
        let mut chunks = response.into_data_stream();
        while let Some(bytes) = chunks.try_next().await.map_err(|_| broken(url))? {
            progress
                .done
                .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        Ok(task.zip(size))
    }

    /// Returns the digest of a manifest, if its registry reports it in response to a `HEAD`. Unlike
    /// a `GET`, that does not count against a pull quota.
    pub(super) async fn resolve(&self, url: &Uri) -> Result<Option<Digest>, FetchError> {
        let mut headers = self.headers.clone();
        headers.extend(HeaderValue::try_from(accept_any_manifest()).map(|value| (ACCEPT, value)));
        let response = match self.send(Method::HEAD, url, headers).await {
            Err(FetchError::Status { status, .. }) if HEAD_UNSUPPORTED.contains(&status) => {
                return Ok(None);
            }
            reply => reply?.response,
        };
        let digest = response.headers().get("docker-content-digest");
        Ok(digest.and_then(|value| value.to_str().ok()?.parse().ok()))
    }

    /// Has the upstream authorize this client for a file of `length` bytes, by requesting its first
    /// byte.
    pub(super) async fn check(&self, url: &Uri, length: Option<u64>) -> Result<(), FetchError> {
        let mut headers = self.headers.clone();
        headers.insert(RANGE, HeaderValue::from_static("bytes=0-0"));
        let response = self.get_file(url, headers).await?.response;
        let status = response.status();
        let total = content_range(response.headers()).map(|(_, total)| total);
        // A gateway may answer an unauthorized client with its sign-in page and status 200. So the
        // response must have the listed length, or at least not be HTML.
        let is_file = match total.or(response.size_hint().exact()).zip(length) {
            Some((sent, listed)) => sent == listed,
            None => !is_html_page(&response),
        };
        if !status.is_success() || !is_file {
            let path = redact(url);
            return Err(FetchError::OtherContent { path, status });
        }
        Ok(())
    }

    /// Requests a file, and follows the redirects that the proxy leaves to its clients.
    async fn get_file(&self, first: &Uri, mut headers: HeaderMap) -> Result<Reply, FetchError> {
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let next = match self.get(&url, headers.clone()).await {
                Ok(Reply { response, .. }) if url != *first && is_html_page(&response) => {
                    // A redirect to an HTML page is taken for a sign-in page.
                    let path = redact(&url);
                    let status = response.status();
                    return Err(FetchError::OtherContent { path, status });
                }
                Ok(reply) => match redirect_target(&url, &reply.response) {
                    Some(next) => next,
                    None => return Ok(reply),
                },
                Err(FetchError::Redirected { next, .. }) => next,
                Err(error) => return Err(error),
            };
            if url.scheme_str() == Some("https") && next.scheme() != url.scheme() {
                // A redirect from HTTPS to plain HTTP is not followed.
                return Err(FetchError::Redirected {
                    path: redact(&url),
                    next,
                });
            }
            if Server::from_url(&next) != Server::from_url(&url) {
                strip_credentials(&mut headers);
                // The upstream has chosen this server. With `Via`, the proxy does not present the
                // node's client certificate to it.
                headers.insert(VIA, HeaderValue::from_static("1.1 darter"));
            }
            url = next;
        }
        Err(FetchError::Redirects {
            path: redact(first),
        })
    }

    async fn get(&self, url: &Uri, headers: HeaderMap) -> Result<Reply, FetchError> {
        self.send(Method::GET, url, headers).await
    }

    /// Sends a request with the headers as they are. Once an upstream has asked for a token, the
    /// proxy is told to sign in, for this request and all later ones.
    async fn send(
        &self,
        method: Method,
        url: &Uri,
        headers: HeaderMap,
    ) -> Result<Reply, FetchError> {
        if !self.delegates.load(Ordering::Relaxed) {
            let outcome = self
                .proxy
                .fetch(
                    method.clone(),
                    url.clone(),
                    headers.clone(),
                    self.keeps_copy,
                    false,
                )
                .await;
            if !outcome.as_ref().is_err_and(Failure::asks_for_token) {
                return self.reply(url, outcome).await;
            }
            self.delegates.store(true, Ordering::Relaxed);
        }
        let outcome = self
            .proxy
            .fetch(method, url.clone(), headers, self.keeps_copy, true)
            .await;
        self.reply(url, outcome).await
    }

    /// Converts a failure into an error, and notes a stale response.
    async fn reply(&self, url: &Uri, outcome: Result<Reply, Failure>) -> Result<Reply, FetchError> {
        match outcome {
            Ok(reply) => {
                let is_stale = reply.response.headers().contains_key(STALE_RESPONSE);
                self.got_stale_response
                    .fetch_or(is_stale, Ordering::Relaxed);
                Ok(reply)
            }
            Err(failure) => Err(status_error(url, self.proxy.response_to(url, failure)).await),
        }
    }
}

/// Returns the URL that the response for `url` redirects to.
fn redirect_target(url: &Uri, response: &Response<ResponseBody>) -> Option<Uri> {
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    resolve(url, location)
        .ok()
        .filter(|_| is_redirect(response.status()))
}

/// Returns whether a response is a successful one with HTML.
fn is_html_page(response: &Response<ResponseBody>) -> bool {
    response.status().is_success()
        && list_elements(response.headers(), &CONTENT_TYPE).any(|value| value.contains("html"))
}

/// Returns the link to the page after `url`.
fn next_page(url: &Uri, headers: &HeaderMap) -> Option<Uri> {
    let values = headers
        .get_all(LINK)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut links = values
        .flat_map(|value| value.split('<'))
        .filter_map(|link| link.split_once('>'));
    let (target, _) = links.find(|(_, parameters)| parameters.contains("next"))?;
    resolve(url, target).ok()
}

/// Reads the body of a 200.
async fn read_body(
    url: &Uri,
    response: Response<ResponseBody>,
    bytes_max: usize,
) -> Result<Bytes, FetchError> {
    if response.status() != StatusCode::OK {
        return Err(status_error(url, response).await);
    }
    collect(response, bytes_max)
        .await
        .ok_or_else(|| broken(url))
}

/// Reads a body. Returns `None` if it breaks off or exceeds `bytes_max`.
async fn collect(response: Response<ResponseBody>, bytes_max: usize) -> Option<Bytes> {
    let body: ResponseBody = Limited::new(response, bytes_max).boxed_unsync();
    Some(body.collect().await.ok()?.to_bytes())
}

/// Returns the error for a response with an unexpected status.
async fn status_error(url: &Uri, response: Response<ResponseBody>) -> FetchError {
    if let Some(next) = redirect_target(url, &response) {
        return FetchError::Redirected {
            path: redact(url),
            next,
        };
    }
    let status = response.status();
    let text = collect(response, MESSAGE_BYTES_MAX)
        .await
        .unwrap_or_default();
    FetchError::Status {
        path: redact(url),
        status,
        excerpt: excerpt(&text),
    }
}

/// Returns the start of an error's text, or of its code and message if it has a registry's form.
fn excerpt(body: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let field = |name: &str| document["errors"][0][name].as_str();
    let text = match (field("code"), field("message")) {
        (Some(code), Some(message)) => format!("{code}: {message}").into(),
        _ => String::from_utf8_lossy(body),
    };
    let start: String = text.chars().take(200).collect();
    // An error page may repeat the URL.
    redact_urls_in(start.trim()).escape_debug().to_string()
}

/// Returns the error for a response that has ended early.
fn broken(url: &Uri) -> FetchError {
    FetchError::Broken { path: redact(url) }
}

#[cfg(test)]
mod tests {
    use super::excerpt;

    #[test]
    fn a_registrys_error_is_shown_without_its_json() {
        let error = br#"{"errors":[{"code":"DENIED","message":"no\naccess"}]}"#;
        assert_eq!(excerpt(error), r"DENIED: no\naccess");
        assert_eq!(excerpt(b"[1]\n"), "[1]");
    }
}
