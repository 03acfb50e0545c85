//! Hosts in the configuration: `host`, `host:port`, and the pattern `*.suffix`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of a DNS name (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

/// Maximum length of a DNS label (same section).
const LABEL_BYTES_MAX: usize = 63;

/// The names of Docker Hub. Image references use the first, and the others serve the registry API.
pub const DOCKER_HUB_HOSTS: [&str; 3] = ["docker.io", "registry-1.docker.io", "index.docker.io"];

/// Returns `host`, followed by the other names of the same registry.
pub fn host_aliases(host: &str) -> impl Iterator<Item = &str> {
    let is_docker_hub = DOCKER_HUB_HOSTS.contains(&host);
    let others = DOCKER_HUB_HOSTS
        .into_iter()
        .filter(move |name| is_docker_hub && *name != host);
    std::iter::once(host).chain(others)
}

/// Returns `host`, followed by the other hosts that serve the same API. `docker.io` is only a name
/// for images and serves no API, so it is never grouped with another host.
pub fn api_hosts(host: &str) -> impl Iterator<Item = &str> {
    let [image_name_host, ..] = DOCKER_HUB_HOSTS;
    host_aliases(host).filter(move |alias| {
        *alias == host || (host != image_name_host && *alias != image_name_host)
    })
}

/// A host name or address with an optional port. The host is in lower case, and an IPv6 address has
/// no brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    /// The host.
    pub host: String,
    /// The port, if given.
    pub port: Option<u16>,
}

impl HostPort {
    /// Returns this host as image names spell it: without port 443, and with `docker.io` for all
    /// names of Docker Hub.
    #[must_use]
    pub fn image_name_host(&self) -> String {
        match self.port {
            Some(port) if port != 443 => self.to_string(),
            _ if DOCKER_HUB_HOSTS.contains(&self.host.as_str()) => DOCKER_HUB_HOSTS[0].to_owned(),
            _ if self.host.contains(':') => format!("[{}]", self.host),
            _ => self.host.clone(),
        }
    }
}

// The parse errors, as the operator sees them.
const URL_ERROR: &str = "expected a host such as registry.example.org:5000, not a URL";
const PORT_ERROR: &str = "the port is not a number between 1 and 65535";
const HOST_ERROR: &str =
    "neither a host name nor an IP address (an IPv6 address with a port needs brackets)";
const PATTERN_ERROR: &str = "a pattern must have the form *.suffix, such as *.example.org";

impl FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains('/') {
            return Err(URL_ERROR);
        }
        // This comes first, because the colons of a bare IPv6 address do not introduce a port.
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self {
                host: ip.to_string(),
                port: None,
            });
        }
        if let Some(rest) = text.strip_prefix('[') {
            let (ip, port) = rest.split_once(']').ok_or(HOST_ERROR)?;
            let ip = ip.parse::<Ipv6Addr>().map_err(|_| HOST_ERROR)?;
            let port = if port.is_empty() {
                None
            } else {
                Some(port.strip_prefix(':').ok_or(PORT_ERROR)?)
            };
            return Ok(Self {
                host: ip.to_string(),
                port: port.map(parse_port).transpose()?,
            });
        }
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, Some(parse_port(port)?)),
            None => (text, None),
        };
        if host.parse::<IpAddr>().is_err() && (host.ends_with('.') || !is_host_name(host)) {
            return Err(HOST_ERROR);
        }
        Ok(Self {
            host: host.to_ascii_lowercase(),
            port,
        })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.port, self.host.contains(':')) {
            (Some(port), true) => write!(f, "[{}]:{port}", self.host),
            (Some(port), false) => write!(f, "{}:{port}", self.host),
            (None, _) => f.write_str(&self.host),
        }
    }
}

/// A pattern that matches one host or, if it starts with `*.`, all subdomains of a host. The
/// pattern may be limited to one port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPattern {
    /// The host, or the suffix after `*.`.
    pub host: HostPort,
    /// Whether the pattern matches subdomains of `host`, at any depth, instead of `host` itself.
    pub matches_subdomains: bool,
}

impl HostPattern {
    /// Returns whether the pattern matches, ignoring case. A pattern without a port matches all
    /// ports. An IPv6 `host` must have no brackets.
    #[must_use]
    pub fn matches(&self, host: &str, port: u16) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_host_match = if self.matches_subdomains {
            host.strip_suffix(&self.host.host)
                .is_some_and(|subdomain| subdomain.len() > 1 && subdomain.ends_with('.'))
        } else {
            host == self.host.host
        };
        is_host_match && self.host.port.is_none_or(|wanted| wanted == port)
    }

    /// Returns whether the agent intercepts TLS to `host` and `port` if this pattern is in
    /// `hijack.hosts`. Here a pattern without a port covers only 443. Runtimes trust a CA for each
    /// port separately. On the host's other ports they would reject the agent's certificate, and
    /// their pulls would fail.
    #[must_use]
    pub fn intercepts(&self, host: &str, port: u16) -> bool {
        self.matches(host, port) && self.host.port.unwrap_or(443) == port
    }
}

impl From<HostPort> for HostPattern {
    /// Creates a pattern for exactly this host.
    fn from(host: HostPort) -> Self {
        Self {
            host,
            matches_subdomains: false,
        }
    }
}

impl FromStr for HostPattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some(suffix) = text.strip_prefix("*.") else {
            if text.contains('*') {
                return Err(PATTERN_ERROR);
            }
            return Ok(Self {
                host: text.parse()?,
                matches_subdomains: false,
            });
        };
        let host: HostPort = suffix.parse().map_err(|error| {
            if suffix.contains('*') {
                PATTERN_ERROR
            } else {
                error
            }
        })?;
        if host.host.parse::<IpAddr>().is_ok() {
            return Err(PATTERN_ERROR);
        }
        Ok(Self {
            host,
            matches_subdomains: true,
        })
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.matches_subdomains {
            f.write_str("*.")?;
        }
        self.host.fmt(f)
    }
}

/// Returns whether `host` is a valid host name: dot-separated labels of letters, digits, `-` and
/// `_`, with an optional final dot. The last label needs a letter, so that 10.0.0.300 is not a
/// name.
#[must_use]
pub fn is_host_name(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    host.len() <= NAME_BYTES_MAX
        && host.split('.').all(is_label)
        && host
            .rsplit('.')
            .next()
            .is_some_and(|last| last.bytes().any(|byte| byte.is_ascii_alphabetic()))
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or(PORT_ERROR)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_that_serve_the_same_api_are_grouped() {
        let [image_name_host, first_api_host, second_api_host] = DOCKER_HUB_HOSTS;
        assert!(api_hosts(second_api_host).eq([second_api_host, first_api_host]));
        assert!(api_hosts(image_name_host).eq([image_name_host]));
        assert!(api_hosts("example.org").eq(["example.org"]));
    }

    #[test]
    fn hosts_round_trip_through_text() {
        for (text, host, port) in [
            ("registry.example.org", "registry.example.org", None),
            (
                "Registry.Example.org:5000",
                "registry.example.org",
                Some(5000),
            ),
            ("10.77.0.1:5000", "10.77.0.1", Some(5000)),
            ("10.77.0.1", "10.77.0.1", None),
            ("fd00::1", "fd00::1", None),
            ("[fd00::1]", "fd00::1", None),
            ("[FD00::1]:443", "fd00::1", Some(443)),
            ("localhost", "localhost", None),
            ("my_host:1", "my_host", Some(1)),
        ] {
            let parsed: HostPort = text.parse().unwrap();
            assert_eq!((parsed.host.as_str(), parsed.port), (host, port), "{text}");
            assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
        for (text, error) in [
            ("https://registry.example.org", URL_ERROR),
            ("registry.example.org/v2", URL_ERROR),
            ("registry:0", PORT_ERROR),
            ("registry:99999", PORT_ERROR),
            ("registry:", PORT_ERROR),
            ("[fd00::1]443", PORT_ERROR),
            ("", HOST_ERROR),
            ("a b", HOST_ERROR),
            ("10.0.0.300", HOST_ERROR),
            ("-a.org", HOST_ERROR),
            ("user@registry", HOST_ERROR),
            ("[fd00::zz]:1", HOST_ERROR),
        ] {
            assert_eq!(text.parse::<HostPort>(), Err(error), "{text}");
        }
    }

    #[test]
    fn patterns_match_hosts_subdomains_and_ports() {
        for (pattern, host, port, expected) in [
            ("registry.example.org", "Registry.Example.org", 443, true),
            ("registry.example.org", "registry.example.org.", 8443, true),
            ("registry.example.org", "a.registry.example.org", 443, false),
            (
                "registry.example.org:5000",
                "registry.example.org",
                5000,
                true,
            ),
            (
                "registry.example.org:5000",
                "registry.example.org",
                443,
                false,
            ),
            ("*.example.org", "a.example.org", 443, true),
            ("*.example.org", "a.b.example.org", 443, true),
            ("*.example.org", "example.org", 443, false),
            ("*.example.org", ".example.org", 443, false),
            ("*.example.org", "badexample.org", 443, false),
            ("*.example.org:5000", "a.example.org", 443, false),
            ("[fd00::1]:5000", "fd00::1", 5000, true),
        ] {
            let parsed: HostPattern = pattern.parse().unwrap();
            assert_eq!(
                parsed.matches(host, port),
                expected,
                "{pattern} {host}:{port}"
            );
            assert_eq!(parsed.to_string(), pattern);
        }
        for text in [
            "*",
            "*.",
            "a.*.org",
            "*.*.org",
            "*example.org",
            "*.10.0.0.1",
        ] {
            assert!(text.parse::<HostPattern>().is_err(), "{text}");
        }
    }
}
