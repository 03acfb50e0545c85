//! The host names that local clients may use for this machine.
//!
//! A web page in a local browser can point its own name at 127.0.0.1 (DNS rebinding) and read the
//! agent's responses. Only the Host header, which carries the page's name, distinguishes the page's
//! requests from those of real clients. Names that an attacker can control are therefore rejected.

use std::fs;
use std::net::IpAddr;

use darter_common::host::HostPattern;
use http::HeaderMap;
use http::header::HOST;
use http::uri::Authority;

use super::host;

/// The hosts file. Its names are trusted, because they come from the administrator, and not from
/// DNS.
const HOSTS_FILE: &str = "/etc/hosts";

/// The names by which clients may address this machine.
#[derive(Clone, Debug, Default)]
pub struct HostNames {
    /// The node's name, and the operating system's host name.
    machine_names: Vec<String>,
    /// The patterns of the setting `node.host_names`.
    configured_patterns: Vec<HostPattern>,
}

impl HostNames {
    /// Combines the node's name, the operating system's host name, and the patterns of the setting
    /// `node.host_names`.
    #[must_use]
    pub fn new(node_name: &str, configured_patterns: &[HostPattern]) -> Self {
        Self {
            machine_names: vec![node_name.to_owned(), host::name()],
            configured_patterns: configured_patterns.to_vec(),
        }
    }

    /// Returns whether a request's Host is an IP address or a trusted name. A request without a
    /// Host is accepted, because browsers always send one.
    #[must_use]
    pub fn is_host_header_allowed(&self, headers: &HeaderMap) -> bool {
        let Some(host) = headers.get(HOST).filter(|host| !host.is_empty()) else {
            return true;
        };
        let Ok(authority) = Authority::try_from(host.as_bytes()) else {
            return false;
        };
        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let port = authority.port_u16().unwrap_or(80);
        host.parse::<IpAddr>().is_ok()
            // These names always resolve to loopback (RFC 6761, section 6.3).
            || host == "localhost"
            || host.ends_with(".localhost")
            || self.machine_names.iter().any(|name| name.eq_ignore_ascii_case(&host))
            || self.configured_patterns.iter().any(|pattern| pattern.matches(&host, port))
            || fs::read_to_string(HOSTS_FILE).is_ok_and(|hosts_text| is_listed(&hosts_text, &host))
    }
}

/// Returns whether a hosts file lists a name.
fn is_listed(hosts_text: &str, name: &str) -> bool {
    let lines = hosts_text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    lines
        .flat_map(|line| line.split_whitespace().skip(1))
        .any(|listed| listed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_host_names_are_rejected() {
        let configured_patterns =
            ["mirror.example.org", "*.corp.example"].map(|name| name.parse().unwrap());
        let names = HostNames::new("node-7", &configured_patterns);
        let host_name = host::name();
        for (host, is_accepted) in [
            ("127.0.0.1:15003", true),
            ("10.0.0.7", true),
            ("[::1]:15003", true),
            ("localhost", true),
            ("LocalHost.:65001", true),
            ("k3d-registry.localhost:5000", true),
            ("node-7:65001", true),
            (host_name.as_str(), true),
            ("mirror.example.org:65001", true),
            ("a.corp.example", true),
            ("", true),
            ("rebound.example:15003", false),
            ("localhost.example", false),
            ("notlocalhost", false),
            ("127.0.0.1.example", false),
            ("node-7.example", false),
            ("corp.example", false),
            ("127.0.0.1:15003@rebound.example", false),
            ("a b", false),
        ] {
            let headers = HeaderMap::from_iter([(HOST, host.parse().unwrap())]);
            assert_eq!(
                names.is_host_header_allowed(&headers),
                is_accepted,
                "{host}"
            );
        }
        assert!(names.is_host_header_allowed(&HeaderMap::new()));
    }

    #[test]
    fn names_in_the_hosts_file_are_trusted() {
        let hosts_text = "127.0.0.1 localhost\n127.0.1.1\tnode1.example.org  node1 # rebound.example\n#1.2.3.4 \
             old.example\n";
        for (name, listed) in [
            ("node1.example.org", true),
            ("NODE1", true),
            ("127.0.1.1", false),
            ("rebound.example", false),
            ("old.example", false),
            ("example.org", false),
        ] {
            assert_eq!(is_listed(hosts_text, name), listed, "{name}");
        }
    }
}
