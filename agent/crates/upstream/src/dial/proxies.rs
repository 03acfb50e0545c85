//! Selects the proxy for the agent's own requests from the environment.
//!
//! The variables follow curl: `https_proxy`, `http_proxy`, `all_proxy` as the fallback, and
//! `no_proxy`. All but `http_proxy` may also be in upper case. Two details follow Docker and
//! containerd, which usually run with the same proxy variables as the agent: a proxy's default port
//! is that of its own URL's scheme (80 or 443), and `no_proxy` may include ports. A variable that
//! is set but empty means no proxy, and does not fall back to `all_proxy`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use darter_common::host::{HostPattern, HostPort};
use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use super::filter::{self, RefusedAddress};
use super::{authority, split_url};

/// Names that always resolve to the local machine.
const LOOPBACK_NAMES: [&str; 4] = [
    "localhost",
    "localhost.localdomain",
    "ip6-localhost",
    "ip6-loopback",
];

/// The outbound HTTP proxies through which an agent reaches upstreams. Most agents have none.
#[derive(Debug)]
pub struct Proxies {
    matcher: Matcher,
    /// The `no_proxy` entries with a port, which `matcher` does not support. `matcher` has all
    /// others.
    no_proxy_with_port: Vec<HostPattern>,
    /// Whether the URL of a proxy has a user name and a password.
    pub(crate) has_login: bool,
}

/// The reason a proxy from the environment is ignored. The agent then connects directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum UnusableProxy {
    #[error(
        "it is this agent itself; the variable is for the agent's clients, so remove it from the \
         agent's own environment"
    )]
    ThisAgent,
    #[error("it is not the URL of an http or https proxy")]
    Url,
}

impl Proxies {
    /// Uses no proxy, regardless of the environment.
    pub fn none() -> Self {
        Self::read(|_| None, &[])
    }

    /// Reads the environment and logs any unusable values. `listeners` are the addresses on which
    /// this agent listens.
    pub fn from_environment(listeners: &[SocketAddr]) -> Self {
        Self::read(|name| std::env::var(name).ok(), listeners)
    }

    /// Like `from_environment`, but gets the value of each variable from `read_variable`.
    pub fn read(read_variable: impl Fn(&str) -> Option<String>, listeners: &[SocketAddr]) -> Self {
        let first_set_variable = |names: &[&'static str]| {
            names
                .iter()
                .find_map(|name| Some((*name, read_variable(name)?)))
        };
        let mut has_login = false;
        let mut usable_proxy_url = |names: &[&'static str]| {
            // An empty value disables the proxy, even if `all_proxy` is set.
            let (name, value) = first_set_variable(names)
                .or_else(|| first_set_variable(&["all_proxy", "ALL_PROXY"]))?;
            match parse_proxy(&value, listeners) {
                Ok(None) => None,
                Ok(Some(proxy)) => {
                    tracing::info!(
                        variable = name,
                        proxy = %proxy.uri(),
                        "registries are reached through a proxy"
                    );
                    has_login |= proxy.basic_auth().is_some();
                    Some(value)
                }
                Err(error) => {
                    // Do not log the value, which may contain a password.
                    tracing::error!(variable = name, %error, "the environment's proxy is not used");
                    None
                }
            }
        };
        let http_proxy = usable_proxy_url(&["http_proxy"]);
        let https_proxy = usable_proxy_url(&["https_proxy", "HTTPS_PROXY"]);
        let (_, no_proxy) = first_set_variable(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
        let mut no_proxy_without_port = Vec::new();
        let mut no_proxy_with_port = Vec::new();
        for entry in no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty()) {
            // An entry covers a domain and its subdomains, with or without a leading `*.` or dot.
            let entry = entry
                .strip_prefix('*')
                .filter(|rest| rest.starts_with('.'))
                .unwrap_or(entry);
            match entry.trim_start_matches('.').parse::<HostPort>() {
                Ok(host) if host.port.is_some() => {
                    no_proxy_with_port.extend([false, true].map(|matches_subdomains| {
                        HostPattern {
                            host: host.clone(),
                            matches_subdomains,
                        }
                    }));
                }
                // To the matcher, `*` covers only host names. The two networks cover all IP
                // addresses.
                _ if entry == "*" => no_proxy_without_port.extend(["*", "0.0.0.0/0", "::/0"]),
                _ => no_proxy_without_port.push(entry),
            }
        }
        let matcher = Matcher::builder()
            .http(http_proxy.unwrap_or_default())
            .https(https_proxy.unwrap_or_default());
        Self {
            matcher: matcher.no(no_proxy_without_port.join(",")).build_lossy(),
            no_proxy_with_port,
            has_login,
        }
    }

    /// Returns the proxy for `host`, which must be in the form that `dial::canonical_host` returns.
    /// Loopback hosts are never proxied.
    pub(super) fn select(&self, is_https: bool, host: &str, port: u16) -> Option<Intercept> {
        if is_loopback(host)
            || self
                .no_proxy_with_port
                .iter()
                .any(|pattern| pattern.matches(host, port))
        {
            return None;
        }
        let scheme = if is_https { "https" } else { "http" };
        self.matcher.intercept(
            &format!("{scheme}://{}/", authority(host, port))
                .parse()
                .ok()?,
        )
    }
}

fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => LOOPBACK_NAMES.contains(&host) || host.ends_with(".localhost"),
    }
}

/// Parses a proxy variable. Returns `None` if it is empty.
fn parse_proxy(value: &str, listeners: &[SocketAddr]) -> Result<Option<Intercept>, UnusableProxy> {
    if value.trim().is_empty() {
        return Ok(None);
    }
    // hyper-util parses a proxy's URL only in a `Matcher`, so one is built and asked about an
    // arbitrary host.
    let arbitrary_url = Uri::from_static("https://registry.example.org/");
    let proxy = Matcher::builder()
        .https(value)
        .build_lossy()
        .intercept(&arbitrary_url)
        .ok_or(UnusableProxy::Url)?;
    let (is_https, host, port) = split_url(proxy.uri());
    if !is_https && proxy.uri().scheme_str() != Some("http") {
        return Err(UnusableProxy::Url);
    }
    // The proxy must not be this agent. Only IP addresses and loopback names can be checked for
    // that here. Other names are checked once they are resolved. `filter` tests whether an address
    // belongs to this host by binding a socket to it. That fails for `::1` on a host without IPv6,
    // so `::1` is checked as `127.0.0.1`.
    let address = host
        .parse()
        .ok()
        .filter(|address| *address != IpAddr::from(Ipv6Addr::LOCALHOST));
    let address = address.or_else(|| is_loopback(&host).then_some(Ipv4Addr::LOCALHOST.into()));
    let allows_loopback_and_link_local = true;
    match address.map(|address| {
        filter::check_address(
            SocketAddr::new(address, port),
            allows_loopback_and_link_local,
            listeners,
        )
    }) {
        Some(Err(RefusedAddress::ThisAgent)) => Err(UnusableProxy::ThisAgent),
        _ => Ok(Some(proxy)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const AGENT_LISTEN_ADDRESS: &str = "[::]:65001";

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        };
        Proxies::read(variable, &[AGENT_LISTEN_ADDRESS.parse().unwrap()])
    }

    /// Returns the proxies for a host over HTTPS and over HTTP.
    fn https_and_http_proxies(
        variables: &[(&str, &str)],
        host: &str,
        port: u16,
    ) -> [Option<String>; 2] {
        let proxies = proxies(variables);
        [true, false].map(|is_https| {
            proxies
                .select(is_https, host, port)
                .map(|proxy| proxy.uri().to_string())
        })
    }

    #[test]
    fn the_proxy_variables_are_read() {
        let proxy_a = Some("http://a:3128/".to_owned());
        let proxy_b = Some("https://b/".to_owned());
        for (variables, expected) in [
            (&[][..], [None, None]),
            (&[("HTTPS_PROXY", "http://a:3128")], [proxy_a.clone(), None]),
            (
                &[("HTTPS_PROXY", "http://x"), ("https_proxy", "a:3128")],
                [proxy_a.clone(), None],
            ),
            // curl ignores this spelling, because a request header can set it in a CGI script.
            (&[("HTTP_PROXY", "http://a:3128")], [None, None]),
            (&[("http_proxy", "http://a:3128/")], [None, proxy_a.clone()]),
            (
                &[("ALL_PROXY", "https://b")],
                [proxy_b.clone(), proxy_b.clone()],
            ),
            (
                &[("all_proxy", "https://b"), ("http_proxy", "a:3128")],
                [proxy_b.clone(), proxy_a.clone()],
            ),
            (
                &[("all_proxy", "https://b"), ("https_proxy", "")],
                [None, proxy_b.clone()],
            ),
            (&[("ALL_PROXY", "socks5://s:1080")], [None, None]),
            (&[("ALL_PROXY", "http://")], [None, None]),
        ] {
            assert_eq!(
                https_and_http_proxies(variables, "registry.example.org", 443),
                expected,
                "{variables:?}"
            );
        }
    }

    #[test]
    fn no_proxy_takes_hosts_domains_networks_and_ports() {
        for (no_proxy, host, port, is_proxied) in [
            ("", "registry.example.org", 443, true),
            ("*", "registry.example.org", 443, false),
            ("*", "10.1.2.3", 443, false),
            ("*", "fd00::1", 443, false),
            ("registry.example.org", "registry.example.org", 5000, false),
            ("a, example.org", "registry.example.org", 443, false),
            (".example.org", "registry.example.org", 443, false),
            ("*.example.org", "registry.example.org", 443, false),
            ("example.org", "badexample.org", 443, true),
            ("example.org:5000", "registry.example.org", 5000, false),
            ("example.org:5000", "example.org", 5000, false),
            ("example.org:5000", "example.org", 443, true),
            ("10.0.0.0/8", "10.1.2.3", 443, false),
            ("10.0.0.0/8", "11.1.2.3", 443, true),
            ("10.1.2.3", "10.1.2.3", 443, false),
            ("10.1.2.3:5000", "10.1.2.3", 443, true),
            ("fd00::/8", "fd00::1", 443, false),
            ("::1", "fd00::1", 443, true),
            // Loopback is never proxied.
            ("", "127.0.0.1", 5000, false),
            ("", "::1", 5000, false),
            ("", "::ffff:127.0.0.1", 5000, false),
            ("", "localhost", 5000, false),
            ("", "a.localhost", 5000, false),
        ] {
            let [https, _] = https_and_http_proxies(
                &[("HTTPS_PROXY", "http://a:3128"), ("NO_PROXY", no_proxy)],
                host,
                port,
            );
            assert_eq!(https.is_some(), is_proxied, "{no_proxy:?}: {host}:{port}");
        }
    }

    #[test]
    fn any_loopback_proxy_but_the_agent_is_usable() {
        for (value, expected) in [
            ("http://127.0.0.1:65001", Err(UnusableProxy::ThisAgent)),
            ("localhost:65001", Err(UnusableProxy::ThisAgent)),
            ("https://[::1]:65001/", Err(UnusableProxy::ThisAgent)),
            ("http://127.0.0.1:3128", Ok(())),
            ("http://192.0.2.1:65001", Ok(())),
        ] {
            assert_eq!(
                parse_proxy(value, &[AGENT_LISTEN_ADDRESS.parse().unwrap()])
                    .map(|proxy| assert!(proxy.is_some())),
                expected,
                "{value}"
            );
        }
        assert!(
            https_and_http_proxies(
                &[("HTTPS_PROXY", "http://127.0.0.1:65001")],
                "registry.example.org",
                443
            )[0]
            .is_none()
        );
        let is_this_agent =
            |value| parse_proxy(value, &["127.0.0.2:65001".parse().unwrap()]).is_err();
        assert!(is_this_agent("127.0.0.2:65001") && !is_this_agent("127.0.0.3:65001"));
    }

    // Security rule S17: credentials appear in no log.
    #[test]
    fn a_password_is_used_and_not_printed() {
        let proxies = proxies(&[("HTTPS_PROXY", "http://user:s3cr%65t@a:3128")]);
        let is_https = true;
        let proxy = proxies
            .select(is_https, "registry.example.org", 443)
            .unwrap();
        assert_eq!(proxy.basic_auth().unwrap(), "Basic dXNlcjpzM2NyZXQ=");
        let text = format!("{proxies:?} {proxy:?} {}", proxy.uri());
        assert!(!text.contains("s3c") && text.contains("a:3128"), "{text}");
    }
}
