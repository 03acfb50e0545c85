//! Plans the files that make containerd pull through the agent. Each registry gets a `hosts.toml`
//! that lists the agent first, then the registry, and then the agent as the last resort. On k3s and
//! RKE2, a registry may get an entry in `registries.yaml` instead.
//!
//! - `settings` reads containerd's configuration. `lookup` has the directories in which containerd
//!   looks for `hosts.toml`, and `system` finds them for the host's own containerd.
//! - `mirror_entry` plans one registry's `hosts.toml`. `unnamed` covers the registries that are
//!   named neither in the arguments of `darter node configure` nor in the agent's configuration.
//! - `credentials` passes containerd's registry credentials to the agent, and `fallback` tells the
//!   agent if a registry's `hosts.toml` keeps containerd from falling back to that registry.
//! - `blobs` lets the agent read containerd's blobs.
//! - The other modules handle special cases: the table `registry.mirrors` (`mirrors`), settings
//!   that are shared through symlinks (`links`), operating systems that generate containerd's files
//!   (`managed`), and snapshotters that ignore mirrors (`snapshotter`).

mod blobs;
mod credentials;
mod fallback;
mod links;
mod lookup;
mod managed;
mod mirror_entry;
mod mirrors;
mod settings;
mod snapshotter;
mod system;
mod unnamed;

use std::path::{Path, PathBuf};

use anyhow::bail;
use darter_config::HostPort;

use super::args::{ContainerdFlavour, command_line_name};
use super::problem::{LikelyCause, Problem};
use super::rancher;
use super::setup::{ALL_REGISTRIES_LABEL, RuntimePlan, RuntimeSetup, UNNAMED_REGISTRIES_LABEL};
use credentials::ContainerdCredentials;
use lookup::HostsLookup;
use mirror_entry::plan_registry_files;
use settings::{ContainerdSettings, MAIN_CONFIG_FILE, PLUGIN_V2, PLUGIN_V3};

/// The configuration file of k0s's containerd.
const K0S_CONFIG_FILE: &str = "/etc/k0s/containerd.toml";

/// The drop-ins that k0s 1.27.1 and later merge into the generated configuration. The documentation
/// of k0s puts the registry directories here too:
/// <https://github.com/k0sproject/k0s/blob/0e245d0e43f670fe50b3f3b43e4ccb6717ac4a47/docs/runtime.md>
const K0S_DROP_INS: &str = "/etc/k0s/containerd.d";

/// The command that restarts the containerd of k0s.
const K0S_RESTART: &str = ContainerdFlavour::K0s.layout().restart_command;

/// The directory with the configuration and the `certs.d` of MicroK8s.
const MICROK8S_ARGS_DIR: &str = "/var/snap/microk8s/current/args";

/// Plans the files for containerd. `setup.config` is the agent's configuration, and
/// `setup.registries` are the registries to configure by name.
pub(super) fn plan(setup: &RuntimeSetup<'_>) -> anyhow::Result<RuntimePlan> {
    // Talos and Bottlerocket generate containerd's files. On those systems, the plan only checks
    // the files, and writes none.
    if let Some(plan) = managed::plan(setup) {
        return Ok(plan);
    }
    let flavour = match setup.args.containerd {
        Some(flavour) => flavour,
        None => ContainerdFlavour::detect(&setup.host_fs)?,
    };
    let mut plan = plan_mirror_files(setup, flavour)?;
    // This lets the agent read containerd's blobs, so that the agent stores no second copy of a
    // layer.
    blobs::plan(setup, flavour, &mut plan)?;
    Ok(plan)
}

/// Returns which distribution's containerd is meant. If the host has several and the arguments name
/// none, this returns `System` (the host's own containerd), whereas `plan` fails.
fn flavour_or_system(setup: &RuntimeSetup<'_>) -> ContainerdFlavour {
    let detected = || ContainerdFlavour::detect(&setup.host_fs).ok();
    let flavour = setup.args.containerd.or_else(detected);
    flavour.unwrap_or(ContainerdFlavour::System)
}

/// Returns where containerd's socket lies in this process's file system.
pub(super) fn socket(setup: &RuntimeSetup<'_>) -> PathBuf {
    let host_fs = &setup.host_fs;
    let flavour = flavour_or_system(setup);
    let settings = ContainerdSettings::read(host_fs, &[MAIN_CONFIG_FILE.into()]).ok();
    let settings = settings.filter(|_| flavour == ContainerdFlavour::System);
    let configured_path = settings.as_ref().and_then(ContainerdSettings::socket_path);
    let path = configured_path.unwrap_or(flavour.layout().socket);
    host_fs.rooted_path(&host_fs.resolve_symlinks(Path::new(path)))
}

/// Returns the command that restarts containerd.
pub(super) fn restart_command(setup: &RuntimeSetup<'_>) -> &'static str {
    flavour_or_system(setup).restart_command(&setup.host_fs)
}

/// Plans the files that make the agent a mirror: `hosts.toml`, or `registries.yaml` on k3s and
/// RKE2.
fn plan_mirror_files(
    setup: &RuntimeSetup<'_>,
    flavour: ContainerdFlavour,
) -> anyhow::Result<RuntimePlan> {
    let host_fs = &setup.host_fs;
    // `lookup.folders` has the directories in which containerd looks for `hosts.toml` files (its
    // setting `config_path`). If the list is empty, containerd reads no such file.
    let (mut lookup, settings) = match flavour {
        ContainerdFlavour::K3s | ContainerdFlavour::Rke2 => {
            let file = rancher::generated_folder(flavour).join("config.toml");
            let settings = ContainerdSettings::read(host_fs, &[file])?;
            (HostsLookup::from_settings(&settings)?, settings)
        }
        ContainerdFlavour::Microk8s => {
            let dir = Path::new(MICROK8S_ARGS_DIR);
            let settings = ContainerdSettings::read(host_fs, &[dir.join("containerd.toml")])?;
            (HostsLookup::with_folder(dir.join("certs.d")), settings)
        }
        ContainerdFlavour::K0s => k0s_lookup(setup)?,
        ContainerdFlavour::System => system::hosts_lookup_and_settings(setup)?,
    };
    lookup.credentials = ContainerdCredentials::from_settings(&settings, &setup.config)?;
    let mut plan = RuntimePlan::default();
    let mut hosts_toml_registries = setup.registries.clone();
    if matches!(flavour, ContainerdFlavour::K3s | ContainerdFlavour::Rke2) {
        // `registries.yaml` cannot pass credentials to the agent. So a registry with credentials
        // gets a `hosts.toml` below, provided that containerd reads such files. The module
        // `rancher`, which handles k3s and RKE2, puts the other registries into `registries.yaml`.
        let needs_hosts_toml = |host: &HostPort| {
            !lookup.folders.is_empty()
                && lookup
                    .credentials
                    .for_images_of(host, &setup.config)
                    .is_some()
        };
        let yaml_registries: Vec<_>;
        (hosts_toml_registries, yaml_registries) = hosts_toml_registries
            .into_iter()
            .partition(needs_hosts_toml);
        if setup.registries.is_empty() && lookup.folders.is_empty() {
            bail!(
                "the containerd of {} has no config_path, so the agent's configuration must name \
                 the registries",
                command_line_name(&flavour)
            );
        }
        plan = rancher::plan(setup, flavour, &yaml_registries)?;
    }
    if !lookup.folders.is_empty() {
        // A registry that cannot be configured goes into `plan.refused`, and the others are still
        // configured.
        for host in &hosts_toml_registries {
            plan.add_or_refuse_registry(setup, host, |plan| {
                plan_registry_files(setup, &lookup, host, plan)
            });
        }
        if setup.includes_unnamed_registries {
            let name_in_messages = if setup.registries.is_empty() {
                ALL_REGISTRIES_LABEL
            } else {
                UNNAMED_REGISTRIES_LABEL
            };
            plan.add_or_refuse_registry(setup, name_in_messages, |plan| {
                unnamed::plan(setup, &lookup, plan)
            });
        }
    }
    // At its start, a distribution such as k3s rewrites its generated files, and so undoes edits.
    plan.notes
        .extend(rancher::regeneration_warnings(flavour, &plan.files));
    // Some snapshotters fetch layers themselves, and ignore the mirrors.
    snapshotter::add_findings_to_plan(host_fs, &settings, &mut plan);
    // The plan also lists containerd's TLS certificates for registries, so that the agent can trust
    // the same CAs.
    plan.tls
        .add_from_hosts_folders(host_fs, &lookup.folders, &setup.registries);
    for (host, tls) in settings.tls() {
        plan.tls
            .add_from_tls_table(host, |key| tls.get(key)?.as_str());
    }
    plan.refused.extend(lookup.unconfigurable_registries);
    plan.notes.extend(lookup.notes);
    // `darter node configure` later tests whether containerd pulls through the agent, and reports
    // `lookup.problem` as the likely cause for the registries that fail the test.
    plan.likely_test_failure_causes
        .extend(lookup.problem.map(LikelyCause::for_all_registries));
    // These steps tell the operator how to make the planned files take effect.
    plan.next_steps = lookup.next_steps;
    Ok(plan)
}

/// Returns the directories in which the containerd of k0s looks for `hosts.toml`, and its settings.
/// Without a `config_path`, the `hosts.toml` files go where the documentation of k0s puts them, and
/// the operator is told to set `config_path`.
fn k0s_lookup(setup: &RuntimeSetup<'_>) -> anyhow::Result<(HostsLookup, ContainerdSettings)> {
    // k0s merges the drop-ins in the order of their names, so the last one takes precedence.
    let mut files = vec![K0S_CONFIG_FILE.into()];
    files.extend(
        setup
            .host_fs
            .files_with_extension(Path::new(K0S_DROP_INS), "toml")?,
    );
    let settings = ContainerdSettings::read(&setup.host_fs, &files)?;
    if settings.config_path().is_some() {
        return Ok((HostsLookup::from_settings(&settings)?, settings));
    }
    let config_path_to_be_set = true;
    settings.check_no_conflict_with_hosts_toml(config_path_to_be_set)?;
    // `setup.containerd_version` is containerd's release, as (major, minor, patch). containerd 1.x
    // has version 2 of the configuration format, and later releases have version 3. An unknown
    // release counts as a later one.
    let (format_version, plugin) = match setup.containerd_version {
        Some((..=1, ..)) => (2, PLUGIN_V2),
        _ => (3, PLUGIN_V3),
    };
    let problem = Problem::new(
        "k0s sets no config_path".to_owned(),
        format!(
            "write these lines into {K0S_DROP_INS}/registry.toml:\nversion = {format_version}\n\
             [plugins.\"{plugin}\".registry]\nconfig_path = \"{K0S_DROP_INS}/certs.d\"\n\
             then {K0S_RESTART}"
        ),
    );
    let lookup = HostsLookup {
        next_steps: Some(problem.to_string()),
        problem: Some(problem),
        ..HostsLookup::with_folder(Path::new(K0S_DROP_INS).join("certs.d"))
    };
    Ok((lookup, settings))
}
