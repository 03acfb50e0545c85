//! Points containerd at the agent for the *unnamed* registries, which are named neither in the
//! arguments of `darter node configure` nor in the agent's configuration.
//!
//! containerd's setting `config_path` lists directories, each of which can have a subdirectory with
//! a `hosts.toml` for each registry. For a registry, containerd uses only the first subdirectory
//! that matches. That subdirectory *shadows* those in later directories. The subdirectory
//! `_default` matches any registry, and covers most unnamed ones. A registry with its own
//! subdirectory or its own credentials needs its own `hosts.toml`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use darter_common::url::redact_except_path;
use darter_config::HostPort;
use toml_edit::DocumentMut;

use super::lookup::HostsLookup;
use super::mirror_entry::{
    insert_agent_entry_first, link_below_unsplit_config_path, plan_registry_files,
};
use crate::desired::DesiredFile;
use crate::hosts::{
    DEFAULT_FOLDER, HOSTS_FILE, HostsConfig, api_base_url, hosts_in_order, registry_of_folder,
};
use crate::names::registry_name;
use crate::problem::Problem;
use crate::setup::{RuntimePlan, RuntimeSetup};
use crate::upstream::{self, agent_entry};
use crate::{last_resort, rancher};

/// Paths that show that a host has dockerd.
const DOCKER_PATHS: [&str; 2] = ["/run/docker.sock", "/var/lib/docker"];

/// The advice for a registry that is *left out*: containerd is not pointed at the agent for it.
const HOW_TO_SHARE: &str = "To share its images, list it in the agent's `registries` (the chart's \
    config.registries), with the settings `client` (a client certificate) or `insecure_http` if it \
    needs them";

/// The advice for a registry that is left out because it has a mirror.
const HOW_TO_SHARE_MIRRORED: &str = "To share its images, list it in the agent's `registries` (the \
    chart's config.registries), with that mirror as `via`";

/// Adds the files for unnamed registries to `plan`.
pub(super) fn plan(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    let root = &setup.host_fs;
    let agent_url = setup.mirror_url();
    let mut default_settings = find_default_settings(setup, lookup)?;
    let default_hosts_file = default_settings.folder_to_write.join(HOSTS_FILE);
    // This fails if k3s or RKE2 has put its own peer-to-peer mirror into the settings.
    rancher::check_no_embedded_mirror(&default_settings)?;
    if let Some(problem) = problem_with_default(&default_settings, &agent_url) {
        // Without named registries, nothing at all would use the agent.
        if setup.registries.is_empty() {
            return Err(problem.into());
        }
        let note = format!("left out: unnamed registries. {}", problem.cause);
        plan.notes.push(note);
        plan.skips_unnamed_registries = true;
        return Ok(());
    }
    let is_default_in_last_folder =
        default_settings.folder_to_write.parent() == lookup.folders.last().map(PathBuf::as_path);
    for (name, host) in registries_with_own_settings(setup, lookup)? {
        let settings = match lookup.find(root, &name) {
            Ok(settings) => settings,
            // `_default` is in the last directory of `config_path`, where it cannot shadow this
            // registry's unreadable settings. It can therefore still be written. Only this registry
            // is left unconfigured, and reported as an error.
            Err(error) if is_default_in_last_folder => {
                plan.refused.push((name, error));
                continue;
            }
            // `_default` could shadow the unreadable settings, so it must not be written.
            Err(error) => return Err(error),
        };
        if let Err(problem) = rancher::check_no_embedded_mirror(&settings) {
            plan.add_problem(problem);
            continue;
        }
        let planned = match reason_to_skip(setup, &host, &settings) {
            Some(reason_to_skip) => Err(anyhow::anyhow!("{reason_to_skip}. {HOW_TO_SHARE}")),
            None => plan.all_or_nothing(setup, |plan| {
                plan_registry_files(setup, lookup, &host, plan)
            }),
        };
        let Err(error) = planned else { continue };
        // If the error has the type `Problem`, the registry has a mirror that the agent would
        // bypass.
        let cause = error
            .downcast_ref::<Problem>()
            .map(|problem| format!("{}. {HOW_TO_SHARE_MIRRORED}", problem.cause));
        let cause = cause.unwrap_or_else(|| error.to_string());
        plan.notes.push(format!("left out: {name}. {cause}"));
        // `_default` would shadow the registry's directory, which lies in a later directory of
        // `config_path`. A link beside `_default` keeps the registry's settings in effect.
        if let Some(folder_read_from) = settings.inherited_from().filter(|folder_read_from| {
            !is_default_in_last_folder && !folder_read_from.ends_with(DEFAULT_FOLDER)
        }) {
            plan.files.push(DesiredFile::symlink(
                settings.folder_to_write.clone(),
                folder_read_from,
            ));
        }
    }
    // The agent's entry gets the `header` table of `_default`, and may pull and resolve for any
    // registry.
    let entry = agent_entry(
        &upstream::default_upstream_host(&default_settings.document),
        setup.trusted_cert_path(),
    );
    last_resort::remove(&mut default_settings.document);
    insert_agent_entry_first(
        &default_hosts_file,
        &mut default_settings.document,
        &agent_url,
        entry,
    )?;
    last_resort::append(&mut default_settings.document, &agent_url);
    let text = default_settings.document.to_string();
    plan.files.push(DesiredFile::partly_owned(
        default_hosts_file,
        text,
        default_settings.file_mode,
    ));
    plan.files
        .extend(setup.certificate_copy(&default_settings.folder_to_write));
    // Some versions of containerd take a list such as `/a:/b` in `config_path` for a single path,
    // and so look for `/a:/b/_default`. A link there leads to the real `_default`.
    let no_registry = None;
    link_below_unsplit_config_path(
        setup,
        lookup,
        &default_settings.folder_to_write,
        no_registry,
        plan,
    )
}

/// Returns the settings of `_default`, with the directory into which to write them.
///
/// `_default` shadows all later directories of `config_path`, so it belongs in the last directory.
/// It goes into the first directory instead in three cases:
///
/// - `lookup.next_steps` is set, because the operator has yet to set `config_path`, or because
///   containerd's CRI plugin is disabled. `lookup.folders` then has containerd's default
///   directories, but darter's instructions to the operator name only the first of them.
/// - The host has dockerd. The last directory may be /etc/docker/certs.d, where dockerd would read
///   `_default` too, and then ignore its own mirrors.
/// - A directory before the last has a `_default` already.
fn find_default_settings(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
) -> anyhow::Result<HostsConfig> {
    let root = &setup.host_fs;
    let settings = lookup.find(root, DEFAULT_FOLDER)?;
    let has_docker = DOCKER_PATHS
        .iter()
        .any(|path| root.rooted_path(Path::new(path)).exists());
    let may_use_last = |last_folder: &Path| {
        let existing_default = settings.folder_read_from.as_deref();
        lookup.next_steps.is_none()
            && !has_docker
            && existing_default.is_none_or(|folder| folder.parent() == Some(last_folder))
    };
    match lookup.folders.last() {
        Some(last_folder) if may_use_last(last_folder) => {
            let later_folders = &[];
            HostsConfig::find(root, last_folder, later_folders, DEFAULT_FOLDER)
        }
        _ => Ok(settings),
    }
}

/// Returns why the agent cannot be added to `_default`, if there is a reason.
fn problem_with_default(settings: &HostsConfig, agent_url: &str) -> Option<Problem> {
    let folder_read_from = settings.folder_read_from.as_deref()?;
    let file = folder_read_from.join(HOSTS_FILE);
    // Without a `hosts.toml`, `document` is derived from the certificate files in the directory.
    if !settings.is_from_toml && !settings.document.is_empty() {
        return Some(Problem::new(
            format!(
                "{} has certificates but no {HOSTS_FILE}. If darter wrote one, containerd would no \
                 longer notice added or removed certificates",
                folder_read_from.display()
            ),
            format!(
                "list them as ca and client in {}, or name each registry in the agent's \
                 configuration",
                file.display()
            ),
        ));
    }
    let (url, table) =
        first_host(&settings.document, agent_url).filter(|(url, _)| !url.is_empty())?;
    Some(Problem::new(
        format!(
            "{} uses {} for all registries, and the agent would bypass it",
            file.display(),
            upstream::redacted_host_url(url)
        ),
        format!(
            "name each registry in the agent's configuration:\nregistries:\n  \"docker.io\": \
             {{via: \"{}\"}}",
            redact_except_path(api_base_url(url, table).unwrap_or_default())
        ),
    ))
}

/// Returns the unnamed registries that have their own directory or credentials, by name.
fn registries_with_own_settings(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
) -> anyhow::Result<BTreeMap<String, HostPort>> {
    let mut hosts: Vec<HostPort> = lookup.credentials.hosts().cloned().collect();
    for folder in &lookup.folders {
        let entries = setup.host_fs.entries(folder)?.into_iter();
        let folders = entries.filter(|entry| {
            !entry.ends_with(DEFAULT_FOLDER) && setup.host_fs.rooted_path(entry).is_dir()
        });
        hosts.extend(folders.filter_map(|folder| registry_of_folder(&folder)));
    }
    let agent_address = setup.proxy_address().to_string();
    // The *selected* registries are those in `setup.registries`, which are configured by name.
    hosts.retain(|host| !setup.is_selected_registry(host) && host.to_string() != agent_address);
    Ok(hosts
        .into_iter()
        .map(|host| (registry_name(&host), host))
        .collect())
}

/// Returns why the agent should not be added to an unnamed registry's own settings, if there is a
/// reason.
fn reason_to_skip(
    setup: &RuntimeSetup<'_>,
    registry: &HostPort,
    settings: &HostsConfig,
) -> Option<&'static str> {
    if registry.host == "localhost"
        || registry
            .host
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_loopback())
    {
        return Some("It is on this host");
    }
    let paths = [
        settings.folder_to_write.clone(),
        settings.folder_to_write.join(HOSTS_FILE),
    ];
    if paths
        .iter()
        .any(|path| setup.host_fs.rooted_path(path).is_symlink())
    {
        return Some("Its settings are behind a link");
    }
    if !settings.is_from_toml
        && settings
            .folder_read_from
            .as_ref()
            .is_some_and(|folder_read_from| !folder_read_from.ends_with(DEFAULT_FOLDER))
    {
        return Some("With a hosts.toml, containerd would miss changes of its certificates");
    }
    let (url, table) = first_host(&settings.document, &setup.agent_url())?;
    // If the first host is a mirror, no reason is returned here. Adding the agent then calls
    // `crate::upstream::find`, which fails with its own reason if the agent would bypass that
    // mirror.
    if !url.is_empty()
        && !api_base_url(url, table)
            .is_some_and(|base| upstream::is_registry_itself(&base, registry))
    {
        return None;
    }
    if url.starts_with("http://") {
        return Some("It has no TLS, so the agent's configuration must name it");
    }
    (table.contains_key("client") || upstream::skips_verify(table))
        .then_some("The agent adopts neither client certificates nor skip_verify")
}

/// Returns the URL and the table of the host in a `hosts.toml` that containerd tries first, apart
/// from the agent. An empty URL stands for the registry itself.
fn first_host<'a>(
    document: &'a DocumentMut,
    agent_url: &str,
) -> Option<(&'a str, &'a toml_edit::Table)> {
    let mut hosts = hosts_in_order(document).into_iter();
    hosts.find(|(url, _)| !upstream::is_agent(url, agent_url))
}
