//! The common part of `/hf` and `/pypi`: a server that appears below a path prefix of the agent.

use http::header::{HOST, HeaderName};
use http::uri::{PathAndQuery, Uri};
use http::{HeaderMap, Request};
use percent_encoding::percent_decode_str;

use super::mirror::{MirrorError, MirroredRequest, RemoteRegistry};
use super::respond::Refusal;

/// The scheme by which the client reached a gateway in front of the agent.
const FORWARDED_SCHEME: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Longest `Host`: a DNS name and a port. Every link of an index page repeats it.
const HOST_BYTES_MAX: usize = 253 + 6;

/// The settings of an endpoint.
#[derive(Clone, Debug)]
pub struct EndpointSettings {
    /// The server's URL, including any path.
    pub url: Uri,
    /// Whether the operator set it. The default yields to a mirror that the request names.
    pub is_explicit: bool,
}

/// A server below a path prefix.
#[derive(Debug)]
pub(super) struct PrefixedServer {
    prefix: &'static str,
    pub(super) url: Uri,
    is_explicit: bool,
}

/// The circumstances of a request for a path.
#[derive(Clone, Copy)]
pub(super) struct PathContext {
    /// Whether the listener has TLS.
    pub(super) is_tls: bool,
    /// Whether the request, its port or the configuration names a server to mirror.
    pub(super) names_mirror: bool,
}

impl PrefixedServer {
    /// Validates the URL.
    pub(super) fn new(
        prefix: &'static str,
        settings: &EndpointSettings,
    ) -> Result<Self, MirrorError> {
        RemoteRegistry::of(&settings.url)?;
        Ok(Self {
            prefix,
            url: settings.url.clone(),
            is_explicit: settings.is_explicit,
        })
    }

    /// Returns the server's own path prefix.
    pub(super) fn base_path(&self) -> &str {
        self.url.path().trim_end_matches('/')
    }

    /// Returns whether a request for `path` is for this endpoint.
    pub(super) fn takes(&self, path: &str, context: PathContext) -> bool {
        let rest = path.strip_prefix(self.prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            && (self.is_explicit || !context.names_mirror)
    }

    /// Maps a request that the endpoint takes to its server.
    pub(super) fn map<B>(
        &self,
        request: &Request<B>,
        context: PathContext,
    ) -> Result<MirroredRequest, Refusal> {
        let rest = request.uri().path().strip_prefix(self.prefix);
        let rest = rest.filter(|rest| !rest.is_empty()).unwrap_or("/");
        if climbs_out(rest) {
            return Err(Refusal::Malformed("the path leads out of its endpoint"));
        }
        let path = format!("{}{rest}{}", self.base_path(), query_suffix(request.uri()));
        let mut parts = self.url.clone().into_parts();
        parts.path_and_query = PathAndQuery::try_from(path).ok();
        let url = Uri::from_parts(parts).map_err(|_| Refusal::Malformed("the path is invalid"))?;
        let origin = agent_origin(request.headers(), context)?;
        let prefix = format!("{origin}{}", self.prefix);
        Ok(MirroredRequest::under_prefix(prefix, url, self.base_path()))
    }
}

/// Returns the agent's scheme and host as the client sees them. Clients need absolute links.
pub(super) fn agent_origin(headers: &HeaderMap, context: PathContext) -> Result<String, Refusal> {
    let is_tls = context.is_tls
        || headers
            .get(FORWARDED_SCHEME)
            .is_some_and(|it| it == "https");
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.unwrap_or_default();
    // The host is written into pages.
    if host.len() > HOST_BYTES_MAX || host.contains(['"', '\'', '<', '>', '&']) {
        return Err(Refusal::Malformed("the Host header is invalid"));
    }
    Ok(format!("http{}://{host}", if is_tls { "s" } else { "" }))
}

/// Returns a URL's query with its question mark, or nothing.
pub(super) fn query_suffix(url: &Uri) -> String {
    url.query().map(|it| format!("?{it}")).unwrap_or_default()
}

/// Returns whether a server could resolve `path` to another one.
pub(super) fn has_dot_segments(path: &str) -> bool {
    segments(path).iter().any(|it| it == "." || it == "..")
}

/// Returns whether a server could resolve `path` to one above its start.
fn climbs_out(path: &str) -> bool {
    // An escaped slash separates segments on some servers only, so it gains no depth.
    let mut depth = 0;
    path.split('/').any(|written| {
        let segments = segments(written);
        let climbs = segments.iter().filter(|it| *it == "..").count();
        let descends = climbs == 0 && segments.iter().any(|it| !it.is_empty() && it != ".");
        depth += isize::from(descends) - climbs as isize;
        depth < 0
    })
}

/// Splits a path as the most lenient servers do. A gateway and the server behind it may both decode
/// it, Windows also splits at backslashes, and Java ignores what follows a semicolon.
fn segments(path: &str) -> Vec<String> {
    let once = percent_decode_str(path).decode_utf8_lossy();
    let twice = percent_decode_str(&once).decode_utf8_lossy();
    let name = |segment: &str| segment.split(';').next().unwrap_or_default().to_owned();
    twice.split(['/', '\\']).map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_are_found_in_every_spelling() {
        for (path, has_dots, climbs) in [
            (
                "/org/model/resolve/refs%2Fpr%2F1/.gitattributes",
                false,
                false,
            ),
            ("/org/model/resolve/main/a..b/...", false, false),
            ("/org/./model", true, false),
            ("/org/model/../other", true, false),
            ("/org/%2e%2E/.%2e", true, true),
            ("/org/..%2f..", true, true),
            ("/a%2Fb/../..", true, true),
            ("//../a", true, true),
            ("/%252e%252e/a", true, true),
            ("/..;x/a", true, true),
            ("/..\\a", true, true),
        ] {
            assert_eq!(
                (has_dot_segments(path), climbs_out(path)),
                (has_dots, climbs),
                "{path}"
            );
        }
    }
}
