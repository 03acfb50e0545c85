//! Lets the agent know when a `hosts.toml` *excludes* its registry, which means that containerd
//! does not resolve tags at the registry even if all mirrors fail.
//!
//! While a pull-through cache is down, the agent normally fails the request for a tag, so that
//! containerd gets the newest image from the registry. If a `hosts.toml` excludes the registry, the
//! agent must instead serve the image that the cluster has for the tag, and must not probe the
//! registry. To say so, the agent's entry in that file makes containerd send a `Cache-Control`
//! directive.

use darter_common::cache_control::NO_FALLBACK_DIRECTIVE;
use toml_edit::{Array, InlineTable, Item, Table, Value, value};

const HEADER: &str = "Cache-Control";

/// Adds the directive to the agent's entry if the file excludes the registry, and otherwise removes
/// it. The operator's own directives stay.
pub(super) fn set_no_fallback_directive(entry: &mut Table, excludes_registry: bool) {
    if excludes_registry && !entry.contains_key("header") {
        entry.insert("header", value(InlineTable::new()));
    }
    let Some(headers) = entry.get_mut("header").and_then(Item::as_table_like_mut) else {
        return;
    };
    // A header has a string, or a list of them.
    let mut values = match headers.get(HEADER).and_then(Item::as_value) {
        Some(Value::Array(values)) => values.clone(),
        single => Array::from_iter(single.cloned()),
    };
    let is_directive = |value: &Value| value.as_str() == Some(NO_FALLBACK_DIRECTIVE);
    if values.iter().any(is_directive) == excludes_registry {
        return;
    }
    values.retain(|value| !is_directive(value));
    if excludes_registry {
        values.push(NO_FALLBACK_DIRECTIVE);
    }
    values.fmt();
    if values.is_empty() {
        headers.remove(HEADER);
    } else {
        headers.insert(HEADER, value(values));
    }
}
