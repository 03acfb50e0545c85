//! Proxies a Python package index under a path prefix. With
//! `PIP_INDEX_URL=http://AGENT/pypi/simple`, the cluster downloads each package once.
//!
//! Index pages pass through, with their links rewritten to the agent. Each link includes the
//! SHA-256 from the index, so a package can be shared even if its server sends no usable validator.
//! A client can put any digest in a link, so the digest is only part of the file's task name
//! (`file::name`).

use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock, Mutex};

use darter_common::headers::FILE_PROGRESS;
use darter_common::host::HostPort;
use darter_common::lock::lock;
use darter_tracker::Digest;
use darter_upstream::{is_encoded, strip_credentials};
use http::header::{
    ACCEPT_ENCODING, CONTENT_TYPE, HeaderValue, IF_MODIFIED_SINCE, IF_NONE_MATCH, SET_COOKIE,
};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use hyper::body::{Body as _, Incoming};
use lru::LruCache;
use percent_encoding::percent_decode_str;
use regex::Regex;

use super::body::AnswerBody;
use super::endpoint::{self, EndpointSettings, PathContext, PrefixedServer};
use super::file::FileHints;
use super::listener::ConnectionInfo;
use super::mirror::{MirrorError, MirroredRequest};
use super::respond::Refusal;
use super::rewrite::{self, EntryScanner};
use super::{Proxy, upstream_request};

/// The path prefix of the index on the agent.
const PREFIX: &str = "/pypi";

/// The path prefix of packages. An optional digest, the host and the path follow it.
const FILES_PREFIX: &str = "/pypi/files/";

/// The public index. It needs no login, so any login that a client sends was meant for another host.
const PUBLIC_HOST: &str = "pypi.org";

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
    pub(super) server: PrefixedServer,
    /// The hosts that its pages link to.
    hosts: Mutex<LruCache<String, ()>>,
}

impl PackageIndex {
    /// Validates the URL. Its path is prepended to `/simple`.
    pub(super) fn new(settings: &EndpointSettings) -> Result<Self, MirrorError> {
        Ok(Self {
            server: PrefixedServer::new(PREFIX, settings)?,
            hosts: Mutex::new(LruCache::new(HOSTS_MAX)),
        })
    }

    /// Maps a request below the prefix to the index, or to the host of a package.
    pub(super) fn map(
        &self,
        request: &Request<Incoming>,
        context: PathContext,
        conn: &ConnectionInfo,
    ) -> Result<MirroredRequest, Refusal> {
        let Some(PackagePath { server, path, .. }) = PackagePath::of(request.uri().path()) else {
            return self.server.map(request, context);
        };
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return Err(Refusal::ReadOnly);
        }
        // Local clients may reach any host. Remote clients may reach only hosts that the index
        // links to.
        if !conn.trusted && !lock(&self.hosts).contains(&server) {
            return Err(Refusal::Forbidden { host: server });
        }
        let query = endpoint::query_suffix(request.uri());
        let url = format!("{}://{server}{path}{query}", self.scheme_of(&server))
            .parse()
            .map_err(|_| Refusal::Malformed("the path is invalid"))?;
        let origin = endpoint::agent_origin(request.headers(), context)?;
        let prefix = format!("{origin}{FILES_PREFIX}{server}");
        Ok(MirroredRequest::under_prefix(prefix, url, ""))
    }

    /// Points the link of an HTML tag at the agent.
    fn rewrite_tag(&self, tag: &[u8], agent_origin: &str) -> Option<Vec<u8>> {
        let tag = std::str::from_utf8(tag).ok()?;
        let found = LINK.as_ref()?.captures(tag)?;
        let (url, digest) = (found.get(2)?, found.get(4).map(|digest| digest.as_str()));
        let link = self.link(agent_origin, digest, url.as_str())?;
        Some(
            [&tag[..url.start()], &link, &tag[url.end()..]]
                .concat()
                .into(),
        )
    }

    /// Points the link of a file in a JSON page (PEP 691) at the agent.
    fn rewrite_file(&self, file: &[u8], agent_origin: &str) -> Option<Vec<u8>> {
        rewrite::json_entry(file, |file| {
            let (digest, url) = (file["hashes"]["sha256"].as_str(), file["url"].as_str());
            let link = url.and_then(|url| self.link(agent_origin, digest, url));
            link.map(|link| file["url"] = link.into()).is_some()
        })
    }

    /// Returns the agent's URL for a link. A link relative to its page already points at the agent,
    /// and another host without TLS is left to the client.
    fn link(&self, agent_origin: &str, digest: Option<&str>, url: &str) -> Option<String> {
        let (server, path) = if url.starts_with('/') && !url.starts_with("//") {
            (self.server.url.authority()?.as_str(), url)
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
        let url = &self.server.url;
        let is_own = url.authority().is_some_and(|own| own == server);
        url.scheme_str().filter(|_| is_own).unwrap_or("https")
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
        index: &Arc<PackageIndex>,
        request: Request<Incoming>,
        mirrored: &MirroredRequest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let is_bodiless = request.body().is_end_stream();
        let package = PackagePath::of(request.uri().path()).map(|package| package.digest);
        let (mut head, body) = request.into_parts();
        head.uri = mirrored.url.clone();
        // A client sends the agent its credentials for the index, whichever host a link names.
        let is_foreign = !self.is_same_origin(&head.uri, &index.server.url);
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        if is_foreign || is_read && head.uri.host() == Some(PUBLIC_HOST) {
            strip_credentials(&mut head.headers);
        }
        let mut response = if head.method != Method::GET || !is_bodiless {
            self.pass(upstream_request(head, body)).await?
        } else if package.is_some() || !head.uri.path().contains("/simple/") {
            let hints = package.flatten().map(FileHints::digest);
            self.deliver_file(head, hints, None).await?
        } else {
            self.serve_page(index, head, mirrored).await?
        };
        // Package clients do not follow the progress.
        response.headers_mut().remove(FILE_PROGRESS);
        if is_foreign {
            response.headers_mut().remove(SET_COOKIE);
        }
        Ok(response)
    }

    /// Forwards an index page, with its links pointed at the agent.
    async fn serve_page(
        &self,
        index: &Arc<PackageIndex>,
        mut head: Parts,
        mirrored: &MirroredRequest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        head.headers
            .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        // The links in the client's cached copy may be stale.
        head.headers.remove(IF_NONE_MATCH);
        head.headers.remove(IF_MODIFIED_SINCE);
        let response = self.pass_bodiless(head).await?;
        if response.status() != StatusCode::OK || is_encoded(response.headers()) {
            return Ok(response);
        }
        let (index, origin) = (index.clone(), mirrored.agent_origin().to_owned());
        // Some indexes keep their packages below `/simple/`. Clients too go by the type.
        let kind = response.headers().get(CONTENT_TYPE);
        let kind = kind.and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or_default().to_ascii_lowercase();
        Ok(if kind.contains("json") {
            let edit = move |file: &[u8]| index.rewrite_file(file, &origin);
            rewrite::entries(response, EntryScanner::json(2), edit)
        } else if kind.contains("html") {
            let edit = move |tag: &[u8]| index.rewrite_tag(tag, &origin);
            rewrite::entries(response, EntryScanner::Html, edit)
        } else {
            response
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn index(url: &str) -> PackageIndex {
        let settings = EndpointSettings {
            url: url.parse().unwrap(),
            is_explicit: true,
        };
        PackageIndex::new(&settings).unwrap()
    }

    #[test]
    fn links_to_the_server_of_a_private_index_point_at_the_agent() {
        let index = index("http://idx:8080/pip");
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
        let index = index("https://index.example");
        for (page, rewritten) in [
            (
                r#"<a href="https://f.example/p/a.whl#sha256=DIGEST" data-x="https://f.example/">a</a>"#,
                r#"<a href="http://h:1/pypi/files/DIGEST/f.example/p/a.whl#sha256=DIGEST" data-x="https://f.example/">a</a>"#,
            ),
            (
                r#"{"hashes":{"sha256":"DIGEST"},"url":"https://f.example:8443/p/a.whl"}"#,
                r#"{"hashes":{"sha256":"DIGEST"},"url":"http://h:1/pypi/files/DIGEST/f.example:8443/p/a.whl"}"#,
            ),
            (
                r#"<a href="../../p/a.whl">a</a>"#,
                r#"<a href="../../p/a.whl">a</a>"#,
            ),
        ] {
            let [page, rewritten] =
                [page, rewritten].map(|text| text.replace("DIGEST", &"ab".repeat(32)));
            let entry = page.as_bytes();
            let edited = index.rewrite_tag(entry, "http://h:1");
            let edited = edited.or_else(|| index.rewrite_file(entry, "http://h:1"));
            assert_eq!(edited.as_deref().unwrap_or(entry), rewritten.as_bytes());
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
