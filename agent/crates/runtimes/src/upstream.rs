//! Finds, in containerd's `hosts.toml` for a registry, the host that the agent replaces: the host
//! from which containerd would pull without the agent. That host is the registry itself, or a
//! mirror that the operator has set up. A mirror may exist for speed, for policy or for lack of
//! internet access, so the agent must not bypass it. If there is such a mirror, the agent is
//! inserted only if `registries.HOST.via` in its own configuration names that mirror, so that the
//! agent pulls from there too.
//!
//! An empty URL in the list of hosts stands for the registry itself (see `hosts_in_order`).

use std::path::Path;

use anyhow::bail;
use darter_common::url;
use darter_config::HostPort;
use http::Uri;
use toml_edit::{DocumentMut, InlineTable, Item, Table, value};

use super::hosts::{api_base_url, hosts_in_order};
use super::names::{registry_name, same_registry};
use super::problem::Problem;
use super::setup::RuntimeSetup;

/// The host that the agent replaces.
#[derive(Debug, Default)]
pub(super) struct UpstreamHost {
    /// The capabilities to give the agent. A mirror may be trusted to serve layers but not to
    /// resolve tags.
    pub(super) capabilities: Vec<&'static str>,
    /// Headers for that host, which the agent forwards.
    pub(super) headers: Option<InlineTable>,
    /// Whether the host is the operator's mirror rather than the registry.
    pub(super) is_operator_mirror: bool,
    /// Whether containerd never resolves a tag at the registry itself, even if all mirrors fail.
    pub(super) forbids_registry_fallback: bool,
    /// Notes about settings that the agent does not support.
    pub(super) notes: Vec<String>,
}

/// Finds the first host other than the agent from which containerd pulls images of the registry
/// `host`. `document` is the `hosts.toml` that was read from `file`.
///
/// # Errors
/// Fails if that host is a mirror that the agent does not use. The message then includes the
/// configuration to add, if the agent could use the mirror. Also fails if no host may serve pulls,
/// or if the registry's own entry has a `rewrite`, with which k3s changes repository names.
pub(super) fn find(
    setup: &RuntimeSetup<'_>,
    file: &Path,
    document: &DocumentMut,
    host: &HostPort,
) -> anyhow::Result<UpstreamHost> {
    let config = &setup.config;
    let agent = setup.agent_url();
    let hosts_in_order: Vec<_> = hosts_in_order(document)
        .into_iter()
        .filter(|(url, _)| *url != agent)
        .collect();
    let first_with = |capability| {
        hosts_in_order
            .iter()
            .position(|(url, table)| url.is_empty() || has_capability(table, capability))
    };
    let Some(pull_index) = first_with("pull") else {
        bail!(
            "{} allows no host to serve images of {host}, so the agent is not added either. Leave \
             {host} out by listing the other registries with --registry",
            file.display()
        );
    };
    // The agent may resolve tags only if the host that it replaces is also the one that resolves
    // them.
    let capabilities = if first_with("resolve") == Some(pull_index) {
        vec!["pull", "resolve"]
    } else {
        vec!["pull"]
    };
    let Some((url, table)) = hosts_in_order.get(pull_index) else {
        return Ok(UpstreamHost::default());
    };
    // A host's *base URL* is the root of its registry API. It ends in `/v2` unless the entry has
    // `override_path`.
    let base = api_base_url(url, table);
    let mut upstream = UpstreamHost {
        capabilities,
        headers: headers(table),
        ..UpstreamHost::default()
    };
    if url.is_empty()
        || base
            .as_ref()
            .is_some_and(|base| is_registry_itself(base, host))
    {
        if table.contains_key("rewrite") {
            bail!(
                "{} has rewrite for {host}, which the agent does not apply",
                file.display()
            );
        }
        return Ok(upstream);
    }
    upstream.is_operator_mirror = true;
    upstream.forbids_registry_fallback = !hosts_in_order
        .iter()
        .any(|(url, table)| resolves_at_registry(url, table, host));
    let via = config
        .registries
        .iter()
        .find(|(name, _)| same_registry(name, host))
        .and_then(|(_, registry)| registry.via.as_ref());
    let url = redacted_host_url(url);
    if skips_verify(table) {
        upstream.notes.push(format!(
            "skip_verify of {url} is not supported: the agent verifies every certificate; use \
             ca_file to trust a CA"
        ));
    }
    if via
        .zip(base.as_ref())
        .is_some_and(|(via, base)| same_base(via, base))
    {
        return Ok(upstream);
    }
    let shown = file.display();
    let base = base.filter(|base| base.path().split('/').any(|part| part == "v2"));
    let Some(via) = base.map(url::redact) else {
        bail!(
            "{shown} uses {url} for images of {host}, but the agent cannot use it because its path \
             has no /v2. Leave {host} out by listing the other registries with --registry"
        );
    };
    let unsupported: String = upstream
        .notes
        .iter()
        .map(|note| format!("\n{note}"))
        .collect();
    let cause = format!("{shown} uses {url} for images of {host}, and the agent would bypass it");
    let remedy = format!(
        "either remove {host} from the agent's registries, or add this to its configuration and \
         reload it:\nregistries:\n  \"{}\": {{via: \"{via}\"}}{unsupported}",
        registry_name(host)
    );
    Err(Problem::new(cause, remedy).into())
}

/// Returns the first host that the `text` of a `hosts.toml` lists for pulls before the agent at
/// `agent_url`. Returns `None` if there is none, or if the agent is not listed.
pub(super) fn host_before_agent(text: &str, agent_url: &str) -> Option<String> {
    let document = text.parse().ok()?;
    let hosts = hosts_in_order(&document);
    let is_agent = |url: &str| url.trim_end_matches("/v2") == agent_url;
    let position = hosts.iter().position(|(url, _)| is_agent(url))?;
    let mut earlier = hosts[..position].iter();
    let (url, _) = earlier.find(|(_, table)| has_capability(table, "pull"))?;
    Some(redacted_host_url(url))
}

/// Returns a host's URL without its secrets. The URL may lack a scheme.
pub(super) fn redacted_host_url(url: &str) -> String {
    if url.contains("://") || !url.contains('@') {
        url::redact(url)
    } else {
        url::redact(format_args!("https://{url}"))
    }
}

/// Returns the host that the agent replaces in `_default/hosts.toml`, which containerd reads for
/// registries without a folder of their own. That host is whichever registry an image names.
pub(super) fn for_default_folder(document: &DocumentMut) -> UpstreamHost {
    UpstreamHost {
        capabilities: vec!["pull", "resolve"],
        headers: headers(document.as_table()),
        ..UpstreamHost::default()
    }
}

/// Returns a host's `header` table as an inline table.
fn headers(host: &Table) -> Option<InlineTable> {
    let headers = host.get("header")?.as_table_like()?.iter();
    let headers = headers
        .filter_map(|(name, header)| Some((name, header.as_value()?.clone().decorated(" ", ""))));
    Some(headers.collect())
}

/// Returns whether a host's entry turns off the verification of certificates.
pub(super) fn skips_verify(host: &Table) -> bool {
    host.get("skip_verify")
        .is_some_and(|setting| setting.as_bool() != Some(false))
}

/// Returns whether a host has a capability. A host that lists none has all.
fn has_capability(host: &Table, capability: &str) -> bool {
    let listed = host
        .get("capabilities")
        .and_then(Item::as_array)
        .filter(|listed| !listed.is_empty());
    listed.is_none_or(|listed| {
        let mut names = listed.iter().filter_map(|name| name.as_str());
        names.any(|name| name.eq_ignore_ascii_case(capability))
    })
}

/// Returns whether an entry lets containerd resolve tags at the registry itself.
fn resolves_at_registry(url: &str, table: &Table, host: &HostPort) -> bool {
    url.is_empty()
        || has_capability(table, "resolve")
            && api_base_url(url, table).is_some_and(|base| is_registry_itself(&base, host))
}

/// Returns whether a base URL is that of the registry itself.
pub(super) fn is_registry_itself(base: &Uri, host: &HostPort) -> bool {
    let named = base
        .authority()
        .and_then(|authority| authority.as_str().parse::<HostPort>().ok());
    base.path() == "/v2" && named.is_some_and(|named| same_registry(&named, host))
}

/// Returns whether two base URLs are equal, apart from default ports and the case of the host.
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

/// Returns the agent's entry for the table `host` of a `hosts.toml`.
pub(super) fn agent_entry(upstream: &UpstreamHost, tls_cert: Option<&Path>) -> Table {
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
