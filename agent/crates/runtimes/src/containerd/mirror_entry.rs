//! Puts the agent first among the hosts of a registry's `hosts.toml`.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use darter_config::HostPort;
use toml_edit::{DocumentMut, Item, Table, value};

use super::lookup::HostsLookup;
use super::{credentials, fallback, links};
use crate::desired::DesiredFile;
use crate::hosts::{DEFAULT_FOLDER, HOSTS_FILE, HostsConfig};
use crate::names::{registry_name, server_url};
use crate::setup::{RuntimePlan, RuntimeSetup};
use crate::upstream::agent_entry;
use crate::{rancher, upstream};

/// Adds the files of one registry to `plan`.
pub(super) fn plan_registry_files(
    setup: &RuntimeSetup<'_>,
    lookup: &HostsLookup,
    host: &HostPort,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    // A registry that shares its settings with another through a symlink cannot use the agent.
    links::check_no_shared_settings(&setup.root, &lookup.folders, host)?;
    let mut hosts = lookup.find(&setup.root, &registry_name(host))?;
    rancher::check_no_embedded_mirror(&hosts)?;
    // If the registry inherits its settings from another directory, such as `_default`, they are
    // copied into a new directory for this registry. An inherited entry for the agent may have been
    // made for other registries, so it is removed, and this registry gets a new one.
    if hosts.inherited_from().is_some() {
        hosts.remove_host(&setup.agent_url());
    }
    let inherited_from = if hosts.document.is_empty() {
        None
    } else {
        hosts.inherited_from()
    };
    let copy_note = inherited_from.map(|from| {
        let own = hosts.folder.display();
        let from = from.display();
        format!(
            "{own} begins as a copy of {from}, which no longer applies to {host}: make future \
             changes in both"
        )
    });
    let folder = hosts.folder.clone();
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
    let path = hosts.folder.join(HOSTS_FILE);
    let mut document = hosts.document;
    let agent_url = setup.agent_url();
    // Only a registry that the arguments or the agent's configuration name gets the key `server`,
    // which is the registry's own URL. For any other, the agent's configuration does not say
    // whether it uses TLS, so containerd's default stays.
    if document.is_empty() && setup.is_selected_registry(host) {
        document.insert("server", value(server_url(host, &setup.config)));
    }
    // This is the registry or mirror from which containerd would pull without the agent.
    let upstream = upstream::find(setup, &path, &document, host)?;
    let entry = agent_entry(&upstream, setup.tls_cert());
    let mut entry = insert_agent_entry_first(&path, &mut document, &agent_url, entry)?;
    if let Some(entry) = &mut entry {
        // If the file never lets containerd resolve a tag at the registry itself, a header in the
        // entry tells the agent that containerd has no such fallback.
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
    let text = document.to_string();
    if let Some(first) = upstream::host_before_agent(&text, &agent_url) {
        plan.add_host_before_agent(Some(host), &path, &first);
    }
    plan.notes.extend(upstream.notes);
    plan.files.push(DesiredFile {
        is_secret: has_credentials,
        ..DesiredFile::merged(path, text, hosts.mode)
    });
    Ok(())
}

/// Plans a symlink for the registry below [`HostsLookup::unsplit_config_path`]. Some versions of
/// containerd look there, because they mistake the list of directories in its setting `config_path`
/// for one path. The link points to `target`, the registry's directory in `config_path`. If the
/// operator has a directory in the link's place, the agent is added to that directory's
/// `hosts.toml`. Without `host`, the link is `_default`, and an operator's directory stays
/// unchanged.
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
    let root = &setup.root;
    let name = host.map_or_else(|| DEFAULT_FOLDER.to_owned(), registry_name);
    let existing = HostsConfig::find(root, unsplit_path, &[], &name)?;
    let canonical = |path: &Path| fs::canonicalize(root.locate(path)).ok();
    // A link to a `_default` of `config_path` does not count as the operator's directory.
    let is_linked_default = |from: &Path| {
        let mut folders = lookup.folders.iter();
        folders.any(|folder| canonical(from) == canonical(&folder.join(DEFAULT_FOLDER)))
    };
    // `source_folder` is the directory that containerd reads the registry's settings from, if any.
    match (&existing.source_folder, host) {
        // The link exists already.
        (Some(from), _) if canonical(from) == canonical(target) => {}
        (Some(from), Some(host)) if !is_linked_default(from) => {
            plan_hosts_file_with_agent(setup, lookup, existing, host, plan)?;
        }
        (Some(from), None) => plan.notes.push(format!(
            "{} was left unchanged, and may apply to unnamed registries instead",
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

/// Inserts `entry` for `agent_url` before all other hosts, unless that URL is already listed.
/// Returns the entry in the document, or `None` if the existing one is not a TOML table with its
/// own `[header]`, but for example an inline table.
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
            "host in {} is not a table of hosts, so the file was left unchanged",
            path.display()
        )
    })?;
    if !hosts.contains_key(agent_url) {
        // Hosts are tried in file order.
        entry.set_position(first_host_position.map(|position| position - 1));
        hosts.insert(agent_url, Item::Table(entry));
    }
    Ok(hosts.get_mut(agent_url).and_then(Item::as_table_mut))
}

/// Returns the file position of the first subtable.
fn first_position(table: &Table) -> Option<isize> {
    table
        .iter()
        .filter_map(|(_, item)| item.as_table()?.position())
        .min()
}
