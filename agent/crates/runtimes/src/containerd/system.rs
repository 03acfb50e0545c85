//! Finds the directories in which the host's own containerd looks for each registry's `hosts.toml`.
//! They depend on its version and its configuration.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::lookup::{HostsLookup, split_config_path};
use super::mirrors;
use super::settings::{CERTS_DIR, ContainerdSettings, MAIN_CONFIG_FILE, RESTART_COMMAND};
use crate::hosts::HOSTS_FILE;
use crate::problem::Problem;
use crate::root::FsRoot;
use crate::running::{self, ContainerdVersion};
use crate::setup::RuntimeSetup;

/// containerd's setting `config_path` lists the directories with `hosts.toml` files. This is its
/// default since the version [`DEFAULT_PATH_SINCE`].
const DEFAULT_CONFIG_PATH: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";

/// The first version that reads [`DEFAULT_CONFIG_PATH`]:
/// <https://github.com/containerd/containerd/blob/v2.2.0/internal/cri/config/config_unix.go#L36>
const DEFAULT_PATH_SINCE: ContainerdVersion = (2, 2, 0);

/// The first version that also uses `DEFAULT_CONFIG_PATH` if a configuration file with `version =
/// 3` sets an empty `config_path`, as the files of containerd 2.0 and 2.1 do:
/// <https://github.com/containerd/containerd/blob/v2.2.2/plugins/cri/images/plugin.go>
const DEFAULT_PATH_IF_EMPTY_SINCE: ContainerdVersion = (2, 2, 2);

/// The first version whose pulls mistake a `config_path` with several directories for a single
/// path, colons included. The bug still exists in 2.4:
/// <https://github.com/containerd/containerd/issues/12808>
const LIST_AS_PATH_SINCE: ContainerdVersion = (2, 1, 0);

/// The first version that merges a plugin's settings from several files. Earlier versions use only
/// the last file that configures the plugin.
const MERGES_SINCE: ContainerdVersion = (2, 0, 0);

/// Returns containerd's settings, and the directories that it reads. The `HostsLookup` also has any
/// steps that the operator must take before containerd reads them.
pub(super) fn hosts_lookup_and_settings(
    setup: &RuntimeSetup<'_>,
) -> anyhow::Result<(HostsLookup, ContainerdSettings)> {
    let root = &setup.host_fs;
    let installed_version = || parse_version(&run_containerd(root, &["--version"])?);
    let running_version = setup.containerd_version;
    let version = running_version.or_else(installed_version);
    let mut settings = ContainerdSettings::read(root, &[MAIN_CONFIG_FILE.into()])?;
    if version.is_some_and(|version| version < MERGES_SINCE) {
        settings = settings.with_containerd_1_merging();
    }
    if let Some(dump) = run_containerd(root, &["config", "dump"]) {
        settings = settings.with_dump(Path::new(MAIN_CONFIG_FILE), dump);
    }
    // A configuration with the table `registry.mirrors` stops containerd from reading `hosts.toml`.
    // `mirrors::hosts_lookup_if_table_suffices` returns `Some` if no such file is needed, because
    // the table names the agent already, or the operator can append entries that do.
    let lookup = match mirrors::hosts_lookup_if_table_suffices(setup, &settings)? {
        Some(lookup) => lookup,
        None => lookup_for_version(version, &settings)?,
    };
    Ok((lookup, settings))
}

/// Returns the directories that containerd `version` reads with these settings. An unknown version
/// is assumed to have the problems of both old and new versions: it may have no default for
/// `config_path`, and it may mistake a list of directories for one path.
fn lookup_for_version(
    version: Option<ContainerdVersion>,
    settings: &ContainerdSettings,
) -> anyhow::Result<HostsLookup> {
    // Returns the whole list as one path, if this version fails to split it at the colons.
    let path_if_unsplit = |paths: &str| {
        let is_list_read_as_path =
            paths.contains(':') && version.is_none_or(|version| version >= LIST_AS_PATH_SINCE);
        is_list_read_as_path.then(|| PathBuf::from(paths))
    };
    if let Some((file, paths)) = settings.config_path() {
        let folders = split_config_path(file, paths)?;
        return Ok(HostsLookup {
            folders,
            unsplit_config_path: path_if_unsplit(paths),
            ..HostsLookup::default()
        });
    }
    let mut lookup = HostsLookup {
        folders: split_config_path(Path::new(MAIN_CONFIG_FILE), DEFAULT_CONFIG_PATH)?,
        ..HostsLookup::default()
    };
    if let Some(file) = settings.cri_disabled_in() {
        lookup.next_steps = Some(format!(
            "{} disables containerd's CRI plugin, so Kubernetes pulls nothing with it. nerdctl \
             reads {HOSTS_FILE} at every pull, and so does ctr with --hosts-dir {CERTS_DIR}: nothing \
             has to be restarted",
            file.display()
        ));
        return Ok(lookup);
    }
    let default_since = if settings.has_empty_config_path_in_v3_file() {
        DEFAULT_PATH_IF_EMPTY_SINCE
    } else {
        DEFAULT_PATH_SINCE
    };
    let operator_must_set_config_path = version.is_none_or(|version| version < default_since);
    settings.check_no_conflict_with_hosts_toml(operator_must_set_config_path)?;
    if version.is_none_or(|version| version >= default_since) {
        lookup.unsplit_config_path = path_if_unsplit(DEFAULT_CONFIG_PATH);
    }
    if operator_must_set_config_path {
        let release = match default_since {
            (major, minor, 0) => format!("{major}.{minor}"),
            (major, minor, patch) => format!("{major}.{minor}.{patch}"),
        };
        let reason = match version {
            Some(_) => "containerd does not read these files yet".to_owned(),
            None => format!(
                "if containerd is older than version {release}, it does not read these files yet"
            ),
        };
        let change = settings.change_for_config_path(Path::new(MAIN_CONFIG_FILE), CERTS_DIR);
        let edit = change.instructions;
        let file = change.file.display();
        let then = if edit.ends_with('\n') {
            "then"
        } else {
            ", then"
        };
        let remedy =
            format!("do this once: {edit}{then} {RESTART_COMMAND} (containers keep running)");
        lookup.next_steps = Some(format!("{reason}. To have it read them, {remedy}"));
        // A containerd of unknown version may read the `hosts.toml` files already, so no problem is
        // reported for it.
        lookup.problem = version.map(|(major, minor, patch)| {
            let cause = format!(
                "containerd {major}.{minor}.{patch} reads no {HOSTS_FILE} for Kubernetes or \
                 crictl, because {file} leaves config_path empty"
            );
            Problem::new(cause, remedy)
        });
    }
    Ok(lookup)
}

/// Runs this host's containerd program. Returns `None` if that fails or if darter's option `--root`
/// names another file system than the host's.
fn run_containerd(root: &FsRoot, args: &[&str]) -> Option<String> {
    if !root.is_own_root() {
        return None;
    }
    let output = Command::new("containerd").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then_some(text)
}

/// Parses the output of `containerd --version`, which is `containerd PACKAGE VERSION REVISION`. The
/// version may start with a `v`.
fn parse_version(output: &str) -> Option<ContainerdVersion> {
    running::parse_version(output.split_whitespace().nth(2)?)
}

#[cfg(test)]
mod tests;
