//! Parses section `discovery`: the sources of bootstrap addresses, which an agent contacts to join
//! the cluster. The `discovery` crate calls those addresses seeds.

use std::net::{IpAddr, SocketAddr};

use darter_common::host::is_host_name;
use darter_common::url::has_clear_host;
use darter_discovery::{SeedAddress, SeedSource, dns, kubernetes};

use super::defaults;
use super::read::{TreeReader, join_key_path, parsed};
use super::scalar::{self, ParseResult};
use super::tree::{YamlEntry, YamlNode, YamlValue};

/// The most discovery sources. Each source runs in a tokio task of its own.
const SOURCES_MAX: usize = 16;

/// The most DNS resolvers in a source's `servers`. The limit is generous: resolv.conf allows only
/// three.
const SERVERS_MAX: usize = 8;

/// The default port of a resolver.
const DNS_PORT: u16 = 53;

/// The longest Kubernetes namespace or service name, which is a DNS label.
const LABEL_BYTES_MAX: usize = 63;

/// Parses all sources. `gossip_listen` is this agent's `gossip.listen`, or `None` if that is
/// invalid. Other members are assumed to gossip on the same port, unless a source says otherwise.
pub(super) fn read_discovery_sources(
    reader: &mut TreeReader<'_>,
    gossip_listen: Option<SocketAddr>,
) -> Vec<SeedSource> {
    const SECTION: &str = "discovery";
    // If `gossip.listen` is invalid or has an ephemeral port (port 0), the other members are
    // assumed to use its default port.
    let listen = match gossip_listen {
        Some(listen) if listen.port() != 0 => Some(listen),
        _ => scalar::listen(defaults::default_value("gossip.listen")).ok(),
    };
    let gossip_port = listen.map_or(0, |listen| listen.port());
    let list = reader.yaml_node(SECTION);
    let sources = reader.read_list_items(list, SECTION, |reader, item, key_path| {
        read_source(reader, item, key_path, gossip_port)
    });
    if sources.len() > SOURCES_MAX {
        reader.report_problem(
            SECTION,
            format!(
                "{} sources, at most {SOURCES_MAX} are possible",
                sources.len()
            ),
        );
    }
    sources
}

/// Parses one item of the list. `key_path` is its place in the configuration, for the reports of
/// problems. `gossip_port` is the port of other members, unless the source says otherwise.
fn read_source(
    reader: &mut TreeReader<'_>,
    node: &YamlNode,
    key_path: &str,
    gossip_port: u16,
) -> Option<SeedSource> {
    let map = reader.mapping_with_known_keys(
        node,
        key_path,
        &["static", "file", "http", "dns", "kubernetes"],
    )?;
    let [entry] = map.entries() else {
        reader.report_problem_at(
            &node.location,
            key_path,
            "one of static, file, http, dns or kubernetes is expected",
        );
        return None;
    };
    let key_path = &join_key_path(key_path, &entry.key);
    match entry.key.as_str() {
        "static" => static_source(reader, entry, key_path),
        "file" => {
            const DESCRIPTION: &str = "a file with an address per line";
            Some(SeedSource::File {
                path: single_field(
                    reader,
                    entry,
                    key_path,
                    "path",
                    DESCRIPTION,
                    scalar::absolute_path,
                )?,
            })
        }
        "http" => {
            const DESCRIPTION: &str = "the URL of the member list";
            Some(SeedSource::Web {
                url: single_field(reader, entry, key_path, "url", DESCRIPTION, web_url)?,
            })
        }
        "dns" => dns_source(reader, entry, key_path, gossip_port),
        "kubernetes" => kubernetes_source(reader, entry, key_path, gossip_port),
        // `mapping_with_known_keys` has reported any other key as unknown.
        _ => None,
    }
}

/// Returns whether no source can ever find a member: there is none, or each is a `static` source
/// without addresses.
pub(super) fn can_never_find_member(sources: &[SeedSource]) -> bool {
    sources
        .iter()
        .all(|source| matches!(source, SeedSource::Fixed { addresses } if addresses.is_empty()))
}

/// Parses a source's only field, whose key may be omitted: `file: PATH` means `file: {path: PATH}`.
/// If the field is missing, `description` tells the operator what is expected.
fn single_field<T>(
    reader: &mut TreeReader<'_>,
    entry: &YamlEntry,
    key_path: &str,
    key: &str,
    description: &str,
    parse: impl Fn(&str) -> ParseResult<T>,
) -> Option<T> {
    if let YamlValue::Scalar(_) = entry.node.value {
        return reader.scalar(&entry.node, key_path, parse);
    }
    let map = reader.mapping_with_known_keys(&entry.node, key_path, &[key])?;
    reader.required(map, &entry.location, key_path, key, description, parse)
}

/// Parses a `static` source: one address, a list, or a mapping with the key `addresses`.
fn static_source(
    reader: &mut TreeReader<'_>,
    entry: &YamlEntry,
    key_path: &str,
) -> Option<SeedSource> {
    let addresses = match &entry.node.value {
        YamlValue::List(_) => reader.scalars(Some(&entry.node), key_path, parsed::<SeedAddress>),
        YamlValue::Scalar(_) => reader
            .scalar(&entry.node, key_path, parsed::<SeedAddress>)
            .into_iter()
            .collect(),
        YamlValue::Null | YamlValue::Map(_) => {
            let map = reader.mapping_with_known_keys(&entry.node, key_path, &["addresses"])?;
            let key_path = join_key_path(key_path, "addresses");
            let addresses = map.at_path("addresses");
            if addresses.is_none() {
                reader.report_problem_at(
                    &entry.location,
                    key_path.as_str(),
                    "missing: a list as in [\"10.77.0.2:8002\"]",
                );
            }
            reader.scalars(addresses, &key_path, parsed::<SeedAddress>)
        }
    };
    Some(SeedSource::Fixed { addresses })
}

/// Parses the URL of an `http` source. Credentials are refused, because they would end up in the
/// log.
fn web_url(text: &str) -> ParseResult<http::Uri> {
    let url = text.parse::<http::Uri>().ok();
    let url = url.filter(|_| has_clear_host(text));
    let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.filter(|url| {
        url.authority()
            .is_some_and(|authority| !authority.as_str().contains('@'))
    });
    url.ok_or_else(|| {
        if text.contains('@') {
            "credentials are not allowed in this URL".to_owned()
        } else {
            "not a URL like https://inventory.example.org/peers".to_owned()
        }
    })
}

/// Parses a `dns` source: a bare name, or a mapping. Without `servers`, the source asks the host's
/// resolvers.
fn dns_source(
    reader: &mut TreeReader<'_>,
    entry: &YamlEntry,
    key_path: &str,
    gossip_port: u16,
) -> Option<SeedSource> {
    if let YamlValue::Scalar(_) = entry.node.value {
        let name = reader.scalar(&entry.node, key_path, dns_name)?;
        return Some(SeedSource::Dns(dns::DnsQuery {
            name,
            port: gossip_port,
            servers: Vec::new(),
        }));
    }
    let map =
        reader.mapping_with_known_keys(&entry.node, key_path, &["name", "port", "servers"])?;
    let name = reader.required(
        map,
        &entry.location,
        key_path,
        "name",
        "the name to look up",
        dns_name,
    );
    let port = reader
        .field(map, key_path, "port", port_number)
        .unwrap_or(gossip_port);
    let servers = reader.scalars(
        map.at_path("servers"),
        &join_key_path(key_path, "servers"),
        resolver_address,
    );
    if servers.len() > SERVERS_MAX {
        reader.report_field_problem(
            map,
            key_path,
            "servers",
            format!("more than {SERVERS_MAX} resolvers"),
        );
    }
    Some(SeedSource::Dns(dns::DnsQuery {
        name: name?,
        port,
        servers,
    }))
}

fn kubernetes_source(
    reader: &mut TreeReader<'_>,
    entry: &YamlEntry,
    key_path: &str,
    gossip_port: u16,
) -> Option<SeedSource> {
    let map = reader.mapping_with_known_keys(
        &entry.node,
        key_path,
        &["service", "namespace", "nodes", "kubeconfig"],
    )?;
    let service = reader.field(map, key_path, "service", kubernetes_name);
    let namespace = reader.field(map, key_path, "namespace", kubernetes_name);
    let kubeconfig = reader.field(map, key_path, "kubeconfig", scalar::absolute_path);
    let watches_nodes = if map.non_null_at_path("nodes").is_some() {
        reader.field(map, key_path, "nodes", scalar::boolean)?
    } else {
        false
    };
    match (map.non_null_at_path("service"), watches_nodes) {
        (None, false) => reader.report_problem_at(
            &entry.location,
            key_path,
            "a service, or nodes: true, is expected",
        ),
        (Some(_), true) => {
            let message = "`service` and `nodes: true` cannot be combined: give each its own entry \
                in `discovery`";
            reader.report_problem_at(&entry.location, key_path, message);
        }
        (None, true) if namespace.is_some() => {
            reader.report_problem_at(
                &entry.location,
                join_key_path(key_path, "namespace"),
                "has no effect with nodes: true, because nodes have no namespace",
            );
        }
        _ => {}
    }
    let watched = match service {
        Some(service) => kubernetes::WatchedKind::Service { namespace, service },
        None => kubernetes::WatchedKind::Nodes,
    };
    Some(SeedSource::Kubernetes(kubernetes::KubernetesQuery {
        what: watched,
        port: gossip_port,
        kubeconfig,
    }))
}

pub(super) fn dns_name(text: &str) -> ParseResult<String> {
    if is_host_name(text) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(format!(
        "'{text}' is not a DNS name, as in darter.kube-system.svc.cluster.local (no port, no \
         address)"
    ))
}

fn port_number(text: &str) -> ParseResult<u16> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| format!("'{text}' is not a port between 1 and 65535"))
}

/// Parses the address of a resolver, with or without a port.
fn resolver_address(text: &str) -> ParseResult<SocketAddr> {
    let server = text
        .parse::<SocketAddr>()
        .or_else(|_| text.parse::<IpAddr>().map(|ip| (ip, DNS_PORT).into()));
    let server = server
        .ok()
        .filter(|server| server.port() != 0 && !server.ip().is_unspecified());
    server.ok_or_else(|| {
        format!("'{text}' is not the address of a resolver, as in 10.96.0.10 or [fd00::a]:53")
    })
}

/// Parses the name of a Kubernetes namespace or service.
fn kubernetes_name(text: &str) -> ParseResult<String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=LABEL_BYTES_MAX).contains(&text.len())
        && text.bytes().all(is_allowed)
        && !text.starts_with('-')
        && !text.ends_with('-');
    if is_valid {
        return Ok(text.to_owned());
    }
    Err(format!(
        "'{text}' is not a Kubernetes name: use 1 to {LABEL_BYTES_MAX} lower-case letters, digits \
         and -"
    ))
}
