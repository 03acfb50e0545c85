//! A server that requests go to, parsed once into a canonical form.
//!
//! This module neither resolves names nor decides which addresses may be dialled. That is the job
//! of `upstream::dial`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use http::Uri;

use crate::host::{HostPattern, HostPort};

/// Longest DNS name in text form (RFC 1035, section 2.3.4, without the final dot).
const HOST_BYTES_MAX: usize = 253;

const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;

/// A scheme, a host and a port. `http://a` and `https://a` are different servers, because a
/// response over HTTP proves nothing about what the host serves over HTTPS.
///
/// It prints as `scheme://host:port`. That text is part of the hashes that identify tasks and tags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Server {
    is_https: bool,
    host: String,
    port: u16,
}

/// Why a text or a URL names no server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ServerError {
    /// Not a URL with scheme http or https.
    #[error("the URL must have the form https://host[:port]")]
    Url,
    /// The URL has more than a scheme, a host and a port.
    #[error("the URL has a path, a query or a user")]
    ExtraComponents,
    /// Not a DNS name, an IPv4 address or an IPv6 address in brackets.
    #[error("not a host name or address")]
    Host,
    /// Not a number from 1 to 65535.
    #[error("not a port")]
    Port,
}

impl Server {
    /// Returns the server of an absolute URL.
    ///
    /// # Errors
    /// If the URL is not HTTP or HTTPS, has a user, or its host or port is invalid.
    pub fn from_url(url: &Uri) -> Result<Self, ServerError> {
        match (
            url.scheme_str(),
            url.authority().map(|authority| authority.as_str()),
        ) {
            (Some("http" | "https"), Some(authority)) if authority.contains('@') => {
                Err(ServerError::ExtraComponents)
            }
            (Some(scheme @ ("http" | "https")), Some(authority)) => {
                let is_https = scheme == "https";
                Self::new(is_https, authority)
            }
            _ => Err(ServerError::Url),
        }
    }

    /// Returns the HTTPS server at `host`, `host:port`, `[v6]` or `[v6]:port`.
    ///
    /// # Errors
    /// If the text is none of these.
    pub fn https(authority: &str) -> Result<Self, ServerError> {
        let is_https = true;
        Self::new(is_https, authority)
    }

    fn new(is_https: bool, authority: &str) -> Result<Self, ServerError> {
        let (host, port) = split_port(authority)?;
        Ok(Self {
            is_https,
            host: parse_host(host)?,
            port: port.unwrap_or(default_port(is_https)),
        })
    }

    /// Returns whether the server speaks TLS.
    #[must_use]
    pub fn is_https(&self) -> bool {
        self.is_https
    }

    /// The host, in lower case. An IPv6 address has no brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the host and the port, without the scheme.
    #[must_use]
    pub fn address(&self) -> HostPort {
        HostPort {
            host: self.host.clone(),
            port: Some(self.port),
        }
    }

    /// Returns whether `pattern` matches this server.
    #[must_use]
    pub fn matches(&self, pattern: &HostPattern) -> bool {
        pattern.matches(&self.host, self.port)
    }

    /// Returns whether `pattern` allows access to this server. Unlike in [`Self::matches`], a
    /// pattern without a port covers only 443 and 80, so naming a registry in the configuration
    /// does not let clients reach its other ports, such as SSH.
    #[must_use]
    pub fn is_allowed_by(&self, pattern: &HostPattern) -> bool {
        self.matches(pattern)
            && (pattern.host.port.is_some() || [HTTPS_PORT, HTTP_PORT].contains(&self.port))
    }

    /// Returns the authority for a URL or `Host` header, without the scheme's default port.
    #[must_use]
    pub fn authority(&self) -> String {
        let mut address = self.address().to_string();
        if self.port == default_port(self.is_https) {
            address.truncate(address.rfind(':').unwrap_or(address.len()));
        }
        address
    }

    /// Returns the URL of `path_and_query` on this server, or `None` if that URL is invalid.
    #[must_use]
    pub fn url(&self, path_and_query: &str) -> Option<Uri> {
        let url = Uri::builder().scheme(self.scheme());
        let url = url
            .authority(self.authority())
            .path_and_query(path_and_query);
        url.build().ok()
    }

    fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

impl FromStr for Server {
    type Err = ServerError;

    /// Parses a URL that has nothing but a scheme, a host and a port.
    fn from_str(text: &str) -> Result<Self, ServerError> {
        let url: Uri = text.parse().map_err(|_| ServerError::Url)?;
        let server = Self::from_url(&url)?;
        if matches!(url.path(), "" | "/") && url.query().is_none() {
            Ok(server)
        } else {
            Err(ServerError::ExtraComponents)
        }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme(), self.address())
    }
}

fn default_port(is_https: bool) -> u16 {
    if is_https { HTTPS_PORT } else { HTTP_PORT }
}

/// Splits off the port, ignoring the colons inside an IPv6 address.
fn split_port(text: &str) -> Result<(&str, Option<u16>), ServerError> {
    let colon = match text.rfind(']') {
        Some(bracket) => text[bracket..].find(':').map(|offset| bracket + offset),
        None => text.find(':'),
    };
    let Some(colon) = colon else {
        return Ok((text, None));
    };
    let digits = &text[colon + 1..];
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(ServerError::Port);
    }
    match digits.parse() {
        Ok(0) | Err(_) => Err(ServerError::Port),
        Ok(port) => Ok((&text[..colon], Some(port))),
    }
}

fn parse_host(text: &str) -> Result<String, ServerError> {
    if let Some(inner) = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        return inner
            .parse::<Ipv6Addr>()
            .map(|address| address.to_string())
            .map_err(|_| ServerError::Host);
    }
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let has_empty_label = text.starts_with('.') || text.contains("..");
    if text.is_empty()
        || text.len() > HOST_BYTES_MAX
        || has_empty_label
        || !text.bytes().all(is_valid)
    {
        return Err(ServerError::Host);
    }
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn server(text: &str) -> Server {
        Server::https(text).unwrap()
    }

    #[test]
    fn servers_have_one_canonical_form() {
        for (text, host, port, authority) in [
            (
                "Registry.Example.ORG:443",
                "registry.example.org",
                443,
                "registry.example.org",
            ),
            ("10.77.0.1:5000", "10.77.0.1", 5000, "10.77.0.1:5000"),
            ("[0:0::1]:5000", "::1", 5000, "[::1]:5000"),
            ("[::1]:443", "::1", 443, "[::1]"),
        ] {
            let parsed = server(text);
            assert_eq!((parsed.host(), parsed.port()), (host, port), "{text}");
            assert_eq!(parsed.authority(), authority, "{text}");
        }
        for (text, error) in [
            ("", ServerError::Host),
            (":1", ServerError::Host),
            ("h:", ServerError::Port),
            ("h:0", ServerError::Port),
            ("h:+1", ServerError::Port),
            ("h:65536", ServerError::Port),
            ("a:1:2", ServerError::Port),
            ("::1:5000", ServerError::Port),
            ("[::1", ServerError::Port),
            ("[nope]:1", ServerError::Host),
            ("user@h:1", ServerError::Host),
            ("a..b:1", ServerError::Host),
            ("a/b:1", ServerError::Host),
            ("é:1", ServerError::Host),
        ] {
            assert_eq!(Server::https(text), Err(error), "{text}");
        }
    }

    #[test]
    fn a_server_is_a_scheme_a_host_and_a_port() {
        for (url, expected) in [
            ("http://A", Ok("http://a:80")),
            ("https://[::1]/", Ok("https://[::1]:443")),
            ("index.docker.io", Err(ServerError::Url)),
            ("/v2", Err(ServerError::Url)),
            ("ftp://a", Err(ServerError::Url)),
            ("https://a/b", Err(ServerError::ExtraComponents)),
            ("https://a/?b", Err(ServerError::ExtraComponents)),
            ("https://u:p@a", Err(ServerError::ExtraComponents)),
            ("https://a..b", Err(ServerError::Host)),
        ] {
            let server = url.parse::<Server>().map(|server| server.to_string());
            assert_eq!(server, expected.map(str::to_owned), "{url}");
        }
    }

    #[test]
    fn patterns_match_hosts_ports_and_suffixes() {
        for (pattern, address, matches, allows) in [
            (
                "registry.example.org",
                "registry.example.org:443",
                true,
                true,
            ),
            (
                "registry.example.org",
                "registry.example.org:22",
                true,
                false,
            ),
            (
                "Registry.example.org:5000",
                "registry.example.org:5000",
                true,
                true,
            ),
            (
                "registry.example.org:5000",
                "registry.example.org:443",
                false,
                false,
            ),
            (
                "registry.example.org",
                "evilregistry.example.org:443",
                false,
                false,
            ),
            ("*.example.org", "a.example.org:443", true, true),
            ("*.example.org", "a.b.example.org:80", true, true),
            ("*.example.org", "example.org:443", false, false),
            ("*.example.org", "badexample.org:443", false, false),
            ("*.example.org:5000", "a.example.org:5000", true, true),
            ("[::1]:5000", "[::1]:5000", true, true),
        ] {
            let pattern: HostPattern = pattern.parse().unwrap();
            assert_eq!(
                server(address).matches(&pattern),
                matches,
                "{pattern:?} {address}"
            );
            assert_eq!(
                server(address).is_allowed_by(&pattern),
                allows,
                "{pattern:?} {address}"
            );
        }
    }
}
