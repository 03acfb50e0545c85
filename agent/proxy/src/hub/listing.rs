//! Rewrites the hub's file listings. Each entry has a hint at the hub's other protocol, with which
//! clients would bypass the agent entirely.

use darter_upstream::{ProxyBody, is_encoded};
use http::{Method, Request, Response, StatusCode};
use serde_json::Value;

use super::HTTP_FILE_BYTES_MAX;
use crate::Proxy;
use crate::body::AnswerBody;
use crate::respond::Refusal;
use crate::rewrite::{self, EntryScanner};

/// The key of the hint in an entry.
const HINT: &str = "xetHash";

/// Returns whether a hub path is a listing.
pub(super) fn is_listing(path: &str) -> bool {
    path.starts_with("/api/") && (path.contains("/tree/") || path.contains("/paths-info/"))
}

impl Proxy {
    /// Forwards a listing without its hints.
    pub(super) async fn serve_hub_listing(
        &self,
        request: Request<ProxyBody>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let has_body = request.method() != Method::HEAD;
        let response = self.pass(request).await?;
        if !has_body || response.status() != StatusCode::OK || is_encoded(response.headers()) {
            return Ok(response);
        }
        Ok(rewrite::entries(
            response,
            EntryScanner::json(1),
            without_hint,
        ))
    }
}

/// Returns an entry without its hint, or `None` if it is unchanged. Files too large for plain HTTP
/// keep their hints.
fn without_hint(entry: &[u8]) -> Option<Vec<u8>> {
    rewrite::json_entry(entry, |entry| {
        let size = entry.get("size").and_then(Value::as_u64);
        size.is_none_or(|size| size <= HTTP_FILE_BYTES_MAX)
            && entry
                .as_object_mut()
                .is_some_and(|entry| entry.remove(HINT).is_some())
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
            let plain = without_hint(entry.to_string().as_bytes())?;
            serde_json::from_slice::<Value>(&plain).ok()
        };
        assert_eq!(
            plain(json!({"path": "a", "size": 5, "xetHash": "1", "lfs": {"oid": "2"}})),
            Some(json!({"path": "a", "size": 5, "lfs": {"oid": "2"}}))
        );
        for unchanged in [
            json!({"path": "b", "size": HTTP_FILE_BYTES_MAX + 1, "xetHash": "3"}),
            json!({"path": "c", "type": "directory"}),
        ] {
            assert_eq!(plain(unchanged), None);
        }
    }
}
