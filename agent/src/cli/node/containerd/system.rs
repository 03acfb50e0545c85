//! Finds the registry directories of the host's own containerd from its version and configuration.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::settings::ContainerdSettings;
use super::{CERTS, CONFIG, HostsLookup, folders};
use crate::cli::node::hosts::FILE;
use crate::cli::node::record::FsRoot;

/// The default `config_path` from [`LOOKS_UNASKED`] on.
const UNASKED: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";

/// The first version that reads [`UNASKED`].
const LOOKS_UNASKED: ContainerdVersion = (2, 2, 0);

/// The first version that also does so if a containerd 2.0 or 2.1 file has an empty `config_path`.
const LOOKS_THOUGH_TOLD_NONE: ContainerdVersion = (2, 2, 2);

/// The first version whose pulls read a directory list as one path (containerd issue 12808). The
/// bug still exists in 2.4.
const TAKES_LIST_FOR_ONE: ContainerdVersion = (2, 1, 0);

/// The first version that merges a plugin's settings from several files.
const MERGES: ContainerdVersion = (2, 0, 0);

type ContainerdVersion = (u32, u32, u32);

/// Returns the directories that containerd reads, and any steps that the operator must take first.
pub(super) fn lookup(root: &FsRoot) -> anyhow::Result<HostsLookup> {
    let (version, settings) = (
        version(root),
        ContainerdSettings::read(root, &[CONFIG.into()])?,
    );
    let settings = if version.is_some_and(|version| version < MERGES) {
        settings.of_last_file()
    } else {
        settings
    };
    lookup_of(version, &settings)
}

fn lookup_of(
    version: Option<ContainerdVersion>,
    settings: &ContainerdSettings,
) -> anyhow::Result<HostsLookup> {
    let taken_for_one = |paths: &str| {
        let several =
            paths.contains(':') && version.is_none_or(|version| version >= TAKES_LIST_FOR_ONE);
        several.then(|| PathBuf::from(paths))
    };
    if let Some((file, paths)) = settings.config_path() {
        let folders = folders(file, paths)?;
        return Ok(HostsLookup {
            folders,
            taken_for_one: taken_for_one(paths),
            effect: None,
        });
    }
    let mut lookup = HostsLookup {
        folders: folders(Path::new(CONFIG), UNASKED)?,
        ..HostsLookup::default()
    };
    if let Some(file) = settings.switched_off() {
        lookup.effect = Some(format!(
            "{} disables containerd's CRI plugin, so Kubernetes pulls nothing with it. nerdctl \
             reads {FILE} at every pull, and so does ctr with --hosts-dir {CERTS}: nothing has to \
             be restarted",
            file.display()
        ));
        return Ok(lookup);
    }
    let looks = if settings.is_told_none() {
        LOOKS_THOUGH_TOLD_NONE
    } else {
        LOOKS_UNASKED
    };
    settings.allow_hosts(version.is_none_or(|version| version < looks))?;
    if version.is_none_or(|version| version >= looks) {
        lookup.taken_for_one = taken_for_one(UNASKED);
    }
    if version.is_none_or(|version| version < looks) {
        let (major, minor, _) = looks;
        let whose = match version {
            Some(_) => "containerd does not read these files yet".to_owned(),
            None => format!(
                "if containerd is older than version {major}.{minor}, it does not read these files \
                 yet"
            ),
        };
        let change = settings.change(Path::new(CONFIG), CERTS).told;
        lookup.effect = Some(format!(
            "{whose}. To have it read them, once: {change}{}systemctl restart containerd \
             (containers keep running)",
            if change.ends_with('\n') {
                "then "
            } else {
                ", then "
            }
        ));
    }
    Ok(lookup)
}

/// Returns the version of this host's containerd, or `None` if it is unknown or `--root` is set.
fn version(root: &FsRoot) -> Option<ContainerdVersion> {
    let told = root
        .is_host()
        .then(|| Command::new("containerd").arg("--version").output().ok())??;
    parse_version(&String::from_utf8_lossy(&told.stdout))
}

/// Parses `containerd PACKAGE VERSION REVISION`. The version may start with a v.
fn parse_version(told: &str) -> Option<ContainerdVersion> {
    let mut numbers = told
        .split_whitespace()
        .nth(2)?
        .trim_start_matches('v')
        .split(['.', '~', '-', '+']);
    let mut number = || numbers.next()?.parse().ok();
    Some((number()?, number()?, number().unwrap_or(0)))
}

#[cfg(test)]
mod tests;
