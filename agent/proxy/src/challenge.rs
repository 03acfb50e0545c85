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
    said: Mutex<LruCache<String, LastChallenge>>,
}

/// A client's initial request, which has no credentials yet.
pub(super) struct AnonymousRequest {
    registry: String,
    root: bool,
}

impl AnonymousRequest {
    /// Returns `None` unless the request is a GET or HEAD without credentials.
    pub(super) fn of(
        method: &Method,
        headers: &HeaderMap,
        registry: &str,
        path: &str,
    ) -> Option<Self> {
        let reads = *method == Method::GET || *method == Method::HEAD;
        let first = reads && !headers.contains_key(AUTHORIZATION);
        first.then(|| Self {
            registry: registry.to_owned(),
            root: path.ends_with("/v2/"),
        })
    }
}

impl Challenges {
    pub(super) fn new(policy: WhenRegistryDown) -> Self {
        Self {
            policy,
            said: Mutex::new(LruCache::new(REGISTRIES_MAX)),
        }
    }

    /// Records the registry's response, or replays an earlier one if the registry is down.
    pub(super) fn answer(
        &self,
        first: &AnonymousRequest,
        came: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if is_down(&came) {
            return self.again(first).map_or(came, Ok);
        }
        let Ok(answer) = &came else { return came };
        let challenges: Vec<HeaderValue> = answer
            .headers()
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(without_scope)
            .collect();
        let asks = answer.status() == StatusCode::UNAUTHORIZED && !challenges.is_empty();
        let open = first.root && answer.status() == StatusCode::OK;
        if asks || open {
            let mut said = lock(&self.said);
            let said = said.get_or_insert_mut(first.registry.clone(), LastChallenge::default);
            if asks {
                said.challenges = challenges;
            }
            if first.root {
                said.open = open;
            }
        }
        came
    }

    fn again(&self, first: &AnonymousRequest) -> Option<Response<AnswerBody>> {
        if self.policy == WhenRegistryDown::Deny {
            return None;
        }
        let said = lock(&self.said).get(&first.registry).cloned()?;
        // A client that is served regardless needs no token, and the token server may be down too.
        let anybody = self.policy == WhenRegistryDown::Allow;
        let open = first.root && (said.open || anybody);
        if !open && (said.challenges.is_empty() || anybody) {
            return None;
        }
        let mut answer = Response::new(body::full("{}"));
        answer
            .headers_mut()
            .insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
        if !open {
            *answer.status_mut() = StatusCode::UNAUTHORIZED;
            answer.headers_mut().extend(
                said.challenges
                    .into_iter()
                    .map(|challenge| (WWW_AUTHENTICATE, challenge)),
            );
        }
        Some(answer)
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
pub(super) fn is_down<B>(came: &Result<Response<B>, Refusal>) -> bool {
    match came {
        Ok(answer) => is_out(answer.status()),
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
pub(super) fn is_out(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 500 | 502..=504)
}
