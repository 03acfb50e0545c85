//! Finds and reads a registry's `hosts.toml` as containerd does:
//! <https://github.com/containerd/containerd/blob/301026e58c619e63d09c0ec411012e54c0124b03/core/remotes/docker/config/hosts.go>
//!
//! containerd's setting `config_path` lists directories such as `/etc/containerd/certs.d`, which
//! have a subdirectory per registry. A *host* is a server that a `hosts.toml` lists for its
//! registry, either under `host` or as the top-level `server`.
//!
//! Paths are those that containerd sees. `FsRoot::locate` maps one to where this process finds it.
//!
//! With containerd's image store, docker reads such files in its own directory; see
//! `docker::trust`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use darter_config::HostPort;
use darter_tools::atomic_file;
use http::Uri;
use toml_edit::{Array, DocumentMut, Item, Table, Value, value};

use super::read::parse_toml;
use super::root::FsRoot;

/// The file in a registry's directory.
pub(super) const HOSTS_FILE: &str = "hosts.toml";

/// The file name of the agent's CA or certificate in the directories of docker and CRI-O. `--undo`
/// for docker removes the file, so containerd's settings must not refer to it.
pub(super) const AGENT_CERT_FILE: &str = "darter.crt";

/// The directory that applies to all registries without one of their own.
pub(super) const DEFAULT_FOLDER: &str = "_default";

/// A registry's effective settings and the directory in which to change them.
#[derive(Debug)]
pub(super) struct HostsConfig {
    /// The registry's own directory, which may not exist.
    pub(super) folder: PathBuf,
    /// The directory that the settings were read from, if any. It may be `_default`, or lie in a
    /// later directory of `config_path`.
    pub(super) source_folder: Option<PathBuf>,
    /// Whether a `hosts.toml` was read, and all of `document` comes from it. If not, `document` is
    /// empty, or some of it is derived from the certificate files in `source_folder`.
    pub(super) is_from_toml: bool,
    pub(super) document: DocumentMut,
    /// The permissions for a new file. A copy gets those of its original, because it contains the
    /// same secrets.
    pub(super) mode: u32,
}

impl HostsConfig {
    /// Looks up the registry `name` as containerd does: the first existing directory wins, whatever
    /// it contains. `folder` is the first directory of `config_path`, and `fallbacks` are the later
    /// ones. `name` may be `_default`.
    pub(super) fn find(
        root: &FsRoot,
        folder: &Path,
        fallbacks: &[PathBuf],
        name: &str,
    ) -> anyhow::Result<Self> {
        // containerd tries `HOST_PORT_`, then `HOST:PORT`, then `_default`.
        let colon = name.rfind(':').filter(|index| *index > 0);
        let with_port = colon.map(|index| format!("{}_{}_", &name[..index], &name[index + 1..]));
        let names: Vec<&str> = with_port
            .as_deref()
            .into_iter()
            .chain([name, DEFAULT_FOLDER])
            .collect();
        let folders = std::iter::once(folder).chain(fallbacks.iter().map(PathBuf::as_path));
        let from = folders
            .flat_map(|folder| names.iter().map(|name| folder.join(name)))
            .find(|candidate| root.locate(candidate).exists());
        let mut hosts = Self {
            folder: folder.join(name),
            source_folder: None,
            is_from_toml: false,
            document: DocumentMut::new(),
            mode: atomic_file::PUBLIC_MODE,
        };
        let Some(from) = from else { return Ok(hosts) };
        let file = from.join(HOSTS_FILE);
        match root.read(&file)?.filter(|text| !text.is_empty()) {
            Some(text) => {
                hosts.is_from_toml = true;
                hosts.document = parse_toml(&file, Some(&text))?;
                // containerd 1.7.31 and earlier reject a file without a `host` table, and read the
                // certificate files instead. The agent's entry adds that table, so the file must
                // then list those certificates. See `getSortedHosts` in
                // <https://github.com/containerd/containerd/blob/v1.7.31/remotes/docker/config/hosts.go>
                if !hosts.document.contains_key("host") {
                    for (key, paths) in settings_from_certificate_files(root, &from)?.iter() {
                        if !hosts.document.contains_key(key) {
                            hosts.document.insert(key, paths.clone());
                            hosts.is_from_toml = false;
                        }
                    }
                }
            }
            None => hosts.document = settings_from_certificate_files(root, &from)?,
        }
        if from.parent() == Some(folder)
            && (name == DEFAULT_FOLDER || !from.ends_with(DEFAULT_FOLDER))
        {
            // The registry already has its own directory below the first directory of
            // `config_path`.
            hosts.folder.clone_from(&from);
        } else {
            // The settings come from `_default` or a fallback, and will be copied to a new
            // directory.
            make_table_absolute(hosts.document.as_table_mut(), &from);
            hosts.mode = fs::metadata(root.locate(&file))
                .map_or(hosts.mode, |meta| meta.permissions().mode() & 0o777);
        }
        hosts.source_folder = Some(from);
        Ok(hosts)
    }

    /// Removes the entry for the host at `url`, so that a copy of the document does not inherit it.
    pub(super) fn remove(&mut self, url: &str) {
        let Some(hosts) = self.document.get_mut("host").and_then(Item::as_table_mut) else {
            return;
        };
        let was_listed = hosts.remove(url).is_some();
        if was_listed && hosts.is_empty() {
            self.document.remove("host");
        }
    }

    /// Returns `source_folder`, if it is not the registry's own directory. containerd uses only the
    /// first directory that it finds, so creating `folder` would shadow `source_folder`.
    pub(super) fn inherited_from(&self) -> Option<&Path> {
        self.source_folder
            .as_deref()
            .filter(|from| *from != self.folder)
    }
}

/// Derives the settings of a directory without `hosts.toml`: `*.crt` files are CAs, and `*.cert`
/// files are client certificates with a matching `*.key`. The agent's own `AGENT_CERT_FILE` is left
/// out.
pub(super) fn settings_from_certificate_files(
    root: &FsRoot,
    folder: &Path,
) -> anyhow::Result<DocumentMut> {
    let mut document = DocumentMut::new();
    let trusted = root
        .files_with_extension(folder, "crt")?
        .into_iter()
        .filter(|path| !path.ends_with(AGENT_CERT_FILE));
    let trusted: Array = trusted.map(|path| path.display().to_string()).collect();
    let client_certs = root
        .files_with_extension(folder, "cert")?
        .into_iter()
        .map(|cert| {
            let key = cert.with_extension("key");
            let text = |path: &Path| path.display().to_string();
            if root.locate(&key).exists() {
                Value::from([text(&cert), text(&key)].into_iter().collect::<Array>())
            } else {
                text(&cert).into()
            }
        });
    let client_certs: Array = client_certs.collect();
    for (key, paths) in [("ca", trusted), ("client", client_certs)] {
        if !paths.is_empty() {
            document.insert(key, value(paths));
        }
    }
    Ok(document)
}

/// Makes the paths in a copy absolute, because they are relative to the original's directory.
fn make_table_absolute(table: &mut Table, folder: &Path) {
    for key in ["ca", "client"] {
        if let Some(paths) = table.get_mut(key).and_then(Item::as_value_mut) {
            make_absolute(paths, folder);
        }
    }
    let hosts = table.get_mut("host").and_then(Item::as_table_mut);
    for host in hosts
        .into_iter()
        .flat_map(Table::iter_mut)
        .filter_map(|(_, host)| host.as_table_mut())
    {
        make_table_absolute(host, folder);
    }
}

/// Prefixes `folder` to each relative path in a string or a nested array, and keeps the comments
/// around it.
fn make_absolute(paths: &mut Value, folder: &Path) {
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
            make_absolute(path, folder);
        }
    }
}

/// Returns the registry of a directory: `HOST`, `HOST:PORT` or `HOST_PORT_`.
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

/// Returns the hosts in the order in which they are tried. The top-level `server` comes last. Its
/// URL is empty if the file does not set it, which means the registry itself.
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
        .filter_map(|(url, host)| Some((url, host.as_table()?)))
        .chain([(server, document.as_table())])
        .collect()
}

/// Returns a host's base URL, which ends in `/v2` unless `override_path` is set.
pub(super) fn api_base_url(url: &str, host: &Table) -> Option<Uri> {
    let url: Uri = if url.starts_with("http") {
        url.parse()
    } else {
        format!("https://{url}").parse()
    }
    .ok()?;
    let path = url.path().trim_end_matches('/');
    let is_complete =
        path.ends_with("/v2") || host.get("override_path").and_then(Item::as_bool) == Some(true);
    let path = if is_complete {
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
