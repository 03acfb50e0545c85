//! dockerd: a unit drop-in that sets `HTTPS_PROXY`, and the agent's CA for the hosts whose TLS the
//! agent intercepts.
//!
//! `registry-mirrors` is not used, because docker only uses mirrors for Docker Hub, and without
//! credentials. See `lookupV2Endpoints` in
//! <https://github.com/moby/moby/blob/0173da3f6fbfc0205a94ca89b32ea9e860f6fec1/registry/service_v2.go>

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use darter_config::{Config, HostPort};
use serde_json::Value;
use toml_edit::{Item, Table, value};

use super::desired::DesiredFile;
use super::hosts::{CERT_FILE, HOSTS_FILE, HostsConfig, hosts_in_order};
use super::names::{DOCKER_HUB_API_HOST, DOCKER_HUB_NAME, api_host, registry_name, same_registry};
use super::read::certificate;
use super::root::FsRoot;
use super::setup::{RuntimePlan, RuntimeSetup};

/// The drop-in for docker's unit that this command writes.
const DROP_IN: &str = "/etc/systemd/system/docker.service.d/darter.conf";
/// dockerd's configuration file.
pub(super) const DAEMON: &str = "/etc/docker/daemon.json";
/// The directory in which docker looks for the certificates of each registry.
pub(super) const CERTS: &str = "/etc/docker/certs.d";

/// systemd's unit directories, lowest precedence first.
const UNIT_DIRECTORIES: [&str; 4] = [
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
    "/run/systemd/system",
    "/etc/systemd/system",
];

/// The default `NO_PROXY`: requests to the local host bypass the agent.
const NO_PROXY: &str = "localhost,127.0.0.0/8,::1";

/// Plans the files for docker.
pub(super) fn plan(setup: &RuntimeSetup<'_>) -> anyhow::Result<RuntimePlan> {
    let config = &setup.config;
    let root = &setup.root;
    let no_proxy = &setup.args.no_proxy;
    let plain = plain_http_registries(root, config, no_proxy)?;
    let over_tls: Vec<_> = setup
        .registries
        .iter()
        .filter(|host| !lists_host(&plain, host))
        .cloned()
        .collect();
    if config.hijack.identity.is_none() && !over_tls.is_empty() {
        bail!(
            "docker can only use the swarm if the agent terminates its TLS: set hijack (darter \
             gen-ca creates a CA)"
        );
    }
    let daemon = read_daemon_json(root)?;
    let registries = intercepted_registries(config, over_tls, &daemon)?;
    if let Some(both) = no_proxy
        .iter()
        .find(|bypassed| registries.iter().any(|host| same_registry(host, bypassed)))
    {
        bail!(
            "{both} bypasses the agent (--no-proxy), so none of its images would come from the \
             swarm. Remove it from --no-proxy or from the registries"
        );
    }
    let agent_url = setup.agent_url();
    let mut plan = RuntimePlan::default();
    plan.files.push(DesiredFile::exclusive(
        DROP_IN,
        drop_in(root, &agent_url, no_proxy, &plain, &mut plan.notes)?,
    ));
    if let Some(other) = daemon
        .pointer("/proxies/https-proxy")
        .and_then(Value::as_str)
        .filter(|other| *other != agent_url)
    {
        return Err(proxy_conflict(
            &format!("{DAEMON} sets proxies.https-proxy to {other}"),
            other,
        ));
    }
    if let Some(identity) = &config.hijack.identity {
        let certificate = certificate(&identity.cert_file)?;
        for host in &registries {
            trust(root, host, config, &certificate, &mut plan)?;
        }
    }
    plan.tls.add_directories(root, &[CERTS.into()]);
    plan.tls.add_hosts(root, &[CERTS.into()], &registries);
    for pattern in config
        .hijack
        .hosts
        .iter()
        .filter(|pattern| pattern.matches_subdomains)
    {
        plan.notes.push(format!(
            "docker does not support {pattern}: list the matching registries with --registry to \
             install the CA for each"
        ));
    }
    Ok(plan)
}

/// Returns the paths of docker's copies of the agent's CA.
pub fn ca_copies(config: &Config) -> impl Iterator<Item = PathBuf> {
    let hosts = config.hijack.hosts.iter();
    hosts.map(|pattern| {
        Path::new(CERTS)
            .join(registry_name(&pattern.host))
            .join(CERT_FILE)
    })
}

/// Returns the registries and networks that docker may reach over plain HTTP, where `HTTPS_PROXY`
/// does not apply. Hosts that bypass the agent are excluded. So are intercepted hosts, because
/// docker tries TLS first.
pub(super) fn plain_http_registries(
    root: &FsRoot,
    config: &Config,
    no_proxy: &[HostPort],
) -> anyhow::Result<Vec<String>> {
    let daemon = read_daemon_json(root)?;
    let listed = daemon
        .get("insecure-registries")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let mut plain: Vec<String> = listed
        .filter_map(|entry| Some(entry.as_str()?.to_owned()))
        .collect();
    let flags = daemon_flags(root)?;
    for (index, flag) in flags.iter().enumerate() {
        match flag.strip_prefix("--insecure-registry") {
            Some("") => plain.extend(flags.get(index + 1).cloned()),
            Some(value) => plain.extend(value.strip_prefix('=').map(str::to_owned)),
            None => {}
        }
    }
    plain.retain(|entry| {
        let is_local = entry.starts_with("127.")
            || entry.starts_with("localhost")
            || entry.starts_with("::1")
            || entry.starts_with("[::1]");
        let bypassed = |host: HostPort| {
            is_intercepted(config, &host)
                || no_proxy
                    .iter()
                    .any(|bypassed| same_registry(bypassed, &host))
        };
        !is_local && !entry.parse().is_ok_and(bypassed)
    });
    Ok(plain)
}

/// Returns whether a list of registries and networks names `host`.
fn lists_host(listed: &[String], host: &HostPort) -> bool {
    listed.iter().any(|entry| {
        entry
            .parse()
            .is_ok_and(|listed| same_registry(&listed, host))
    })
}

/// Returns the registries whose TLS the agent intercepts: the selected ones, plus Docker Hub if
/// `hijack.hosts` lists it.
fn intercepted_registries(
    config: &Config,
    mut registries: Vec<HostPort>,
    daemon: &Value,
) -> anyhow::Result<Vec<HostPort>> {
    let hub = HostPort {
        host: DOCKER_HUB_API_HOST.to_owned(),
        port: None,
    };
    if is_intercepted(config, &hub) {
        // Without containerd's image store, docker loads no certificate for Docker Hub, so every
        // pull from it would fail. See `lookupV2Endpoints`, linked at the top of this file.
        if daemon.pointer("/features/containerd-snapshotter") != Some(&Value::Bool(true)) {
            bail!(
                "hijack.hosts includes Docker Hub, for which docker only accepts a custom CA with \
                 containerd's image store. If docker info shows io.containerd.snapshotter.v1, put \
                 \"features\": {{\"containerd-snapshotter\": true}} into {DAEMON} (this changes \
                 nothing in that case) and run this again; otherwise remove {} from hijack.hosts",
                DOCKER_HUB_API_HOST
            );
        }
        if !registries.iter().any(|host| same_registry(host, &hub)) {
            registries.push(hub);
        }
    }
    match registries.iter().find(|host| !is_intercepted(config, host)) {
        Some(host) if registry_name(host) == DOCKER_HUB_NAME => {
            bail!(
                "docker asks {} for Docker Hub images, but that host is not in hijack.hosts",
                DOCKER_HUB_API_HOST
            )
        }
        Some(host) => bail!("{host} is not in hijack.hosts of the agent's configuration"),
        None => Ok(registries),
    }
}

/// Returns whether the agent intercepts a registry's TLS.
pub(super) fn is_intercepted(config: &Config, host: &HostPort) -> bool {
    let name = api_host(host);
    config
        .hijack
        .hosts
        .iter()
        .any(|pattern| pattern.matches(name, host.port.unwrap_or(443)))
}

/// Makes docker trust the agent's CA for a registry.
///
/// With containerd's image store, docker reads the directory as containerd does. A `hosts.toml`
/// then overrides the `*.crt` files beside it, so it must list the CA itself. See `RegistryHosts`
/// in
/// <https://github.com/moby/moby/blob/07bdfbdddc1b0d9b240f0631277429c32d156c2b/daemon/hosts.go>
fn trust(
    root: &FsRoot,
    host: &HostPort,
    config: &Config,
    certificate: &str,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    let certs = Path::new(CERTS);
    let name = registry_name(host);
    let hosts = HostsConfig::find(root, certs, &[], &name)?;
    let cert = certs.join(&name).join(CERT_FILE);
    plan.files
        .push(DesiredFile::exclusive(&cert, certificate.to_owned()));
    let is_inherited = hosts.shadowed().is_some();
    // containerd's lookup prefers a directory named `HOST_PORT_`, so that one needs the CA too.
    if hosts.folder != certs.join(&name) {
        plan.files.push(DesiredFile::exclusive(
            hosts.folder.join(CERT_FILE),
            certificate.to_owned(),
        ));
    }
    let mut document = hosts.document;
    // No `hosts.toml` is needed if none applies and there are no certificates to inherit from
    // `_default`.
    if !hosts.is_from_toml && (!is_inherited || document.is_empty()) {
        return Ok(());
    }
    let path = hosts.folder.join(HOSTS_FILE);
    let is_served_by_agent = |url: &str| {
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let host = rest
            .split('/')
            .next()
            .and_then(|authority| authority.parse::<HostPort>().ok());
        url.is_empty() || host.is_some_and(|host| is_intercepted(config, &host))
    };
    if let Some(first) = hosts_in_order(&document)
        .first()
        .map(|(url, _)| *url)
        .filter(|url| !is_served_by_agent(url))
    {
        plan.notes.push(format!(
            "{} makes docker ask {first} first for {host}; that host is not in hijack.hosts, so it \
             bypasses the swarm",
            path.display()
        ));
    }
    let cert = cert.display().to_string();
    if is_served_by_agent(
        document
            .get("server")
            .and_then(Item::as_str)
            .unwrap_or_default(),
    ) {
        add_ca(document.as_table_mut(), &cert);
    }
    let others = document.get_mut("host").and_then(Item::as_table_mut);
    for (url, other) in others.into_iter().flat_map(Table::iter_mut) {
        if let Some(other) = other.as_table_mut()
            && is_served_by_agent(url.get())
        {
            add_ca(other, &cert);
        }
    }
    plan.files
        .push(DesiredFile::merged(path, document.to_string(), hosts.mode));
    Ok(())
}

/// Adds a certificate to a host's trusted CAs.
fn add_ca(host: &mut Table, cert: &str) {
    let existing = host.get("ca").and_then(Item::as_value);
    let mut trusted = match existing {
        Some(toml_edit::Value::Array(list)) => list.clone(),
        one => one.and_then(toml_edit::Value::as_str).into_iter().collect(),
    };
    if !trusted.iter().any(|path| path.as_str() == Some(cert)) {
        trusted.push(cert);
        let mut trusted = toml_edit::Value::from(trusted);
        if let Some(existing) = existing {
            *trusted.decor_mut() = existing.decor().clone();
        }
        host.insert("ca", value(trusted));
    }
}

/// Returns the drop-in for docker's unit. Hosts that an earlier run has put into its `NO_PROXY`
/// stay there. `plain` is the result of [`plain_http_registries`].
fn drop_in(
    root: &FsRoot,
    agent_url: &str,
    no_proxy: &[HostPort],
    plain: &[String],
    notes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let environment = unit_environment(root)?;
    let find_variable = |names: [&str; 2]| names.into_iter().find_map(|name| environment.get(name));
    if let Some((file, other)) =
        find_variable(["HTTPS_PROXY", "https_proxy"]).filter(|(_, value)| *value != agent_url)
    {
        return Err(proxy_conflict(
            &format!("{} sets HTTPS_PROXY={other}", file.display()),
            other,
        ));
    }
    let bypassed: Vec<String> = no_proxy.iter().map(HostPort::to_string).collect();
    // This drop-in must not override a `NO_PROXY` that the operator has set in another file.
    let no_proxy = if let Some((file, existing)) = find_variable(["NO_PROXY", "no_proxy"]) {
        let existing: Vec<&str> = existing.split(',').map(str::trim).collect();
        if let Some(missing) = bypassed
            .iter()
            .find(|host| !existing.contains(&host.as_str()))
        {
            let file = file.display();
            bail!("{file} sets NO_PROXY already: add {missing} there, and leave out --no-proxy");
        }
        String::new()
    } else {
        let earlier = root.read(Path::new(DROP_IN))?.unwrap_or_default();
        let mut hosts: Vec<&str> = NO_PROXY.split(',').collect();
        let earlier = earlier.lines().find_map(|line| {
            line.strip_prefix("Environment=\"NO_PROXY=")?
                .strip_suffix('"')
        });
        for host in earlier
            .into_iter()
            .flat_map(|earlier| earlier.split(','))
            .chain(bypassed.iter().map(String::as_str))
        {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        let what = if hosts.len() > NO_PROXY.split(',').count() {
            "this host, and what --no-proxy named"
        } else {
            "this host"
        };
        format!(
            "# Asked without the agent: {what}.\nEnvironment=\"NO_PROXY={}\"\n",
            hosts.join(",")
        )
    };
    let daemon = read_daemon_json(root)?;
    let configured = daemon
        .pointer("/proxies/http-proxy")
        .and_then(Value::as_str);
    let configured = configured.map(|other| (PathBuf::from(DAEMON), other.to_owned()));
    let other = configured
        .or(find_variable(["HTTP_PROXY", "http_proxy"]).cloned())
        .filter(|(_, value)| *value != agent_url);
    let http_proxy = match other {
        _ if plain.is_empty() => String::new(),
        Some((file, other)) => {
            notes.push(format!(
                "docker reaches {} over plain HTTP through {other}, since {} sets HTTP_PROXY, so \
                 these pulls bypass the swarm. To change that, remove HTTP_PROXY there and run \
                 this again",
                plain.join(", "),
                file.display()
            ));
            String::new()
        }
        None => format!(
            "# For the insecure-registries of docker: {}.\n\
             Environment=\"HTTP_PROXY={agent_url}\"\n",
            plain.join(", ")
        ),
    };
    Ok(format!(
        "# Written by darter node configure; --undo takes it back.\n[Unit]\n# The socket and not \
         the service: connections wait in it until the agent is there.\nWants=darter-proxy.socket\n\
         After=darter-proxy.socket\n\n[Service]\nEnvironment=\"HTTPS_PROXY={agent_url}\"\n\
         {http_proxy}{no_proxy}"
    ))
}

/// Returns the error for an existing proxy at the URL `other`. `sets` is a clause that says which
/// file sets it. docker supports only one, so the agent must use the existing one as its upstream
/// proxy.
fn proxy_conflict(sets: &str, other: &str) -> anyhow::Error {
    anyhow!(
        "{sets}, and the agent must replace that proxy. The agent can use that proxy itself: put \
         it into the agent's environment (systemctl edit darter.service, with the lines [Service] \
         and Environment=\"HTTPS_PROXY={other}\"), restart the agent, then remove it here and run \
         this again"
    )
}

/// Reads `daemon.json`.
fn read_daemon_json(root: &FsRoot) -> anyhow::Result<Value> {
    let Some(text) = root
        .read(Path::new(DAEMON))?
        .filter(|text| !text.trim().is_empty())
    else {
        return Ok(Value::Null);
    };
    serde_json::from_str(&text).with_context(|| format!("{DAEMON} is not JSON"))
}

/// Returns whether containers survive a restart of docker.
pub(super) fn live_restore(root: &FsRoot) -> anyhow::Result<bool> {
    if read_daemon_json(root)?.get("live-restore") == Some(&Value::Bool(true)) {
        return Ok(true);
    }
    Ok(daemon_flags(root)?
        .iter()
        .any(|flag| matches!(flag.as_str(), "--live-restore" | "--live-restore=true")))
}

/// Returns the words of docker's command line, with the unit's variables expanded.
fn daemon_flags(root: &FsRoot) -> anyhow::Result<Vec<String>> {
    let mut flags = Vec::new();
    let environment = unit_environment(root)?;
    // systemd splits `$NAME` into words, and puts `${NAME}` into its word as it is.
    let expand = |word: String| match word
        .strip_prefix('$')
        .and_then(|name| environment.get(name))
    {
        Some((_, value)) => words(value),
        None => vec![environment.iter().fold(word, |word, (name, (_, value))| {
            word.replace(&format!("${{{name}}}"), value)
        })],
    };
    for file in unit_files(root)? {
        let text = root.read(&file)?.unwrap_or_default().replace("\\\n", " ");
        for start in text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("ExecStart="))
        {
            flags.extend(words(start).into_iter().flat_map(expand));
        }
    }
    Ok(flags)
}

/// Returns the variables that the unit's other files set, each with its file.
fn unit_environment(root: &FsRoot) -> anyhow::Result<BTreeMap<String, (PathBuf, String)>> {
    let mut environment = BTreeMap::new();
    for file in unit_files(root)?
        .into_iter()
        .filter(|file| file != Path::new(DROP_IN))
    {
        let Some(text) = root.read(&file)? else {
            continue;
        };
        for line in text.replace("\\\n", " ").lines().map(str::trim) {
            if let Some(words) = line.strip_prefix("Environment=") {
                for (name, value) in self::words(words)
                    .iter()
                    .filter_map(|word| word.split_once('='))
                {
                    environment.insert(name.to_owned(), (file.clone(), value.to_owned()));
                }
            } else if let Some(named) = line.strip_prefix("EnvironmentFile=") {
                let named = PathBuf::from(named.trim_start_matches('-'));
                let text = if named.is_absolute() {
                    root.read(&named)?
                } else {
                    None
                };
                for (name, value) in text
                    .unwrap_or_default()
                    .lines()
                    .filter_map(|line| line.trim().split_once('='))
                {
                    let value = value.trim_matches(['"', '\'']).to_owned();
                    environment.insert(name.to_owned(), (named.clone(), value));
                }
            }
        }
    }
    Ok(environment)
}

/// Returns all files that can configure docker's unit. Later files take precedence.
fn unit_files(root: &FsRoot) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for units in UNIT_DIRECTORIES {
        files.push(Path::new(units).join("docker.service"));
        files.extend(root.list(&Path::new(units).join("docker.service.d"), "conf")?);
    }
    Ok(files)
}

/// Splits a line of a unit file into words and removes the quotes.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (None, '"' | '\'') => quote = Some(c),
            (Some(open), c) if open == c => quote = None,
            (None, c) if c.is_whitespace() => words.push(std::mem::take(&mut word)),
            (_, c) => word.push(c),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}
