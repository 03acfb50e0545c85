//! Finds and reads a registry's `hosts.toml` as containerd does:
//! <https://github.com/containerd/containerd/blob/301026e58c619e63d09c0ec411012e54c0124b03/core/remotes/docker/config/hosts.go>
//!
//! containerd's setting `config_path` lists directories such as `/etc/containerd/certs.d`, which
//! have a subdirectory per registry. A *host* is a server that a `hosts.toml` lists for its
//! registry, either under `host` or as the top-level `server`.
//!
//! Paths are those that containerd sees. `FsRoot::rooted_path` maps such a path to where this
//! process finds the file.
//!
//! If docker uses containerd's image store, it reads such files too, from a directory of its own;
//! see `docker::trust_agent_ca`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use darter_config::HostPort;
use darter_tools::atomic_file;
use http::Uri;
use toml_edit::{Array, DocumentMut, Item, Table, Value, value};

use super::last_resort;
use super::read::parse_toml;
use super::root::FsRoot;

/// The name of the settings file in a registry's directory.
pub(super) const HOSTS_FILE: &str = "hosts.toml";

/// The file name under which the certificate directories of docker and CRI-O have the agent's CA,
/// or the certificate of the agent's port for clients. containerd's `config_path` may include
/// docker's directory, but no `hosts.toml` for containerd may refer to this file, because
/// `darter node configure --undo` for docker removes it.
pub(super) const AGENT_CERT_FILE: &str = "darter.crt";

/// The subdirectory whose settings apply to all registries without a subdirectory of their own.
pub(super) const DEFAULT_FOLDER: &str = "_default";

/// A registry's effective settings and the directory in which to change them. If the registry
/// inherits its settings from another directory, they are to be written as a *copy* into its own.
#[derive(Debug)]
pub(super) struct HostsConfig {
    /// The registry's own directory, which may not exist.
    pub(super) folder_to_write: PathBuf,
    /// The directory that the settings were read from, if any. It may be `_default`, or lie in a
    /// later directory of `config_path`.
    pub(super) folder_read_from: Option<PathBuf>,
    /// Whether a `hosts.toml` was read, and all of `document` comes from it. If not, `document` is
    /// empty, or some of it is derived from the certificate files in `folder_read_from`.
    pub(super) is_from_toml: bool,
    pub(super) document: DocumentMut,
    /// The permissions for a new `hosts.toml`. A copy gets those of the file that it inherits from,
    /// because it contains the same secrets.
    pub(super) file_mode: u32,
}

impl HostsConfig {
    /// Looks up the registry `name` as containerd does: the first existing directory wins, whatever
    /// it contains. `first_folder` is the first directory of `config_path`, and `later_folders`
    /// are the others. `name` may be `_default`.
    pub(super) fn find(
        root: &FsRoot,
        first_folder: &Path,
        later_folders: &[PathBuf],
        name: &str,
    ) -> anyhow::Result<Self> {
        // containerd tries `HOST_PORT_`, then `HOST:PORT`, then `_default`.
        let colon = name.rfind(':').filter(|index| *index > 0);
        let name_with_underscores =
            colon.map(|index| format!("{}_{}_", &name[..index], &name[index + 1..]));
        let names: Vec<&str> = name_with_underscores
            .as_deref()
            .into_iter()
            .chain([name, DEFAULT_FOLDER])
            .collect();
        let folders =
            std::iter::once(first_folder).chain(later_folders.iter().map(PathBuf::as_path));
        let folder_read_from = folders
            .flat_map(|folder| names.iter().map(|name| folder.join(name)))
            .find(|candidate| root.rooted_path(candidate).exists());
        let mut config = Self {
            folder_to_write: first_folder.join(name),
            folder_read_from: None,
            is_from_toml: false,
            document: DocumentMut::new(),
            file_mode: atomic_file::PUBLIC_MODE,
        };
        let Some(folder_read_from) = folder_read_from else {
            return Ok(config);
        };
        let file = folder_read_from.join(HOSTS_FILE);
        match root.read(&file)?.filter(|text| !text.is_empty()) {
            Some(text) => {
                config.is_from_toml = true;
                config.document = parse_toml(&file, Some(&text))?;
                // containerd 1.7.31 and earlier reject a file without a `host` table, and read the
                // certificate files instead. Adding the agent as a host creates that table.
                // containerd then stops reading the certificate files, so `hosts.toml` must list
                // them. See `getSortedHosts` in
                // <https://github.com/containerd/containerd/blob/v1.7.31/remotes/docker/config/hosts.go>
                if !config.document.contains_key("host") {
                    for (key, paths) in
                        settings_from_certificate_files(root, &folder_read_from)?.iter()
                    {
                        if !config.document.contains_key(key) {
                            config.document.insert(key, paths.clone());
                            config.is_from_toml = false;
                        }
                    }
                }
            }
            None => config.document = settings_from_certificate_files(root, &folder_read_from)?,
        }
        if folder_read_from.parent() == Some(first_folder)
            && (name == DEFAULT_FOLDER || !folder_read_from.ends_with(DEFAULT_FOLDER))
        {
            // The registry already has its own directory below the first directory of
            // `config_path`.
            config.folder_to_write.clone_from(&folder_read_from);
        } else {
            // The settings come from `_default` or from a later directory of `config_path`, and
            // will be copied to a new directory.
            make_certificate_paths_absolute(config.document.as_table_mut(), &folder_read_from);
            config.file_mode = fs::metadata(root.rooted_path(&file))
                .map_or(config.file_mode, |meta| meta.permissions().mode() & 0o777);
        }
        config.folder_read_from = Some(folder_read_from);
        Ok(config)
    }

    /// Removes hosts from `document`, by their URL. This keeps an inherited host, such as the agent
    /// in `_default`, out of the registry's own `hosts.toml`.
    pub(super) fn remove_hosts(&mut self, is_removed: impl Fn(&str) -> bool) {
        let Some(hosts) = self.document.get_mut("host").and_then(Item::as_table_mut) else {
            return;
        };
        let count = hosts.len();
        hosts.retain(|listed, _| !is_removed(listed));
        if count > 0 && hosts.is_empty() {
            self.document.remove("host");
        }
    }

    /// Returns `folder_read_from`, if it is not the registry's own directory. containerd uses only
    /// the first directory that it finds, so creating `folder_to_write` would shadow
    /// `folder_read_from`.
    pub(super) fn inherited_from(&self) -> Option<&Path> {
        self.folder_read_from
            .as_deref()
            .filter(|source| *source != self.folder_to_write)
    }
}

/// Derives settings from a directory's certificate files, as containerd does if the directory has
/// no usable `hosts.toml`: `*.crt` files are CAs, and `*.cert` files are client certificates with a
/// matching `*.key`. The agent's own `AGENT_CERT_FILE` is left out.
pub(super) fn settings_from_certificate_files(
    root: &FsRoot,
    folder: &Path,
) -> anyhow::Result<DocumentMut> {
    let mut document = DocumentMut::new();
    let ca_files = root
        .files_with_extension(folder, "crt")?
        .into_iter()
        .filter(|path| !path.ends_with(AGENT_CERT_FILE));
    let ca_files: Array = ca_files.map(|path| path.display().to_string()).collect();
    let client_certs = root
        .files_with_extension(folder, "cert")?
        .into_iter()
        .map(|cert| {
            let key = cert.with_extension("key");
            let text = |path: &Path| path.display().to_string();
            if root.rooted_path(&key).exists() {
                Value::from([text(&cert), text(&key)].into_iter().collect::<Array>())
            } else {
                text(&cert).into()
            }
        });
    let client_certs: Array = client_certs.collect();
    for (key, paths) in [("ca", ca_files), ("client", client_certs)] {
        if !paths.is_empty() {
            document.insert(key, value(paths));
        }
    }
    Ok(document)
}

/// Makes the paths of CAs and client certificates absolute, for a copy of the settings. Relative
/// paths refer to `folder`, the directory of the original.
fn make_certificate_paths_absolute(table: &mut Table, folder: &Path) {
    for key in ["ca", "client"] {
        if let Some(paths) = table.get_mut(key).and_then(Item::as_value_mut) {
            make_paths_absolute(paths, folder);
        }
    }
    let hosts = table.get_mut("host").and_then(Item::as_table_mut);
    for host in hosts
        .into_iter()
        .flat_map(Table::iter_mut)
        .filter_map(|(_, host)| host.as_table_mut())
    {
        make_certificate_paths_absolute(host, folder);
    }
}

/// Prefixes `folder` to each relative path in a string or a nested array, and keeps the TOML
/// comments around the path.
fn make_paths_absolute(paths: &mut Value, folder: &Path) {
    if let Some(path) = paths
        .as_str()
        .filter(|path| !path.starts_with('/'))
        .map(|path| folder.join(path))
    {
        let decor = paths.decor().clone();
        *paths = path.display().to_string().into();
        *paths.decor_mut() = decor;
    }
    if let Some(array) = paths.as_array_mut() {
        for path in array.iter_mut() {
            make_paths_absolute(path, folder);
        }
    }
}

/// Returns the registry that a directory is for. The directory's name is `HOST`, `HOST:PORT` or
/// `HOST_PORT_`.
pub(super) fn registry_of_folder(folder: &Path) -> Option<HostPort> {
    let name = folder.file_name()?.to_str()?;
    // No registry's name begins with an underscore. Spegel, another peer-to-peer mirror, keeps its
    // `_backup` beside `_default`.
    if name.starts_with('_') {
        return None;
    }
    match name
        .strip_suffix('_')
        .and_then(|name| name.rsplit_once('_'))
    {
        Some((host, port)) => format!("{host}:{port}").parse().ok(),
        None => name.parse().ok(),
    }
}

/// Returns the URL and the settings of each host, in the order in which containerd tries them. The
/// top-level `server` comes last. Its URL is empty if the file does not set it, which means the
/// registry itself. The hosts of `last_resort` are left out, since they only repeat others.
pub(super) fn hosts_in_order(document: &DocumentMut) -> Vec<(&str, &Table)> {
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
        .filter(|(url, _)| !last_resort::is_added_host(url))
        .filter_map(|(url, host)| Some((url, host.as_table()?)))
        .chain([(server, document.as_table())])
        .collect()
}

/// Returns the base URL of a host's registry API, which ends in `/v2` unless `override_path` is
/// set.
pub(super) fn api_base_url(url: &str, host: &Table) -> Option<Uri> {
    let url: Uri = if url.starts_with("http") {
        url.parse()
    } else {
        format!("https://{url}").parse()
    }
    .ok()?;
    let path = url.path().trim_end_matches('/');
    let is_api_base_path =
        path.ends_with("/v2") || host.get("override_path").and_then(Item::as_bool) == Some(true);
    let path = if is_api_base_path {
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

/// Returns whether a host has a capability. An entry that lists no capabilities has all of them.
pub(super) fn has_capability(entry: &Table, capability: &str) -> bool {
    let listed = entry
        .get("capabilities")
        .and_then(Item::as_array)
        .filter(|listed| !listed.is_empty());
    listed.is_none_or(|listed| {
        let mut names = listed.iter().filter_map(|name| name.as_str());
        names.any(|name| name.eq_ignore_ascii_case(capability))
    })
}

/// Returns the paths in a host's setting `ca`, which is a list or a single path.
pub(super) fn ca_files(host: &Table) -> impl Iterator<Item = &str> {
    let ca = host.get("ca").and_then(Item::as_value);
    let list = ca.and_then(|ca| ca.as_array()).into_iter().flatten();
    list.chain(ca).filter_map(|path| path.as_str())
}
