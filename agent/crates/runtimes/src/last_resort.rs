//! Makes the agent containerd's last resort, after the registry.
//!
//! The agent's first entry resolves no name from stale facts, because containerd may reach a
//! registry that the agent cannot. A second entry does. containerd always tries a file's top-level
//! `server` last, so that host is *repeated* before the second entry. The operator's lines stay as
//! they are, and pushes still go to `server`.
//!
//! A file without `server`, such as that of `_default`, cannot name the registry. The agent then
//! stands in that place too, and only redirects containerd to the registry.

use darter_common::runtime::{LAST_RESORT_PREFIX, TO_REGISTRY_PREFIX};
use toml_edit::{Array, DocumentMut, Item, Table, value};

use crate::hosts::{ca_files, has_capability};

/// Ends the URL of the repeated `server`, since a file can list each URL only once. containerd
/// ignores a URL's fragment.
const REPEATED_SERVER_MARK: &str = "#before-last-resort";

pub(super) fn url(agent_url: &str) -> String {
    format!("{agent_url}{LAST_RESORT_PREFIX}/v2")
}

fn redirect_url(agent_url: &str) -> String {
    format!("{agent_url}{TO_REGISTRY_PREFIX}/v2")
}

/// Returns whether a host is the last resort, or the one that this module puts before it.
pub(super) fn is_added_host(host_url: &str) -> bool {
    [url(""), redirect_url(""), REPEATED_SERVER_MARK.to_owned()]
        .iter()
        .any(|ending| host_url.ends_with(ending))
}

/// Returns the quoted endpoints for a list that applies to any registry.
pub(super) fn endpoint_list(agent_url: &str) -> String {
    let endpoints = [
        agent_url.to_owned(),
        redirect_url(agent_url),
        url(agent_url),
    ];
    Array::from_iter(endpoints).to_string()
}

/// Removes the hosts that [`append`] has added.
pub(super) fn remove(document: &mut DocumentMut) {
    if let Some(hosts) = document.get_mut("host").and_then(Item::as_table_mut) {
        hosts.retain(|url, _| !is_added_host(url));
    }
}

/// Adds the last resort, with the settings of the agent's first entry.
pub(super) fn append(document: &mut DocumentMut, agent_url: &str) {
    let first = document.get("host").and_then(|hosts| hosts.get(agent_url));
    let Some(first) = first.and_then(Item::as_table) else {
        return;
    };
    let last = (url(agent_url), settings_of(first));
    let repeated = repeated_server(document, first, agent_url);
    let Some(hosts) = document.get_mut("host").and_then(Item::as_table_mut) else {
        return;
    };
    for (url, mut entry) in repeated.into_iter().chain([last]) {
        // Tables of equal position are written in the order of their insertion.
        entry.set_position(Some(isize::MAX));
        hosts.insert(&url, Item::Table(entry));
    }
}

/// Returns the host that stands for the file's `server`, unless that serves no pulls.
fn repeated_server(
    document: &DocumentMut,
    agent_entry: &Table,
    agent_url: &str,
) -> Option<(String, Table)> {
    let mut entry = settings_of(document.as_table());
    entry.remove("host");
    let server = entry.remove("server");
    let server = server.as_ref().and_then(Item::as_str).unwrap_or_default();
    let mut capabilities = vec!["pull", "resolve"];
    let url = if server.is_empty() {
        // This entry's requests reach the agent first, whose certificate is always checked.
        entry.remove("skip_verify");
        entry.remove("override_path");
        let cas: Array = ca_files(&entry).chain(ca_files(agent_entry)).collect();
        if !cas.is_empty() {
            entry.insert("ca", value(cas));
        }
        redirect_url(agent_url)
    } else {
        capabilities.retain(|capability| has_capability(&entry, capability));
        format!("{server}{REPEATED_SERVER_MARK}")
    };
    let serves_pulls = capabilities.contains(&"pull");
    entry.insert("capabilities", value(Array::from_iter(capabilities)));
    serves_pulls.then_some((url, entry))
}

/// Copies a host's settings, without its comments and with its subtables inline.
fn settings_of(host: &Table) -> Table {
    let settings = host.iter().filter_map(|(key, item)| {
        let mut setting = item.clone().into_value().ok()?;
        if let Some(table) = setting.as_inline_table_mut() {
            if table.is_empty() {
                return None;
            }
            table.set_dotted(false);
            table.fmt();
        }
        Some((key, setting.decorated(" ", "")))
    });
    settings.collect()
}
