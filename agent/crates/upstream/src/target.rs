//! The actual destination of a request: its URL, parsed once. If the operator has set
//! `insecure_http` for a registry, that registry's HTTPS URLs become plain HTTP.

use darter_common::host::HostPattern;
use darter_common::server::Server;
use http::uri::{PathAndQuery, Scheme};
use http::{StatusCode, Uri};

use crate::dial::tls::PrivateCa;
use crate::dial::{authority, canonical_host};

/// Maximum length of a redirect URL. Signed URLs of S3 and similar stores take about 2 KiB.
const URL_BYTES_MAX: usize = 16 * 1024;

/// An unusable URL. Nothing was sent, and a retry will not help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The URL is not absolute, or its host or port is invalid.
    #[error("the URL has no host, or an invalid host or port")]
    NoHost,
    /// The scheme is neither http nor https.
    #[error("the URL is neither http nor https")]
    Scheme,
    /// The URL contains a user name or a password.
    #[error("the URL holds credentials")]
    UserInfo,
    /// The URL is malformed, or is a location that is longer than `URL_BYTES_MAX`.
    #[error("the URL is malformed")]
    Malformed,
}

/// The destination of one request.
#[derive(Clone)]
pub(super) struct UpstreamTarget {
    /// The absolute URL, with the scheme and port that are actually used.
    pub(super) uri: Uri,
    /// The scheme, host and port of `uri`. Credentials for this URL go only to that server.
    pub(super) server: Server,
    /// Whether the operator has set `insecure_http` for the host.
    pub(super) is_configured_for_http: bool,
    /// The private CA of the registry that has sent the agent to this URL, by a redirect or by
    /// naming its token service. That CA is trusted for this URL's host too, unless a private CA is
    /// configured for that host.
    pub(super) inherited_ca: Option<PrivateCa>,
    /// Whether the client has signed the request's headers, as for S3, so that they are sent
    /// unchanged (see [`VerbatimHeaders`](crate::VerbatimHeaders)).
    pub(super) is_verbatim: bool,
}

impl UpstreamTarget {
    /// Parses `url`. The registries in `insecure_hosts` use plain HTTP regardless of the URL's
    /// scheme.
    pub(super) fn new(url: &Uri, insecure_hosts: &[HostPattern]) -> Result<Self, TargetError> {
        let authority = url.authority().ok_or(TargetError::NoHost)?;
        if authority.as_str().contains('@') {
            return Err(TargetError::UserInfo);
        }
        let mut is_https = match url.scheme() {
            Some(scheme) if *scheme == Scheme::HTTPS => true,
            Some(scheme) if *scheme == Scheme::HTTP => false,
            _ => return Err(TargetError::Scheme),
        };
        let host = canonical_host(authority.host());
        let explicit_port = authority.port_u16();
        // `port_u16` also returns `None` for an invalid port, which must not be replaced by the
        // default port.
        let after_host = authority.as_str().strip_prefix(authority.host());
        let has_port = !matches!(after_host, Some("" | ":"));
        if host.is_empty() || (has_port && explicit_port.is_none()) {
            return Err(TargetError::NoHost);
        }
        let requested_port = explicit_port.unwrap_or(if is_https { 443 } else { 80 });
        let insecure_pattern = insecure_hosts
            .iter()
            .find(|pattern| pattern.matches(&host, requested_port));
        let mut port = requested_port;
        if is_https && let Some(pattern) = insecure_pattern {
            is_https = false;
            port = explicit_port.or(pattern.host.port).unwrap_or(80);
        }
        let uri = Self::compose(url, is_https, &host, port).ok_or(TargetError::Malformed)?;
        Ok(Self {
            server: Server::from_url(&uri).map_err(|_| TargetError::NoHost)?,
            uri,
            is_configured_for_http: insecure_pattern.is_some(),
            inherited_ca: None,
            is_verbatim: false,
        })
    }

    /// Returns `url` with this scheme, host and port. A default port is left out.
    fn compose(url: &Uri, is_https: bool, host: &str, port: u16) -> Option<Uri> {
        let authority = authority(host, port);
        let default_port_suffix = if is_https { ":443" } else { ":80" };
        let path = url.path_and_query().map_or("/", PathAndQuery::as_str);
        Uri::builder()
            .scheme(if is_https {
                Scheme::HTTPS
            } else {
                Scheme::HTTP
            })
            .authority(
                authority
                    .strip_suffix(default_port_suffix)
                    .unwrap_or(&authority),
            )
            .path_and_query(path)
            .build()
            .ok()
    }
}

/// Resolves `location` against `base` (RFC 3986, 5.2). The path segments `.` and `..` stay in the
/// result, for the server to resolve. Unlike in the RFC, an empty `location` gives the folder of
/// `base`.
///
/// # Errors
/// If the result is not a URL, or `location` is longer than `URL_BYTES_MAX`.
pub fn resolve_location(base: &Uri, location: &str) -> Result<Uri, TargetError> {
    let location = location.split('#').next().unwrap_or_default().trim();
    if location.len() > URL_BYTES_MAX {
        return Err(TargetError::Malformed);
    }
    let scheme = base.scheme_str().ok_or(TargetError::NoHost)?;
    let authority = base.authority().ok_or(TargetError::NoHost)?;
    let text = if let Some(rest) = location.strip_prefix("//") {
        format!("{scheme}://{rest}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else if location.starts_with('?') {
        format!("{scheme}://{authority}{}{location}", base.path())
    } else if has_scheme(location) {
        location.to_owned()
    } else {
        let folder = base
            .path()
            .rsplit_once('/')
            .map_or("", |(folder, _)| folder);
        format!("{scheme}://{authority}{folder}/{location}")
    };
    text.parse().map_err(|_| TargetError::Malformed)
}

fn has_scheme(location: &str) -> bool {
    location.split_once(':').is_some_and(|(scheme, _)| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    })
}

/// Returns whether a status sends the client to another URL.
#[must_use]
pub fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn insecure_http_decides_the_scheme_and_the_port() {
        let insecure_hosts: Vec<HostPattern> =
            ["10.0.0.1:5000", "lan.example.org", "odd.example.org:443"]
                .map(|host| host.parse().unwrap())
                .into();
        for (url, expected_uri, expected_server) in [
            (
                "https://a.example.org/v2/",
                "https://a.example.org/v2/",
                "https://a.example.org:443",
            ),
            (
                "https://A.example.org:443/v2/",
                "https://a.example.org/v2/",
                "https://a.example.org:443",
            ),
            (
                "http://a.example.org/v2/?x=1",
                "http://a.example.org/v2/?x=1",
                "http://a.example.org:80",
            ),
            (
                "https://10.0.0.1:5000/v2/",
                "http://10.0.0.1:5000/v2/",
                "http://10.0.0.1:5000",
            ),
            (
                "https://10.0.0.1:5001/v2/",
                "https://10.0.0.1:5001/v2/",
                "https://10.0.0.1:5001",
            ),
            (
                "https://lan.example.org/v2/",
                "http://lan.example.org/v2/",
                "http://lan.example.org:80",
            ),
            (
                "https://lan.example.org:5000/",
                "http://lan.example.org:5000/",
                "http://lan.example.org:5000",
            ),
            (
                "https://odd.example.org/",
                "http://odd.example.org:443/",
                "http://odd.example.org:443",
            ),
            (
                "https://[2001:DB8::1]:5000/",
                "https://[2001:db8::1]:5000/",
                "https://[2001:db8::1]:5000",
            ),
        ] {
            let target = UpstreamTarget::new(&url.parse().unwrap(), &insecure_hosts).unwrap();
            assert_eq!(target.uri.to_string(), expected_uri);
            assert_eq!(target.server.to_string(), expected_server);
        }
        for (url, error) in [
            ("/v2/", TargetError::NoHost),
            ("https://a:70000/", TargetError::NoHost),
            ("ftp://a/", TargetError::Scheme),
            ("https://user:secret@a/", TargetError::UserInfo),
        ] {
            assert_eq!(
                UpstreamTarget::new(&url.parse().unwrap(), &insecure_hosts).err(),
                Some(error),
                "{url}"
            );
        }
    }

    #[test]
    fn a_location_is_resolved_against_its_base() {
        let base: Uri = "https://a:5000/v2/x/blobs/y?q=1".parse().unwrap();
        for (location, url) in [
            ("http://b/z?s=1#f", "http://b/z?s=1"),
            ("//b:1/z", "https://b:1/z"),
            ("/z?to=http://b", "https://a:5000/z?to=http://b"),
            ("z", "https://a:5000/v2/x/blobs/z"),
            ("?q=2", "https://a:5000/v2/x/blobs/y?q=2"),
            ("z?u=http://b", "https://a:5000/v2/x/blobs/z?u=http://b"),
        ] {
            assert_eq!(
                resolve_location(&base, location).unwrap().to_string(),
                url,
                "{location}"
            );
        }
        for location in [
            "http://",
            "file:///etc/passwd",
            "https://a b/",
            "javascript:alert(1)",
        ] {
            let target =
                resolve_location(&base, location).and_then(|url| UpstreamTarget::new(&url, &[]));
            assert!(target.is_err(), "{location}");
        }
        assert_eq!(
            resolve_location(&base, &"x".repeat(URL_BYTES_MAX + 1)),
            Err(TargetError::Malformed)
        );
    }
}
