//! Handles a configuration of containerd that has the table `registry.mirrors`, as on GKE. Each
//! *entry* of the table lists a registry's *endpoints*, the URLs that containerd tries in order.
//! The agent can be such an endpoint, but the table stops containerd from reading any `hosts.toml`.
//! containerd rejects a configuration that has both the table and `config_path`, the setting that
//! locates those files, for example in 1.7.30:
//! <https://github.com/containerd/containerd/blob/v1.7.30/pkg/cri/config/config.go#L510>

use std::fmt::Write as _;

use toml_edit::DocumentMut;

use super::credentials::ContainerdCredentials;
use super::lookup::HostsLookup;
use super::settings::{ContainerdSettings, RESTART_COMMAND};
use crate::last_resort;
use crate::names::registry_name;
use crate::problem::Problem;
use crate::setup::{RuntimeSetup, UNNAMED_REGISTRIES_LABEL};
use crate::upstream::is_agent;

/// The key of the entry that applies to all registries without one of their own.
const WILDCARD: &str = "*";

/// Checks that `registry.mirrors` has the agent as the first endpoint of each registry in `setup`.
///
/// A `HostsLookup` says where containerd looks for `hosts.toml` files, and what the operator must
/// be told. The one returned here has no directories, so no file is written. Its field
/// `unconfigurable_registries` has the registries that lack an entry, and the lines that the
/// operator must append to containerd's configuration for them.
///
/// Returns `None` if there is no such table, or if appending entries would not be enough. The agent
/// then needs `hosts.toml` files, so the operator has to move any entries into such files.
pub(super) fn hosts_lookup_if_table_suffices(
    setup: &RuntimeSetup<'_>,
    settings: &ContainerdSettings,
) -> anyhow::Result<Option<HostsLookup>> {
    let Some((file, mirrors)) = settings.mirrors() else {
        return Ok(None);
    };
    let url = setup.mirror_url();
    let entry = |name: &str| mirrors.get(name).or(mirrors.get(WILDCARD));
    let first_endpoint = |name: &str| entry(name)?.get("endpoint")?.get(0)?.as_str();
    let is_agent_first =
        |name: &str| first_endpoint(name).is_some_and(|endpoint| is_agent(endpoint, &url));
    let mut lacking_agent: Vec<_> = setup.registries.iter().map(registry_name).collect();
    lacking_agent.extend(
        setup
            .includes_unnamed_registries
            .then(|| WILDCARD.to_owned()),
    );
    lacking_agent.retain(|name| !is_agent_first(name));
    // `settings` is containerd's configuration, and `setup.config` is the agent's.
    let credentials = ContainerdCredentials::from_settings(settings, &setup.config)?;
    // Whether containerd's configuration has credentials for a registry that is to use the agent.
    let needs_credentials = credentials.hosts().any(|host| {
        let name = registry_name(host);
        lacking_agent.contains(&name) || setup.includes_unnamed_registries || is_agent_first(&name)
    });
    // Only a `hosts.toml` can pass credentials to the agent. And if a registry already has an entry
    // without the agent first, that entry would have to be edited. Appending entries solves neither
    // problem. A registry that falls under the wildcard counts as having an entry, because with a
    // new entry of its own it would no longer use the wildcard's endpoints.
    if needs_credentials || lacking_agent.iter().any(|name| entry(name).is_some()) {
        return Ok(None);
    }
    let path = file.path.display();
    if lacking_agent.is_empty() {
        let next_steps = format!("registry.mirrors in {path} names the agent: nothing was written");
        // containerd applies the wildcard only to registries without an entry of their own. So even
        // if the wildcard names the agent, the operator must be told of the entries that do not.
        let entries_without_agent_first = mirrors.iter().map(|(name, _)| name);
        let entries_without_agent_first = entries_without_agent_first
            .filter(|name| setup.includes_unnamed_registries && !is_agent_first(name));
        let notes = entries_without_agent_first.map(|name| {
            format!(
                "left out: {name}. Its own entry in registry.mirrors does not begin with the \
                 agent. To share its images, put \"{url}\" first in its endpoints. If they list \
                 another mirror, set registries.\"{name}\".via to that mirror in the agent's \
                 configuration"
            )
        });
        return Ok(Some(HostsLookup {
            notes: notes.collect(),
            next_steps: Some(next_steps),
            ..HostsLookup::default()
        }));
    }
    let plugin = file.registry_plugin_name();
    let endpoints = last_resort::endpoint_list(&url);
    let mut lines = String::new();
    for name in &lacking_agent {
        let _ = write!(
            lines,
            "\n[plugins.\"{plugin}\".registry.mirrors.\"{name}\"]\nendpoint = {endpoints}"
        );
    }
    // With these lines appended, the file is invalid TOML if `registry.mirrors` is an inline table,
    // which cannot be extended.
    if (file.text.clone() + &lines).parse::<DocumentMut>().is_err() {
        return Ok(None);
    }
    let problem = Problem::new(
        format!("{path} has registry.mirrors, which stops containerd from reading hosts.toml"),
        format!(
            "give the agent a certificate that containerd trusts (docs/guides/gke.md, step 3), and \
             add these lines at the end of {path}:{lines}\nthen {RESTART_COMMAND}"
        ),
    );
    let names = lacking_agent
        .join(", ")
        .replace(WILDCARD, UNNAMED_REGISTRIES_LABEL);
    Ok(Some(HostsLookup {
        unconfigurable_registries: Some((names, problem.into())),
        ..HostsLookup::default()
    }))
}
