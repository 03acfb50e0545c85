//! Maps the module paths that earlier releases log under to the current paths.
//!
//! A log filter names modules, so an operator's filter must select the same lines after a module
//! has moved.

/// For each moved module that logs: its path in an earlier release, and its current path. The first
/// match wins, so a module must be listed before its parent.
const MOVED: &[(&str, &str)] = &[
    (
        "darter_agent::admin::setbacks",
        "darter_agent::admin::degradations",
    ),
    (
        "darter_agent::app::acquaintances",
        "darter_agent::app::known_members",
    ),
    (
        "darter_agent::app::handover",
        "darter_agent::app::hot_restart",
    ),
    ("darter_agent::hold::board", "darter_agent::hold::status"),
    (
        "darter_discovery::dns::ask",
        "darter_discovery::dns::lookup",
    ),
    (
        "darter_exchange::pull::account",
        "darter_exchange::pull::download_stats",
    ),
    (
        "darter_exchange::pull::borrow",
        "darter_exchange::pull::runtime_blobs",
    ),
    (
        "darter_exchange::pull::distrust",
        "darter_exchange::pull::integrity::distrust",
    ),
    (
        "darter_exchange::pull::execute",
        "darter_exchange::pull::peer_jobs",
    ),
    (
        "darter_exchange::pull::keep",
        "darter_exchange::pull::in_memory",
    ),
    (
        "darter_exchange::pull::relay",
        "darter_exchange::pull::range_reader",
    ),
    ("darter_images::memory", "darter_facts::store"),
    (
        "darter_proxy::outage::sources",
        "darter_proxy::outage::monitor",
    ),
    ("darter_store::borrowed", "darter_store::runtime_blobs"),
    ("darter_store::lent", "darter_store::held_files"),
    ("darter_store::upkeep", "darter_store::health"),
    (
        "darter_swarm::home::kept",
        "darter_swarm::home::withholding",
    ),
    (
        "darter_swarm::membership::slots",
        "darter_swarm::membership::member_limit",
    ),
    (
        "darter_swarm::task::origin::crawl",
        "darter_swarm::task::upstream_runs::hedge",
    ),
    (
        "darter_swarm::task::origin",
        "darter_swarm::task::upstream_runs",
    ),
];

/// Finds the moved modules that a filter for `module` selects in earlier releases, and returns
/// their current paths. Current paths that the filter matches anyway are left out.
pub(super) fn current_paths(module: &str) -> Vec<String> {
    // The filter names a moved module, or one inside it.
    let moved_module = MOVED.iter().find_map(|(earlier, current)| {
        let rest = module.strip_prefix(earlier)?;
        (rest.is_empty() || rest.starts_with("::")).then(|| format!("{current}{rest}"))
    });
    // The filter names a parent of moved modules. Filters match by prefix.
    let moved_children = MOVED
        .iter()
        .filter(|(earlier, _)| earlier.starts_with(module) && *earlier != module)
        .map(|(_, current)| (*current).to_owned());
    let mut paths: Vec<_> = moved_module.into_iter().chain(moved_children).collect();
    paths.retain(|path| !path.starts_with(module));
    paths.dedup();
    paths
}
