//! Configures the containerd of k3s and RKE2, which are Rancher's *distributions* of Kubernetes.
//!
//! At each start, a distribution regenerates the `hosts.toml` of each registry in
//! `registries.yaml`, and leaves the directories of other registries alone. So if `registries.yaml`
//! lists a registry, this module adds the agent to `registries.yaml`. For any other registry, it
//! writes a `hosts.toml` if possible (see `plan_hosts_file`). For the behaviour of k3s, see
//! `cleanContainerdHosts` in
//! <https://github.com/k3s-io/k3s/blob/06ea261ce3f10517abfdc3532f5a1c56db06adc2/pkg/agent/containerd/config.go>
//!
//! `registries.yaml` belongs to the operator and may have comments, so this module edits its lines
//! and does not serialise it anew. The result is parsed again. If it does not have the intended
//! settings, the operator is asked to add the lines by hand.
//!
//! In `registries.yaml`, `mirrors` has an entry per registry, whose *endpoints* are the URLs that
//! containerd tries in order. `configs` has the TLS settings and credentials of each server.
//!
//! All paths here are paths of the host. They are read through `setup.host_fs`, the host's file
//! system, which may be mounted below a directory of this process, as in a container.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use darter_common::server::Server;
use darter_config::HostPort;
use darter_tools::atomic_file::PUBLIC_MODE;
use serde_json::{Map, Value, json};
use toml_edit::{DocumentMut, Item, Table, value};

use super::args::{ContainerdFlavour, command_line_name};
use super::desired::DesiredFile;
use super::hosts::{HOSTS_FILE, HostsConfig, api_base_url, hosts_in_order};
use super::last_resort;
use super::names::{registry_name, server_url};
use super::problem::{LikelyCause, Problem};
use super::read::parse_yaml;
use super::setup::{RuntimePlan, RuntimeSetup};
use super::upstream;
use super::upstream::agent_entry;

/// The key in `registries.yaml` that applies to all registries without an entry of their own.
const WILDCARD: &str = "*";

/// The default ports at which k3s and RKE2 serve their embedded mirror.
const EMBEDDED_MIRROR_PORTS: [u16; 2] = [6443, 9345];

/// The directories that `HostsConfig::find` is to search after the distribution's `certs.d`: none.
const NO_FURTHER_FOLDERS: &[PathBuf] = &[];

/// Returns the path of the `registries.yaml` of a distribution, which is k3s or RKE2.
pub(super) fn registries_yaml_path(kind: ContainerdFlavour) -> PathBuf {
    Path::new("/etc/rancher")
        .join(command_line_name(&kind))
        .join("registries.yaml")
}

/// Returns the directory in which a distribution generates containerd's files.
pub(super) fn generated_folder(kind: ContainerdFlavour) -> PathBuf {
    Path::new("/var/lib/rancher")
        .join(command_line_name(&kind))
        .join("agent/etc/containerd")
}

/// Fails if a registry's generated settings list the distribution's embedded peer-to-peer mirror,
/// which the distribution always puts first in the list of hosts, so that containerd would try it
/// before the agent. That mirror is on loopback, and requires the node's client certificate. k3s
/// has had such a mirror since 1.26.13:
/// <https://github.com/k3s-io/docs/blob/116507ceb37fcbd1812c8c12734390d186bbc134/docs/installation/registry-mirror.md>
pub(super) fn check_no_embedded_mirror(hosts: &HostsConfig) -> Result<(), Problem> {
    let owns_hosts_folder =
        |kind: &ContainerdFlavour| hosts.folder_to_write.starts_with(generated_folder(*kind));
    let kinds = [ContainerdFlavour::K3s, ContainerdFlavour::Rke2];
    let Some(kind) = kinds
        .into_iter()
        .find(owns_hosts_folder)
        .map(|kind| command_line_name(&kind))
    else {
        return Ok(());
    };
    let is_embedded = |(url, table): &(&str, &Table)| {
        let Some(server) = api_base_url(url, table).and_then(|url| Server::from_url(&url).ok())
        else {
            return false;
        };
        let Some(client_certificate) = table.get("client") else {
            return false;
        };
        let is_loopback = server
            .host()
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_loopback());
        let has_node_certificate = client_certificate
            .to_string()
            .contains(&format!("client-{kind}-controller"));
        is_loopback && (has_node_certificate || EMBEDDED_MIRROR_PORTS.contains(&server.port()))
    };
    if !hosts_in_order(&hosts.document).iter().any(is_embedded) {
        return Ok(());
    }
    Err(Problem::new(
        format!("{kind} puts its embedded registry mirror before the agent"),
        format!(
            "remove embedded-registry from the flags and /etc/rancher/{kind}/config.yaml of all \
             servers, and restart {kind} on every node"
        ),
    ))
}

/// Returns a warning for each of `files` that the distribution has generated. The distribution
/// replaces such a file when it starts, which undoes the edit of `darter node configure`.
pub(super) fn regeneration_warnings(kind: ContainerdFlavour, files: &[DesiredFile]) -> Vec<String> {
    let kind = command_line_name(&kind);
    let files = files.iter();
    let header = format!("# File generated by {kind}");
    let warning = |file: &DesiredFile| {
        let path = file.path.display();
        format!("{kind} replaces {path} when it starts: configure the node again after a restart")
    };
    files
        .filter(|file| file.text.starts_with(&header))
        .map(warning)
        .collect()
}

/// Plans the files for `registries` on k3s or RKE2.
pub(super) fn plan(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    registries: &[HostPort],
) -> anyhow::Result<RuntimePlan> {
    let path = registries_yaml_path(kind);
    let mut text = setup.host_fs.read(&path)?.unwrap_or_default();
    let mut plan = RuntimePlan::default();
    let mut listed_in_yaml = Vec::new();
    let yaml_settings = parse_yaml(&path, &text)?;
    // The agent is to trust the CAs that containerd has for the servers in `configs`. The plan also
    // notes to which of them containerd presents a client certificate.
    for (host, server_settings) in yaml_settings["configs"].as_object().into_iter().flatten() {
        plan.tls
            .add_from_tls_table(host, |key| server_settings["tls"][key].as_str());
    }
    for host in registries {
        // If the closure fails, the plan lists this registry as refused, and the loop goes on.
        plan.add_or_refuse_registry(setup, host, |plan| {
            if let Ok(hosts) = generated_settings(setup, kind, host) {
                check_no_embedded_mirror(&hosts)?;
            }
            if let Some(file) = plan_hosts_file(setup, kind, &yaml_settings, host)? {
                let copy = file
                    .path
                    .parent()
                    .and_then(|dir| setup.certificate_copy(dir));
                plan.files.push(file);
                plan.files.extend(copy);
                return Ok(());
            }
            let changed_text = with_agent(setup, kind, &text, host, plan)?;
            // A file is *partly owned* if others may edit it too, and *wholly owned* if all its
            // contents come from this command.
            let file = DesiredFile::partly_owned(&path, changed_text, PUBLIC_MODE);
            // This fails if the file may not be written, for example because it is a link.
            // `change_record` has what earlier runs of the command have written.
            setup.change_record.check_may_write(&setup.host_fs, &file)?;
            text = file.text;
            listed_in_yaml.push(host);
            Ok(())
        });
    }
    if listed_in_yaml.is_empty() {
        return Ok(plan);
    }
    let mut not_in_effect: Vec<_> = listed_in_yaml.into_iter().cloned().collect();
    not_in_effect.retain(|host| !is_in_effect(setup, kind, host));
    let problem = Problem::new(
        format!(
            "{} has not read the agent's entry in {}",
            command_line_name(&kind),
            path.display()
        ),
        format!("run {}", kind.restart_command(&setup.host_fs)),
    );
    // The module `connection` later tests whether containerd pulls through the agent. The problem
    // is reported only for those registries in `not_in_effect` that fail that test.
    if !not_in_effect.is_empty() {
        plan.notes.push(problem.to_string());
    }
    plan.likely_test_failure_causes
        .push(LikelyCause::for_registries(&not_in_effect, problem));
    let copy = path.parent().and_then(|dir| setup.certificate_copy(dir));
    plan.files
        .push(DesiredFile::partly_owned(path, text, PUBLIC_MODE));
    // The generated files name the certificate until the distribution restarts.
    plan.files.extend(copy.map(|copy| DesiredFile {
        outlasts_undo: true,
        ..copy
    }));
    Ok(plan)
}

/// Returns the `text` of `registries.yaml` with the agent as the first and the last endpoint of the
/// registry `host`. Adds to `plan` the notes about settings that the agent does not support.
fn with_agent(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    text: &str,
    host: &HostPort,
    plan: &mut RuntimePlan,
) -> anyhow::Result<String> {
    let path = &registries_yaml_path(kind);
    let agent_url = setup.mirror_url();
    let text = &with_certificate(setup, path, text)?;
    let settings = parse_yaml(path, text)?;
    let name = registry_name(host);
    let mirrors = mapping(path, settings.get("mirrors"))?;
    let registry_entry = mapping(path, mirrors.get(&name))?;
    // Once this registry has an entry, the wildcard entry `*` no longer applies to it. So a new
    // entry starts as a copy of the wildcard's settings.
    let effective_entry = if registry_entry.is_empty() {
        mapping(path, mirrors.get(WILDCARD))?
    } else {
        registry_entry.clone()
    };
    let hosts_document = generated_hosts(&settings, &effective_entry);
    // This is the host that containerd would ask without the agent: the registry, or a mirror of
    // the operator's.
    let upstream = upstream::find(setup, path, &hosts_document, host)?;
    // `rewrite` changes the repository names in the requests to all endpoints, including the agent.
    // The agent passes the changed names on to `upstream`. Those names are right for the operator's
    // mirror, but wrong for the registry itself.
    let has_rewrite = effective_entry
        .get("rewrite")
        .is_some_and(|rewrite| !rewrite.is_null());
    if has_rewrite && !upstream.is_operator_mirror {
        bail!(
            "{} has a `rewrite` setting for {name}, which would change the agent's requests to the \
                 registry. Leave {name} out by listing the other registries with --registry",
            path.display()
        );
    }
    plan.notes.extend(upstream.notes);
    let mut endpoints = endpoint_urls(&effective_entry);
    endpoints.retain(|url| !is_agent_endpoint(url, &agent_url));
    // The distribution tries the registry only after all endpoints, which is too late.
    let is_registry_listed = endpoints
        .iter()
        .any(|url| upstream::resolves_at_registry(url, &Table::new(), host));
    let last_resort = last_resort::url(&agent_url);
    let later_endpoints = if is_registry_listed || !may_contact_registry(setup, kind, host) {
        vec![last_resort]
    } else if has_rewrite {
        plan.notes.push(format!(
            "tags of {name} are not served in an outage, because the registry cannot be listed \
             before the agent's last entry: `rewrite` would apply to it too"
        ));
        Vec::new()
    } else {
        vec![server_url(host, &setup.config), last_resort]
    };
    endpoints.insert(0, agent_url.clone());
    endpoints.extend_from_slice(&later_endpoints);
    if endpoint_urls(&registry_entry) == endpoints {
        return Ok(text.to_owned());
    }
    let mut entry = effective_entry;
    entry.insert("endpoint".to_owned(), json!(endpoints));
    let changed_text = if registry_entry.is_empty() {
        let render = |indent: &str| render_entry(indent, &name, &entry);
        Some(with_entry(text, "mirrors", &name, render))
    } else {
        with_endpoints(text, &name, &agent_url, &later_endpoints)
    };
    let entry_yaml = render_entry("  ", &name, &entry);
    // The edit of the text is only accepted if it parses to exactly the intended settings.
    let mut intended_settings = mapping(path, Some(&settings))?;
    let mut mirrors = mirrors;
    mirrors.insert(name, entry.into());
    intended_settings.insert("mirrors".to_owned(), mirrors.into());
    let intended_settings = Value::from(intended_settings);
    changed_text
        .filter(|text| parse_yaml(path, text).is_ok_and(|settings| settings == intended_settings))
        .with_context(|| {
            format!(
                "{} cannot be edited automatically. Give the registry this entry there by hand, \
                     and run this again:\nmirrors:\n{entry_yaml}",
                path.display()
            )
        })
}

/// Returns the `text` of `registries.yaml`, at `path`, with the agent's certificate in `configs`.
fn with_certificate(setup: &RuntimeSetup<'_>, path: &Path, text: &str) -> anyhow::Result<String> {
    let address = setup.proxy_address().to_string();
    let settings = parse_yaml(path, text)?;
    if !settings["configs"][&address]["tls"]["ca_file"].is_null() {
        return Ok(text.to_owned());
    }
    let cert = path.with_file_name("").join(setup.trusted_cert_path());
    let render = |indent: &str| {
        let cert = cert.display();
        format!("{indent}\"{address}\":\n{indent}  tls: {{ca_file: \"{cert}\"}}\n")
    };
    let mut intended = mapping(path, Some(&settings))?;
    let mut configs = mapping(path, settings.get("configs"))?;
    configs.insert(address.clone(), json!({"tls": {"ca_file": cert}}));
    intended.insert("configs".to_owned(), configs.into());
    let changed = with_entry(text, "configs", &address, render);
    if parse_yaml(path, &changed).ok() != Some(intended.into()) {
        bail!(
            "{} cannot be edited automatically. Add this there by hand, and run this \
             again:\nconfigs:\n{}",
            path.display(),
            render("  ")
        );
    }
    Ok(changed)
}

fn is_agent_endpoint(url: &str, agent_url: &str) -> bool {
    upstream::is_agent(url, agent_url) || last_resort::is_added_host(url)
}

/// Returns the settings that the distribution has generated for the registry `host`.
fn generated_settings(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    host: &HostPort,
) -> anyhow::Result<HostsConfig> {
    let certs_folder = generated_folder(kind).join("certs.d");
    let name = registry_name(host);
    HostsConfig::find(&setup.host_fs, &certs_folder, NO_FURTHER_FOLDERS, &name)
}

/// Returns whether containerd falls back to the registry, which the distribution's option
/// `disable-default-registry-endpoint` forbids.
fn may_contact_registry(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    host: &HostPort,
) -> bool {
    generated_settings(setup, kind, host).is_ok_and(|settings| {
        let mut hosts = hosts_in_order(&settings.document).into_iter();
        hosts.any(|(url, entry)| upstream::resolves_at_registry(url, entry, host))
    })
}

/// Returns whether the distribution has already generated containerd's files with the agent for the
/// registry `host`.
fn is_in_effect(setup: &RuntimeSetup<'_>, kind: ContainerdFlavour, host: &HostPort) -> bool {
    let root = &setup.host_fs;
    let folder = generated_folder(kind);
    let agent_url = setup.mirror_url();
    let hosts = generated_settings(setup, kind, host);
    let config = root.read(&folder.join("config.toml")).ok().flatten();
    hosts.is_ok_and(|hosts| hosts.document.to_string().contains(&agent_url))
        || config.is_some_and(|text| text.contains(&agent_url))
}

/// Plans a registry's own `hosts.toml`. `settings` is the parsed `registries.yaml`. Returns `None`
/// if the registry has to be configured in `registries.yaml` instead: if the registry or `*` is
/// listed under `mirrors` or `configs`, if containerd has no `config_path` and so reads no
/// `hosts.toml`, or if somebody else has written the `hosts.toml`.
fn plan_hosts_file(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    settings: &Value,
    host: &HostPort,
) -> anyhow::Result<Option<DesiredFile>> {
    let folder = generated_folder(kind);
    let has_config_path = setup
        .host_fs
        .read(&folder.join("config.toml"))?
        .is_some_and(|text| text.contains("config_path"));
    let registry_name = registry_name(host);
    let is_listed_under = |key: &str| {
        [registry_name.as_str(), WILDCARD]
            .iter()
            .any(|name| settings[key].get(name).is_some())
    };
    if !has_config_path || is_listed_under("mirrors") || is_listed_under("configs") {
        return Ok(None);
    }
    let path = folder.join("certs.d").join(&registry_name).join(HOSTS_FILE);
    let mut document = DocumentMut::new();
    document.insert("server", value(server_url(host, &setup.config)));
    let upstream_host = upstream::find(setup, &path, &document, host)?;
    let agent = agent_entry(&upstream_host, setup.trusted_cert_path());
    let mut hosts = Table::new();
    hosts.set_implicit(true);
    hosts.insert(&setup.mirror_url(), Item::Table(agent));
    document.insert("host", Item::Table(hosts));
    last_resort::append(&mut document, &setup.mirror_url());
    let file = DesiredFile::wholly_owned(path, document.to_string());
    let may_write = setup.change_record.check_may_write(&setup.host_fs, &file);
    Ok(may_write.is_ok().then_some(file))
}

/// Returns a value as a YAML mapping. A missing value counts as empty. `path` names the file in the
/// error.
fn mapping(path: &Path, value: Option<&Value>) -> anyhow::Result<Map<String, Value>> {
    match value {
        None | Some(Value::Null) => Ok(Map::new()),
        Some(Value::Object(map)) => Ok(map.clone()),
        Some(_) => bail!(
            "{} needs mappings at its top, under `mirrors` and `configs`, and for each registry \
             there: fix that first",
            path.display()
        ),
    }
}

/// Returns the URLs in an entry of `mirrors`.
fn endpoint_urls(entry: &Map<String, Value>) -> Vec<String> {
    let endpoints = entry
        .get("endpoint")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    endpoints
        .filter_map(|endpoint| Some(endpoint.as_str()?.to_owned()))
        .collect()
}

/// Returns the hosts in the `hosts.toml` that k3s generates from an entry of `mirrors`. Of their
/// settings, only `override_path` and `skip_verify` are included. `settings` is the whole
/// `registries.yaml`.
fn generated_hosts(settings: &Value, entry: &Map<String, Value>) -> DocumentMut {
    let mut hosts = Table::new();
    for endpoint in endpoint_urls(entry) {
        let mut host = Table::new();
        let without_scheme = endpoint
            .split_once("://")
            .map_or(endpoint.as_str(), |(_, without_scheme)| without_scheme);
        let (authority, path) = without_scheme
            .split_once('/')
            .unwrap_or((without_scheme, ""));
        // k3s uses any path other than `/v2` verbatim (see its `normalizeEndpointAddress`).
        // `override_path` keeps containerd from appending `/v2`.
        host.insert("override_path", value(!matches!(path, "" | "v2")));
        if settings["configs"][authority]["tls"]["insecure_skip_verify"] == true {
            host.insert("skip_verify", value(true));
        }
        hosts.insert(&endpoint, Item::Table(host));
    }
    let mut document = DocumentMut::new();
    document.insert("host", Item::Table(hosts));
    document
}

/// Renders an entry of `mirrors`. Settings other than `endpoint` are written as JSON, which is
/// valid YAML.
fn render_entry(indent: &str, name: &str, entry: &Map<String, Value>) -> String {
    let mut lines = format!("{indent}\"{name}\":\n{indent}  endpoint:\n");
    for endpoint in endpoint_urls(entry) {
        lines += &format!("{indent}    - \"{endpoint}\"\n");
    }
    for (key, value) in entry.iter().filter(|(key, _)| *key != "endpoint") {
        lines += &format!("{indent}  {key}: {value}\n");
    }
    lines
}

/// Returns `text` with an entry for `name` at the start of the top-level key `section`. `render`
/// returns the entry's lines for an indentation.
fn with_entry(text: &str, section: &str, name: &str, render: impl Fn(&str) -> String) -> String {
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    let heading = format!("{section}:");
    let Some(heading_index) = lines.iter().position(|line| line.starts_with(&heading)) else {
        let end = if text.is_empty() || text.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        return format!("{text}{end}{heading}\n{}", render("  "));
    };
    let first_entry_line = lines
        .iter()
        .skip(heading_index + 1)
        .find(|line| has_content(line));
    let indent = match first_entry_line.map_or("", |line| indentation(line)) {
        "" => "  ",
        indent => indent,
    };
    let added = render(indent);
    // The key may exist already, without any settings. It must not appear twice.
    let entries = lines.iter().skip(heading_index + 1);
    let mut entries = entries.take_while(|line| line.starts_with(' ') || !has_content(line));
    if let Some(offset) = entries.position(|line| is_key(line, name)) {
        lines.remove(heading_index + 1 + offset);
    }
    lines.insert(heading_index + 1, &added);
    lines.concat()
}

/// Returns `text` with the operator's endpoints of the registry `name` between `agent_url` and
/// `later`, or `None` if the lines of its `endpoint` list are not found.
fn with_endpoints(text: &str, name: &str, agent_url: &str, later: &[String]) -> Option<String> {
    let lines: Vec<&str> = text.lines().collect();
    // Returns the index of the first line after `start` that has `key`.
    let key_after =
        |start: usize, key: &str| (start + 1..lines.len()).find(|index| is_key(lines[*index], key));
    let mirrors_index = lines.iter().position(|line| line.starts_with("mirrors:"))?;
    let registry_index = key_after(mirrors_index, name)?;
    let endpoint_key_index = key_after(registry_index, "endpoint")?;
    let first_url_index =
        (endpoint_key_index + 1..lines.len()).find(|index| has_content(lines[*index]))?;
    let item_start = format!("{}- ", indentation(lines[first_url_index]));
    let last_url_index = (first_url_index..lines.len())
        .filter(|index| has_content(lines[*index]))
        .take_while(|index| lines[*index].starts_with(&item_start))
        .last()?;
    let is_operators = |line: &&&str| {
        let item = line.strip_prefix(&item_start).unwrap_or_default();
        let url = item.split_whitespace().next().unwrap_or_default();
        !is_agent_endpoint(url.trim_matches(['"', '\'']), agent_url)
    };
    let as_line = |line: &&str| format!("{line}\n");
    let as_item = |url: &str| format!("{item_start}\"{url}\"\n");
    let listed = lines[first_url_index..=last_url_index].iter();
    let mut changed: String = lines[..first_url_index].iter().map(as_line).collect();
    changed += &as_item(agent_url);
    changed.extend(listed.filter(is_operators).map(as_line));
    changed.extend(later.iter().map(|url| as_item(url)));
    changed.extend(lines[last_url_index + 1..].iter().map(as_line));
    Some(changed)
}

/// Returns whether a line is `key:`, with or without quotes, and has no value.
fn is_key(line: &str, key: &str) -> bool {
    let name = line.trim().strip_suffix(':');
    name.is_some_and(|name| name.trim_matches(['"', '\'']) == key)
}

/// Returns whether a line is neither blank nor a comment.
fn has_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

fn indentation(line: &str) -> &str {
    &line[..line.len() - line.trim_start().len()]
}
