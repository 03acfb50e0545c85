//! Replays a registry's authentication challenges while it is down.
//!
//! Runtimes send credentials only after a challenge, and some request `/v2/` before anything else.
//! Without these responses, clients would never reach the cached blobs (`when_registry_down`).
//!
//! A challenge is replayed only where the registry would send it, and only if a login could get the
//! client served. Every other client gets the registry's failure, which it may retry.

use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

use darter_common::lock::lock;
use darter_config::WhenRegistryDown;
use darter_upstream::Credential;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use http::{Method, Response, StatusCode};
use lru::LruCache;
use regex::Regex;

use super::authorize::{API_VERSION, Authorizer, Repository};
use super::body::{self, AnswerBody};
use super::respond::{Refusal, UpstreamFault};
use super::route::{self, Route};

/// API roots and repositories whose challenges are stored. The least recently used is evicted, and
/// nothing is replayed for it.
const PLACES_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Matches the `scope` parameter of a challenge, which names a repository, and the adjacent comma
/// (RFC 9110, 11.2).
static SCOPE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?i)\s*,\s*scope="[^"]*"|\bscope="[^"]*"\s*,?\s*"#).ok());

/// The URL of an API root, the name of a repository below it if any, and the client's other
/// credentials.
type ChallengeKey = (String, Option<String>, Credential);

/// The latest challenges to clients without `Authorization`. An empty list means that they were
/// served.
pub(super) struct Challenges(Mutex<LruCache<ChallengeKey, Vec<HeaderValue>>>);

/// A client's initial request to the registry API, which has no `Authorization` yet.
pub(super) struct AnonymousRequest {
    root: String,
    /// `None` for the API root.
    repository: Option<Repository>,
    credential: Credential,
}

impl AnonymousRequest {
    /// Returns `None` unless the request is such a GET or HEAD, of the root, a manifest or a blob.
    pub(super) fn of(
        method: &Method,
        headers: &HeaderMap,
        registry: &str,
        path: &str,
    ) -> Option<Self> {
        if !matches!(*method, Method::GET | Method::HEAD) || headers.contains_key(AUTHORIZATION) {
            return None;
        }
        let (prefix, below) = path.split_once("/v2/")?;
        let repository = match route::route(path) {
            Route::Blob { name, .. } | Route::Manifest { name, .. } => Some(Repository {
                registry: registry.to_owned(),
                name,
            }),
            _ if below.is_empty() => None,
            _ => return None,
        };
        Some(Self {
            root: format!("{registry}{prefix}"),
            repository,
            credential: Credential::of(headers),
        })
    }

    fn key(&self) -> ChallengeKey {
        let name = self.repository.as_ref().map(|it| it.name.clone());
        (self.root.clone(), name, self.credential)
    }

    fn root_key(&self) -> ChallengeKey {
        (self.root.clone(), None, self.credential)
    }
}

impl Challenges {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(PLACES_MAX)))
    }

    /// Records the registry's response, or replays an earlier one if the registry is down.
    pub(super) fn record_or_replay(
        &self,
        anonymous: &AnonymousRequest,
        authorizer: &Authorizer,
        result: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if is_down(&result) {
            return self.replay(anonymous, authorizer).map_or(result, Ok);
        }
        let Ok(response) = &result else { return result };
        let challenges = response.headers().get_all(WWW_AUTHENTICATE);
        let challenges: Vec<HeaderValue> = challenges.iter().filter_map(without_scope).collect();
        let mut last = lock(&self.0);
        if response.status() == StatusCode::UNAUTHORIZED && !challenges.is_empty() {
            // This stands for the root's challenge until a client requests the root.
            last.get_or_insert(anonymous.root_key(), || challenges.clone());
            last.put(anonymous.key(), challenges);
        } else if response.status().is_success() {
            last.put(anonymous.key(), Vec::new());
        }
        result
    }

    fn replay(
        &self,
        anonymous: &AnonymousRequest,
        authorizer: &Authorizer,
    ) -> Option<Response<AnswerBody>> {
        let known = |key| lock(&self.0).get(&key).cloned();
        let last = known(anonymous.key()).or_else(|| known(anonymous.root_key()))?;
        let challenges = match (authorizer.outage_policy(), &anonymous.repository) {
            // A client that is served regardless needs no token, and the token server may be down.
            (WhenRegistryDown::Allow, None) => Vec::new(),
            (WhenRegistryDown::Seen, None) => last,
            (WhenRegistryDown::Seen, Some(repository))
                if !last.is_empty() && authorizer.has_seen(repository, |it| !it.is_anonymous()) =>
            {
                last
            }
            _ => return None,
        };
        let mut response = Response::new(body::full("{}"));
        if !challenges.is_empty() {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
        }
        let headers = response.headers_mut();
        headers.insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
        headers.extend(challenges.into_iter().map(|it| (WWW_AUTHENTICATE, it)));
        Some(response)
    }
}

/// Removes the scope, so that the challenge fits any repository of the registry. Other clients must
/// not learn this repository's name, and can fill in their own. Returns `None` if the challenge is
/// unreadable.
fn without_scope(challenge: &HeaderValue) -> Option<HeaderValue> {
    let text = SCOPE.as_ref()?.replace_all(challenge.to_str().ok()?, "");
    HeaderValue::try_from(text.as_ref()).ok()
}

/// Returns whether the registry is unreachable, or it or its gateway reports an outage.
pub(super) fn is_down<B>(result: &Result<Response<B>, Refusal>) -> bool {
    match result {
        Ok(response) => is_outage_status(response.status()),
        Err(Refusal::Upstream { fault, .. }) => {
            matches!(
                fault,
                UpstreamFault::Unreachable | UpstreamFault::Busy { .. }
            )
        }
        Err(refusal) => matches!(refusal, Refusal::Unavailable(_)),
    }
}

/// Returns whether the status reports a rate limit, overload or server failure rather than a
/// result.
pub(super) fn is_outage_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 500 | 502..=504)
}
