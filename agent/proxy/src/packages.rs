//! Proxies a Python package index under a path prefix. With
//! `PIP_INDEX_URL=http://AGENT/pypi/simple`, the cluster downloads each package once.
//!
//! Index pages pass through, with their links rewritten to the agent. Each link includes the
//! SHA-256 from the index, so a package can be shared even if its server sends no usable validator.
//! A client can put any digest in a link, so the digest is only part of the file's task name
//! (`file::name`).

use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

use darter_common::headers::FILE_PROGRESS;
use darter_common::host::HostPort;
use darter_common::lock::lock;
use darter_tracker::Digest;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LENGTH, COOKIE, ETAG, HOST, HeaderValue,
    IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED,
};
use http::uri::{PathAndQuery, Uri};
use http::{Method, Request, Response};
use hyper::body::{Body as _, Incoming};
use lru::LruCache;
use percent_encoding::percent_decode_str;
use regex::{Captures, Regex};
use serde_json::Value;

use super::body::{self, AnswerBody};
use super::file::FileHints;
use super::listener::ConnectionInfo;
use super::mirror::{MirrorError, MirroredRequest, RemoteRegistry};
use super::pass::BufferedResponse;
use super::respond::Refusal;
use super::{Proxy, upstream_request};

/// The path prefix of the index on the agent.
const PREFIX: &str = "/pypi";

/// The path prefix of packages. An optional digest, the host and the path follow it.
const FILES_PREFIX: &str = "/pypi/files/";

/// Maximum size of an index page. The package with the most releases has a page of a few MiB.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// Maximum number of package hosts tracked.
const HOSTS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// Matches a link in an HTML page (PEP 503), and the optional digest in its fragment.
static LINK: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(href=["'])([^"'#]*)(#sha256=([0-9a-f]{64}))?"#).ok());

/// The suffix of a package's metadata URL (PEP 658). The package's digest does not apply to it.
const METADATA_SUFFIX: &str = ".metadata";

/// The upstream package index.
#[derive(Debug)]
pub(super) struct PackageIndex {
    url: Uri,
    /// The hosts that its pages link to.
    hosts: Mutex<LruCache<String, ()>>,
}

impl PackageIndex {
    /// Validates the URL. Its path is prepended to `/simple`.
    pub(super) fn new(url: &Uri) -> Result<Self, MirrorError> {
        RemoteRegistry::of(url)?;
        Ok(Self {
            url: url.clone(),
            hosts: Mutex::new(LruCache::new(HOSTS_MAX)),
        })
    }

    /// Maps a request received over `scheme` to the index. Returns `None` if it is not for the
    /// index.
    pub(super) fn request(
        &self,
        request: &Request<Incoming>,
        scheme: &str,
        conn: &ConnectionInfo,
    ) -> Option<Result<MirroredRequest, Refusal>> {
        let uri = request.uri();
        let rest = uri
            .path()
            .strip_prefix(PREFIX)
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        let host = request
            .headers()
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let malformed = || Refusal::Malformed("the path is invalid");
        if let Some(PackagePath { server, path, .. }) = PackagePath::of(uri.path()) {
            // Local clients may reach any host. Remote clients may reach only hosts that the index
            // links to.
            if !conn.trusted && !lock(&self.hosts).contains(&server) {
                return Some(Err(Refusal::Forbidden { host: server }));
            }
            let url = format!("{}://{server}{path}{query}", self.scheme_of(&server))
                .parse()
                .map_err(|_| malformed());
            return Some(url.map(|url| {
                MirroredRequest::under_prefix(
                    format!("{scheme}://{host}{FILES_PREFIX}{server}"),
                    url,
                    "",
                )
            }));
        }
        let base_path = self.url.path().trim_end_matches('/');
        let mut parts = self.url.clone().into_parts();
        parts.path_and_query = PathAndQuery::try_from(format!("{base_path}{rest}{query}")).ok();
        let url = Uri::from_parts(parts).map_err(|_| malformed());
        Some(url.map(|url| {
            MirroredRequest::under_prefix(format!("{scheme}://{host}{PREFIX}"), url, base_path)
        }))
    }

    /// Rewrites the links of an HTML or JSON (PEP 691) page to point at the agent.
    fn rewrite_links(&self, page: &str, agent_origin: &str) -> Option<String> {
        let Ok(mut list) = serde_json::from_str::<Value>(page) else {
            let link = |found: &Captures<'_>| {
                let fragment = found.get(3).map_or("", |fragment| fragment.as_str());
                let digest = found.get(4).map(|digest| digest.as_str());
                let url = self.link(agent_origin, digest, &found[2]);
                format!(
                    "{}{}{fragment}",
                    &found[1],
                    url.as_deref().unwrap_or(&found[2])
                )
            };
            return Some(LINK.as_ref()?.replace_all(page, link).into_owned());
        };
        for file in list.get_mut("files")?.as_array_mut()? {
            let digest = file["hashes"]["sha256"].as_str().map(str::to_owned);
            let url = file["url"].as_str().unwrap_or_default();
            if let Some(rewritten) = self.link(agent_origin, digest.as_deref(), url) {
                file["url"] = rewritten.into();
            }
        }
        Some(list.to_string())
    }

    /// Returns the agent's URL for a link. A link relative to its page already points at the agent,
    /// and another host without TLS is left to the client.
    fn link(&self, agent_origin: &str, digest: Option<&str>, url: &str) -> Option<String> {
        let (server, path) = if url.starts_with('/') && !url.starts_with("//") {
            (self.url.authority()?.as_str(), url)
        } else {
            let (scheme, rest) = url.split_once("://")?;
            let (server, path) = rest.split_at(rest.find('/')?);
            let is_host = server.parse::<HostPort>().is_ok();
            (is_host && scheme == self.scheme_of(server)).then_some((server, path))?
        };
        lock(&self.hosts).put(server.to_owned(), ());
        let digest = digest
            .map(|digest| format!("{digest}/"))
            .unwrap_or_default();
        Some(format!(
            "{agent_origin}{FILES_PREFIX}{digest}{server}{path}"
        ))
    }

    /// Only the index's own server may be reached without TLS.
    fn scheme_of(&self, server: &str) -> &str {
        let is_own = self.url.authority().is_some_and(|own| own == server);
        self.url.scheme_str().filter(|_| is_own).unwrap_or("https")
    }
}

/// A parsed package path.
struct PackagePath<'a> {
    digest: Option<Digest>,
    server: String,
    path: &'a str,
}

impl<'a> PackagePath<'a> {
    fn of(path: &'a str) -> Option<Self> {
        let rest = path.strip_prefix(FILES_PREFIX)?;
        let (digest, rest) = match rest.split_once('/') {
            Some((digest, rest)) if digest.len() == 64 => {
                (format!("sha256:{digest}").parse().ok(), rest)
            }
            _ => (None, rest),
        };
        let (server, path) = rest.split_at(rest.find('/')?);
        // pip escapes the colon before a port.
        let server = percent_decode_str(server).decode_utf8().ok()?.into_owned();
        server.parse::<HostPort>().ok()?;
        Some(Self {
            digest: digest.filter(|_| !path.ends_with(METADATA_SUFFIX)),
            server,
            path,
        })
    }
}

impl Proxy {
    /// Handles a request for the index or one of its packages.
    pub(super) async fn handle_index(
        &self,
        index: &PackageIndex,
        request: Request<Incoming>,
        mirrored: &MirroredRequest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let is_bodiless = request.body().is_end_stream();
        let package = PackagePath::of(request.uri().path()).map(|package| package.digest);
        let (mut head, body) = request.into_parts();
        head.uri = mirrored.url.clone();
        if head.method != Method::GET || !is_bodiless {
            return self.pass(upstream_request(head, body)).await;
        }
        if package.is_some() || !head.uri.path().contains("/simple/") {
            if head.uri.authority() != index.url.authority() {
                // These credentials are for the index only.
                [AUTHORIZATION, COOKIE]
                    .iter()
                    .for_each(|name| drop(head.headers.remove(name)));
            }
            let source = self
                .upstream
                .origin_of(&head.uri)
                .map_err(|_| Refusal::Malformed("the URL names no host"))?;
            let hints = package.flatten().map(FileHints::digest);
            let mut response = self.deliver_file(head, &source, hints, None).await?;
            // Package clients do not follow the progress.
            response.headers_mut().remove(FILE_PROGRESS);
            return Ok(response);
        }
        head.headers
            .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        // The links in the client's cached copy may be stale.
        [IF_NONE_MATCH, IF_MODIFIED_SINCE]
            .iter()
            .for_each(|name| drop(head.headers.remove(name)));
        let agent_origin = mirrored.agent_origin().to_owned();
        let mut response = match self
            .read(upstream_request(head, body), PAGE_BYTES_MAX)
            .await?
        {
            BufferedResponse::Whole(response) => response,
            BufferedResponse::More(response) => return Ok(response),
        };
        let page = std::str::from_utf8(response.body())
            .ok()
            .and_then(|page| index.rewrite_links(page, &agent_origin));
        if let Some(page) = page {
            let headers = response.headers_mut();
            [ETAG, LAST_MODIFIED]
                .iter()
                .for_each(|name| drop(headers.remove(name)));
            headers.insert(CONTENT_LENGTH, page.len().into());
            *response.body_mut() = page.into();
        }
        self.metrics
            .passed_bytes
            .inc_by(response.body().len() as u64);
        Ok(response.map(body::full))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn links_to_the_server_of_a_private_index_point_at_the_agent() {
        let index = PackageIndex::new(&"http://idx:8080/pip".parse().unwrap()).unwrap();
        let server = |path| PackagePath::of(path).map(|package| package.server);
        assert_eq!(server("/pypi/files/idx%3A8080/a.whl").unwrap(), "idx:8080");
        assert_eq!(server("/pypi/files/a%40idx/a.whl"), None);
        let own = Some("http://h:1/pypi/files/idx:8080/p/a.whl");
        for (url, expected) in [
            ("/p/a.whl", own),
            ("http://idx:8080/p/a.whl", own),
            ("http://other/p/a.whl", None),
            ("https://user@other/p/a.whl", None),
            ("//other/p/a.whl", None),
            ("p/a.whl", None),
        ] {
            assert_eq!(
                index.link("http://h:1", None, url).as_deref(),
                expected,
                "{url}"
            );
        }
        assert_eq!(
            ["idx:8080", "idx"].map(|it| index.scheme_of(it)),
            ["http", "https"]
        );
    }

    #[test]
    fn package_links_point_at_the_agent() {
        let index = PackageIndex::new(&"https://pypi.org".parse().unwrap()).unwrap();
        for (page, rewritten) in [
            (
                r#"<a href="https://f.example/p/a.whl#sha256=DIGEST" data-x="https://f.example/">a</a>"#,
                r#"<a href="http://h:1/pypi/files/DIGEST/f.example/p/a.whl#sha256=DIGEST" data-x="https://f.example/">a</a>"#,
            ),
            (
                r#"{"files":[{"hashes":{"sha256":"DIGEST"},"url":"https://f.example:8443/p/a.whl"}]}"#,
                r#"{"files":[{"hashes":{"sha256":"DIGEST"},"url":"http://h:1/pypi/files/DIGEST/f.example:8443/p/a.whl"}]}"#,
            ),
            (
                r#"<a href="../../p/a.whl">a</a>"#,
                r#"<a href="../../p/a.whl">a</a>"#,
            ),
        ] {
            let [page, rewritten] =
                [page, rewritten].map(|text| text.replace("DIGEST", &"ab".repeat(32)));
            assert_eq!(index.rewrite_links(&page, "http://h:1").unwrap(), rewritten);
        }
        assert_eq!(index.hosts.lock().unwrap().len(), 2);
        let path = format!("/pypi/files/{}/f.example/p/a.whl", "ab".repeat(32));
        let package = PackagePath::of(&path).unwrap();
        assert_eq!(
            (
                package.server.as_str(),
                package.path,
                package.digest.is_some()
            ),
            ("f.example", "/p/a.whl", true)
        );
        assert!(
            PackagePath::of(&format!("{path}.metadata"))
                .unwrap()
                .digest
                .is_none()
        );
        assert!(
            PackagePath::of("/pypi/files/f.example/a")
                .unwrap()
                .digest
                .is_none()
        );
        assert!(
            PackagePath::of("/pypi/files/f.example").is_none()
                && PackagePath::of("/pypi/simple/a/").is_none()
        );
    }
}
