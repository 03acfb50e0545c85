//! The hashes that identify an entry of `hold`, or a part of it. Records store them.

use darter_common::image::ARTIFACT_SCHEME;
use darter_config::hold::{HoldEntry, HoldSource};
use darter_swarm::hash::add_field;

/// Identifies which image, model or file an entry names. The ID stays the same if the entry is
/// renamed, or is changed to another branch, tag or commit of the same model.
pub(super) fn content_id(entry: &HoldEntry) -> [u8; 32] {
    let content = match entry.parsed_source() {
        Ok(HoldSource::Model(model)) => model.name_without_revision(),
        Ok(HoldSource::Artifact(name)) => {
            format!(
                "{ARTIFACT_SCHEME}{}",
                name.full_name().qualified_repository()
            )
        }
        _ => match &entry.endpoint {
            Some(endpoint) => format!("{endpoint} {}", entry.source),
            None => entry.source.clone(),
        },
    };
    blake3::derive_key("darter: the subject of an entry", content.as_bytes())
}

/// Identifies the files that an entry selects of any version.
pub(super) fn selection_id(entry: &HoldEntry) -> [u8; 32] {
    let patterns = serde_json::json!(entry.patterns.to_include_and_exclude());
    blake3::keyed_hash(&content_id(entry), patterns.to_string().as_bytes()).into()
}

/// Identifies an entry by its name and by what a node must have for it.
pub(super) fn entry_id(entry: &HoldEntry) -> [u8; 32] {
    let mut id = blake3::Hasher::new_derive_key("darter: an entry of hold");
    add_field(&mut id, entry.name.as_bytes());
    add_field(&mut id, entry.source.as_bytes());
    id.update(&[entry.wants_held_folder.into(), entry.unpack.into()]);
    // An entry without patterns for including or excluding files has the ID that earlier releases
    // give it.
    if !entry.patterns.is_empty() {
        id.update(
            serde_json::json!(entry.patterns.to_include_and_exclude())
                .to_string()
                .as_bytes(),
        );
    }
    if let Some(endpoint) = &entry.endpoint {
        add_field(&mut id, endpoint.to_string().as_bytes());
    }
    id.finalize().into()
}

/// Identifies an entry's source with its branch or tag.
pub(super) fn source_id(entry: &HoldEntry) -> [u8; 32] {
    blake3::derive_key("darter: the source of an entry", entry.source.as_bytes())
}
