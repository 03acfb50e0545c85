//! The `hosts.toml` of a registry: where containerd looks for it, and what it says there. docker with containerd's image
//! store looks in the same way, below a folder of its own.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use toml_edit::{Array, DocumentMut, Item, Table, Value, value};

use super::record::Root;
use super::toml;
use crate::cli::file;

/// The file in a registry's folder.
pub(super) const FILE: &str = "hosts.toml";

/// The agent's CA in docker's folders: it goes with `--undo` for docker, so nobody else may count on it.
pub(super) const CERT_FILE: &str = "darter.crt";

/// The folder for registries that have none.
const DEFAULT: &str = "_default";

/// What holds for a registry, and where it can be said otherwise.
#[derive(Debug)]
pub(super) struct Hosts {
    /// The registry's own folder. It need not exist.
    pub(super) folder: PathBuf,
    /// The folder that counts now, if there is any.
    pub(super) from: Option<PathBuf>,
    /// Whether that one has a `hosts.toml`. If not, `document` says what its certificates mean.
    pub(super) written: bool,
    pub(super) document: DocumentMut,
    /// The permissions of a new file: a copy holds the secrets of its original.
    pub(super) mode: u32,
}

impl Hosts {
    /// Looks for a registry as containerd does: the first folder that exists counts, whatever is in it. `folder` has the
    /// folders of registries, `behind` are others of its kind that come after it.
    pub(super) fn find(
        root: &Root,
        folder: &Path,
        behind: &[PathBuf],
        name: &str,
    ) -> anyhow::Result<Self> {
        let with_port = name.rfind(':').filter(|at| *at > 0);
        let with_port = with_port.map(|at| format!("{}_{}_", &name[..at], &name[at + 1..]));
        let names: Vec<&str> = with_port
            .as_deref()
            .into_iter()
            .chain([name, DEFAULT])
            .collect();
        let folders = std::iter::once(folder).chain(behind.iter().map(PathBuf::as_path));
        let from = folders
            .flat_map(|folder| names.iter().map(|name| folder.join(name)))
            .find(|it| root.at(it).exists());
        let mut hosts = Self {
            folder: folder.join(name),
            from: None,
            written: false,
            document: DocumentMut::new(),
            mode: file::PUBLIC_MODE,
        };
        let Some(from) = from else { return Ok(hosts) };
        let file = from.join(FILE);
        match root.read(&file)?.filter(|text| !text.is_empty()) {
            Some(text) => {
                hosts.written = true;
                hosts.document = toml(&file, Some(&text))?;
            }
            None => hosts.document = certificates(root, &from)?,
        }
        if from.parent() == Some(folder) && !from.ends_with(DEFAULT) {
            hosts.folder.clone_from(&from);
        } else {
            absolute(hosts.document.as_table_mut(), &from);
            hosts.mode = fs::metadata(root.at(&file))
                .map_or(hosts.mode, |meta| meta.permissions().mode() & 0o777);
        }
        hosts.from = Some(from);
        Ok(hosts)
    }

    /// The folder whose place a new file takes, so that nothing in it counts for the registry any more.
    pub(super) fn hidden(&self) -> Option<&Path> {
        self.from.as_deref().filter(|from| *from != self.folder)
    }
}

/// What a folder without `hosts.toml` means: `*.crt` are trusted, `*.cert` are shown, with the `*.key` of the same name.
fn certificates(root: &Root, folder: &Path) -> anyhow::Result<DocumentMut> {
    let mut document = DocumentMut::new();
    let trusted = root
        .list(folder, "crt")?
        .into_iter()
        .filter(|path| !path.ends_with(CERT_FILE));
    let trusted: Array = trusted.map(|path| path.display().to_string()).collect();
    let shown = root.list(folder, "cert")?.into_iter().map(|cert| {
        let key = cert.with_extension("key");
        let text = |path: &Path| path.display().to_string();
        match root.at(&key).exists() {
            true => Value::from([text(&cert), text(&key)].into_iter().collect::<Array>()),
            false => text(&cert).into(),
        }
    });
    let shown: Array = shown.collect();
    for (key, paths) in [("ca", trusted), ("client", shown)] {
        if !paths.is_empty() {
            document.insert(key, value(paths));
        }
    }
    Ok(document)
}

/// Names the files of a copy by their whole paths: the original names them from its own folder.
fn absolute(table: &mut Table, folder: &Path) {
    for key in ["ca", "client"] {
        if let Some(paths) = table.get_mut(key).and_then(Item::as_value_mut) {
            whole(paths, folder);
        }
    }
    let hosts = table.get_mut("host").and_then(Item::as_table_mut);
    for host in hosts
        .into_iter()
        .flat_map(Table::iter_mut)
        .filter_map(|(_, host)| host.as_table_mut())
    {
        absolute(host, folder);
    }
}

fn whole(paths: &mut Value, folder: &Path) {
    if let Some(path) = paths
        .as_str()
        .filter(|path| !path.starts_with('/'))
        .map(|path| folder.join(path))
    {
        let decor = paths.decor().clone();
        *paths = path.display().to_string().into();
        *paths.decor_mut() = decor;
    }
    paths
        .as_array_mut()
        .into_iter()
        .flat_map(Array::iter_mut)
        .for_each(|path| whole(path, folder));
}
