//! Plans the configuration of CRI-O, podman, buildah and skopeo: a `registries.conf` drop-in with
//! the agent as a mirror.
//!
//! These clients do not name the registry in their requests, so each registry needs its own port on
//! the agent. The registry in the setting `registry_mirror.remote` gets the agent's main port
//! (`proxy.listen`), and each entry of `registry_mirror.listeners` has a port of its own.
//!
//! These clients do not send a registry's credentials to its mirror. A mirror therefore cannot
//! share private images. For those, the agent can also become CRI-O's HTTPS proxy, and intercept
//! the TLS of the hosts in `hijack.hosts`. The agent then gets each pod's pull secret with CRI-O's
//! requests.
//!
//! `rules` finds the operator's entries that cover several registries. `signatures` tells the
//! clients where the images' signatures are.
//!
//! The drop-in's format is described in containers-registries.conf(5):
//! <https://github.com/containers/image/blob/05d705ce05d5caefb91dd221ed3671147393406e/docs/containers-registries.conf.5.md>

mod rules;
mod signatures;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::bail;
use darter_config::host::local_address;
use darter_config::{Config, HostPort};
use http::Uri;
use toml_edit::DocumentMut;

use super::desired::DesiredFile;
use super::hosts::AGENT_CERT_FILE;
use super::names::{registry_name, same_registry};
use super::problem::Problem;
use super::read::{parse_toml, read_certificate};
use super::root::FsRoot;
use super::setup::{CRIO_SERVICE, RuntimePlan, RuntimeSetup};
use super::unit::SystemdUnit;
use super::{docker, proxy};

/// The paths of the main configuration file. The first file that exists is used.
const MAIN_FILES: [&str; 2] = [
    "/etc/containers/registries.conf",
    "/usr/share/containers/registries.conf",
];

/// The drop-in directories. If two files have the same name, the later directory wins.
const DROP_IN_DIRS: [&str; 4] = [
    "/usr/share/containers/registries.conf.d",
    "/usr/share/containers/registries.rootful.conf.d",
    "/etc/containers/registries.conf.d",
    "/etc/containers/registries.rootful.conf.d",
];

/// The drop-in that `darter node configure` writes. It sorts first, so that the operator's entries
/// for a registry replace it, such as one that blocks the registry.
const DROP_IN: &str = "/etc/containers/registries.conf.d/00-darter.conf";
/// A link to the main file, which sorts just after [`DROP_IN`]. The main file is read before all
/// drop-ins, so its entries replace those of [`DROP_IN`] only if it is read again.
const MAIN_FILE_LINK: &str = "/etc/containers/registries.conf.d/00-darter.reread.conf";
/// The drop-in of the releases up to 0.5.0.
const EARLIER_DROP_IN: &str = "/etc/containers/registries.conf.d/10-darter.conf";
/// The directory in which CRI-O and podman look for the certificates of each registry.
const CERTS_DIR: &str = proxy::CRIO_CERTS;

/// The socket of CRI-O's API.
pub(super) const SOCKET: &str = "/run/crio/crio.sock";

/// The first port to suggest for mirrors, just after the proxy's default port.
const FIRST_MIRROR_PORT: u16 = 65002;

/// The first line of the drop-in, by which `darter node configure` recognises its own file.
const HEADER: &str = "# Written by darter node configure; --undo takes it back.\n";

/// An agent port that mirrors one registry.
#[derive(Clone, Debug)]
pub(super) struct CrioMirror {
    /// The address at which the runtime reaches this port.
    pub(super) address: SocketAddr,
    pub(super) registry: HostPort,
    /// Whether the registry itself speaks plain HTTP.
    is_plain_http: bool,
}

/// Returns the agent's mirrors. `registry_mirror.remote` counts only if the operator has set it,
/// because its default, Docker Hub, applies only to docker's requests.
pub(super) fn mirrors(config: &Config) -> Vec<CrioMirror> {
    let remote = config
        .registry_mirror
        .remote
        .iter()
        .filter(|_| config.is_set_explicitly("registry_mirror.remote"));
    let on_proxy_port = remote.map(|remote| (config.proxy.listen, remote));
    let on_other_ports = config
        .registry_mirror
        .listeners
        .iter()
        .map(|mirror| (mirror.listen, &mirror.remote));
    let mirror = |(listen, remote): (SocketAddr, &Uri)| {
        let registry = remote.authority()?.as_str().parse().ok()?;
        Some(CrioMirror {
            address: local_address(listen),
            registry,
            is_plain_http: remote.scheme_str() == Some("http"),
        })
    };
    on_proxy_port
        .chain(on_other_ports)
        .filter_map(mirror)
        .collect()
}

/// Plans the files that make these clients pull through the agent. A `DesiredFile::wholly_owned` is
/// a file whose whole content comes from `darter node configure`.
pub(super) fn plan(setup: &RuntimeSetup<'_>) -> anyhow::Result<RuntimePlan> {
    let root = &setup.host_fs;
    let available_mirrors = mirrors(&setup.config);
    let mut plan = RuntimePlan::default();
    if setup.args.as_proxy && !setup.can_be_crio_proxy() {
        bail!(
            "--as-proxy requires a host with CRI-O, and an agent with hijack.hosts and without \
             proxy.tls"
        );
    }
    if setup.registries.is_empty() {
        let trusted_registries: Vec<_> = setup.config.registries.keys().cloned().collect();
        return Err(missing_mirror(&setup.config, &trusted_registries).into());
    }
    let config_files = read_config_files(root)?;
    let mut entries = Vec::new();
    let mut used_mirrors = Vec::new();
    for host in &setup.registries {
        let mirror = available_mirrors
            .iter()
            .find(|mirror| same_registry(&mirror.registry, host));
        // A registry needs no mirror port if the agent gets its requests as CRI-O's proxy.
        if mirror.is_none()
            && setup.uses_agent_as_proxy()
            && proxy::is_intercepted(&setup.config, host)
        {
            continue;
        }
        // If the closure fails, the plan lists this registry as refused, and the loop goes on to
        // the next one.
        plan.add_or_refuse_registry(setup, host, |plan| {
            let mirror =
                mirror.ok_or_else(|| missing_mirror(&setup.config, std::slice::from_ref(host)))?;
            let name = registry_name(host);
            let address = mirror.address.to_string();
            let mut has_entry_with_agent = false;
            for (file, document) in &config_files {
                if let Some(first) = first_mirror_in(setup, file, document, mirror)? {
                    has_entry_with_agent = true;
                    // The operator is told if the entry lists another mirror ahead of the agent.
                    if first != address {
                        plan.record_host_before_agent(Some(host), file, &first);
                    }
                }
            }
            // A *rule* is a `[[registry]]` entry that the operator has written, and that covers
            // several registries, such as one with the prefix `*.example.org`. The drop-in gets an
            // entry only if no rule covers the registry, and no entry for it lists the agent yet.
            match rules::find(&config_files, &name) {
                _ if has_entry_with_agent => {}
                None => {
                    let insecure = if mirror.is_plain_http {
                        "insecure = true\n"
                    } else {
                        ""
                    };
                    let mirror = mirror_entry(mirror);
                    entries.push(format!(
                    "[[registry]]\nprefix = \"{name}\"\nlocation = \"{name}\"\n{insecure}\n{mirror}"
                ));
                }
                // The operator's rule already lists the agent.
                Some(rule) if rule.hosts_in_order().contains(&address) => {}
                // A generated entry would override the operator's rule, so the registry is left to
                // the operator.
                Some(rule) => {
                    let via_advice = via_advice(setup, mirror, rule.hosts_in_order().first());
                    plan.notes
                        .push(rule.instructions(&mirror_entry(mirror), &via_advice));
                    plan.left_to_operator.push(host.clone());
                    return Ok(());
                }
            }
            used_mirrors.push(mirror);
            let pem = match setup.agent_cert_file() {
                Some(file) => Some(read_certificate(file)?),
                None => setup.node_certificate_pem(),
            };
            let path = Path::new(CERTS_DIR).join(address).join(AGENT_CERT_FILE);
            plan.files
                .extend(pem.map(|pem| DesiredFile::wholly_owned(path, pem)));
            Ok(())
        });
    }
    // The plan lists the certificates in the runtime's `certs.d` directories, so that the agent can
    // import the CAs among them.
    plan.tls
        .add_from_certs_dirs(root, &[CERTS_DIR.into(), docker::CERTS_DIR.into()]);
    plan.files.extend(signatures::plan(root, &used_mirrors)?);
    // An existing drop-in is rewritten even without entries, so that the entries from an earlier
    // `darter node configure` disappear.
    if is_generated(root, EARLIER_DROP_IN)? {
        plan.files.push(DesiredFile::wholly_owned(
            EARLIER_DROP_IN,
            HEADER.to_owned(),
        ));
    }
    if !entries.is_empty() || is_generated(root, DROP_IN)? {
        let main_file = Path::new(MAIN_FILES[0]);
        if root.rooted_path(main_file).exists() {
            plan.files
                .push(DesiredFile::symlink(MAIN_FILE_LINK.into(), main_file));
        }
        plan.files.insert(
            0,
            DesiredFile::wholly_owned(DROP_IN, format!("{HEADER}{}", entries.join("\n"))),
        );
    } else if plan.left_to_operator.len() == setup.registries.len() && !setup.uses_agent_as_proxy()
    {
        bail!("there is nothing to write\n{}", plan.notes.join("\n"));
    }
    if setup.uses_agent_as_proxy() {
        add_proxy(setup, &mut plan)?;
    } else if setup.can_be_crio_proxy() && !setup.args.mirrors_only {
        // An earlier `darter node configure` has set up only mirrors, and that choice stands until
        // the operator changes it.
        plan.notes.push(
            "CRI-O keeps using only mirrors, as after the earlier run. To share private images \
             too, run this again with --as-proxy"
                .to_owned(),
        );
    }
    Ok(plan)
}

/// Returns whether `darter node configure` has written the drop-in at `path`.
fn is_generated(root: &FsRoot, path: &str) -> anyhow::Result<bool> {
    let text = root.read(Path::new(path))?;
    Ok(text.is_some_and(|text| text.starts_with(HEADER)))
}

/// Adds the files that make the agent CRI-O's proxy: a drop-in for CRI-O's systemd unit, and copies
/// of the agent's CA.
fn add_proxy(setup: &RuntimeSetup<'_>, plan: &mut RuntimePlan) -> anyhow::Result<()> {
    let root = &setup.host_fs;
    // `identity` is the CA with which the agent intercepts TLS, or one certificate for all hosts.
    let Some(identity) = &setup.config.hijack.identity else {
        return Ok(());
    };
    let extra_unit_lines = "";
    proxy::add_drop_in(
        setup,
        CRIO_SERVICE,
        &SystemdUnit::read(root, CRIO_SERVICE)?,
        extra_unit_lines,
        plan,
    )?;
    let certificate = read_certificate(&identity.cert_file)?;
    for name in proxy::folder_names_needing_ca(&setup.config, &setup.registries) {
        // CRI-O looks for a host's directory in its own `certs.d` and then in docker's, and reads
        // only the first that exists. A new directory in its own `certs.d` could thus hide the
        // certificates in docker's, so an existing directory is preferred. See `dockerCertDir` in
        // <https://github.com/containers/image/blob/v5.34.0/docker/docker_client.go>
        let folders = [CERTS_DIR, docker::CERTS_DIR].map(|certs| Path::new(certs).join(&name));
        let existing = folders
            .iter()
            .find(|folder| root.rooted_path(folder).exists());
        let path = existing.unwrap_or(&folders[0]).join(AGENT_CERT_FILE);
        plan.files
            .push(DesiredFile::wholly_owned(path, certificate.clone()));
    }
    plan.notes.push(
        "the agent becomes CRI-O's proxy, so that private images are shared too. CRI-O then cannot \
         pull while the agent is down. To avoid that, run this again with --mirrors-only"
            .to_owned(),
    );
    Ok(())
}

/// Returns the registry configuration files, except darter's own, that these clients read as root,
/// in the order of containers-registries.conf(5).
fn read_config_files(root: &FsRoot) -> anyhow::Result<Vec<(PathBuf, DocumentMut)>> {
    let mut drop_ins = BTreeMap::new();
    for folder in DROP_IN_DIRS {
        let files = root
            .files_with_extension(Path::new(folder), "conf")?
            .into_iter();
        drop_ins.extend(files.map(|file| (file.file_name().map(ToOwned::to_owned), file)));
    }
    let main = MAIN_FILES
        .map(PathBuf::from)
        .into_iter()
        .find(|file| root.rooted_path(file).exists());
    let mut own_files = vec![Path::new(DROP_IN), Path::new(MAIN_FILE_LINK)];
    if is_generated(root, EARLIER_DROP_IN)? {
        own_files.push(Path::new(EARLIER_DROP_IN));
    }
    let other_drop_ins = drop_ins
        .into_values()
        .filter(|file| !own_files.contains(&file.as_path()));
    let read = |file: PathBuf| {
        let document = parse_toml(&file, root.read(&file)?.as_deref())?;
        Ok((file, document))
    };
    main.into_iter().chain(other_drop_ins).map(read).collect()
}

/// Returns the error, with its remedy, for `hosts`, which are registries without a mirror port.
fn missing_mirror(config: &Config, hosts: &[HostPort]) -> Problem {
    let cause = "CRI-O and podman do not name the registry in their requests, and no port of the \
        agent mirrors";
    if hosts.is_empty() {
        let remedy = "set registry_mirror.remote in the agent's configuration, and \
            registry_mirror.listeners for additional registries. With the chart, set crio=true and \
            list the registries in config.registries";
        return Problem::new(format!("{cause} any registry"), remedy.to_owned());
    }
    let taken_ports: Vec<u16> = config
        .registry_mirror
        .listeners
        .iter()
        .map(|mirror| mirror.listen.port())
        .collect();
    let ports = (FIRST_MIRROR_PORT..).filter(|port| !taken_ports.contains(port));
    let lines = hosts.iter().zip(ports).map(|(host, port)| {
        let scheme = if config
            .registries
            .get(host)
            .is_some_and(|registry| registry.insecure_http)
        {
            "http"
        } else {
            "https"
        };
        format!("\n    - {{listen: \"127.0.0.1:{port}\", remote: \"{scheme}://{host}\"}}")
    });
    let names: Vec<_> = hosts.iter().map(HostPort::to_string).collect();
    let section = if config.is_set_explicitly("registry_mirror") {
        ", under the existing section"
    } else {
        ""
    };
    let remedy = format!(
        "set crio=true in the chart. Without the chart, add this to the agent's \
         configuration{section} and reload it:\nregistry_mirror:\n  listeners:{}",
        lines.collect::<String>()
    );
    Problem::new(format!("{cause} {}", names.join(", ")), remedy)
}

/// Returns the TOML that lists the agent as a registry's mirror.
fn mirror_entry(mirror: &CrioMirror) -> String {
    format!("[[registry.mirror]]\nlocation = \"{}\"\n", mirror.address)
}

/// Returns the registry's first mirror, if `file` lists the agent among that registry's mirrors.
///
/// # Errors
/// Fails if the file configures the registry without the agent. The drop-in would then have a
/// second entry for the registry, and the runtime would ignore one of the two entirely. Also fails
/// if the file has version 1 of the format, or lists its registries in an inline TOML array.
fn first_mirror_in(
    setup: &RuntimeSetup<'_>,
    file: &Path,
    document: &DocumentMut,
    mirror: &CrioMirror,
) -> anyhow::Result<Option<String>> {
    let shown = file.display();
    if document.get("registries").is_some() {
        bail!(
            "{shown} uses version 1 of the format, which cannot be mixed with drop-ins: convert it \
             to [[registry]] entries first"
        );
    }
    if document
        .get("registry")
        .is_some_and(|registries| registries.is_array())
    {
        bail!("{shown} lists its registries inline: convert them to [[registry]] entries first");
    }
    let registry = registry_name(&mirror.registry);
    let existing = rules::tables(document, "registry")
        .find(|entry| rules::prefix_or_location(entry).as_ref() == Some(&registry));
    let Some(existing) = existing else {
        return Ok(None);
    };
    let mirrors = rules::tables(existing, "mirror");
    let mut hosts_in_order: Vec<String> = mirrors
        .filter_map(|mirror| rules::non_empty_string(mirror, "location"))
        .collect();
    if hosts_in_order.contains(&mirror.address.to_string()) {
        return Ok(hosts_in_order.into_iter().next());
    }
    hosts_in_order.extend(rules::non_empty_string(existing, "location"));
    bail!(
        "{shown} already has settings for {registry}, which a second entry would override. Add \
         this there as the first mirror, and run this again:\n{}{}",
        mirror_entry(mirror),
        via_advice(setup, mirror, hosts_in_order.first())
    )
}

/// Returns advice for the case that `first`, the host that the operator's entry has the runtime try
/// first, is not the registry. The agent then needs the setting `via`, with which it fetches from
/// that host too. The text is empty if `first` is `None` or the registry itself, or if `via` is
/// set.
fn via_advice(setup: &RuntimeSetup<'_>, mirror: &CrioMirror, first: Option<&String>) -> String {
    let registry = registry_name(&mirror.registry);
    let has_via =
        setup.config.registries.iter().any(|(host, settings)| {
            same_registry(host, &mirror.registry) && settings.via.is_some()
        });
    let Some(first) = first.filter(|first| **first != registry && !has_via) else {
        return String::new();
    };
    let (host, path) = first
        .split_once('/')
        .map_or((first.as_str(), String::new()), |(host, path)| {
            (host, format!("/{path}"))
        });
    format!(
        "\nThat file tries {first} first. The agent would bypass it unless its own configuration \
         has\nregistries:\n  \"{registry}\": {{via: \"https://{host}/v2{path}\"}}"
    )
}
