//! Tells CRI-O and podman where to find the signatures of images that come through the agent.
//!
//! They look the location up by the name of the mirror that serves the image. So each scope (a
//! registry, or a path in it) is repeated with the agent's address. The format is described in
//! containers-registries.d(5):
//! <https://github.com/containers/image/blob/137bd7e0ff101e9b833f5e1b83a512b77a59afd7/docs/containers-registries.d.5.md>

use std::path::Path;

use serde_json::{Map, Value, json};

use super::CrioMirror;
use crate::desired::DesiredFile;
use crate::names::registry_name;
use crate::read::parse_yaml;
use crate::root::FsRoot;

const FOLDER: &str = "/etc/containers/registries.d";
/// The file that `darter node configure` writes.
const AGENT_FILE: &str = "/etc/containers/registries.d/darter.yaml";

/// Returns the file with the scopes of `mirrors`, if there are any, or if the file already exists.
/// `darter node configure` owns all of it (`DesiredFile::wholly_owned`).
pub(super) fn plan(root: &FsRoot, mirrors: &[&CrioMirror]) -> anyhow::Result<Option<DesiredFile>> {
    let mut existing = Map::new();
    let mut agent_scopes = Map::new();
    for file in root.files_with_extension(Path::new(FOLDER), "yaml")? {
        let text = if file == Path::new(AGENT_FILE) {
            None
        } else {
            root.read(&file)?
        };
        if let Some(Value::Object(found)) =
            parse_yaml(&file, &text.unwrap_or_default())?.get("docker")
        {
            existing.extend(found.clone());
        }
    }
    for mirror in mirrors {
        let name = registry_name(&mirror.registry);
        let address = mirror.address.to_string();
        let host = &mirror.registry.host;
        // The scopes go from the widest to the narrowest: `*.org`, `*.example.org`, and the
        // registry itself.
        let wildcards = host
            .rmatch_indices('.')
            .map(|(dot, _)| format!("*{}", &host[dot..]));
        let inherited = wildcards.chain([name.clone()]);
        let inherited = inherited.filter_map(|scope| existing.get(&scope)?.as_object());
        let settings = inherited.fold(Map::new(), override_with);
        if !settings.is_empty() {
            agent_scopes.insert(address.clone(), settings.into());
        }
        for (scope, settings) in &existing {
            let rest = scope
                .strip_prefix(&name)
                .filter(|rest| rest.starts_with('/'));
            agent_scopes.extend(rest.map(|rest| (format!("{address}{rest}"), settings.clone())));
        }
    }
    // A scope that appears in two files makes every pull fail.
    agent_scopes.retain(|scope, _| !existing.contains_key(scope));
    let is_needed = !agent_scopes.is_empty() || root.locate(Path::new(AGENT_FILE)).exists();
    Ok(is_needed.then(|| {
        DesiredFile::wholly_owned(
            AGENT_FILE,
            format!("{:#}\n", json!({"docker": agent_scopes})),
        )
    }))
}

/// Applies the settings of a narrower scope. It inherits those that it does not set.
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
