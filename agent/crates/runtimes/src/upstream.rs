//! Finds the host that the agent replaces in containerd's `hosts.toml` for a registry. That file
//! lists *hosts* in the order in which containerd tries them, each with an *entry*, its table of
//! settings. The replaced host is the one from which containerd would pull without the agent: the
//! registry itself, or a mirror that the operator has set up. That host stays in the file, and the
//! agent is listed before it. A mirror may exist for speed, for policy or for lack of internet
//! access, so the agent must not bypass it. If there is such a mirror, the agent is added to the
//! file only if `registries.HOST.via` in the agent's configuration names that mirror, so that the
//! agent pulls from there too.
//!
//! If the file sets no `server`, the last host has an empty URL. It stands for the registry itself,
//! to which containerd then gives all capabilities, whatever the file lists.

use std::path::Path;

use anyhow::bail;
use darter_common::url;
use darter_config::HostPort;
use http::Uri;
use toml_edit::{DocumentMut, InlineTable, Table, value};

use super::hosts::{api_base_url, has_capability, hosts_in_order};
use super::names::{registry_name, same_registry};
use super::problem::Problem;
use super::setup::RuntimeSetup;

/// The host that the agent replaces.
#[derive(Debug, Default)]
pub(super) struct UpstreamHost {
    /// The `capabilities` of the agent's entry, which are `pull` and perhaps `resolve`. A mirror
    /// may be trusted to serve layers but not to resolve tags.
    pub(super) capabilities: Vec<&'static str>,
    /// The headers that containerd sends to the replaced host. The agent's entry gets them too, so
    /// that containerd sends them to the agent, which forwards them.
    pub(super) headers: Option<InlineTable>,
    /// Whether the host is the operator's mirror rather than the registry.
    pub(super) is_operator_mirror: bool,
    /// Whether the host is the operator's mirror, and containerd never falls back to the registry
    /// itself to resolve a tag, even if all mirrors fail.
    pub(super) client_has_no_fallback: bool,
    /// Messages for the operator about the settings of the replaced host that the agent does not
    /// support.
    pub(super) notes: Vec<String>,
}

/// Finds the first host other than the agent from which containerd pulls images of the registry
/// `host`. `document` is the `hosts.toml` that was read from `file`.
///
/// # Errors
/// Fails if the host that is found is a mirror that the agent does not use. The message then
/// includes the configuration to add, if the agent could use the mirror. Also fails if no host may
/// serve pulls, or if the registry's own entry has a `rewrite`, with which k3s changes repository
/// names.
pub(super) fn find(
    setup: &RuntimeSetup<'_>,
    file: &Path,
    document: &DocumentMut,
    host: &HostPort,
) -> anyhow::Result<UpstreamHost> {
    let config = &setup.config;
    let agent_url = setup.agent_url();
    let other_hosts: Vec<_> = hosts_in_order(document)
        .into_iter()
        .filter(|(url, _)| !is_agent(url, &agent_url))
        .collect();
    let first_index_with = |capability| {
        other_hosts
            .iter()
            .position(|(url, entry)| url.is_empty() || has_capability(entry, capability))
    };
    let Some(pull_index) = first_index_with("pull") else {
        bail!(
            "{} allows no host to serve images of {host}, so the agent is not added either. Leave \
             {host} out by listing the other registries with --registry",
            file.display()
        );
    };
    // The agent may resolve tags only if the host that it replaces is also the one that resolves
    // them.
    let capabilities = if first_index_with("resolve") == Some(pull_index) {
        vec!["pull", "resolve"]
    } else {
        vec!["pull"]
    };
    let Some((url, entry)) = other_hosts.get(pull_index) else {
        return Ok(UpstreamHost::default());
    };
    // A host's *base URL* is the root of its registry API. It ends in `/v2` unless the entry has
    // `override_path`.
    let base_url = api_base_url(url, entry);
    let mut upstream = UpstreamHost {
        capabilities,
        headers: headers(entry),
        ..UpstreamHost::default()
    };
    if url.is_empty()
        || base_url
            .as_ref()
            .is_some_and(|base_url| is_registry_itself(base_url, host))
    {
        if entry.contains_key("rewrite") {
            bail!(
                "{} has a `rewrite` setting for {host}, which the agent does not support",
                file.display()
            );
        }
        return Ok(upstream);
    }
    upstream.is_operator_mirror = true;
    upstream.client_has_no_fallback = !other_hosts
        .iter()
        .any(|(url, entry)| resolves_at_registry(url, entry, host));
    let configured_via = config
        .registries
        .iter()
        .find(|(name, _)| same_registry(name, host))
        .and_then(|(_, registry)| registry.via.as_ref());
    let url = redacted_host_url(url);
    if skips_verify(entry) {
        upstream.notes.push(format!(
            "skip_verify of {url} is not supported: the agent verifies every certificate; use \
             ca_file to trust a CA"
        ));
    }
    if configured_via
        .zip(base_url.as_ref())
        .is_some_and(|(via, base_url)| is_same_base_url(via, base_url))
    {
        return Ok(upstream);
    }
    // The agent does not use the mirror, so the rest of this function builds the error. `via` is
    // the value of `registries.HOST.via` that would make the agent use the mirror.
    let file = file.display();
    let base_url =
        base_url.filter(|base_url| base_url.path().split('/').any(|segment| segment == "v2"));
    let Some(via) = base_url.map(url::redact_except_path) else {
        bail!(
            "{file} uses {url} for images of {host}, but the agent cannot use it because its path \
             has no /v2. Leave {host} out by listing the other registries with --registry"
        );
    };
    let unsupported: String = upstream
        .notes
        .iter()
        .map(|note| format!("\n{note}"))
        .collect();
    let cause = format!("{file} uses {url} for images of {host}, and the agent would bypass it");
    let remedy = format!(
        "either remove {host} from the agent's registries, or add this to its configuration and \
         reload it:\nregistries:\n  \"{}\": {{via: \"{via}\"}}{unsupported}",
        registry_name(host)
    );
    Err(Problem::new(cause, remedy).into())
}

/// Returns whether a host's URL in a `hosts.toml` names the agent, with or without TLS.
pub(super) fn is_agent(url: &str, agent_url: &str) -> bool {
    fn address(url: &str) -> &str {
        let address = url.split_once("://").map_or(url, |(_, rest)| rest);
        address.trim_end_matches('/').trim_end_matches("/v2")
    }
    address(url) == address(agent_url)
}

/// Returns the URL of the first host that containerd would ask for pulls before the agent at
/// `agent_url`. `text` is the content of a `hosts.toml`. Returns `None` if there is no such host,
/// or if the agent is not listed.
pub(super) fn host_before_agent(text: &str, agent_url: &str) -> Option<String> {
    let document = text.parse().ok()?;
    let hosts = hosts_in_order(&document);
    let position = hosts.iter().position(|(url, _)| is_agent(url, agent_url))?;
    let mut earlier = hosts[..position].iter();
    let (url, _) = earlier.find(|(_, entry)| has_capability(entry, "pull"))?;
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
/// registries without a directory of their own. That host is whichever registry an image names.
pub(super) fn default_upstream_host(document: &DocumentMut) -> UpstreamHost {
    UpstreamHost {
        capabilities: vec!["pull", "resolve"],
        headers: headers(document.as_table()),
        ..UpstreamHost::default()
    }
}

/// Returns a host's `header` table as an inline table.
fn headers(entry: &Table) -> Option<InlineTable> {
    let headers = entry.get("header")?.as_table_like()?.iter();
    // An inline table cannot contain comments, so `decorated` replaces whatever surrounds a value
    // with one leading space.
    let headers = headers
        .filter_map(|(name, header)| Some((name, header.as_value()?.clone().decorated(" ", ""))));
    Some(headers.collect())
}

/// Returns whether a host's entry turns off the verification of certificates.
pub(super) fn skips_verify(entry: &Table) -> bool {
    entry
        .get("skip_verify")
        .is_some_and(|setting| setting.as_bool() != Some(false))
}

/// Returns whether an entry lets containerd resolve tags at the registry itself.
pub(super) fn resolves_at_registry(url: &str, entry: &Table, registry: &HostPort) -> bool {
    url.is_empty()
        || has_capability(entry, "resolve")
            && api_base_url(url, entry)
                .is_some_and(|base_url| is_registry_itself(&base_url, registry))
}

/// Returns whether a base URL is that of the registry itself.
pub(super) fn is_registry_itself(base_url: &Uri, registry: &HostPort) -> bool {
    let named_host = base_url
        .authority()
        .and_then(|authority| authority.as_str().parse::<HostPort>().ok());
    base_url.path() == "/v2"
        && named_host.is_some_and(|named_host| same_registry(&named_host, registry))
}

/// Returns whether two base URLs are equal, apart from default ports and the case of the host.
fn is_same_base_url(a: &Uri, b: &Uri) -> bool {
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

/// Returns the agent's entry for a `hosts.toml`. `tls_cert` is the file with the certificate that
/// containerd must trust.
pub(super) fn agent_entry(upstream: &UpstreamHost, tls_cert: &Path) -> Table {
    let mut entry = Table::new();
    entry.insert(
        "capabilities",
        value(
            upstream
                .capabilities
                .iter()
                .copied()
                .collect::<toml_edit::Array>(),
        ),
    );
    entry.insert("ca", value(tls_cert.display().to_string()));
    if let Some(headers) = &upstream.headers {
        entry.insert("header", value(headers.clone()));
    }
    entry
}
