//! Rewrites the responses of the hub's API that would lead a client away from the agent.
//!
//! Each entry of a repository's listing of files has a hint that points to Xet, the hub's
//! chunk-based protocol, which bypasses the agent. The response to a write names its result by a
//! URL, which clients accept only if it lies below their `HF_ENDPOINT`.

use http::{HeaderMap, Uri};
use serde_json::Value;

use super::metadata::WITHOUT_XET_BYTES_MAX;
use crate::endpoint::{Endpoint, query_suffix};
use crate::links::{LinkMap, edit_links};
use crate::rewrite;

/// The key of the Xet hint in an entry. huggingface_hub 2.8.0 reads it here:
/// <https://github.com/huggingface/huggingface_hub/blob/v2.8.0/src/huggingface_hub/hf_api.py>
const XET_HINT: &str = "xetHash";

/// Points the `Link` headers for further pages of `url` at `url`'s own server. If that server is a
/// proxy for another hub, its links may name that hub, which would then get the client's token.
pub(super) fn keep_pagination_on_server(hub: &Endpoint, url: &Uri, headers: &mut HeaderMap) {
    let Some(path) = hub.relative_path(url) else {
        return;
    };
    edit_links(headers, |link| {
        if let Ok(page) = link.parse::<Uri>()
            && page.path().ends_with(path)
            && let Ok(on_server) = hub.upstream_url(path, &query_suffix(&page))
        {
            return Some(on_server.to_string());
        }
        Some(link.to_owned())
    });
}

/// Returns a JSON object in which each top-level field with a URL on the hub points to the agent,
/// or `None` if it has no such URL.
pub(super) fn with_agent_urls(hub: &Endpoint, links: &LinkMap, object: &[u8]) -> Option<Vec<u8>> {
    let mapped = |value: &Value| {
        let url: Uri = value.as_str()?.parse().ok()?;
        hub.relative_path(&url)?;
        Some(format!(
            "{}{}",
            links.agent_origin,
            links.to_agent_path(&url)?
        ))
    };
    rewrite::json_entry(object, |object| {
        let Some(fields) = object.as_object_mut() else {
            return false;
        };
        let mut has_changed = false;
        for value in fields.values_mut() {
            if let Some(url) = mapped(value) {
                *value = url.into();
                has_changed = true;
            }
        }
        has_changed
    })
}

/// Returns an entry without its hint, or `None` if it is unchanged. A file keeps its hint if it is
/// so large that huggingface_hub downloads it only with Xet.
pub(super) fn without_xet_hint(entry: &[u8]) -> Option<Vec<u8>> {
    rewrite::json_entry(entry, |entry| {
        let size = entry.get("size").and_then(Value::as_u64);
        if size.is_some_and(|size| size > WITHOUT_XET_BYTES_MAX) {
            return false;
        }
        let Some(fields) = entry.as_object_mut() else {
            return false;
        };
        fields.remove(XET_HINT).is_some()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hints_are_removed_except_for_huge_files() {
        let plain = |entry: Value| {
            let plain = without_xet_hint(entry.to_string().as_bytes())?;
            serde_json::from_slice::<Value>(&plain).ok()
        };
        assert_eq!(
            plain(json!({"path": "a", "size": 5, "xetHash": "1", "lfs": {"oid": "2"}})),
            Some(json!({"path": "a", "size": 5, "lfs": {"oid": "2"}}))
        );
        for unchanged in [
            json!({"path": "b", "size": WITHOUT_XET_BYTES_MAX + 1, "xetHash": "3"}),
            json!({"path": "c", "type": "directory"}),
        ] {
            assert_eq!(plain(unchanged), None);
        }
    }
}
