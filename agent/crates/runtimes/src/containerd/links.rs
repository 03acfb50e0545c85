//! Detects registries that share their settings through a symlink. They cannot use the agent,
//! because the agent would fetch each registry's images from that registry, and not from the host
//! that the shared settings name.

use std::path::PathBuf;

use anyhow::bail;
use darter_config::HostPort;

use crate::hosts::{HOSTS_FILE, registry_of_folder};
use crate::names::same_registry;
use crate::root::FsRoot;

/// Fails if a link in `folders` joins the settings of `host` and those of another registry.
/// `folders` are those of containerd's `config_path`, which have a directory for each registry.
pub(super) fn check_no_shared_settings(
    root: &FsRoot,
    folders: &[PathBuf],
    host: &HostPort,
) -> anyhow::Result<()> {
    let mut of_host = Vec::new();
    let mut others = Vec::new();
    for folder in folders {
        for entry in root.entries(folder)? {
            let file = root.resolve_symlinks(&entry.join(HOSTS_FILE));
            let target = file.parent().unwrap_or(&file).to_owned();
            if registry_of_folder(&entry).is_some_and(|named| same_registry(&named, host)) {
                of_host.push(target)
            } else {
                others.push((entry, target))
            }
        }
    }
    if let Some((entry, _)) = others.iter().find(|(_, target)| of_host.contains(target)) {
        bail!(
            "{} and {host} share their settings through a link, so the agent would change which \
             images they get: replace the link with a copy",
            entry.display()
        );
    }
    Ok(())
}
