//! The list of discovery sources: which there are, and what each has to be told.

use std::net::{IpAddr, SocketAddr};

use darter_common::host::is_host_name;
use darter_discovery::{Address, Source, dns, kubernetes};

use super::build::parsed;
use super::defaults;
use super::read::{Reader, join};
use super::scalar::{self, Parsed};
use super::tree::{Entry, Node, Value};

/// Sources of seeds. Each is a task that asks again and again.
const SOURCES_MAX: usize = 16;

/// Resolvers of one source: more than any resolv.conf can name.
const SERVERS_MAX: usize = 8;

/// Where a resolver listens that is given without a port.
const DNS_PORT: u16 = 53;

/// The longest name of a Kubernetes namespace or service: they are labels of names in DNS.
const LABEL_BYTES_MAX: usize = 63;

/// All sources. `gossip` is where this agent listens: members that are found without a port have the same.
pub(super) fn discovery(reader: &mut Reader<'_>, gossip: Option<SocketAddr>) -> Vec<Source> {
    const PATH: &str = "discovery";
    // An agent that takes whichever port is free is found by its own address; others are where the default is.
    let default = || scalar::listen(defaults::of("gossip.listen")).ok();
    let port = gossip
        .filter(|listen| listen.port() != 0)
        .or_else(default)
        .map_or(0, |listen| listen.port());
    let sources = reader.each(reader.node(PATH), PATH, |reader, item, path| {
        source(reader, item, path, port)
    });
    if sources.len() > SOURCES_MAX {
        reader.problem(
            PATH,
            format!(
                "{} sources, at most {SOURCES_MAX} are possible",
                sources.len()
            ),
        );
    }
    sources
}

fn source(reader: &mut Reader<'_>, node: &Node, path: &str, port: u16) -> Option<Source> {
    let map = reader.map(node, path, &["static", "file", "http", "dns", "kubernetes"])?;
    let [entry] = map.entries() else {
        reader.problem_at(
            &node.place,
            path,
            "one of static, file, http, dns or kubernetes is wanted here",
        );
        return None;
    };
    let path = &join(path, &entry.key);
    match entry.key.as_str() {
        "static" => list(reader, entry, path),
        "file" => {
            const MISSING: &str = "a file with an address per line";
            Some(Source::File {
                path: only(reader, entry, path, "path", MISSING, scalar::absolute)?,
            })
        }
        "http" => {
            const MISSING: &str = "where the list of members is asked for";
            Some(Source::Web {
                url: only(reader, entry, path, "url", MISSING, web_url)?,
            })
        }
        "dns" => name(reader, entry, path, port),
        "kubernetes" => objects(reader, entry, path, port),
        // Reported as unknown.
        _ => None,
    }
}

/// Whether no source can ever find a member.
pub(super) fn name_nobody(sources: &[Source]) -> bool {
    sources
        .iter()
        .all(|source| matches!(source, Source::Fixed { addresses } if addresses.is_empty()))
}

/// The only value that a source has, which may be written without its key.
fn only<T>(
    reader: &mut Reader<'_>,
    entry: &Entry,
    path: &str,
    key: &str,
    missing: &str,
    parse: impl Fn(&str) -> Parsed<T>,
) -> Option<T> {
    if let Value::Scalar(_) = entry.node.value {
        return reader.scalar(&entry.node, path, parse);
    }
    let map = reader.map(&entry.node, path, &[key])?;
    reader.required(map, &entry.place, path, key, missing, parse)
}

fn list(reader: &mut Reader<'_>, entry: &Entry, path: &str) -> Option<Source> {
    let addresses = match &entry.node.value {
        // The addresses without their key, as everybody writes them first.
        Value::List(_) => reader.scalars(Some(&entry.node), path, parsed::<Address>),
        Value::Scalar(_) => reader
            .scalar(&entry.node, path, parsed::<Address>)
            .into_iter()
            .collect(),
        Value::Null | Value::Map(_) => {
            let map = reader.map(&entry.node, path, &["addresses"])?;
            let path = join(path, "addresses");
            let addresses = map.at("addresses");
            if addresses.is_none() {
                reader.problem_at(
                    &entry.place,
                    path.as_str(),
                    "missing: a list as in [\"10.77.0.2:8002\"]",
                );
            }
            reader.scalars(addresses, &path, parsed::<Address>)
        }
    };
    Some(Source::Fixed { addresses })
}

/// Without a user's name: it would be in the log.
fn web_url(text: &str) -> Parsed<http::Uri> {
    let url = text.parse::<http::Uri>().ok();
    let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.filter(|url| {
        url.authority()
            .is_some_and(|authority| !authority.as_str().contains('@'))
    });
    url.ok_or_else(|| format!("'{text}' is no URL as in https://inventory.example.org/peers"))
}

fn name(reader: &mut Reader<'_>, entry: &Entry, path: &str, gossip: u16) -> Option<Source> {
    if let Value::Scalar(_) = entry.node.value {
        let name = reader.scalar(&entry.node, path, dns_name)?;
        return Some(Source::Dns(dns::Query {
            name,
            port: gossip,
            servers: Vec::new(),
        }));
    }
    let map = reader.map(&entry.node, path, &["name", "port", "servers"])?;
    let name = reader.required(
        map,
        &entry.place,
        path,
        "name",
        "the name to look up",
        dns_name,
    );
    let port = reader.field(map, path, "port", port).unwrap_or(gossip);
    let servers = reader.scalars(map.at("servers"), &join(path, "servers"), server);
    if servers.len() > SERVERS_MAX {
        reader.problem_in(
            map,
            path,
            "servers",
            format!("more than {SERVERS_MAX} resolvers"),
        );
    }
    Some(Source::Dns(dns::Query {
        name: name?,
        port,
        servers,
    }))
}

fn objects(reader: &mut Reader<'_>, entry: &Entry, path: &str, port: u16) -> Option<Source> {
    let map = reader.map(
        &entry.node,
        path,
        &["service", "namespace", "nodes", "kubeconfig"],
    )?;
    let service = reader.field(map, path, "service", label);
    let namespace = reader.field(map, path, "namespace", label);
    let kubeconfig = reader.field(map, path, "kubeconfig", scalar::absolute);
    let nodes = if map.given("nodes").is_some() {
        reader.field(map, path, "nodes", scalar::boolean)?
    } else {
        false
    };
    match (map.given("service"), nodes) {
        (None, false) => reader.problem_at(
            &entry.place,
            path,
            "a service, or nodes: true, is wanted here",
        ),
        (Some(_), true) => {
            let message = "a service and nodes: true are two sources, each with its own entry";
            reader.problem_at(&entry.place, path, message);
        }
        (None, true) if namespace.is_some() => {
            reader.problem_at(
                &entry.place,
                join(path, "namespace"),
                "of no use with nodes: true, nodes have none",
            );
        }
        _ => {}
    }
    let what = match service {
        Some(service) => kubernetes::Watched::Service { namespace, service },
        None => kubernetes::Watched::Nodes,
    };
    Some(Source::Kubernetes(kubernetes::Query {
        what,
        port,
        kubeconfig,
    }))
}

pub(super) fn dns_name(text: &str) -> Parsed<String> {
    if is_host_name(text) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(format!(
        "'{text}' is not a name in DNS, as in darter.kube-system.svc.cluster.local (no port, no address)"
    ))
}

fn port(text: &str) -> Parsed<u16> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| format!("'{text}' is not a port between 1 and 65535"))
}

fn server(text: &str) -> Parsed<SocketAddr> {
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

fn label(text: &str) -> Parsed<String> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let good = (1..=LABEL_BYTES_MAX).contains(&text.len())
        && text.bytes().all(fits)
        && !text.starts_with('-')
        && !text.ends_with('-');
    if good {
        return Ok(text.to_owned());
    }
    Err(format!(
        "'{text}' is not a name in Kubernetes: 1 to {LABEL_BYTES_MAX} lower-case letters, digits and - are"
    ))
}
