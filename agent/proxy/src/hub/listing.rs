//! Rewrites the hub's file listings. Each entry has a hint at the hub's other protocol, with which
//! clients would bypass the agent entirely.

use bytes::Bytes;
use darter_upstream::ProxyBody;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{Request, Response};
use serde_json::Value;

use super::BYTES_MAX;
use crate::Proxy;
use crate::body::{self, AnswerBody};
use crate::pass::BufferedResponse;
use crate::respond::Refusal;

/// The key of the hint in an entry.
const HINT: &str = "xetHash";

/// Maximum size of a listing to rewrite. A page has 1,000 entries of about 300 bytes.
const LISTING_BYTES_MAX: usize = 16 << 20;

/// Returns whether a hub path is a listing.
pub(super) fn is(path: &str) -> bool {
    path.starts_with("/api/") && (path.contains("/tree/") || path.contains("/paths-info/"))
}

impl Proxy {
    /// Forwards a listing without its hints.
    pub(super) async fn hub_listing(
        &self,
        request: Request<ProxyBody>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let mut answer = match self.read(request, LISTING_BYTES_MAX).await? {
            BufferedResponse::Whole(answer) => answer,
            BufferedResponse::More(answer) => return Ok(answer),
        };
        if let Some(plain) = without_hints(answer.body()) {
            answer.headers_mut().remove(ETAG);
            answer
                .headers_mut()
                .insert(CONTENT_LENGTH, plain.len().into());
            *answer.body_mut() = plain;
        }
        self.metrics.passed_bytes.inc_by(answer.body().len() as u64);
        Ok(answer.map(body::full))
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
            .is_none_or(|size| size <= BYTES_MAX);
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
    fn hints_go_but_for_files_that_clients_take_no_other_way() {
        let list = json!([
            {"path": "a", "size": 5, "xetHash": "1", "lfs": {"oid": "2"}},
            {"path": "b", "size": BYTES_MAX + 1, "xetHash": "3"},
            {"path": "c", "type": "directory"},
        ]);
        let plain: Value =
            serde_json::from_slice(&without_hints(list.to_string().as_bytes()).unwrap()).unwrap();
        assert_eq!(
            plain,
            json!([
                {"path": "a", "size": 5, "lfs": {"oid": "2"}},
                {"path": "b", "size": BYTES_MAX + 1, "xetHash": "3"},
                {"path": "c", "type": "directory"},
            ])
        );
        for other in ["[]", "{\"xetHash\": 1}", "<html>", ""] {
            assert_eq!(without_hints(other.as_bytes()), None, "{other}");
        }
    }
}
