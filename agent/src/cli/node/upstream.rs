//! Whose place the agent takes for a registry. What is asked first is the registry itself, or a mirror that its operator
//! chose: for speed, for policy, for want of the internet. The agent asks the registry unless `registries.HOST.via` names
//! that mirror, so without it the agent would go around the mirror, and is not put there.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::bail;
use darter_config::{Config, HostPort};
use http::Uri;
use toml_edit::{DocumentMut, InlineTable, Item, Table, value};

use super::{Setup, same_registry};

/// What a client can do for a mirror and the agent cannot, and why.
const LOST: [(&str, &str); 2] = [
    ("client", "the agent shows no certificate"),
    (
        "skip_verify",
        "the agent checks every certificate; ca_file names a CA",
    ),
];

/// The host that the agent stands for.
#[derive(Debug, Default)]
pub(super) struct Upstream {
    /// What the agent may be asked for: a mirror may be trusted with layers and not with what a tag means.
    pub(super) capabilities: Vec<&'static str>,
    /// Headers for that host. The agent passes them on.
    pub(super) headers: Option<InlineTable>,
    /// Whether it is a mirror, and not the registry itself.
    pub(super) mirror: bool,
    /// What the agent cannot do as the client does.
    pub(super) notes: Vec<String>,
}

/// Finds the host that is asked first. `file` is where `document` was read.
///
/// # Errors
/// If it is a mirror that the agent does not ask; the message has the lines for its configuration.
pub(super) fn find(
    setup: &Setup<'_>,
    file: &Path,
    document: &DocumentMut,
    host: &HostPort,
) -> anyhow::Result<Upstream> {
    let (config, agent) = (&setup.config, setup.url());
    let asked: Vec<_> = asked(document)
        .into_iter()
        .filter(|(url, _)| *url != agent)
        .collect();
    let first = |capability| {
        asked
            .iter()
            .position(|(url, table)| url.is_empty() || can(table, capability))
    };
    let Some(pulled) = first("pull") else {
        bail!(
            "{} lets nobody be asked for images of {host}, so the agent is not either. Leave {host} out: --registry names those \
             that are meant",
            file.display()
        );
    };
    let capabilities = if first("resolve") == Some(pulled) {
        vec!["pull", "resolve"]
    } else {
        vec!["pull"]
    };
    let Some((url, table)) = asked.get(pulled) else {
        return Ok(Upstream::default());
    };
    let base = base(url, table);
    let headers = table
        .get("header")
        .and_then(Item::as_table_like)
        .map(|headers| {
            headers
                .iter()
                .filter_map(|(name, header)| {
                    Some((name, header.as_value()?.clone().decorated(" ", "")))
                })
                .collect()
        });
    let mut upstream = Upstream {
        capabilities,
        headers,
        ..Upstream::default()
    };
    if url.is_empty() || base.as_ref().is_some_and(|base| is_registry(base, host)) {
        return Ok(upstream);
    }
    upstream.mirror = true;
    let via = config
        .registries
        .iter()
        .find(|(name, _)| same_registry(name, host))
        .and_then(|(_, it)| it.via.as_ref());
    let lost = LOST
        .iter()
        .filter(|(key, _)| table.get(key).is_some_and(|it| it.as_bool() != Some(false)));
    upstream.notes = lost
        .map(|(key, why)| format!("{key} of {url} cannot come along: {why}"))
        .collect();
    if via
        .zip(base.as_ref())
        .is_some_and(|(via, base)| same_base(via, base))
    {
        return Ok(upstream);
    }
    let shown = file.display();
    let lines = base.filter(|base| base.path().split('/').any(|part| part == "v2"));
    let Some(lines) = lines.map(|base| self::lines(&base, file, table, host, config)) else {
        bail!(
            "{shown} has {url} asked for images of {host}, and the agent cannot ask it, as it has no /v2 in its path. Leave \
             {host} out: --registry names those that are meant"
        );
    };
    let lost: String = upstream
        .notes
        .iter()
        .map(|note| format!("\n{note}"))
        .collect();
    bail!(
        "{shown} has {url} asked for images of {host}, and the agent would go around it. Either leave {host} out (--registry \
         names those that are meant), or have the agent ask it too: add this to the agent's configuration, restart the agent, \
         and run this again\nregistries:\n{lines}{lost}"
    )
}

/// What the agent's configuration has to say to ask a mirror.
fn lines(base: &Uri, file: &Path, table: &Table, host: &HostPort, config: &Config) -> String {
    let mut lines = format!("  \"{}\": {{via: \"{base}\"}}", super::reference(host));
    let mirror = base
        .authority()
        .and_then(|authority| authority.as_str().parse::<HostPort>().ok());
    let known = |mirror: &HostPort| {
        config
            .registries
            .get(mirror)
            .is_some_and(|it| it.ca_file.is_some())
    };
    let ca = table
        .get("ca")
        .and_then(|ca| ca.as_str().or_else(|| ca.as_array()?.get(0)?.as_str()));
    if let (Some(mirror), Some(ca)) = (mirror.filter(|mirror| !known(mirror)), ca) {
        let ca = file.with_file_name(ca);
        let _ = write!(lines, "\n  \"{mirror}\": {{ca_file: \"{}\"}}", ca.display());
    }
    lines
}

/// Who is asked for a registry's images, in this order: the hosts, and last the server, which may be left out.
pub(super) fn asked(document: &DocumentMut) -> Vec<(&str, &Table)> {
    let hosts = document
        .get("host")
        .and_then(Item::as_table)
        .into_iter()
        .flatten();
    let server = document
        .get("server")
        .and_then(Item::as_str)
        .unwrap_or_default();
    hosts
        .filter_map(|(url, host)| Some((url, host.as_table()?)))
        .chain([(server, document.as_table())])
        .collect()
}

fn can(host: &Table, capability: &str) -> bool {
    let listed = host
        .get("capabilities")
        .and_then(Item::as_array)
        .filter(|listed| !listed.is_empty());
    listed.is_none_or(|listed| {
        listed.iter().any(|it| {
            it.as_str()
                .is_some_and(|it| it.eq_ignore_ascii_case(capability))
        })
    })
}

/// Where a host has its repositories: below `/v2`, unless its path is said to be the whole.
fn base(url: &str, host: &Table) -> Option<Uri> {
    let url: Uri = if url.starts_with("http") {
        url.parse()
    } else {
        format!("https://{url}").parse()
    }
    .ok()?;
    let path = url.path().trim_end_matches('/');
    let whole =
        path.ends_with("/v2") || host.get("override_path").and_then(Item::as_bool) == Some(true);
    let path = if whole {
        path.to_owned()
    } else {
        format!("{path}/v2")
    };
    Uri::builder()
        .scheme(url.scheme()?.clone())
        .authority(url.authority()?.clone())
        .path_and_query(path)
        .build()
        .ok()
}

fn is_registry(base: &Uri, host: &HostPort) -> bool {
    let named = base
        .authority()
        .and_then(|authority| authority.as_str().parse::<HostPort>().ok());
    base.path() == "/v2" && named.is_some_and(|named| same_registry(&named, host))
}

fn same_base(a: &Uri, b: &Uri) -> bool {
    let port = |url: &Uri| {
        url.port_u16()
            .unwrap_or(if url.scheme_str() == Some("http") {
                80
            } else {
                443
            })
    };
    let host = |url: &Uri| url.host().map(str::to_ascii_lowercase);
    (a.scheme(), host(a), port(a), a.path()) == (b.scheme(), host(b), port(b), b.path())
}

/// The agent as one more host of a table of hosts.
pub(super) fn agent_host(upstream: &Upstream, tls_cert: Option<&Path>) -> Table {
    let mut host = Table::new();
    host.insert(
        "capabilities",
        value(
            upstream
                .capabilities
                .iter()
                .copied()
                .collect::<toml_edit::Array>(),
        ),
    );
    if let Some(cert) = tls_cert {
        host.insert("ca", value(cert.display().to_string()));
    }
    if let Some(headers) = &upstream.headers {
        host.insert("header", value(headers.clone()));
    }
    host
}
