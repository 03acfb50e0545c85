//! Tells CRI-O and podman where to find the signatures of images that come through the agent.
//!
//! The location of signatures is a setting of a *scope*, which is a registry or a path in one. Both
//! programs look that setting up by the name of the mirror that serves the image, so darter repeats
//! each scope with the agent's address in place of the registry. The format is described in
//! containers-registries.d(5):
//! <https://github.com/containers/image/blob/137bd7e0ff101e9b833f5e1b83a512b77a59afd7/docs/containers-registries.d.5.md>

use std::path::Path;

use serde_json::{Map, Value, json};

use super::CrioMirror;
use crate::desired::DesiredFile;
use crate::names::registry_name;
use crate::read::parse_yaml;
use crate::root::FsRoot;

const REGISTRIES_DIRECTORY: &str = "/etc/containers/registries.d";
/// The file that `darter node configure` writes.
const AGENT_FILE: &str = "/etc/containers/registries.d/darter.yaml";

/// Returns the desired `AGENT_FILE`, which has the scopes for `mirrors`. Returns `None` if there
/// are no such scopes and the file does not exist.
pub(super) fn plan(root: &FsRoot, mirrors: &[&CrioMirror]) -> anyhow::Result<Option<DesiredFile>> {
    let mut existing_scopes = Map::new();
    let mut agent_scopes = Map::new();
    for file in root.files_with_extension(Path::new(REGISTRIES_DIRECTORY), "yaml")? {
        // `AGENT_FILE` is about to be replaced, so its scopes do not count as existing.
        let text = if file == Path::new(AGENT_FILE) {
            None
        } else {
            root.read(&file)?
        };
        // The format lists all scopes under the key `docker`.
        if let Some(Value::Object(scopes)) =
            parse_yaml(&file, &text.unwrap_or_default())?.get("docker")
        {
            existing_scopes.extend(scopes.clone());
        }
    }
    for mirror in mirrors {
        // This is the name as image references have it, such as `docker.io` or `example.org:5000`.
        let registry_scope = registry_name(&mirror.registry);
        let address = mirror.address.to_string();
        let host = &mirror.registry.host;
        // No wildcard for the registry's host would match the agent's address, so the scope for
        // that address merges all scopes that cover the whole registry. They go from the widest to
        // the narrowest: `*.org`, `*.example.org`, and the registry itself.
        let wildcards = host
            .rmatch_indices('.')
            .map(|(dot, _)| format!("*{}", &host[dot..]));
        let settings = wildcards
            .chain([registry_scope.clone()])
            .filter_map(|scope| existing_scopes.get(&scope)?.as_object())
            .fold(Map::new(), override_with);
        if !settings.is_empty() {
            agent_scopes.insert(address.clone(), settings.into());
        }
        // A scope for a path in the registry is repeated with unchanged settings:
        // `example.org/team` becomes `AGENT_ADDRESS/team`.
        for (scope, settings) in &existing_scopes {
            let path = scope
                .strip_prefix(&registry_scope)
                .filter(|path| path.starts_with('/'));
            agent_scopes.extend(path.map(|path| (format!("{address}{path}"), settings.clone())));
        }
    }
    // A scope that appears in two files makes every pull fail.
    agent_scopes.retain(|scope, _| !existing_scopes.contains_key(scope));
    let is_needed = !agent_scopes.is_empty() || root.rooted_path(Path::new(AGENT_FILE)).exists();
    Ok(is_needed.then(|| {
        DesiredFile::wholly_owned(
            AGENT_FILE,
            format!("{:#}\n", json!({"docker": agent_scopes})),
        )
    }))
}

/// Returns the `settings` of a wider scope, overridden by those of a `narrower` one.
fn override_with(
    mut settings: Map<String, Value>,
    narrower: &Map<String, Value>,
) -> Map<String, Value> {
    // `sigstore` and `lookaside` are two names of one setting, and the runtime prefers `lookaside`.
    // So an inherited `lookaside` would override the narrower scope's `sigstore`.
    if narrower.contains_key("sigstore") {
        settings.remove("lookaside");
    }
    settings.extend(narrower.clone());
    settings
}
