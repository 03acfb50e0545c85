//! Finds a runtime's certificates for registries, and saves its CAs in a file, so that the agent
//! trusts them too. These are the imported CAs, which some messages call adopted.
//!
//! A runtime's client certificate is not imported, and only causes a warning. The agent would
//! present it for every user of the node, so configuring it is the operator's decision.
//!
//! A parameter `root` is the host's file system, which this process may see under another directory
//! than `/`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::server::Server;
use darter_config::host::local_address;
use darter_config::imported_cas::{self, ListedCa};
use darter_config::{Config, HostPort, RegistryConfig};
use darter_tools::{atomic_file, keys};
use toml_edit::DocumentMut;

use super::args::{RuntimeKind, command_line_name};
use super::hosts::{self, AGENT_CERT_FILE, HostsConfig, api_base_url, hosts_in_order};
use super::names::{DOCKER_HUB_API_HOST, DOCKER_HUB_NAME, registry_name};
use super::root::FsRoot;

/// The TLS settings of a runtime. Unreadable files are skipped, because the runtime cannot use them
/// either.
#[derive(Debug, Default)]
pub(super) struct RuntimeTls {
    /// Each CA file, with the server that it is trusted for.
    cas: Vec<(Server, PathBuf)>,
    /// The servers to which the runtime presents a client certificate.
    mutual_tls_servers: Vec<Server>,
}

impl RuntimeTls {
    /// Adds the certificates in `folders`, which are laid out like docker's `certs.d`, with one
    /// directory per registry. If several of `folders` have a directory for a registry, only the
    /// first counts.
    pub(super) fn add_from_certs_dirs(&mut self, root: &FsRoot, folders: &[PathBuf]) {
        let mut seen = BTreeSet::new();
        for (host, folder) in registry_directories(root, folders) {
            // `hosts::settings_from_certificate_files` describes the directory's files as a
            // `hosts.toml` would.
            if seen.insert(host.clone())
                && let Ok(document) =
                    hosts::settings_from_certificate_files(root, &root.resolve_symlinks(&folder))
            {
                self.add_from_hosts_toml(&host, &folder, &document);
            }
        }
    }

    /// Adds the certificates that containerd finds in `folders`, the directories of its
    /// `config_path`. The directory `_default` counts only for the `configured`
    /// registries, which are those that `darter node configure` sets up.
    pub(super) fn add_from_hosts_folders(
        &mut self,
        root: &FsRoot,
        folders: &[PathBuf],
        configured: &[HostPort],
    ) {
        let Some((first, others)) = folders.split_first() else {
            return;
        };
        let found = registry_directories(root, folders).map(|(host, _)| host);
        for host in found.chain(configured.iter().cloned()) {
            if let Ok(hosts) = HostsConfig::find(root, first, others, &registry_name(&host)) {
                // If `find` has read the settings from another directory than `folder_to_write`, it
                // has made the paths of their certificates absolute.
                self.add_from_hosts_toml(&host, &hosts.folder_to_write, &hosts.document);
            }
        }
    }

    /// Adds the certificates in `configs.HOST.tls`, a table with the same keys in containerd's
    /// configuration and in the `registries.yaml` of k3s. `get` returns a key's value.
    pub(super) fn add_from_tls_table<'a>(
        &mut self,
        host: &str,
        get: impl Fn(&str) -> Option<&'a str>,
    ) {
        let Some(server) = host.parse().ok().and_then(|host| api_server(&host)) else {
            return;
        };
        let file = |key| get(key).filter(|path| !path.is_empty());
        if let Some(ca_file) = file("ca_file") {
            self.cas.push((server.clone(), ca_file.into()));
        }
        if file("cert_file").is_some() {
            self.mutual_tls_servers.push(server);
        }
    }

    /// Adds the certificates that the `hosts.toml` of `host` lists. Its paths are relative to
    /// `folder`.
    fn add_from_hosts_toml(&mut self, host: &HostPort, folder: &Path, document: &DocumentMut) {
        for (url, table) in hosts_in_order(document) {
            let server = match url {
                // An empty URL stands for the registry itself.
                "" => api_server(host),
                url => api_base_url(url, table).and_then(|url| Server::from_url(&url).ok()),
            };
            let Some(server) = server.filter(Server::is_https) else {
                continue;
            };
            for file in hosts::ca_files(table) {
                self.cas.push((server.clone(), folder.join(file)));
            }
            // `client` names a client certificate.
            if table.contains_key("client") {
                self.mutual_tls_servers.push(server);
            }
        }
    }

    /// Returns the runtime's CAs, except those that `config.registries` already lists for the same
    /// server. The certificate of the agent's port and any CA from `darter gen-ca` are left out
    /// too, because they vouch for no registry.
    pub(super) fn cas_to_import(
        &self,
        root: &FsRoot,
        runtime: RuntimeKind,
        config: &Config,
    ) -> Vec<ListedCa> {
        let agent_address = local_address(config.proxy.listen).to_string();
        let to_listed_ca = |(server, file): &(Server, PathBuf)| {
            // `resolve_symlinks` follows symlinks as the host would, and `rooted_path` gives the
            // path at which this process finds the host's file.
            let mut cas = darter_config::read_ca_certificates(
                &root.rooted_path(&root.resolve_symlinks(file)),
            )
            .ok()?;
            cas.retain(|ca| {
                keys::generated_ca_common_name(ca).is_none()
                    && !agent_settings(config, server)
                        .any(|registry| registry.ca_certificates.contains(ca))
            });
            let server = server.address().to_string();
            let is_agents_certificate = server == agent_address || file.ends_with(AGENT_CERT_FILE);
            (!is_agents_certificate && !cas.is_empty()).then(|| ListedCa {
                runtime: command_line_name(&runtime),
                server,
                file: file.clone(),
                // The agent *follows* a file by watching it for changes. It can do so only if the
                // path is valid for the agent too, which is assumed if `root` is `/`.
                is_followed: root.is_own_root(),
                // The certificates are encoded again, because the file may also hold a private key.
                pem: cas.iter().map(|ca| pem(ca)).collect(),
            })
        };
        self.cas.iter().filter_map(to_listed_ca).collect()
    }

    /// Returns a warning for each server to which the runtime presents a client certificate, but
    /// for which the agent has none. Only the `configured` registries, which
    /// `darter node configure` sets up, and the agent's pull-through caches (`via`) count.
    pub(super) fn client_certificate_warnings(
        &self,
        config: &Config,
        configured: &[HostPort],
    ) -> Vec<String> {
        let registries = config.registries.values();
        let pull_through_caches =
            registries.filter_map(|registry| Server::from_url(registry.via.as_ref()?).ok());
        let warning = |server: Server| {
            let host = server.authority();
            format!(
                "the runtime has a client certificate for {host}, and the agent has none. If that \
                 host requires one, set registries.\"{host}\".client to {{cert: FILE, key: FILE}}; \
                 all users of this node then have its rights"
            )
        };
        let used_servers = configured
            .iter()
            .filter_map(api_server)
            .chain(pull_through_caches);
        let warnings = used_servers
            .filter(|server| self.mutual_tls_servers.contains(server))
            .filter(|server| {
                agent_settings(config, server)
                    .all(|registry| registry.client_tls_identity.is_none())
            })
            .map(warning);
        BTreeSet::from_iter(warnings).into_iter().collect()
    }
}

/// Replaces a runtime's entries in the list of imported CAs at `path`, and returns the earlier
/// entries. An unusable list counts as empty, and is replaced. Returns `None` without writing if
/// the list is unchanged, because each write makes a running agent do a hot restart.
pub(super) fn save_imported_cas(
    path: &Path,
    runtime: RuntimeKind,
    mut cas: Vec<ListedCa>,
) -> anyhow::Result<Option<Vec<ListedCa>>> {
    let list = imported_cas::read(path);
    let is_usable = list.is_ok();
    let list = list.unwrap_or_default().into_iter();
    let (earlier, of_other_runtimes): (Vec<_>, Vec<_>) =
        list.partition(|ca| ca.runtime == command_line_name(&runtime));
    cas.sort();
    cas.dedup();
    if is_usable && cas == earlier {
        return Ok(None);
    }
    cas.extend(of_other_runtimes);
    let text = serde_json::to_string_pretty(&cas)?;
    let failure_message = || format!("the runtime's CAs cannot be saved in {}", path.display());
    ensure!(
        text.len() as u64 <= imported_cas::FILE_BYTES_MAX,
        "{}: the list would exceed its size limit",
        failure_message()
    );
    let written = if cas.is_empty() {
        fs::remove_file(path)
    } else {
        let overwrite = true;
        atomic_file::write(path, &text, atomic_file::PUBLIC_MODE, overwrite)
    };
    written.with_context(failure_message)?;
    Ok(Some(earlier))
}

/// Like [`save_imported_cas`], but adds the outcome to `notes`, which are messages for the
/// operator. A failure returns `None` and is not fatal, because it only affects the registries that
/// need these CAs.
pub(super) fn import_cas(
    path: &Path,
    runtime: RuntimeKind,
    cas: Vec<ListedCa>,
    notes: &mut Vec<String>,
) -> Option<Vec<ListedCa>> {
    let note = |ca: &ListedCa| {
        let file = ca.file.display();
        format!(
            "the agent now trusts the runtime's CA {file} for {}",
            ca.server
        )
    };
    let success_notes: BTreeSet<_> = cas.iter().map(note).collect();
    let saved = save_imported_cas(path, runtime, cas);
    match &saved {
        Ok(_) => notes.extend(success_notes),
        Err(error) => notes.push(format!("{error:#}")),
    }
    saved.ok()?
}

/// Returns the directories in `folders` that are named after a registry, each with that registry.
fn registry_directories(
    root: &FsRoot,
    folders: &[PathBuf],
) -> impl Iterator<Item = (HostPort, PathBuf)> {
    let entries = folders
        .iter()
        .flat_map(|folder| root.entries(folder).unwrap_or_default());
    entries
        .filter(|entry| !entry.ends_with(hosts::DEFAULT_FOLDER))
        .filter_map(|entry| Some((hosts::registry_of_folder(&entry)?, entry)))
}

/// Returns the HTTPS server that has a registry's API.
fn api_server(host: &HostPort) -> Option<Server> {
    match registry_name(host) {
        name if name == DOCKER_HUB_NAME => Server::https(DOCKER_HUB_API_HOST).ok(),
        name => Server::https(&name).ok(),
    }
}

/// Returns the entries of `config.registries` that apply to the server `wanted`.
fn agent_settings<'a>(
    config: &'a Config,
    wanted: &Server,
) -> impl Iterator<Item = &'a RegistryConfig> {
    let registries = config.registries.iter();
    registries
        .filter_map(move |(host, registry)| (api_server(host)? == *wanted).then_some(registry))
}

pub(super) fn pem(certificate: &[u8]) -> String {
    let text = STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}
