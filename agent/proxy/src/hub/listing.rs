//! Rewrites the hub's file listings. Each entry has a hint at the hub's other protocol, with which
//! clients would bypass the agent entirely.

use bytes::Bytes;
use darter_upstream::ProxyBody;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{Request, Response};
use serde_json::Value;

use super::HTTP_FILE_BYTES_MAX;
use crate::Proxy;
use crate::body::{self, AnswerBody};
use crate::pass::BufferedResponse;
use crate::respond::Refusal;

/// The key of the hint in an entry.
const HINT: &str = "xetHash";

/// Maximum size of a listing to rewrite. A page has 1,000 entries of about 300 bytes.
const LISTING_BYTES_MAX: usize = 16 << 20;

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
        let mut response = match self.read(request, LISTING_BYTES_MAX).await? {
            BufferedResponse::Whole(response) => response,
            BufferedResponse::More(response) => return Ok(response),
        };
        if let Some(plain) = without_hints(response.body()) {
            response.headers_mut().remove(ETAG);
            response
                .headers_mut()
                .insert(CONTENT_LENGTH, plain.len().into());
            *response.body_mut() = plain;
        }
        self.metrics
            .passed_bytes
            .inc_by(response.body().len() as u64);
        Ok(response.map(body::full))
    }
}

/// Returns the listing without hints, or `None` if it is unchanged. Files too large for plain HTTP
/// keep their hints.
fn without_hints(list: &[u8]) -> Option<Bytes> {
    let mut list: Value = serde_json::from_slice(list).ok()?;
    let mut any = false;
    for entry in list.as_array_mut()? {
        let is_small = entry
            .get("size")
            .and_then(Value::as_u64)
            .is_none_or(|size| size <= HTTP_FILE_BYTES_MAX);
        if let Some(entry) = entry.as_object_mut().filter(|_| is_small) {
            any |= entry.remove(HINT).is_some();
        }
    }
    any.then(|| list.to_string().into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hints_are_removed_except_for_huge_files() {
        let list = json!([
            {"path": "a", "size": 5, "xetHash": "1", "lfs": {"oid": "2"}},
            {"path": "b", "size": HTTP_FILE_BYTES_MAX + 1, "xetHash": "3"},
            {"path": "c", "type": "directory"},
        ]);
        let plain: Value =
            serde_json::from_slice(&without_hints(list.to_string().as_bytes()).unwrap()).unwrap();
        assert_eq!(
            plain,
            json!([
                {"path": "a", "size": 5, "lfs": {"oid": "2"}},
                {"path": "b", "size": HTTP_FILE_BYTES_MAX + 1, "xetHash": "3"},
                {"path": "c", "type": "directory"},
            ])
        );
        for other in ["[]", "{\"xetHash\": 1}", "<html>", ""] {
            assert_eq!(without_hints(other.as_bytes()), None, "{other}");
        }
    }
}
