//! k3s and RKE2: a `hosts.toml` per registry. At each start they regenerate that file for the
//! registries in `registries.yaml`, so those registries are configured in `registries.yaml`
//! instead.
//!
//! That file belongs to the operator and may have comments, so this module only inserts lines. The
//! result is parsed again. If it is wrong, the operator is asked to add the lines by hand.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use darter_config::HostPort;
use serde_json::{Map, Value, json};
use toml_edit::{DocumentMut, Item, Table, value};

use super::args::{ContainerdFlavour, name};
use super::hosts::FILE;
use super::upstream::agent_host;
use super::{DesiredFile, RuntimePlan, RuntimeSetup, reference, server, upstream};
use crate::cli::file::PUBLIC_MODE;

/// The entry for registries without their own.
const DEFAULT: &str = "*";

/// Returns the path of a distribution's `registries.yaml`.
pub(super) fn file(kind: ContainerdFlavour) -> PathBuf {
    Path::new("/etc/rancher")
        .join(name(&kind))
        .join("registries.yaml")
}

/// Plans the files for k3s or RKE2.
pub(super) fn plan(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
) -> anyhow::Result<RuntimePlan> {
    let (path, url) = (file(kind), setup.url());
    let mut text = setup.root.read(&path)?.unwrap_or_default();
    let mut plan = RuntimePlan::default();
    let mut named = Vec::new();
    let existing = parse(&path, &text)?;
    for host in &setup.registries {
        match plan_hosts_file(setup, kind, &existing, host)? {
            Some(file) => plan.files.push(file),
            None => named.push(host),
        }
    }
    if named.is_empty() {
        return Ok(plan);
    }
    for host in named {
        let settings = parse(&path, &text)?;
        let name = reference(host);
        let mirrors = map(&path, settings.get("mirrors"))?;
        let own = map(&path, mirrors.get(&name))?;
        let effective = if own.is_empty() {
            map(&path, mirrors.get(DEFAULT))?
        } else {
            own.clone()
        };
        let upstream = upstream::find(setup, &path, &hosts(&settings, &effective), host)?;
        if !upstream.mirror && effective.get("rewrite").is_some_and(|it| !it.is_null()) {
            bail!(
                "{} has rewrite for {name}, which would change the agent's requests to the \
                 registry. Leave {name} out by listing the other registries with --registry",
                path.display()
            );
        }
        plan.notes.extend(upstream.notes);
        let mut endpoints = list(&effective);
        if list(&own).contains(&url) {
            continue;
        }
        endpoints.insert(0, url.clone());
        let mut entry = effective;
        entry.insert("endpoint".to_owned(), json!(endpoints));
        let changed = if own.is_empty() {
            with_mirror(&text, &name, &entry)
        } else {
            with_endpoint(&text, &name, &url)
        };
        let lines = lines("  ", &name, &entry);
        let (mut wanted, mut mirrors) = (map(&path, Some(&settings))?, mirrors);
        mirrors.insert(name, entry.into());
        wanted.insert("mirrors".to_owned(), mirrors.into());
        let wanted = Value::from(wanted);
        text = changed
            .filter(|text| parse(&path, text).is_ok_and(|settings| settings == wanted))
            .with_context(|| {
                format!(
                    "{} cannot be edited automatically. Add the agent there by hand, before other \
                     endpoints, and run this again:\nmirrors:\n{lines}",
                    path.display()
                )
            })?;
    }
    if let Some(cert) = setup.tls_cert() {
        let (at, cert) = (setup.proxy(), cert.display());
        let known = &parse(&path, &text)?["configs"][at.to_string()]["tls"]["ca_file"];
        if known.is_null() {
            bail!(
                "the agent serves TLS (proxy.tls), for which {} needs its certificate. Add this \
                 there, and run this again:\nconfigs:\n  \"{at}\":\n    tls: {{ca_file: \
                 \"{cert}\"}}",
                path.display()
            );
        }
    }
    plan.files
        .push(DesiredFile::merged(path, text, PUBLIC_MODE));
    Ok(plan)
}

/// Plans the `hosts.toml` of a registry that is not in `registries.yaml`. Returns `None` if the
/// registry is listed there, containerd reads no such file, or a foreign file exists.
fn plan_hosts_file(
    setup: &RuntimeSetup<'_>,
    kind: ContainerdFlavour,
    settings: &Value,
    host: &HostPort,
) -> anyhow::Result<Option<DesiredFile>> {
    let containerd = Path::new("/var/lib/rancher")
        .join(name(&kind))
        .join("agent/etc/containerd");
    let has_config_path = setup
        .root
        .read(&containerd.join("config.toml"))?
        .is_some_and(|text| text.contains("config_path"));
    let reference = reference(host);
    let is_named = |key: &str| {
        [reference.as_str(), DEFAULT]
            .iter()
            .any(|name| settings[key].get(name).is_some())
    };
    if !has_config_path || is_named("mirrors") || is_named("configs") {
        return Ok(None);
    }
    let path = containerd.join("certs.d").join(&reference).join(FILE);
    let mut document = DocumentMut::new();
    document.insert("server", value(server(host, &setup.config)));
    let agent = agent_host(
        &upstream::find(setup, &path, &document, host)?,
        setup.tls_cert(),
    );
    let mut hosts = Table::new();
    hosts.set_implicit(true);
    hosts.insert(&setup.url(), Item::Table(agent));
    document.insert("host", Item::Table(hosts));
    let text = document.to_string();
    let other = setup
        .root
        .read(&path)?
        .is_some_and(|existing| existing != text);
    Ok((!other).then(|| DesiredFile::own(path, text)))
}

fn parse(path: &Path, text: &str) -> anyhow::Result<Value> {
    if text
        .lines()
        .all(|line| line.trim().is_empty() || line.starts_with('#'))
    {
        return Ok(Value::Null);
    }
    serde_saphyr::from_str(text).map_err(|error| {
        anyhow!(
            "{} is not YAML, so it was left unchanged: {error}",
            path.display()
        )
    })
}

/// Returns a value as a mapping. A missing value counts as empty.
fn map(path: &Path, value: Option<&Value>) -> anyhow::Result<Map<String, Value>> {
    match value {
        None | Some(Value::Null) => Ok(Map::new()),
        Some(Value::Object(map)) => Ok(map.clone()),
        Some(other) => bail!(
            "{} has {other} where a mapping is expected: fix that first",
            path.display()
        ),
    }
}

fn list(entry: &Map<String, Value>) -> Vec<String> {
    let endpoints = entry
        .get("endpoint")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    endpoints
        .filter_map(|endpoint| Some(endpoint.as_str()?.to_owned()))
        .collect()
}

/// Returns the `hosts.toml` that an entry generates.
fn hosts(config: &Value, entry: &Map<String, Value>) -> DocumentMut {
    let mut hosts = Table::new();
    for endpoint in list(entry) {
        let mut host = Table::new();
        let rest = endpoint
            .split_once("://")
            .map_or(endpoint.as_str(), |(_, rest)| rest);
        let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
        // A non-standard path is used verbatim.
        host.insert("override_path", value(!matches!(path, "" | "v2")));
        let tls = &config["configs"][name]["tls"];
        for (key, of) in [("ca", "ca_file"), ("client", "cert_file")] {
            if let Some(path) = tls[of].as_str() {
                host.insert(key, value(path));
            }
        }
        if tls["insecure_skip_verify"] == true {
            host.insert("skip_verify", value(true));
        }
        hosts.insert(&endpoint, Item::Table(host));
    }
    let mut document = DocumentMut::new();
    document.insert("host", Item::Table(hosts));
    document
}

/// Renders an entry of `mirrors`. JSON is valid YAML, including its quotes.
fn lines(indent: &str, name: &str, entry: &Map<String, Value>) -> String {
    let mut lines = format!("{indent}\"{name}\":\n{indent}  endpoint:\n");
    for endpoint in list(entry) {
        lines += &format!("{indent}    - \"{endpoint}\"\n");
    }
    for (key, value) in entry.iter().filter(|(key, _)| *key != "endpoint") {
        lines += &format!("{indent}  {key}: {value}\n");
    }
    lines
}

/// Inserts a registry at the start of `mirrors`.
fn with_mirror(text: &str, name: &str, entry: &Map<String, Value>) -> Option<String> {
    let mut existing: Vec<&str> = text.split_inclusive('\n').collect();
    let Some(mirrors) = existing
        .iter()
        .position(|line| line.starts_with("mirrors:"))
    else {
        let end = if text.is_empty() || text.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        return Some(format!("{text}{end}mirrors:\n{}", lines("  ", name, entry)));
    };
    let first = existing
        .iter()
        .skip(mirrors + 1)
        .find(|line| has_content(line));
    let indent = match first.map_or("", |line| indent(line)) {
        "" => "  ",
        indent => indent,
    };
    let added = lines(indent, name, entry);
    existing.insert(mirrors + 1, &added);
    Some(existing.concat())
}

/// Inserts an endpoint at the start of a registry's list.
fn with_endpoint(text: &str, name: &str, url: &str) -> Option<String> {
    let mut existing: Vec<&str> = text.split_inclusive('\n').collect();
    let is = |line: &str, key: &str| {
        line.trim()
            .strip_suffix(':')
            .is_some_and(|it| it.trim_matches(['"', '\'']) == key)
    };
    let after = |from: usize, key: &str| {
        Some(
            from + 1
                + existing
                    .iter()
                    .skip(from + 1)
                    .position(|line| is(line, key))?,
        )
    };
    let mirrors = existing
        .iter()
        .position(|line| line.starts_with("mirrors:"))?;
    let endpoints = after(after(mirrors, name)?, "endpoint")?;
    let first = endpoints
        + 1
        + existing
            .iter()
            .skip(endpoints + 1)
            .position(|line| has_content(line))?;
    let added = format!("{}- \"{url}\"\n", indent(existing.get(first)?));
    existing.insert(first, &added);
    Some(existing.concat())
}

fn has_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

fn indent(line: &str) -> &str {
    line.split_at(line.len() - line.trim_start().len()).0
}
