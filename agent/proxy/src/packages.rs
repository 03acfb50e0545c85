//! Proxies a Python package index under a path prefix. With
//! `PIP_INDEX_URL=http://AGENT/pypi/simple`, the cluster downloads each package once.
//!
//! Index pages pass through, with their links rewritten to the agent. Each link includes the
//! SHA-256 from the index, so a package can be shared even if its server sends no usable validator.
//! A client can put any digest in a link, so the digest is only part of the file's task name
//! (`file::name`).

mod html;

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use darter_common::headers::FILE_PROGRESS;
use darter_common::host::HostPort;
use darter_common::lock::lock;
use darter_tracker::Digest;
use darter_upstream::{is_encoded, strip_credentials};
use http::header::{
    ACCEPT_ENCODING, CONTENT_TYPE, HeaderValue, IF_MODIFIED_SINCE, IF_NONE_MATCH, LOCATION,
    SET_COOKIE,
};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};
use lru::LruCache;
use percent_encoding::percent_decode_str;
use url::{Origin, Position, Url};

use super::body::{self, AnswerBody};
use super::endpoint::{self, EndpointSettings, PathContext, PrefixedServer};
use super::file::FileHints;
use super::listener::ConnectionInfo;
use super::mirror::{MirrorError, MirroredRequest};
use super::respond::Refusal;
use super::rewrite::{self, EntryScanner};
use super::{Proxy, references, upstream_request};

/// The path prefix of the index on the agent.
const PREFIX: &str = "/pypi";

/// The path prefix of packages. An optional digest, the host and the path follow it.
const FILES_PREFIX: &str = "/pypi/files/";

/// The public index. It needs no login, so any login that a client sends was meant for another host.
const PUBLIC_HOST: &str = "pypi.org";

/// Stands for the agent when a relative link is resolved as its client would.
const ANY_AGENT: &str = "agent.invalid";

/// Maximum number of package hosts tracked.
const HOSTS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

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

    /// Returns the agent's URL for a link on `page`, or `None` if the link is left to the client:
    /// it already points at the agent, or at another host without TLS.
    fn link(&self, page: &IndexPage, digest: Option<&str>, link: &str) -> Option<String> {
        let url = page.base.join(link).ok()?;
        let has_login = !url.username().is_empty() || url.password().is_some();
        let own = self.server.url.authority()?.as_str();
        let server = match url.origin() == page.index {
            true => own,
            false => &url[Position::BeforeHost..Position::AfterPort],
        };
        if has_login || url.scheme() != self.scheme_of(server) || self.stays(page, link, &url) {
            return None;
        }
        server.parse::<HostPort>().ok()?;
        lock(&self.hosts).put(server.to_owned(), ());
        let digest = digest.filter(|digest| format!("sha256:{digest}").parse::<Digest>().is_ok());
        let digest = digest.map(|it| format!("{it}/")).unwrap_or_default();
        let (origin, rest) = (&page.agent_origin, &url[Position::BeforePath..]);
        Some(format!("{origin}{FILES_PREFIX}{digest}{server}{rest}"))
    }

    /// Returns whether the client, resolving a link against the agent's URL, reaches `url`. Any
    /// other relative link would take the index's login to whatever else the agent mirrors.
    fn stays(&self, page: &IndexPage, link: &str, url: &Url) -> bool {
        let seen = page.at_agent.as_ref().and_then(|page| page.join(link).ok());
        seen.filter(|seen| seen.host_str() == Some(ANY_AGENT))
            .is_some_and(|seen| {
                let below = seen.path().strip_prefix(PREFIX);
                !seen.path().starts_with(FILES_PREFIX)
                    && below.is_some()
                    && below == url.path().strip_prefix(self.server.base_path())
            })
    }

    /// Only the index's own server may be reached without TLS.
    fn scheme_of(&self, server: &str) -> &str {
        let url = &self.server.url;
        let is_own = url.authority().is_some_and(|own| own == server);
        url.scheme_str().filter(|_| is_own).unwrap_or("https")
    }
}

/// An index page whose links are being rewritten.
struct IndexPage {
    /// The URL that relative links start from.
    base: Url,
    /// The same as the client sees it, unless the page names a base of its own.
    at_agent: Option<Url>,
    index: Origin,
    agent_origin: String,
    is_in_comment: bool,
}

impl IndexPage {
    fn new(index: &PackageIndex, url: &Uri, agent_origin: &str) -> Option<Self> {
        let base = Url::parse(&url.to_string()).ok()?;
        let below = url.path().strip_prefix(index.server.base_path())?;
        Some(Self {
            index: base.origin(),
            at_agent: Url::parse(&format!("http://{ANY_AGENT}{PREFIX}{below}")).ok(),
            base,
            agent_origin: agent_origin.to_owned(),
            is_in_comment: false,
        })
    }

    /// Points the link of an HTML tag at the agent.
    fn rewrite_tag(&mut self, index: &PackageIndex, tag: &[u8]) -> Option<Vec<u8>> {
        let tag = std::str::from_utf8(tag).ok()?;
        let is_comment = self.is_in_comment || tag.starts_with("<!--");
        self.is_in_comment = is_comment && !tag.contains("-->");
        let (at, link) = html::link(tag)?;
        if tag
            .get(..5)
            .is_some_and(|it| it.eq_ignore_ascii_case("<base"))
        {
            let base = self.base.join(&link).ok().filter(|_| !is_comment)?;
            (self.base, self.at_agent) = (base, None);
            return None;
        }
        let digest = link.trim().split_once("#sha256=").map(|(_, digest)| digest);
        let link = html::escape(&index.link(self, digest, &link)?);
        Some([&tag[..at.start], &link, &tag[at.end..]].concat().into())
    }

    /// Points the link of a file in a JSON page (PEP 691) at the agent.
    fn rewrite_file(&self, index: &PackageIndex, file: &[u8]) -> Option<Vec<u8>> {
        rewrite::json_entry(file, |file| {
            let (digest, url) = (file["hashes"]["sha256"].as_str(), file["url"].as_str());
            let link = url.and_then(|url| index.link(self, digest, url));
            link.map(|link| file["url"] = link.into()).is_some()
        })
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
        references::translate(response.headers_mut(), mirrored, &self.upstream);
        if is_foreign {
            response.headers_mut().remove(SET_COOKIE);
        }
        // Only the client knows its login for another host, and sends it only there.
        if is_foreign
            && matches!(response.status().as_u16(), 401 | 403 | 404)
            && let Ok(location) = HeaderValue::try_from(mirrored.url.to_string())
        {
            response = Response::new(body::full(""));
            *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
            response.headers_mut().insert(LOCATION, location);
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
        let page = IndexPage::new(index, &head.uri, mirrored.agent_origin());
        let response = self.pass_bodiless(head).await?;
        let is_readable = response.status() == StatusCode::OK && !is_encoded(response.headers());
        let Some(mut page) = page.filter(|_| is_readable) else {
            return Ok(response);
        };
        let index = index.clone();
        // Some indexes keep their packages below `/simple/`. Clients too go by the type.
        let kind = response.headers().get(CONTENT_TYPE);
        let kind = kind.and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or_default().to_ascii_lowercase();
        Ok(if kind.contains("json") {
            let edit = move |file: &[u8]| page.rewrite_file(&index, file);
            rewrite::entries(response, EntryScanner::json(2), edit)
        } else if kind.contains("html") {
            let edit = move |tag: &[u8]| page.rewrite_tag(&index, tag);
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

    fn page_of(index: &PackageIndex) -> IndexPage {
        let url = format!(
            "{}/simple/a/",
            index.server.url.to_string().trim_end_matches('/')
        );
        IndexPage::new(index, &url.parse().unwrap(), "http://h:1").unwrap()
    }

    #[test]
    fn links_are_found_however_html_spells_them() {
        let index = index("https://idx");
        let mut page = page_of(&index);
        for (tag, expected) in [
            ("<a href=/a.whl>", Some("<a href=AGENT/idx/a.whl>")),
            (
                "<A\nHREF = '/a.whl'>",
                Some("<A\nHREF = 'AGENT/idx/a.whl'>"),
            ),
            ("<a href='&#x2F;p&#47;a'>", Some("<a href='AGENT/idx/p/a'>")),
            (
                "<a href='//f/a?b&amp;c'>",
                Some("<a href='AGENT/f/a?b&amp;c'>"),
            ),
            (
                "<a href='../../files/a'>",
                Some("<a href='AGENT/idx/files/a'>"),
            ),
            (
                "<a href=' &sol;a&#043;&#39;'>",
                Some("<a href='AGENT/idx/a+&#39;'>"),
            ),
            (
                "<a t='a href=x' href='/a'>",
                Some("<a t='a href=x' href='AGENT/idx/a'>"),
            ),
            ("<4, >=3' href='/a'>", Some("<4, >=3' href='AGENT/idx/a'>")),
            ("<!-- ", None),
            ("<a href='/a'>", Some("<a href='AGENT/idx/a'>")),
            ("<base href='https://g/'> -->", None),
            ("<a href='a'>", None),
            ("<a data-href='/a'>", None),
            ("<base href='https://f/p/'>", None),
            ("<a href='a'>", Some("<a href='AGENT/f/p/a'>")),
        ] {
            let expected = expected.map(|it| it.replace("AGENT", "http://h:1/pypi/files"));
            let rewritten = page.rewrite_tag(&index, tag.as_bytes());
            assert_eq!(rewritten.map(|it| String::from_utf8(it).unwrap()), expected);
        }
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
            ("../../../p/a.whl", own),
            ("p/a.whl", None),
        ] {
            assert_eq!(
                index.link(&page_of(&index), None, url).as_deref(),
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
            let edited = page_of(&index).rewrite_tag(&index, entry);
            let edited = edited.or_else(|| page_of(&index).rewrite_file(&index, entry));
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
