//! Replays a registry's authentication challenges while it is down.
//!
//! Runtimes send credentials only after a challenge, and some request `/v2/` before anything else.
//! Without these responses, clients would never reach the cached blobs (`when_registry_down`).

use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

use darter_common::lock::lock;
use darter_config::WhenRegistryDown;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use http::{Method, Response, StatusCode};
use lru::LruCache;
use regex::Regex;

use super::authorize::API_VERSION;
use super::body::{self, AnswerBody};
use super::respond::{Refusal, UpstreamFault};

/// Registries whose challenges are stored; more than a cluster uses. The least recently used is
/// evicted, and nothing is replayed for it.
const REGISTRIES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// Matches the `scope` parameter of a challenge, which names a repository, and the adjacent comma
/// (RFC 9110, 11.2).
static SCOPE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?i)\s*,\s*scope="[^"]*"|\bscope="[^"]*"\s*,?\s*"#).ok());

/// A registry's latest responses to clients without credentials.
#[derive(Clone, Debug, Default)]
struct LastChallenge {
    /// Its challenges, for any path.
    challenges: Vec<HeaderValue>,
    /// Whether it serves `/v2/` without credentials.
    open: bool,
}

/// The stored challenges of all registries.
pub(super) struct Challenges {
    policy: WhenRegistryDown,
    last: Mutex<LruCache<String, LastChallenge>>,
}

/// A client's initial request, which has no credentials yet.
pub(super) struct AnonymousRequest {
    registry: String,
    is_root: bool,
}

impl AnonymousRequest {
    /// Returns `None` unless the request is a GET or HEAD without credentials.
    pub(super) fn of(
        method: &Method,
        headers: &HeaderMap,
        registry: &str,
        path: &str,
    ) -> Option<Self> {
        let is_read = *method == Method::GET || *method == Method::HEAD;
        let is_anonymous_read = is_read && !headers.contains_key(AUTHORIZATION);
        is_anonymous_read.then(|| Self {
            registry: registry.to_owned(),
            is_root: path.ends_with("/v2/"),
        })
    }
}

impl Challenges {
    pub(super) fn new(policy: WhenRegistryDown) -> Self {
        Self {
            policy,
            last: Mutex::new(LruCache::new(REGISTRIES_MAX)),
        }
    }

    /// Records the registry's response, or replays an earlier one if the registry is down.
    pub(super) fn record_or_replay(
        &self,
        anonymous: &AnonymousRequest,
        result: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if is_down(&result) {
            return self.replay(anonymous).map_or(result, Ok);
        }
        let Ok(response) = &result else { return result };
        let challenges: Vec<HeaderValue> = response
            .headers()
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(without_scope)
            .collect();
        let is_challenge = response.status() == StatusCode::UNAUTHORIZED && !challenges.is_empty();
        let open = anonymous.is_root && response.status() == StatusCode::OK;
        if is_challenge || open {
            let mut last = lock(&self.last);
            let last = last.get_or_insert_mut(anonymous.registry.clone(), LastChallenge::default);
            if is_challenge {
                last.challenges = challenges;
            }
            if anonymous.is_root {
                last.open = open;
            }
        }
        result
    }

    fn replay(&self, anonymous: &AnonymousRequest) -> Option<Response<AnswerBody>> {
        if self.policy == WhenRegistryDown::Deny {
            return None;
        }
        let last = lock(&self.last).get(&anonymous.registry).cloned()?;
        // A client that is served regardless needs no token, and the token server may be down too.
        let allows_all = self.policy == WhenRegistryDown::Allow;
        let open = anonymous.is_root && (last.open || allows_all);
        if !open && (last.challenges.is_empty() || allows_all) {
            return None;
        }
        let mut response = Response::new(body::full("{}"));
        response
            .headers_mut()
            .insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
        if !open {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
            response.headers_mut().extend(
                last.challenges
                    .into_iter()
                    .map(|challenge| (WWW_AUTHENTICATE, challenge)),
            );
        }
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
