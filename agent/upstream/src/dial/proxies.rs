//! Which proxy the agent's own requests go through, as the environment says.
//!
//! The variables are read as curl reads them: `https_proxy`, `http_proxy`, `all_proxy` for what has none of its own, and `no_proxy`;
//! of all but `http_proxy` also the upper-case forms. Two things are as docker and containerd have them, since the same
//! lines are written for them: a proxy without a port is at 80 or 443, and `no_proxy` may name ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use darter_common::host::{HostPattern, HostPort};
use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use super::filter::{self, RefusedAddress};
use super::{authority, place};

/// Names that mean this machine wherever they are resolved.
const LOOPBACK_NAMES: [&str; 4] = [
    "localhost",
    "localhost.localdomain",
    "ip6-localhost",
    "ip6-loopback",
];

/// The proxies of one agent; for most, none.
#[derive(Debug)]
pub struct Proxies {
    matcher: Matcher,
    /// What of `no_proxy` names a port, which the matcher does not know.
    direct: Vec<HostPattern>,
}

/// Why a proxy that the environment names is not used. The operator's mistake; registries are connected to directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Unusable {
    #[error(
        "it is this agent itself; the variable is for the agent's clients, take it out of the agent's own environment"
    )]
    Own,
    #[error("it is not the URL of an http or https proxy")]
    Url,
}

impl Proxies {
    /// None, whatever the environment says.
    pub fn none() -> Self {
        Self {
            matcher: Matcher::builder().build(),
            direct: Vec::new(),
        }
    }

    /// Reads the environment. What cannot be used is said in the log; `listeners` is where this agent listens.
    pub fn from_environment(listeners: &[SocketAddr]) -> Self {
        Self::read(|name| std::env::var(name).ok(), listeners)
    }

    /// The same for variables from anywhere.
    pub fn read(variable: impl Fn(&str) -> Option<String>, listeners: &[SocketAddr]) -> Self {
        let value =
            |names: &[&'static str]| names.iter().find_map(|name| Some((*name, variable(name)?)));
        let proxy = |names: &[&'static str]| {
            // An empty one stands for no proxy, also where there is one for all.
            let (name, value) = value(names).or_else(|| value(&["all_proxy", "ALL_PROXY"]))?;
            match usable(&value, listeners) {
                Ok(None) => None,
                Ok(Some(proxy)) => {
                    tracing::info!(variable = name, proxy = %proxy.uri(), "registries are reached through a proxy");
                    Some(value)
                }
                Err(error) => {
                    // Not the value: it may hold a password.
                    tracing::error!(variable = name, %error, "the environment's proxy is not used");
                    None
                }
            }
        };
        let (http, https) = (
            proxy(&["http_proxy"]),
            proxy(&["https_proxy", "HTTPS_PROXY"]),
        );
        let (_, exceptions) = value(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
        let (mut names, mut direct) = (Vec::new(), Vec::new());
        for name in exceptions.split([',', ' ']).filter(|name| !name.is_empty()) {
            // A domain and all below it, with or without a mark for that.
            let name = name
                .strip_prefix('*')
                .filter(|rest| rest.starts_with('.'))
                .unwrap_or(name);
            match name.trim_start_matches('.').parse::<HostPort>() {
                Ok(host) if host.port.is_some() => {
                    direct.extend([false, true].map(|below| HostPattern {
                        host: host.clone(),
                        below,
                    }));
                }
                _ => names.push(name),
            }
        }
        let matcher = Matcher::builder()
            .http(http.unwrap_or_default())
            .https(https.unwrap_or_default());
        Self {
            matcher: matcher.no(names.join(",")).build(),
            direct,
        }
    }

    /// The proxy that leads to `host`, canonical, over HTTP or HTTPS. None leads to this machine.
    pub(super) fn to(&self, https: bool, host: &str, port: u16) -> Option<Intercept> {
        if is_loopback(host)
            || self
                .direct
                .iter()
                .any(|pattern| pattern.matches(host, port))
        {
            return None;
        }
        let scheme = if https { "https" } else { "http" };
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

/// The proxy that a variable names; none if it is empty.
fn usable(value: &str, listeners: &[SocketAddr]) -> Result<Option<Intercept>, Unusable> {
    if value.trim().is_empty() {
        return Ok(None);
    }
    let any = Uri::from_static("https://registry.example.org/");
    let proxy = Matcher::builder()
        .https(value)
        .build()
        .intercept(&any)
        .ok_or(Unusable::Url)?;
    let (https, host, port) = place(proxy.uri());
    if !https && proxy.uri().scheme_str() != Some("http") {
        return Err(Unusable::Url);
    }
    // Other names are judged when they are resolved. Not every host has ::1.
    let address = host
        .parse()
        .ok()
        .filter(|address| *address != IpAddr::from(Ipv6Addr::LOCALHOST));
    let address = address.or_else(|| is_loopback(&host).then_some(Ipv4Addr::LOCALHOST.into()));
    match address.map(|address| filter::judge(SocketAddr::new(address, port), true, listeners)) {
        Some(Err(RefusedAddress::Own)) => Err(Unusable::Own),
        _ => Ok(Some(proxy)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(own, _)| *own == name)
                .map(|(_, value)| (*value).to_owned())
        };
        Proxies::read(variable, &["[::]:65001".parse().unwrap()])
    }

    /// The proxies to a host over HTTPS and over HTTP.
    fn to(variables: &[(&str, &str)], host: &str, port: u16) -> [Option<String>; 2] {
        let proxies = proxies(variables);
        [true, false].map(|https| {
            proxies
                .to(https, host, port)
                .map(|proxy| proxy.uri().to_string())
        })
    }

    #[test]
    fn the_variables_are_read_as_curl_reads_them() {
        let (a, b) = (
            Some("http://a:3128/".to_owned()),
            Some("https://b/".to_owned()),
        );
        for (variables, expected) in [
            (&[][..], [None, None]),
            (&[("HTTPS_PROXY", "http://a:3128")], [a.clone(), None]),
            (
                &[("HTTPS_PROXY", "http://x"), ("https_proxy", "a:3128")],
                [a.clone(), None],
            ),
            // In the environment of a CGI script a request's header is called so.
            (&[("HTTP_PROXY", "http://a:3128")], [None, None]),
            (&[("http_proxy", "http://a:3128/")], [None, a.clone()]),
            (&[("ALL_PROXY", "https://b")], [b.clone(), b.clone()]),
            (
                &[("all_proxy", "https://b"), ("http_proxy", "a:3128")],
                [b.clone(), a.clone()],
            ),
            (
                &[("all_proxy", "https://b"), ("https_proxy", "")],
                [None, b.clone()],
            ),
            (&[("ALL_PROXY", "socks5://s:1080")], [None, None]),
            (&[("ALL_PROXY", "http://")], [None, None]),
        ] {
            assert_eq!(
                to(variables, "registry.example.org", 443),
                expected,
                "{variables:?}"
            );
        }
    }

    #[test]
    fn exceptions_are_hosts_domains_networks_and_ports() {
        for (exceptions, host, port, proxied) in [
            ("", "registry.example.org", 443, true),
            ("*", "registry.example.org", 443, false),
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
            // This machine is never asked for elsewhere.
            ("", "127.0.0.1", 5000, false),
            ("", "::1", 5000, false),
            ("", "::ffff:127.0.0.1", 5000, false),
            ("", "localhost", 5000, false),
            ("", "a.localhost", 5000, false),
        ] {
            let [https, _] = to(
                &[("HTTPS_PROXY", "http://a:3128"), ("NO_PROXY", exceptions)],
                host,
                port,
            );
            assert_eq!(https.is_some(), proxied, "{exceptions:?}: {host}:{port}");
        }
    }

    #[test]
    fn the_agent_itself_is_no_proxy_and_others_on_loopback_are() {
        for (value, expected) in [
            ("http://127.0.0.1:65001", Err(Unusable::Own)),
            ("localhost:65001", Err(Unusable::Own)),
            ("https://[::1]:65001/", Err(Unusable::Own)),
            ("http://127.0.0.1:3128", Ok(())),
            ("http://192.0.2.1:65001", Ok(())),
        ] {
            assert_eq!(
                usable(value, &["[::]:65001".parse().unwrap()])
                    .map(|proxy| assert!(proxy.is_some())),
                expected,
                "{value}"
            );
        }
        assert!(
            to(
                &[("HTTPS_PROXY", "http://127.0.0.1:65001")],
                "registry.example.org",
                443
            )[0]
            .is_none()
        );
        let is_own = |value| usable(value, &["127.0.0.2:65001".parse().unwrap()]).is_err();
        assert!(is_own("127.0.0.2:65001") && !is_own("127.0.0.3:65001"));
    }

    // S17
    #[test]
    fn a_password_is_used_and_not_printed() {
        let proxies = proxies(&[("HTTPS_PROXY", "http://user:s3cr%65t@a:3128")]);
        let proxy = proxies.to(true, "registry.example.org", 443).unwrap();
        assert_eq!(proxy.basic_auth().unwrap(), "Basic dXNlcjpzM2NyZXQ=");
        let text = format!("{proxies:?} {proxy:?} {}", proxy.uri());
        assert!(!text.contains("s3c") && text.contains("a:3128"), "{text}");
    }
}
