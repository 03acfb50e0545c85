//! Proxies a model hub under a path prefix. With `HF_ENDPOINT=http://AGENT/hf`, the cluster
//! downloads each file from the hub once.
//!
//! The agent checks each file with the hub for each client, using the client's token. The hub
//! reports the SHA-256 and length, and the swarm serves the bytes. Redirects and hints at other
//! protocols are removed, because clients would follow them and bypass the swarm. A client that
//! would resume at the redirect's target is given the file's URL at its commit instead.
//!
//! See `file` for how files are served.

mod listing;
mod name;
mod pin;
mod seen;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::metrics::MissReason;
use darter_config::WhenRegistryDown;
use darter_exchange::pull::PullError;
use darter_tracker::{Digest, TaskId};
use darter_upstream::{BlobOrigin, FileVersion, OriginError, ProxyBody, resolve, strip_hop_by_hop};
use http::header::{
    ACCEPT, ACCEPT_ENCODING, ACCEPT_RANGES, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH,
    CONTENT_TYPE, ETAG, HeaderMap, HeaderValue, IF_RANGE, LINK, LOCATION, RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::uri::Uri;
use http::{HeaderName, Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use tokio::time::timeout;

use super::body::{self, AnswerBody, CheckedBody};
use super::challenge::is_down;
use super::endpoint::{EndpointSettings, PrefixedServer, has_dot_segments};
use super::file::{self, SourceFile};
use super::mirror::MirrorError;
use super::respond::{Refusal, UpstreamFault};
use super::tags::is_no_cache;
use super::{Proxy, claim, missed, upstream_request};
pub(super) use pin::keep_at_agent;
use pin::{PinMarker, at_commit};
use seen::HubFileCache;

/// The path prefix of the hub on the agent.
const PREFIX: &str = "/hf";

/// The public hub, and the start of one of its tokens as the password of a login.
const PUBLIC_HOST: &str = "huggingface.co";
const TOKEN_PREFIX: &[u8] = b":hf_";

/// The file's SHA-256 and length, sent when the hub redirects to its storage.
const LINKED_TAG: HeaderName = HeaderName::from_static("x-linked-etag");
const LINKED_SIZE: HeaderName = HeaderName::from_static("x-linked-size");

/// The hub's reason for a refusal. Clients depend on it.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-error-code");

/// Headers that point clients to the hub's other protocol, which bypasses the agent.
const HINTS: [HeaderName; 3] = [
    LINK,
    HeaderName::from_static("x-xet-hash"),
    HeaderName::from_static("x-xet-refresh-route"),
];

/// Clients refuse larger files over plain HTTP, so those keep their hints.
const HTTP_FILE_BYTES_MAX: u64 = 50_000_000_000;

/// Maximum number of redirects within the hub. A renamed repository needs one, as does a file
/// without separate storage.
const REDIRECTS_MAX: usize = 5;

/// How long a response of the hub's API waits for the check whether a cached branch has moved.
const BRANCH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Domain separator for these task names.
const CONTEXT: &str = "darter: a repository of a hub of models";

/// The hub's URL and its recent responses.
#[derive(Debug)]
pub(super) struct Hub {
    pub(super) server: PrefixedServer,
    cache: HubFileCache,
    outage_policy: WhenRegistryDown,
}

/// A file as the hub describes it to one client.
#[derive(Clone, Debug)]
struct HubFile {
    /// The file's URL after redirects within the hub.
    url: Uri,
    length: u64,
    digest: Option<Digest>,
    /// Whether the URL is pinned to a commit.
    is_pinned: bool,
    /// The response headers for the client.
    headers: HeaderMap,
}

impl HubFile {
    /// Returns the file's version, for use when the hub reports no SHA-256.
    fn version(&self) -> Option<FileVersion> {
        let tag = self.headers.get(ETAG).filter(|_| self.is_pinned);
        tag.cloned()
            .map(FileVersion::Fixed)
            .or_else(|| FileVersion::of(&self.headers))
    }
}

impl Hub {
    /// Validates the URL. Its path is prepended to the hub's paths.
    pub(super) fn new(
        settings: &EndpointSettings,
        outage_policy: WhenRegistryDown,
    ) -> Result<Self, MirrorError> {
        Ok(Self {
            server: PrefixedServer::new(PREFIX, settings)?,
            cache: HubFileCache::new(),
            outage_policy,
        })
    }

    /// Returns the task for a file with this digest. Each repository is a separate source, because
    /// its writers can claim any digest. With dot segments, the repository is unknown.
    fn task(&self, file: &Uri, digest: Digest) -> Option<TaskId> {
        if has_dot_segments(file.path()) {
            return None;
        }
        let mut source = blake3::Hasher::new_derive_key(CONTEXT);
        source
            .update(self.server.url.to_string().as_bytes())
            .update(repository(file.path()).as_bytes());
        claim::claimed_task(digest, &source)
    }

    /// Returns whether `url` is a file on this hub, as requested by clients that use the agent as a
    /// proxy.
    pub(super) fn serves_file(&self, url: &Uri) -> bool {
        let own = &self.server.url;
        let same = url.scheme() == own.scheme() && url.authority() == own.authority();
        same && self.is_file(url)
    }

    /// Returns the path of `url` relative to the hub's base URL.
    fn path<'a>(&self, url: &'a Uri) -> &'a str {
        url.path()
            .strip_prefix(self.server.base_path())
            .unwrap_or(url.path())
    }

    fn is_file(&self, url: &Uri) -> bool {
        let path = self.path(url);
        path.contains("/resolve/") && !path.starts_with("/api/")
    }
}

/// Returns whether the client sends a Basic login whose password is no token of the public hub.
/// Clients take such a login from `.netrc` by the agent's name, where it is meant for the index.
fn has_foreign_login(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| {
        let (scheme, login) = value.as_bytes().split_at(value.len().min("basic ".len()));
        let login = STANDARD.decode(login.trim_ascii()).unwrap_or_default();
        let password = login.iter().position(|byte| *byte == b':');
        scheme.eq_ignore_ascii_case(b"basic ")
            && !password.is_some_and(|at| login[at..].starts_with(TOKEN_PREFIX))
    })
}

/// Returns a file's repository: the path before `/resolve/`.
fn repository(path: &str) -> &str {
    pin::split_repository(path).map_or(path, |(repository, _)| repository)
}

impl Proxy {
    /// Handles a request for `url` on the hub.
    pub(super) async fn handle_hub(
        &self,
        hub: &Hub,
        request: Request<Incoming>,
        url: Uri,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let is_bodiless = request.body().is_end_stream();
        let (mut head, body) = request.into_parts();
        head.uri = url;
        if head.uri.host() == Some(PUBLIC_HOST) && has_foreign_login(&head.headers) {
            head.headers.remove(AUTHORIZATION);
        }
        if is_bodiless
            && hub.is_file(&head.uri)
            && matches!(head.method, Method::GET | Method::HEAD)
        {
            return self.serve_hub_file(hub, head, false).await;
        }
        let is_listing = listing::is_listing(hub.path(&head.uri));
        if is_listing {
            head.headers
                .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        let read = matches!(head.method, Method::GET | Method::HEAD).then(|| head.clone());
        let request = upstream_request(head, body);
        let response = if is_listing {
            self.serve_hub_listing(request).await?
        } else {
            self.pass(request).await?
        };
        let Some(mut read) = read else {
            return Ok(response);
        };
        let base = hub.server.base_path();
        if let Some(file) = hub.cache.learn_from_api(base, &read, &response) {
            // The client has learnt the branch's commit, so an outage must not give it an older one.
            read.uri = file;
            let _ = timeout(BRANCH_CHECK_TIMEOUT, self.describe(hub, &read)).await;
        }
        Ok(response)
    }

    /// Handles a request for a file. If `is_marked`, the response includes the progress URL.
    pub(super) async fn serve_hub_file(
        &self,
        hub: &Hub,
        head: Parts,
        is_marked: bool,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let is_get = head.method == Method::GET;
        // A branch may have moved since the hub was asked.
        let cached = if pin::is_at_commit(&head.uri) && !is_no_cache(&head.headers) {
            hub.cache.get_fresh(&head)
        } else {
            None
        };
        let file = match cached {
            Some(file) => file,
            None => match self.describe(hub, &head).await? {
                HubReply::File(file) => *file,
                HubReply::Answer(response) => return Ok(response),
            },
        };
        if pin::follows_redirect(&head)
            && let Some(location) = pin::location(&head, &file.headers)
        {
            let mut response = Response::new(body::full(""));
            *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
            response.headers_mut().insert(LOCATION, location);
            response.extensions_mut().insert(PinMarker);
            return Ok(response);
        }
        if !is_get {
            let mut response = Response::new(body::full(""));
            *response.headers_mut() = file.headers;
            response
                .headers_mut()
                .insert(CONTENT_LENGTH, file.length.into());
            return Ok(response);
        }
        // After a mismatch, the rest of a download from a branch could come from its next commit.
        let at_branch =
            (file.is_pinned && !pin::is_at_commit(&head.uri)).then(|| BlobOrigin::of(&head));
        if let Some(origin) = &at_branch {
            self.check_version(origin, file.length).await?;
        }
        let mut headers = head.headers.clone();
        request_raw_file(&mut headers);
        // The digest is stronger than a validator.
        let version = if file.digest.is_some() {
            None
        } else {
            file.version()
        };
        let origin = BlobOrigin {
            url: file.url.clone(),
            headers,
            version,
            part: None,
            may_log_in: None,
        };
        if !file.is_pinned {
            // The same URL may lead to another version than it did for the last client.
            self.upstream.forget_redirect(&origin);
        }
        let task = match file.digest {
            Some(digest) => hub.task(&file.url, digest),
            None => file::name(&origin, &file.headers, file.length),
        };
        let miss = match task {
            Some(task) => {
                let found = SourceFile {
                    task,
                    length: file.length,
                    headers: file.headers.clone(),
                    origin: origin.clone(),
                };
                match self.try_swarm(&head.headers, found).await? {
                    Ok(response) if is_marked => {
                        return Ok(self.with_progress(response, task));
                    }
                    Ok(response) => {
                        let is_wrong =
                            |it: &_| matches!(it, PullError::Poisoned | PullError::Damaged);
                        return Ok(match &at_branch {
                            Some(origin) => self.guarding_version(response, origin, is_wrong),
                            None => response,
                        });
                    }
                    Err(miss) => miss,
                }
            }
            None => MissReason::Unsuited,
        };
        let response = self.read_from_hub(&head, &origin, file).await?;
        let response = self.reporting_damage(response, task);
        Ok(missed::mark_miss(response, miss, ""))
    }

    /// Serves a file from the hub, following its redirects.
    async fn read_from_hub(
        &self,
        head: &Parts,
        origin: &BlobOrigin,
        file: HubFile,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let mut origin = origin.clone();
        let ranges = [RANGE, IF_RANGE]
            .map(|name| head.headers.get(&name).map(|value| (name, value.clone())));
        origin.headers.extend(ranges.into_iter().flatten());
        let to_refusal = |error: OriginError| Refusal::Upstream {
            host: origin.url.host().unwrap_or_default().to_owned(),
            fault: if error.is_down() {
                UpstreamFault::Unreachable
            } else {
                UpstreamFault::Broken
            },
            source: error.into(),
        };
        let upstream_response = self
            .upstream
            .get(&Method::GET, &origin.url, origin.headers.clone())
            .await
            .map_err(to_refusal)?;
        let mut response = upstream_response.response;
        strip_hop_by_hop(response.headers_mut());
        if response.status().is_success() {
            for (name, value) in &file.headers {
                response.headers_mut().insert(name, value.clone());
            }
        }
        // An HTTP/1.0 body may end with its connection, so a truncated one would look complete.
        *response.version_mut() = Version::HTTP_11;
        let digest = file.digest.filter(|_| response.status() == StatusCode::OK);
        let response = response.map(|response| self.count_passed_bytes(response));
        Ok(match digest {
            Some(digest) => response.map(|whole| body::streamed(CheckedBody::new(whole, digest))),
            None => response,
        })
    }

    /// Requests a file's metadata from the hub, with the client's headers.
    async fn describe(&self, hub: &Hub, head: &Parts) -> Result<HubReply, Refusal> {
        let mut probe = head.clone();
        probe.method = Method::HEAD;
        probe.headers.remove(RANGE);
        probe.headers.remove(IF_RANGE);
        request_raw_file(&mut probe.headers);
        let mut commit: Option<HeaderValue> = None;
        for _ in 0..=REDIRECTS_MAX {
            let request = Request::from_parts(probe.clone(), ProxyBody::empty());
            let response = self.exchange(request).await;
            // Clients that the hub authorized earlier can still read the cluster's copy.
            if is_down(&response)
                && hub.outage_policy != WhenRegistryDown::Deny
                && !is_no_cache(&head.headers)
                && let Some(file) = hub.cache.get_during_outage(head)
            {
                return Ok(HubReply::File(Box::new(file)));
            }
            let mut response = response?;
            // Only the first response of a chain may name the commit.
            let is_same_repository = pin::split_repository(probe.uri.path())
                .is_none_or(|(name, _)| name == repository(head.uri.path()));
            let earlier = commit.filter(|_| is_same_repository);
            commit = response.headers().get(pin::COMMIT).cloned().or(earlier);
            if let Some(commit) = &commit {
                response.headers_mut().insert(pin::COMMIT, commit.clone());
            }
            hub.cache.forget_outdated(head, &response);
            let (status, headers) = (response.status(), response.headers());
            if (status == StatusCode::OK
                || status.is_redirection() && headers.contains_key(LOCATION))
                && let Some(file) = parse_file(&probe.uri, headers)
            {
                hub.cache.insert(head, file.clone());
                return Ok(HubReply::File(Box::new(file)));
            }
            let next = headers.get(LOCATION).filter(|_| status.is_redirection());
            let next = next.and_then(|location| resolve(&probe.uri, location.to_str().ok()?).ok());
            match next {
                Some(next) if self.is_same_origin(&next, &probe.uri) => probe.uri = next,
                _ => return self.pass_to_hub(head, response).await.map(HubReply::Answer),
            }
        }
        let host = head.uri.host().unwrap_or_default().to_owned();
        Err(Refusal::Upstream {
            host,
            fault: UpstreamFault::Broken,
            source: "too many redirects".into(),
        })
    }

    /// Returns whether two URLs lead to the same server.
    pub(super) fn is_same_origin(&self, one: &Uri, other: &Uri) -> bool {
        matches!(
            (self.upstream.origin_of(one), self.upstream.origin_of(other)),
            (Ok(one), Ok(other)) if one == other
        )
    }

    /// Returns the hub's own response for a file that the swarm cannot serve.
    async fn pass_to_hub(
        &self,
        head: &Parts,
        head_response: Response<Incoming>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        // Do not repeat these: the hub counts both bad tokens and requests.
        let is_final = matches!(
            head_response.status(),
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS
        );
        let mut response = if head.method == Method::HEAD || is_final {
            head_response.map(|response| self.count_passed_bytes(response))
        } else {
            self.pass_bodiless(head.clone()).await?
        };
        if head.method != Method::HEAD && is_final {
            // This is the length of a body that the HEAD did not get.
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        if response.status() == StatusCode::UNAUTHORIZED {
            // Clients detect a missing repository by the public hub's URL, or else by this header.
            response
                .headers_mut()
                .entry(ERROR_CODE)
                .or_insert(HeaderValue::from_static("RepoNotFound"));
        }
        Ok(response)
    }
}

/// The hub's response to a metadata request.
enum HubReply {
    File(Box<HubFile>),
    Answer(Response<AnswerBody>),
}

/// Sets headers that request the raw file rather than a compressed form or its metadata.
fn request_raw_file(headers: &mut HeaderMap) {
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
}

/// Returns the file that a response describes, if it has a length and an entity tag.
fn parse_file(url: &Uri, response: &HeaderMap) -> Option<HubFile> {
    let linked = response.get(LINKED_TAG);
    let tag = linked.or_else(|| {
        response
            .get(ETAG)
            .filter(|_| !response.contains_key(LOCATION))
    })?;
    let size = response.get(if linked.is_some() {
        LINKED_SIZE
    } else {
        CONTENT_LENGTH
    })?;
    let length = size.to_str().ok()?.parse().ok()?;
    let plain = tag
        .to_str()
        .ok()?
        .trim_start_matches("W/")
        .trim_matches('"');
    let digest = (plain.len() == 64)
        .then(|| format!("sha256:{plain}").parse().ok())
        .flatten();
    let mut headers = response.clone();
    strip_hop_by_hop(&mut headers);
    for name in [LOCATION, CONTENT_LENGTH, CONTENT_ENCODING, SET_COOKIE] {
        headers.remove(name);
    }
    if length <= HTTP_FILE_BYTES_MAX {
        HINTS.iter().for_each(|name| drop(headers.remove(name)));
    }
    if linked.is_some() {
        // The content type was that of the redirect.
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/octet-stream"),
        );
    }
    headers.insert(ETAG, HeaderValue::try_from(format!("\"{plain}\"")).ok()?);
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    let commit = at_commit(url, response);
    Some(HubFile {
        is_pinned: commit.is_some(),
        url: commit.unwrap_or_else(|| url.clone()),
        length,
        digest,
        headers,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_and_listings_are_recognised_under_any_base_path() {
        for base in [
            "https://hub.example",
            "https://hub.example/artifactory/api/huggingfaceml/models",
        ] {
            let settings = EndpointSettings {
                url: base.parse().unwrap(),
                is_explicit: true,
            };
            let hub = Hub::new(&settings, WhenRegistryDown::Seen).unwrap();
            for (path, is_file, is_list) in [
                ("/org/model/resolve/main/api/tree/x.json", true, false),
                ("/datasets/org/set/resolve/refs%2Fpr%2F1/a", true, false),
                ("/api/models/org/model/tree/main", false, true),
                ("/api/resolve-cache/models/org/model/1/a", false, false),
                ("/org/model", false, false),
            ] {
                let url: Uri = format!("{base}{path}").parse().unwrap();
                assert_eq!(
                    (hub.serves_file(&url), listing::is_listing(hub.path(&url))),
                    (is_file, is_list),
                    "{url}"
                );
            }
        }
    }

    #[test]
    fn file_metadata_is_parsed_and_hints_are_removed() {
        let url: Uri = "https://hub.example/org/model/resolve/main/a"
            .parse()
            .unwrap();
        let (sha256, commit) = ("ab".repeat(32), "cd".repeat(20));
        let response = |length: &str| -> HeaderMap {
            let (tag, hint) = (format!("\"{sha256}\""), "another way".to_owned());
            let headers = [
                ("x-linked-etag", &tag),
                ("x-linked-size", &length.to_owned()),
                ("x-repo-commit", &commit),
                ("x-xet-hash", &hint),
                ("location", &"https://storage.example/1".to_owned()),
            ];
            headers
                .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
                .into_iter()
                .collect()
        };
        let file = parse_file(&url, &response("5")).unwrap();
        assert_eq!(
            (file.length, file.digest.unwrap().to_string()),
            (5, format!("sha256:{sha256}"))
        );
        assert_eq!(file.url.path(), format!("/org/model/resolve/{commit}/a"));
        assert!(!file.headers.contains_key(LOCATION) && !file.headers.contains_key("x-xet-hash"));
        // Clients need the other protocol for files this large.
        let giant = parse_file(&url, &response("50000000001")).unwrap();
        assert!(giant.headers.contains_key("x-xet-hash"));
        assert!(
            parse_file(&url, &response("many")).is_none()
                && parse_file(&url, &HeaderMap::new()).is_none()
        );
    }
}
