//! Sends a preheat's requests through the proxy's pipeline, like those of a client. If a registry
//! asks for a token, the agent signs in with the credentials in the preheat's headers.
//!
//! A *preheat* downloads content before any client asks for it. The *hub* is the model hub, such as
//! Hugging Face.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_common::headers::STALE_RESPONSE_HEADER;
use darter_common::image::manifest_accept_header;
use darter_common::server::Server;
use darter_common::url::redact;
use darter_hub::revision::{ApiResponse, RESPONSE_BYTES_MAX};
use darter_hub::user as hub;
use darter_metrics::MissReason;
use darter_proxy::{Failure, HubDocuments, Proxy, Reply, ResponseBody, ServedFrom};
use darter_tracker::{Digest, TaskId};
use darter_upstream::{
    content_range, is_redirect, resolve_location, strip_credentials, time_until_rate_limit_reset,
};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::header::{ACCEPT, LOCATION, RANGE, VIA};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body as _;

use super::error::{FetchError, error_summary};
use super::file_body::{FileBody, is_html_page};
use super::status::NodeUnpack;

/// The longest body of an error response that a `FetchError` quotes from.
const ERROR_PAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of redirects. A renamed repository needs one.
const REDIRECTS_MAX: usize = 5;

/// The number of concurrent downloads, as in docker and containerd.
pub(crate) const CONCURRENT_DOWNLOADS: usize = 3;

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
    pub(crate) total_bytes: AtomicU64,
    /// The bytes received.
    pub(crate) received_bytes: AtomicU64,
    /// The number of nodes that are to get the content.
    pub(crate) node_count: AtomicU64,
    /// The number of nodes that have everything.
    pub(crate) done_node_count: AtomicU64,
    /// Each node's progress in unpacking the image's layers.
    pub(crate) unpack: Mutex<Vec<NodeUnpack>>,
    /// The latest message for the user, such as advice. Errors are reported elsewhere.
    pub(crate) notice: Mutex<Option<String>>,
}

/// Sends the requests of one preheat through the proxy.
pub(crate) struct PreheatClient {
    proxy: Arc<Proxy>,
    /// Headers for every request to the host that the preheat names. They may contain credentials.
    headers: HeaderMap,
    /// Whether the proxy is told to sign in with the credentials in `headers`. It is set once the
    /// registry has asked for a token.
    agent_signs_in: AtomicBool,
    /// Whether this client has got stale responses, which the agent builds from stored content
    /// while the upstream is down.
    pub(crate) stale_responses: Arc<StaleResponseFlags>,
    /// The room in the cache for all of this client's downloads together, or `u64::MAX` for no
    /// limit. A download of known length that would exceed this is refused before its body is read.
    pub(crate) download_bytes_max: u64,
    /// The tasks that are known to be cached. Their request is still sent, so that the upstream
    /// authorizes it, but the body is not read.
    pub(crate) cached_tasks: BTreeSet<TaskId>,
    /// Whether the downloads wait for a slow disk instead of becoming stream-only. It is set if
    /// their purpose is to fill this node's cache.
    pub(crate) waits_for_slow_disk: bool,
}

impl PreheatClient {
    pub(crate) fn new(proxy: Arc<Proxy>, headers: HeaderMap) -> Self {
        Self {
            proxy,
            headers,
            agent_signs_in: AtomicBool::new(false),
            stale_responses: Arc::default(),
            download_bytes_max: u64::MAX,
            cached_tasks: BTreeSet::new(),
            waits_for_slow_disk: false,
        }
    }

    /// Fetches a body, such as a manifest, of up to `bytes_max`. `accept` is the request's `Accept`
    /// header.
    pub(crate) async fn fetch_body(
        &self,
        url: &Uri,
        accept: String,
        bytes_max: usize,
    ) -> Result<Bytes, FetchError> {
        let (url, response) = self.get_with_same_server_redirects(url, accept).await?;
        read_body(&url, response, bytes_max).await
    }

    /// Sends a `GET` to the hub's API, and reads the response.
    pub(super) async fn fetch_hub_api_response(
        &self,
        url: &Uri,
    ) -> Result<ApiResponse, FetchError> {
        let (url, response) = self
            .get_with_same_server_redirects(url, "application/json".to_owned())
            .await?;
        api_response(&url, response).await
    }

    /// Returns the cluster's copy of a response of the hub's API, without asking the hub. The
    /// result is `None` unless the hub has earlier accepted this client's credentials for the
    /// repository.
    pub(super) async fn saved_hub_response(&self, url: &Uri) -> Option<ApiResponse> {
        let saved = self
            .proxy
            .saved_hub_response(url.clone(), self.headers.clone());
        api_response(url, saved.await?.response).await.ok()
    }

    /// The cluster saves a hub repository's API responses and small files for outages, each as a
    /// task. These are its *documents*. Returns the `HubDocuments`, which computes their task IDs,
    /// for the repository that `url` belongs to. Returns `None` if the cluster does not save that
    /// repository's documents.
    pub(super) fn hub_documents(&self, url: Uri) -> Option<HubDocuments> {
        self.proxy.hub_documents(url, self.headers.clone())
    }

    /// Sends a HEAD for a file of the hub, and returns the response whatever its status.
    pub(super) async fn head(&self, url: &Uri) -> Response<ResponseBody> {
        let headers = self.headers.clone();
        let waits_for_slow_disk = false;
        let agent_signs_in = false;
        let sent = self.proxy.fetch_for_preheat(
            Method::HEAD,
            url.clone(),
            headers,
            waits_for_slow_disk,
            agent_signs_in,
        );
        let response = match sent.await {
            Ok(reply) => reply.response,
            Err(failure) => self.proxy.response_for_failure(url, failure),
        };
        self.record_if_stale(&response);
        response
    }

    /// Requests `url`, and follows the redirects that stay on its server. Returns the last URL with
    /// its response.
    async fn get_with_same_server_redirects(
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
        Err(FetchError::TooManyRedirects { path: redact(&url) })
    }

    /// Downloads blobs or files into the cache. Each is given by its URL, and by its length if that
    /// is known. Returns the task and length of each, but leaves out those for which `download`
    /// returns `None`.
    pub(crate) async fn download_all(
        &self,
        urls_and_lengths: Vec<(Uri, Option<u64>)>,
        progress: &PreheatProgress,
    ) -> Result<Vec<(TaskId, u64)>, FetchError> {
        let known_lengths = urls_and_lengths.iter().filter_map(|(_, length)| *length);
        self.add_to_progress_total_within_limit(
            known_lengths.fold(0, u64::saturating_add),
            progress,
        )?;
        let download = |(url, length)| async move { self.download(&url, length, progress).await };
        let tasks = stream::iter(urls_and_lengths)
            .map(download)
            .buffer_unordered(CONCURRENT_DOWNLOADS);
        Ok(tasks
            .try_collect::<Vec<_>>()
            .await?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Adds `bytes` to the total to download, and fails if that exceeds `download_bytes_max`.
    pub(crate) fn add_to_progress_total_within_limit(
        &self,
        bytes: u64,
        progress: &PreheatProgress,
    ) -> Result<(), FetchError> {
        let previous_total_bytes = progress.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        let total_bytes = previous_total_bytes.saturating_add(bytes);
        if total_bytes > self.download_bytes_max {
            return Err(FetchError::TooLargeForCache {
                bytes: total_bytes,
                room: self.download_bytes_max,
            });
        }
        Ok(())
    }

    /// Requests all of a file. `listed_length` is its length according to a listing, such as the
    /// hub's list of a model's files, if there is one.
    pub(crate) async fn open_file(
        &self,
        url: &Uri,
        listed_length: Option<u64>,
    ) -> Result<FileBody, FetchError> {
        let reply = self.get_file(url, self.headers.clone()).await?;
        let is_length_listed = listed_length.is_some();
        match reply.response.status() {
            StatusCode::OK => Ok(FileBody::new(url, reply, is_length_listed)),
            _ => Err(status_error(url, reply.response).await),
        }
    }

    /// Downloads one blob or file into the cache, and returns its task and length. Returns `None`
    /// if it is empty, if it is a file under 64 KiB, which the swarm does not serve, or if its
    /// upstream reports no length. Fails if it bypasses the swarm for another reason.
    /// `listed_length` is its length according to a listing or a manifest.
    pub(super) async fn download(
        &self,
        url: &Uri,
        listed_length: Option<u64>,
        progress: &PreheatProgress,
    ) -> Result<Option<(TaskId, u64)>, FetchError> {
        let reply = self.get(url, self.headers.clone()).await?;
        let is_length_listed = listed_length.is_some();
        let mut body = FileBody::new(url, reply, is_length_listed);
        let response_length = body.length;
        let bypass_error = |reason| FetchError::Bypassed {
            path: redact(url),
            reason,
        };
        let task = match body.served_from.clone() {
            // A file of unknown length has no single task, so `task` is then `None`.
            ServedFrom::Swarm(task) => task,
            ServedFrom::Missed(MissReason::Small, _) => None,
            _ if response_length.or(listed_length) == Some(0) => None,
            ServedFrom::Missed(reason, detail) => {
                return Err(bypass_error(reason.message_with_detail(&detail)));
            }
            // The body is something that the swarm never serves, such as a web page.
            ServedFrom::NotSwarmContent => {
                return Err(bypass_error(MissReason::Unusual.to_string()));
            }
        };
        if let (None, Some(length)) = (listed_length, response_length) {
            self.add_to_progress_total_within_limit(length, progress)?;
        }
        let cached_task = task.filter(|task| self.cached_tasks.contains(task));
        if let Some((task, length)) = cached_task.zip(response_length) {
            progress.received_bytes.fetch_add(length, Ordering::Relaxed);
            return Ok(Some((task, length)));
        }
        let byte_counter = &progress.received_bytes;
        while body.next_chunk(byte_counter).await?.is_some() {}
        Ok(task.zip(response_length))
    }

    /// Returns the digest of a manifest, if its registry reports it in response to a `HEAD`. Unlike
    /// a `GET`, a `HEAD` does not count against a pull quota.
    pub(super) async fn resolve_manifest_digest(
        &self,
        url: &Uri,
    ) -> Result<Option<Digest>, FetchError> {
        let mut headers = self.headers.clone();
        headers
            .extend(HeaderValue::try_from(manifest_accept_header()).map(|value| (ACCEPT, value)));
        let response = match self.send(Method::HEAD, url, headers).await {
            Err(FetchError::Status { status, .. }) if HEAD_UNSUPPORTED.contains(&status) => {
                return Ok(None);
            }
            reply => reply?.response,
        };
        let digest = response.headers().get("docker-content-digest");
        Ok(digest.and_then(|value| value.to_str().ok()?.parse().ok()))
    }

    /// Makes the upstream authorize this client for a file, by requesting the file's first byte.
    pub(crate) async fn check_file_access(
        &self,
        url: &Uri,
        listed_length: Option<u64>,
    ) -> Result<(), FetchError> {
        let mut headers = self.headers.clone();
        headers.insert(RANGE, HeaderValue::from_static("bytes=0-0"));
        let response = self.get_file(url, headers).await?.response;
        let status = response.status();
        let total_length = content_range(response.headers()).map(|(_, total_length)| total_length);
        // A gateway in front of the upstream may answer an unauthorized client with its sign-in
        // page and status 200. So the response must report the listed length. If the response or
        // the listing has no length, the response must at least not be HTML.
        let is_file = match total_length
            .or(response.size_hint().exact())
            .zip(listed_length)
        {
            Some((sent, listed)) => sent == listed,
            None => !is_html_page(&response),
        };
        if !status.is_success() || !is_file {
            let path = redact(url);
            return Err(FetchError::NotTheRequestedFile { path, status });
        }
        Ok(())
    }

    /// Requests a file, and follows the redirects that the proxy has not followed.
    async fn get_file(
        &self,
        original_url: &Uri,
        mut headers: HeaderMap,
    ) -> Result<Reply, FetchError> {
        let mut url = original_url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let next = match self.get(&url, headers.clone()).await {
                Ok(Reply { response, .. }) if url != *original_url && is_html_page(&response) => {
                    // A redirect to an HTML page is taken for a sign-in page.
                    let path = redact(&url);
                    let status = response.status();
                    return Err(FetchError::NotTheRequestedFile { path, status });
                }
                Ok(reply) => match redirect_target(&url, &reply.response) {
                    Some(next) => next,
                    None => return Ok(reply),
                },
                // If the proxy returns the redirect as a `Failure`, `get` turns it into this error.
                // Such a redirect can still be followed here.
                Err(FetchError::UnusableRedirect { next, .. }) => next,
                Err(error) => return Err(error),
            };
            if url.scheme_str() == Some("https") && next.scheme() != url.scheme() {
                // A redirect from HTTPS to plain HTTP is not followed.
                return Err(FetchError::UnusableRedirect {
                    path: redact(&url),
                    next,
                });
            }
            if Server::from_url(&next) != Server::from_url(&url) {
                strip_credentials(&mut headers);
                // The upstream has chosen the next server, and not the user, so that server must
                // not be shown the node's client certificate. The proxy presents none for a request
                // with a `Via` header, which it takes to come from a reverse proxy.
                headers.insert(VIA, HeaderValue::from_static("1.1 darter"));
            }
            url = next;
        }
        Err(FetchError::TooManyRedirects {
            path: redact(original_url),
        })
    }

    async fn get(&self, url: &Uri, headers: HeaderMap) -> Result<Reply, FetchError> {
        self.send(Method::GET, url, headers).await
    }

    /// Sends a request, at first without letting the proxy sign in. Once an upstream has asked for
    /// a token, the proxy is told to sign in, for this request and all later ones.
    async fn send(
        &self,
        method: Method,
        url: &Uri,
        headers: HeaderMap,
    ) -> Result<Reply, FetchError> {
        let waits_for_slow_disk = self.waits_for_slow_disk;
        if !self.agent_signs_in.load(Ordering::Relaxed) {
            let agent_signs_in = false;
            let outcome = self
                .proxy
                .fetch_for_preheat(
                    method.clone(),
                    url.clone(),
                    headers.clone(),
                    waits_for_slow_disk,
                    agent_signs_in,
                )
                .await;
            if !outcome.as_ref().is_err_and(Failure::asks_for_token) {
                return self.reply_or_error(url, outcome).await;
            }
            self.agent_signs_in.store(true, Ordering::Relaxed);
        }
        let agent_signs_in = true;
        let outcome = self
            .proxy
            .fetch_for_preheat(
                method,
                url.clone(),
                headers,
                waits_for_slow_disk,
                agent_signs_in,
            )
            .await;
        self.reply_or_error(url, outcome).await
    }

    /// Converts the proxy's `Failure` into a `FetchError`, and records whether a reply is stale.
    async fn reply_or_error(
        &self,
        url: &Uri,
        outcome: Result<Reply, Failure>,
    ) -> Result<Reply, FetchError> {
        match outcome {
            Ok(reply) => {
                self.record_if_stale(&reply.response);
                Ok(reply)
            }
            Err(failure) => {
                Err(status_error(url, self.proxy.response_for_failure(url, failure)).await)
            }
        }
    }

    fn record_if_stale(&self, response: &Response<ResponseBody>) {
        if response.headers().contains_key(STALE_RESPONSE_HEADER) {
            self.stale_responses.has_any.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether this client's requests carry credentials.
    pub(super) fn has_credentials(&self) -> bool {
        self.headers.contains_key(http::header::AUTHORIZATION)
    }
}

/// Whether a `PreheatClient` has got stale responses.
#[derive(Default)]
pub(crate) struct StaleResponseFlags {
    pub(crate) has_any: AtomicBool,
}

/// Reads a response of the hub's API.
async fn api_response(
    url: &Uri,
    response: Response<ResponseBody>,
) -> Result<ApiResponse, FetchError> {
    let headers = response.headers().clone();
    let body = read_body(url, response, RESPONSE_BYTES_MAX).await?;
    Ok(ApiResponse { headers, body })
}

/// Returns the URL that the response for `url` redirects to.
fn redirect_target(url: &Uri, response: &Response<ResponseBody>) -> Option<Uri> {
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    resolve_location(url, location)
        .ok()
        .filter(|_| is_redirect(response.status()))
}

/// Reads the body of a response with status 200. Any other status is an error.
async fn read_body(
    url: &Uri,
    response: Response<ResponseBody>,
    bytes_max: usize,
) -> Result<Bytes, FetchError> {
    if response.status() != StatusCode::OK {
        return Err(status_error(url, response).await);
    }
    read_limited_body(url, response, bytes_max).await
}

/// Reads a body of up to `bytes_max`.
async fn read_limited_body(
    url: &Uri,
    response: Response<ResponseBody>,
    bytes_max: usize,
) -> Result<Bytes, FetchError> {
    let body: ResponseBody = Limited::new(response, bytes_max).boxed_unsync();
    let path = || redact(url);
    match body.collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(FetchError::ResponseTooLong {
            path: path(),
            bytes_max: bytes_max as u64,
        }),
        Err(_) => Err(FetchError::ResponseEndedEarly { path: path() }),
    }
}

/// Returns the error for a response with an unexpected status.
pub(super) async fn status_error(url: &Uri, response: Response<ResponseBody>) -> FetchError {
    if let Some(next) = redirect_target(url, &response) {
        return FetchError::UnusableRedirect {
            path: redact(url),
            next,
        };
    }
    let status = response.status();
    let time_until_reset = time_until_rate_limit_reset(&response);
    // The error quotes the reason that a hub gives in a header, or else the start of the body.
    let explanation = hub::error_explanation(response.headers());
    let text = read_limited_body(url, response, ERROR_PAGE_BYTES_MAX).await;
    FetchError::Status {
        path: redact(url),
        status,
        error_text: explanation.unwrap_or_else(|| error_summary(&text.unwrap_or_default())),
        time_until_reset,
    }
}
