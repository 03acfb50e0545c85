//! Proxies a model hub under a path prefix. With `HF_ENDPOINT=http://AGENT/hf`, the cluster
//! downloads each file from the hub once.
//!
//! The agent checks each file with the hub for each client, using the client's token. The hub
//! reports the SHA-256 and length, and the swarm serves the bytes. Redirects and hints at other
//! protocols are removed, because clients would follow them and bypass the swarm.
//!
//! See `file` for how files are served.

mod listing;
mod seen;

use darter_common::metrics::MissReason;
use darter_config::WhenRegistryDown;
use darter_tracker::{Digest, TaskId};
use darter_upstream::{BlobOrigin, FileVersion, OriginError, ProxyBody, resolve, strip_hop_by_hop};
use http::header::{
    ACCEPT, ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
    HOST, HeaderMap, HeaderValue, IF_RANGE, LINK, LOCATION, RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::uri::{PathAndQuery, Uri};
use http::{HeaderName, Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};

use super::body::{self, AnswerBody, CheckedBody};
use super::challenge::is_down;
use super::file::{self, SourceFile};
use super::mirror::{MirrorError, MirroredRequest, RemoteRegistry};
use super::respond::{Refusal, UpstreamFault};
use super::{Proxy, claim, missed, upstream_request};
use seen::HubFileCache;

/// The path prefix of the hub on the agent.
const PREFIX: &str = "/hf";

/// The file's SHA-256 and length, sent when the hub redirects to its storage.
const LINKED_TAG: HeaderName = HeaderName::from_static("x-linked-etag");
const LINKED_SIZE: HeaderName = HeaderName::from_static("x-linked-size");

/// The commit that a revision resolves to.
const COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");

/// The hub's reason for a refusal. Clients depend on it.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-error-code");

/// Headers that point clients to the hub's other protocol, which bypasses the agent.
const HINTS: [HeaderName; 3] = [
    LINK,
    HeaderName::from_static("x-xet-hash"),
    HeaderName::from_static("x-xet-refresh-route"),
];

/// Clients refuse larger files over plain HTTP, so those keep their hints.
const BYTES_MAX: u64 = 50_000_000_000;

/// Maximum number of redirects within the hub. A renamed repository needs one, as does a file
/// without separate storage.
const REDIRECTS_MAX: usize = 5;

/// Domain separator for these task names.
const CONTEXT: &str = "darter: a repository of a hub of models";

/// The hub's URL and its recent responses.
#[derive(Debug)]
pub(super) struct Hub {
    url: Uri,
    seen: HubFileCache,
    when_down: WhenRegistryDown,
}

/// A file as the hub describes it to one client.
#[derive(Clone, Debug)]
struct HubFile {
    /// The file's URL after redirects within the hub.
    url: Uri,
    length: u64,
    digest: Option<Digest>,
    /// Whether the URL is pinned to a commit.
    is_fixed: bool,
    /// The response headers for the client.
    headers: HeaderMap,
}

impl HubFile {
    /// Returns the file's version, for use when the hub reports no SHA-256.
    fn version(&self) -> Option<FileVersion> {
        let tag = self.headers.get(ETAG).filter(|_| self.is_fixed);
        tag.cloned()
            .map(FileVersion::Fixed)
            .or_else(|| FileVersion::of(&self.headers))
    }
}

impl Hub {
    /// Validates the URL. Its path is prepended to the hub's paths.
    pub(super) fn new(url: &Uri, when_down: WhenRegistryDown) -> Result<Self, MirrorError> {
        RemoteRegistry::of(url)?;
        Ok(Self {
            url: url.clone(),
            seen: HubFileCache::new(),
            when_down,
        })
    }

    /// Returns the task for a file with this digest. Each repository is a separate source, because
    /// its writers can claim any digest.
    fn task(&self, file: &Uri, digest: Digest) -> Option<TaskId> {
        let mut source = blake3::Hasher::new_derive_key(CONTEXT);
        source
            .update(self.url.to_string().as_bytes())
            .update(repository(file.path()).as_bytes());
        claim::claimed(digest, &source)
    }

    /// Returns whether `url` is a file on this hub, as requested by clients that use the agent as a
    /// proxy.
    pub(super) fn has(&self, url: &Uri) -> bool {
        let same = url.scheme() == self.url.scheme() && url.authority() == self.url.authority();
        same && self.is_file(url)
    }

    /// Returns the path of `url` relative to the hub's base URL.
    fn path<'a>(&self, url: &'a Uri) -> &'a str {
        url.path()
            .strip_prefix(self.url.path().trim_end_matches('/'))
            .unwrap_or(url.path())
    }

    fn is_file(&self, url: &Uri) -> bool {
        let path = self.path(url);
        path.contains("/resolve/") && !path.starts_with("/api/")
    }

    /// Maps a request received over `scheme` to the hub. Returns `None` if it is not for the hub.
    pub(super) fn request(
        &self,
        request: &Request<Incoming>,
        scheme: &str,
    ) -> Option<Result<MirroredRequest, Refusal>> {
        let uri = request.uri();
        let rest = uri
            .path()
            .strip_prefix(PREFIX)
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        let folder = self.url.path().trim_end_matches('/');
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let mut parts = self.url.clone().into_parts();
        parts.path_and_query = PathAndQuery::try_from(format!(
            "{folder}{}{query}",
            if rest.is_empty() { "/" } else { rest }
        ))
        .ok();
        let url = Uri::from_parts(parts).map_err(|_| Refusal::Malformed("the path is invalid"));
        // Clients request the next page of a listing by its absolute URL.
        let here = request
            .headers()
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        Some(
            url.map(|url| {
                MirroredRequest::below(format!("{scheme}://{here}{PREFIX}"), url, folder)
            }),
        )
    }
}

/// Returns a file's repository: the path before `/resolve/`.
fn repository(path: &str) -> &str {
    path.split("/resolve/").next().unwrap_or_default()
}

impl Proxy {
    /// Handles a request for `url` on the hub.
    pub(super) async fn ask_hub(
        &self,
        hub: &Hub,
        request: Request<Incoming>,
        url: Uri,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let bare = request.body().is_end_stream();
        let (mut head, body) = request.into_parts();
        head.uri = url;
        if bare && hub.is_file(&head.uri) && matches!(head.method, Method::GET | Method::HEAD) {
            return self.hub_file(hub, head, false).await;
        }
        let is_listing = listing::is(hub.path(&head.uri));
        if is_listing {
            head.headers
                .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        let request = upstream_request(head, body);
        if is_listing {
            self.hub_listing(request).await
        } else {
            self.pass(request).await
        }
    }

    /// Handles a request for a file. If `marked`, the response includes the progress URL.
    pub(super) async fn hub_file(
        &self,
        hub: &Hub,
        head: Parts,
        marked: bool,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let gets = head.method == Method::GET;
        let known = if gets { hub.seen.lately(&head) } else { None };
        let file = match known {
            Some(file) => file,
            None => match self.describe(hub, &head).await? {
                HubReply::File(file) => *file,
                HubReply::Answer(answer) => return Ok(answer),
            },
        };
        if !gets {
            let mut answer = Response::new(body::full(""));
            *answer.headers_mut() = file.headers;
            answer
                .headers_mut()
                .insert(CONTENT_LENGTH, file.length.into());
            return Ok(answer);
        }
        let mut headers = head.headers.clone();
        ask_for_the_file(&mut headers);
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
        };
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
                    Ok(answer) if marked => return Ok(self.with_progress(answer, task)),
                    Ok(answer) => return Ok(answer),
                    Err(miss) => miss,
                }
            }
            None => MissReason::Unsuited,
        };
        Ok(missed::marked(
            self.read_from_hub(&head, &origin, file).await?,
            miss,
            "",
        ))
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
        let unread = |error: OriginError| Refusal::Upstream {
            host: origin.url.host().unwrap_or_default().to_owned(),
            fault: if error.is_down() {
                UpstreamFault::Unreachable
            } else {
                UpstreamFault::Broken
            },
            source: error.into(),
        };
        let asked = self
            .upstream
            .get(&Method::GET, &origin.url, origin.headers.clone())
            .await
            .map_err(unread)?;
        let mut answer = asked.response;
        strip_hop_by_hop(answer.headers_mut());
        if answer.status().is_success() {
            for (name, value) in &file.headers {
                answer.headers_mut().insert(name, value.clone());
            }
        }
        // An HTTP/1.0 body may end with its connection, so a truncated one would look complete.
        *answer.version_mut() = Version::HTTP_11;
        let digest = file.digest.filter(|_| answer.status() == StatusCode::OK);
        let answer = answer.map(|answer| self.counted(answer));
        Ok(match digest {
            Some(digest) => answer.map(|whole| body::streamed(CheckedBody::new(whole, digest))),
            None => answer,
        })
    }

    /// Requests a file's metadata from the hub, with the client's headers.
    async fn describe(&self, hub: &Hub, head: &Parts) -> Result<HubReply, Refusal> {
        let mut question = head.clone();
        question.method = Method::HEAD;
        question.headers.remove(RANGE);
        question.headers.remove(IF_RANGE);
        ask_for_the_file(&mut question.headers);
        for _ in 0..=REDIRECTS_MAX {
            let request = Request::from_parts(question.clone(), ProxyBody::empty());
            let answer = self.exchange(request).await;
            // Clients that the hub authorized earlier can still read the cluster's copy.
            if is_down(&answer)
                && hub.when_down != WhenRegistryDown::Deny
                && let Some(file) = hub.seen.while_down(head)
            {
                return Ok(HubReply::File(Box::new(file)));
            }
            let answer = answer?;
            hub.seen.forget_refused(head, answer.status());
            let (status, headers) = (answer.status(), answer.headers());
            if (status.is_success() || status.is_redirection())
                && let Some(file) = file_of(&question.uri, headers)
            {
                hub.seen.note(head, file.clone());
                return Ok(HubReply::File(Box::new(file)));
            }
            let next = headers.get(LOCATION).filter(|_| status.is_redirection());
            let next =
                next.and_then(|location| resolve(&question.uri, location.to_str().ok()?).ok());
            match next {
                Some(next) if self.is_same_origin(&next, &question.uri) => question.uri = next,
                _ => return self.leave_to_hub(head, answer).await.map(HubReply::Answer),
            }
        }
        let host = head.uri.host().unwrap_or_default().to_owned();
        Err(Refusal::Upstream {
            host,
            fault: UpstreamFault::Broken,
            source: "too many redirects".into(),
        })
    }

    fn is_same_origin(&self, one: &Uri, other: &Uri) -> bool {
        matches!(
            (self.upstream.origin_of(one), self.upstream.origin_of(other)),
            (Ok(one), Ok(other)) if one == other
        )
    }

    /// Returns the hub's own response for a file that the swarm cannot serve.
    async fn leave_to_hub(
        &self,
        head: &Parts,
        told: Response<Incoming>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        // Do not repeat these: the hub counts both bad tokens and requests.
        let is_final = matches!(
            told.status(),
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS
        );
        let mut answer = if head.method == Method::HEAD || is_final {
            told.map(|answer| self.counted(answer))
        } else {
            self.pass_bare(head.clone()).await?
        };
        if answer.status() == StatusCode::UNAUTHORIZED {
            // Clients detect a missing repository by the public hub's URL, or else by this header.
            answer
                .headers_mut()
                .entry(ERROR_CODE)
                .or_insert(HeaderValue::from_static("RepoNotFound"));
        }
        Ok(answer)
    }
}

/// The hub's response to a metadata request.
enum HubReply {
    File(Box<HubFile>),
    Answer(Response<AnswerBody>),
}

/// Sets headers that request the raw file rather than a compressed form or its metadata.
fn ask_for_the_file(headers: &mut HeaderMap) {
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
}

/// Returns the file that a response describes, if it has a length and an entity tag.
fn file_of(url: &Uri, answer: &HeaderMap) -> Option<HubFile> {
    let linked = answer.get(LINKED_TAG);
    let tag = linked.or_else(|| answer.get(ETAG).filter(|_| !answer.contains_key(LOCATION)))?;
    let size = answer.get(if linked.is_some() {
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
    let mut headers = answer.clone();
    strip_hop_by_hop(&mut headers);
    for name in [LOCATION, CONTENT_LENGTH, CONTENT_ENCODING, SET_COOKIE] {
        headers.remove(name);
    }
    if length <= BYTES_MAX {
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
    let commit = answer
        .get(COMMIT)
        .and_then(|commit| at_commit(url, commit.to_str().ok()?));
    Some(HubFile {
        is_fixed: commit.is_some(),
        url: commit.unwrap_or_else(|| url.clone()),
        length,
        digest,
        headers,
    })
}

/// Returns the file's URL with its revision replaced by `commit`.
fn at_commit(url: &Uri, commit: &str) -> Option<Uri> {
    let (repository, rest) = url.path().split_once("/resolve/")?;
    let (_, file) = rest
        .split_once('/')
        .filter(|_| commit.len() == 40 && commit.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    let mut parts = url.clone().into_parts();
    let query = url
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    parts.path_and_query = Some(
        format!("{repository}/resolve/{commit}/{file}{query}")
            .parse()
            .ok()?,
    );
    Uri::from_parts(parts).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_are_told_from_what_the_hub_says_of_them_wherever_it_stands() {
        for base in [
            "https://hub.example",
            "https://hub.example/artifactory/api/huggingfaceml/models",
        ] {
            let hub = Hub::new(&base.parse().unwrap(), WhenRegistryDown::Seen).unwrap();
            for (path, is_file, is_list) in [
                ("/org/model/resolve/main/api/tree/x.json", true, false),
                ("/datasets/org/set/resolve/refs%2Fpr%2F1/a", true, false),
                ("/api/models/org/model/tree/main", false, true),
                ("/api/resolve-cache/models/org/model/1/a", false, false),
                ("/org/model", false, false),
            ] {
                let url: Uri = format!("{base}{path}").parse().unwrap();
                assert_eq!(
                    (hub.has(&url), listing::is(hub.path(&url))),
                    (is_file, is_list),
                    "{url}"
                );
            }
        }
    }

    #[test]
    fn a_file_is_known_by_what_its_hub_says_and_leads_nowhere_else() {
        let url: Uri = "https://hub.example/org/model/resolve/main/a"
            .parse()
            .unwrap();
        let (sha256, commit) = ("ab".repeat(32), "cd".repeat(20));
        let answer = |length: &str| -> HeaderMap {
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
        let file = file_of(&url, &answer("5")).unwrap();
        assert_eq!(
            (file.length, file.digest.unwrap().to_string()),
            (5, format!("sha256:{sha256}"))
        );
        assert_eq!(file.url.path(), format!("/org/model/resolve/{commit}/a"));
        assert!(!file.headers.contains_key(LOCATION) && !file.headers.contains_key("x-xet-hash"));
        // Clients need the other protocol for files this large.
        let giant = file_of(&url, &answer("50000000001")).unwrap();
        assert!(giant.headers.contains_key("x-xet-hash"));
        assert!(
            file_of(&url, &answer("many")).is_none() && file_of(&url, &HeaderMap::new()).is_none()
        );
    }
}
