//! What a registry asks its clients for, said again while the registry is down.
//!
//! No runtime sends credentials before it was asked for them, and some ask for `/v2/` before anything else. Without these
//! answers nobody would get as far as the blobs that are in the cache (`when_registry_down`).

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
use super::respond::{Fault, Refusal};

/// Registries that are remembered: more than a cluster has. Of the least recently used nothing is said while it is down.
const REGISTRIES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The part of a challenge that names the repository it was said of, with the comma beside it (RFC 9110, 11.2).
static SCOPE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?i)\s*,\s*scope="[^"]*"|\bscope="[^"]*"\s*,?\s*"#).ok());

/// What one registry said last.
#[derive(Clone, Debug, Default)]
struct Said {
    /// To clients without credentials, whatever they asked for.
    challenges: Vec<HeaderValue>,
    /// It lets everybody have `/v2/`.
    open: bool,
}

/// What registries ask for.
pub(super) struct Challenges {
    policy: WhenRegistryDown,
    said: Mutex<LruCache<String, Said>>,
}

/// A request that a client makes before it was asked for credentials.
pub(super) struct First {
    registry: String,
    root: bool,
}

impl First {
    /// The request to `registry`, if it is one.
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

    /// Notes what came of a request, or answers in the place of a registry that is down.
    pub(super) fn answer(
        &self,
        first: &First,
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
            let said = said.get_or_insert_mut(first.registry.clone(), Said::default);
            if asks {
                said.challenges = challenges;
            }
            if first.root {
                said.open = open;
            }
        }
        came
    }

    fn again(&self, first: &First) -> Option<Response<AnswerBody>> {
        if self.policy == WhenRegistryDown::Deny {
            return None;
        }
        let said = lock(&self.said).get(&first.registry).cloned()?;
        // A client that is served in any case needs no token: the token server may be down as well.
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

/// A challenge for any repository of its registry: others are not to learn the name of this one, and need a token for theirs, which
/// they know themselves. None if it cannot be read.
fn without_scope(challenge: &HeaderValue) -> Option<HeaderValue> {
    let text = SCOPE.as_ref()?.replace_all(challenge.to_str().ok()?, "");
    HeaderValue::try_from(text.as_ref()).ok()
}

/// Whether the registry did not answer, or what stands before it did so in its place; or it did, but not to the question.
pub(super) fn is_down(came: &Result<Response<AnswerBody>, Refusal>) -> bool {
    match came {
        Ok(answer) => is_out(answer.status()),
        Err(Refusal::Upstream { fault, .. }) => {
            matches!(fault, Fault::Unreachable | Fault::Busy { .. })
        }
        Err(refusal) => matches!(refusal, Refusal::Unavailable(_)),
    }
}

/// Whether a status says nothing of what was asked for: the registry limits the rate, is overloaded, or fails.
pub(super) fn is_out(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 500 | 502..=504)
}
