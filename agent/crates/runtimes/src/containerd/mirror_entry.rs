//! Puts the agent first among the hosts of a registry's `hosts.toml`.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use darter_config::HostPort;
use toml_edit::{DocumentMut, Item, Table, value};

use super::lookup::HostsLookup;
use super::{credentials, fallback, links};
use crate::certificate::COPY_FILE;
use crate::desired::DesiredFile;
use crate::hosts::{DEFAULT_FOLDER, HOSTS_FILE, HostsConfig};
use crate::names::{registry_name, server_url};
use crate::setup::{RuntimePlan, RuntimeSetup};
use crate::upstream::agent_entry;
use crate::{last_resort, rancher, upstream};

/// Adds the files of one registry to `plan`.
pub(super) fn plan_registry_files(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
    host: &HostPort,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    // If a symlink makes two registries share their settings, an entry for the agent would apply to
    // both, and change which images they get.
    links::check_no_shared_settings(&setup.host_fs, &lookup.folders, host)?;
    let mut hosts = lookup.find(&setup.host_fs, &registry_name(host))?;
    // k3s can embed a peer-to-peer mirror of its own, which it always puts before all other hosts.
    rancher::check_no_embedded_mirror(&hosts)?;
    // If the registry inherits its settings from another directory, such as `_default`, they are
    // copied into a new directory for this registry. An inherited entry for the agent may have been
    // made for other registries, so it is removed, and this registry gets a new one.
    if hosts.inherited_from().is_some() {
        last_resort::remove(&mut hosts.document);
        hosts.remove_hosts(|url| upstream::is_agent(url, &setup.mirror_url()));
    }
    let inherited_from = if hosts.document.is_empty() {
        None
    } else {
        hosts.inherited_from()
    };
    let copy_note = inherited_from.map(|from| {
        let folder_to_write = hosts.folder_to_write.display();
        let from = from.display();
        format!(
            "{folder_to_write} begins as a copy of {from}, which no longer applies to {host}: make \
             future changes in both"
        )
    });
    let folder = hosts.folder_to_write.clone();
    plan_hosts_file_with_agent(setup, lookup, hosts, host, plan)?;
    plan.notes.extend(copy_note);
    link_below_unsplit_config_path(setup, lookup, &folder, Some(host), plan)
}

/// Adds a registry's `hosts.toml` to `plan`, with the agent as the first host. If the file lists
/// the agent already, the order of its hosts stays.
fn plan_hosts_file_with_agent(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
    hosts: HostsConfig,
    host: &HostPort,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    let path = hosts.folder_to_write.join(HOSTS_FILE);
    let mut document = hosts.document;
    last_resort::remove(&mut document);
    let agent_url = setup.mirror_url();
    // A new file gets the key `server`, the registry's own URL, only if the arguments or the
    // agent's configuration name the registry. For any other registry, the configuration does not
    // say whether that registry uses TLS, so containerd's default stays.
    if document.is_empty() && setup.is_selected_registry(host) {
        document.insert("server", value(server_url(host, &setup.config)));
    }
    // This is the registry or mirror from which containerd would pull without the agent.
    let upstream = upstream::find(setup, &path, &document, host)?;
    let entry = agent_entry(&upstream, setup.trusted_cert_path());
    let mut entry = insert_agent_entry_first(&path, &mut document, &agent_url, entry)?;
    if let Some(entry) = &mut entry {
        // containerd normally falls back to the registry itself when all mirrors fail. It cannot do
        // so for a tag if no host in `hosts.toml` is the registry with the capability `resolve`.
        // The agent's entry then makes containerd send `Cache-Control: darter-no-fallback`, so that
        // the agent does not count on that fallback.
        fallback::set_no_fallback_directive(entry, upstream.client_has_no_fallback);
    }
    let credential = lookup.credentials.sealed_authorization(host, &setup.config);
    let credential = credential.unwrap_or_else(|problem| {
        plan.add_problem(problem);
        None
    });
    let has_credentials =
        entry.is_some_and(|entry| credentials::set_in_agent_entry(entry, credential.as_deref()));
    if has_credentials {
        plan.notes.push(format!(
            "{} holds this node's sealed login for images of {host}, so only its owner can read \
             it. Configure the node again when that login or the cluster's secret changes",
            path.display()
        ));
    }
    if !upstream.client_has_no_fallback {
        last_resort::append(&mut document, &agent_url);
    }
    let text = document.to_string();
    if let Some(first) = upstream::host_before_agent(&text, &agent_url) {
        plan.record_host_before_agent(Some(host), &path, &first);
    }
    plan.notes.extend(upstream.notes);
    // The operator may edit the file too, so darter owns only a part of its text.
    plan.files.push(DesiredFile {
        is_secret: has_credentials,
        ..DesiredFile::partly_owned(path, text, hosts.file_mode)
    });
    plan.files
        .extend(setup.certificate_copy(&hosts.folder_to_write));
    Ok(())
}

/// Plans a symlink for the registry below [`HostsLookup::unsplit_config_path`]. Some versions of
/// containerd look there, because they mistake the list of directories in the setting
/// `config_path`, such as `/a:/b`, for one path. The link points to `target`, the registry's
/// directory in `config_path`. If the operator has a directory in the link's place, the agent is
/// added to that directory's `hosts.toml`.
///
/// If `host` is `None`, the link is for `_default`, which applies to all registries without a
/// directory of their own. An operator's directory in that link's place stays unchanged.
pub(super) fn link_below_unsplit_config_path(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
    target: &Path,
    host: Option<&HostPort>,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    let Some(unsplit_path) = &lookup.unsplit_config_path else {
        return Ok(());
    };
    let root = &setup.host_fs;
    let name = host.map_or_else(|| DEFAULT_FOLDER.to_owned(), registry_name);
    let no_other_folders_to_search = &[];
    let existing = HostsConfig::find(root, unsplit_path, no_other_folders_to_search, &name)?;
    let canonical = |path: &Path| fs::canonicalize(root.rooted_path(path)).ok();
    // The lookup may find a link to the `_default` in one of `config_path`'s directories. Such a
    // link does not count as a directory of the operator, so the registry still gets its own link.
    let is_linked_default = |from: &Path| {
        let mut folders = lookup.folders.iter();
        folders.any(|folder| canonical(from) == canonical(&folder.join(DEFAULT_FOLDER)))
    };
    // `folder_read_from` is the directory that containerd reads the registry's settings from, if
    // any.
    match (&existing.folder_read_from, host) {
        // The link exists already.
        (Some(from), _) if canonical(from) == canonical(target) => {}
        (Some(from), Some(host)) if !is_linked_default(from) => {
            plan_hosts_file_with_agent(setup, lookup, existing, host, plan)?;
        }
        (Some(from), None) => plan.notes.push(format!(
            "{} was left unchanged; containerd may use it for unnamed registries, which then do \
             not pull through the agent",
            from.display()
        )),
        _ => {
            let note = format!(
                "the odd path {} is intended: containerd 2.1 to 2.4 looks there, because it takes \
                 a list of directories for one path (containerd issue 12808)",
                unsplit_path.display()
            );
            if !plan.notes.contains(&note) {
                plan.notes.push(note);
            }
            let link = |name| DesiredFile::symlink(unsplit_path.join(name), target);
            plan.files.extend(target.file_name().map(link));
        }
    }
    Ok(())
}

/// Inserts `entry` for `agent_url` before all other hosts, unless the agent is already listed. An
/// existing entry keeps its place and its settings, but gets that URL and the `ca` of `entry`.
///
/// Returns the entry in the document, or `None` if the existing one is not a TOML table with its
/// own line `[host."URL"]`, but for example an inline table.
pub(super) fn insert_agent_entry_first<'a>(
    path: &Path,
    document: &'a mut DocumentMut,
    agent_url: &str,
    mut entry: Table,
) -> anyhow::Result<Option<&'a mut Table>> {
    let first_host_position = document
        .get("host")
        .and_then(Item::as_table)
        .and_then(first_position);
    let hosts = document.entry("host").or_insert_with(|| {
        // An implicit table gets no empty `[host]` header in the file.
        let mut table = Table::new();
        table.set_implicit(true);
        Item::Table(table)
    });
    let hosts = hosts.as_table_mut();
    let hosts = hosts.with_context(|| {
        format!(
            "the key `host` in {} is not a table, so the file was left unchanged",
            path.display()
        )
    })?;
    if let Some(ca) = entry.get("ca") {
        require_certificate(hosts, agent_url, ca);
    }
    if !hosts.contains_key(agent_url) {
        // Hosts are tried in file order.
        entry.set_position(first_host_position.map(|position| position - 1));
        hosts.insert(agent_url, Item::Table(entry));
    }
    Ok(hosts.get_mut(agent_url).and_then(Item::as_table_mut))
}

/// Makes the agent's existing entries use exactly `agent_url`, and trust `ca`.
fn require_certificate(hosts: &mut Table, agent_url: &str, ca: &Item) {
    let is_copy = |ca: &Item| ca.as_str().is_some_and(|path| path.ends_with(COPY_FILE));
    // With `proxy.tls`, the operator may have chosen what to trust.
    let is_right = |url: &str, entry: &Item| {
        let listed = entry.get("ca");
        url == agent_url
            && entry.get("override_path").is_none()
            && (listed.and_then(Item::as_str) == ca.as_str()
                || !is_copy(ca) && !listed.is_some_and(is_copy))
    };
    let is_wrong =
        |url: &str, entry: &Item| upstream::is_agent(url, agent_url) && !is_right(url, entry);
    if !hosts.iter().any(|(url, entry)| is_wrong(url, entry)) {
        return;
    }
    // A table cannot rename a key in its place, so all entries are inserted again.
    let urls: Vec<_> = hosts.iter().map(|(url, _)| url.to_owned()).collect();
    for url in urls {
        let Some((mut key, mut entry)) = hosts.remove_entry(&url) else {
            continue;
        };
        if is_wrong(&url, &entry)
            && let Some(settings) = entry.as_table_like_mut()
        {
            key = agent_url.into();
            settings.remove("skip_verify");
            settings.remove("override_path");
            settings.insert("ca", ca.clone());
        }
        hosts.insert_formatted(&key, entry);
    }
}

/// Returns the file position of the first subtable.
fn first_position(table: &Table) -> Option<isize> {
    table
        .iter()
        .filter_map(|(_, item)| item.as_table()?.position())
        .min()
}
