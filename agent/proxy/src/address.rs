//! Hosts and ports from requests and the configuration, parsed once into a canonical form.
//!
//! The dial filter, not this module, resolves names and decides which addresses may be dialled.

use std::fmt;
use std::net::Ipv6Addr;

pub use darter_common::host::HUB;
use darter_common::host::{HostPattern, HostPort};

/// Longest DNS name in text form (RFC 1035, section 2.3.4, less the root).
const HOST_BYTES_MAX: usize = 253;

/// Returns `host`, followed by the other names of the same registry.
pub fn host_aliases(host: &str) -> impl Iterator<Item = &str> {
    let is_hub = HUB.contains(&host);
    let others = HUB.into_iter().filter(move |name| is_hub && *name != host);
    std::iter::once(host).chain(others)
}

/// The default ports of HTTPS and HTTP. In access checks, a pattern without a port allows only
/// these.
const DEFAULT_PORTS: [u16; 2] = [443, 80];

/// A host and a port. The host is lower-case; an IPv6 address is in its canonical form, without
/// brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    host: String,
    port: u16,
}

/// An invalid host or port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// Not a DNS name, an IPv4 address or an IPv6 address in brackets.
    #[error("not a host name or address")]
    Host,
    /// Not a number from 1 to 65535.
    #[error("not a port")]
    Port,
    /// The required port is missing.
    #[error("the port is missing")]
    NoPort,
}

impl Endpoint {
    /// Parses `host`, `host:port`, `[v6]` or `[v6]:port`.
    ///
    /// # Errors
    /// If the text is none of these, or has no port and there is no `default_port`.
    pub fn parse(text: &str, default_port: Option<u16>) -> Result<Self, EndpointError> {
        let (host, port) = split(text)?;
        let port = port.or(default_port).ok_or(EndpointError::NoPort)?;
        Ok(Self {
            host: parse_host(host)?,
            port,
        })
    }

    /// The host, in lower case, an IPv6 address without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether `pattern` matches this endpoint.
    #[must_use]
    pub fn matches_pattern(&self, pattern: &HostPattern) -> bool {
        pattern.matches(&self.host, self.port)
    }

    /// Returns whether `pattern` allows access to this endpoint. Unlike in
    /// [`Self::matches_pattern`], a pattern without a port covers only 443 and 80, so naming a
    /// registry does not open its SSH port.
    #[must_use]
    pub fn is_allowed_by(&self, pattern: &HostPattern) -> bool {
        self.matches_pattern(pattern)
            && (pattern.host.port.is_some() || DEFAULT_PORTS.contains(&self.port))
    }

    /// Returns a pattern that matches only this endpoint.
    #[must_use]
    pub fn pattern(&self) -> HostPattern {
        HostPort {
            host: self.host.clone(),
            port: Some(self.port),
        }
        .into()
    }

    /// Returns the authority for a URL or `Host` header, omitting the default port of `scheme`.
    #[must_use]
    pub fn authority(&self, scheme: &http::uri::Scheme) -> String {
        let default_port = if *scheme == http::uri::Scheme::HTTPS {
            443
        } else {
            80
        };
        if self.port == default_port {
            bracketed(&self.host)
        } else {
            self.to_string()
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", bracketed(&self.host), self.port)
    }
}

fn bracketed(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

/// Splits off the port, ignoring the colons inside an IPv6 address.
fn split(text: &str) -> Result<(&str, Option<u16>), EndpointError> {
    let colon = match text.rfind(']') {
        Some(bracket) => text[bracket..].find(':').map(|at| bracket + at),
        None => text.find(':'),
    };
    let Some(colon) = colon else {
        return Ok((text, None));
    };
    let digits = &text[colon + 1..];
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(EndpointError::Port);
    }
    match digits.parse() {
        Ok(0) | Err(_) => Err(EndpointError::Port),
        Ok(port) => Ok((&text[..colon], Some(port))),
    }
}

fn parse_host(text: &str) -> Result<String, EndpointError> {
    if let Some(inner) = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        return inner
            .parse::<Ipv6Addr>()
            .map(|address| address.to_string())
            .map_err(|_| EndpointError::Host);
    }
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let has_empty_label = text.starts_with('.') || text.contains("..");
    if text.is_empty()
        || text.len() > HOST_BYTES_MAX
        || has_empty_label
        || !text.bytes().all(is_valid)
    {
        return Err(EndpointError::Host);
    }
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn endpoint(text: &str) -> Endpoint {
        Endpoint::parse(text, None).unwrap()
    }

    #[test]
    fn endpoints_have_one_canonical_form() {
        for (text, host, port, https) in [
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
            let address = endpoint(text);
            assert_eq!((address.host(), address.port()), (host, port), "{text}");
            assert_eq!(
                address.authority(&http::uri::Scheme::HTTPS),
                https,
                "{text}"
            );
        }
        for (text, error) in [
            ("", EndpointError::NoPort),
            (":1", EndpointError::Host),
            ("h", EndpointError::NoPort),
            ("h:", EndpointError::Port),
            ("h:0", EndpointError::Port),
            ("h:+1", EndpointError::Port),
            ("h:65536", EndpointError::Port),
            ("a:1:2", EndpointError::Port),
            ("::1:5000", EndpointError::Port),
            ("[::1", EndpointError::Port),
            ("[nope]:1", EndpointError::Host),
            ("user@h:1", EndpointError::Host),
            ("a..b:1", EndpointError::Host),
            ("a/b:1", EndpointError::Host),
            ("é:1", EndpointError::Host),
        ] {
            assert_eq!(Endpoint::parse(text, None), Err(error), "{text}");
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
                endpoint(address).matches_pattern(&pattern),
                matches,
                "{pattern:?} {address}"
            );
            assert_eq!(
                endpoint(address).is_allowed_by(&pattern),
                allows,
                "{pattern:?} {address}"
            );
        }
    }
}
