//! Decides which requests to a source are identical, and so may share one response.

use std::time::Duration;

use darter_upstream::{BlobOrigin, Credential};
use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::{HeaderName, HeaderValue, Method, Uri};

/// How long a client waits for another client's request; longer than a healthy
/// registry takes. It then sends its own, so that a slow client or stalled response cannot block
/// others.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that the response to a plain request may depend on. It is never printed.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct RequestKey(Method, Uri, Vec<(HeaderName, HeaderValue)>, Credential);

impl RequestKey {
    /// A manifest depends only on credentials and on what the client accepts. Anything else may
    /// depend on any header.
    pub(crate) fn of(method: &Method, origin: &BlobOrigin, is_manifest: bool) -> Self {
        let counts = |name: &HeaderName| !is_manifest || name == ACCEPT || name == ACCEPT_ENCODING;
        let headers = origin.headers.iter().filter(|(name, _)| counts(name));
        let mut headers: Vec<_> = headers
            .map(|(name, it)| (name.clone(), it.clone()))
            .collect();
        headers.sort_by(|one, other| one.0.as_str().cmp(other.0.as_str()));
        let credential = Credential::of(&origin.headers);
        Self(method.clone(), origin.sent_url(), headers, credential)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn head(method: &str, url: &str, headers: &[(&str, &str)]) -> (Method, BlobOrigin) {
        (
            method.parse().unwrap(),
            darter_testing::origin(url, headers),
        )
    }

    fn manifest((method, head): &(Method, BlobOrigin)) -> RequestKey {
        RequestKey::of(method, head, true)
    }

    #[test]
    fn requests_that_may_differ_have_different_keys() {
        let url = "https://r/v2/a/manifests/latest";
        let alice = [
            ("authorization", "Basic a"),
            ("accept", "x"),
            ("user-agent", "docker"),
        ];
        let key = manifest(&head("GET", url, &alice));
        let agent = [
            ("user-agent", "skopeo"),
            ("accept", "x"),
            ("authorization", "Basic a"),
        ];
        assert!(manifest(&head("GET", url, &agent)) == key);
        for other in [
            head("HEAD", url, &alice),
            head("GET", "https://r/v2/a/manifests/1", &alice),
            head("GET", url, &[("authorization", "Basic b"), ("accept", "x")]),
            head("GET", url, &[("accept", "x")]),
            head("GET", url, &[("authorization", "Basic a"), ("accept", "y")]),
            head(
                "GET",
                url,
                &[
                    ("authorization", "Basic a"),
                    ("accept", "x"),
                    ("accept", "y"),
                ],
            ),
            head(
                "GET",
                url,
                &[
                    ("authorization", "Basic a"),
                    ("accept", "x"),
                    ("cookie", "c"),
                ],
            ),
        ] {
            assert!(manifest(&other) != key, "{other:?}");
        }
        let exact = |headers| RequestKey::of(&Method::GET, &head("GET", url, headers).1, false);
        let reversed = [alice[2], alice[1], alice[0]];
        assert!(exact(&reversed) == exact(&alice) && exact(&agent) != exact(&alice));
    }
}
