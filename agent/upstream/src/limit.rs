//! Limits on concurrent fetches, and the backoffs that sources request.
//!
//! Both apply to one client's credentials in one repository. A repository that hangs or fails, or a
//! user who is over a quota, therefore holds up nobody else.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_common::registry::RegistryPath;
use darter_swarm::source::Trouble;
use http::header::RETRY_AFTER;
use http::{Response, StatusCode};
use lru::LruCache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::error::trouble_of;
use super::headers::Credential;
use super::target::UpstreamTarget;

/// Maximum number of concurrent fetches per repository and credentials; further ones wait. A cold
/// pull of ten layers needs about as many, and each holds a connection and its buffers.
pub const FETCHES_MAX: usize = 16;

/// The number of scopes whose slots or backoffs are stored. The least recently used is evicted. It
/// may then see twice the limit until its old requests end, or one request during its backoff.
const SCOPES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

tokio::task_local! {
    /// If set, no backoff holds a request back. The value is whether the backoff also ends.
    static ENDS_PAUSES: bool;
}

/// Runs `requests` despite any backoff, which stays for others.
pub fn ignoring_pauses<F: Future>(requests: F) -> impl Future<Output = F::Output> {
    ENDS_PAUSES.scope(false, requests)
}

/// Runs `requests`, and ends each backoff that would hold one back. Its source may ask for it anew.
pub fn ending_pauses<F: Future>(requests: F) -> impl Future<Output = F::Output> {
    ENDS_PAUSES.scope(true, requests)
}

/// A hash of a client's credentials and a place on a source.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct LimitScope(blake3::Hash);

impl LimitScope {
    /// Returns the scope of exactly this URL.
    fn url(target: &UpstreamTarget, credential: Credential) -> Self {
        let url = target.uri.to_string();
        Self(blake3::keyed_hash(credential.as_bytes(), url.as_bytes()))
    }

    /// Returns the scope of the URL's repository. A URL outside a registry is a scope of its own.
    fn repository(target: &UpstreamTarget, credential: Credential) -> Self {
        let path = RegistryPath::parse(target.uri.path());
        let Some(path) = path.filter(|it| !it.name.is_empty()) else {
            return Self::url(target, credential);
        };
        let name = format!("{} {}", target.server, path.repository());
        Self(blake3::keyed_hash(credential.as_bytes(), name.as_bytes()))
    }
}

pub(super) struct SourceLimits {
    fetches: Mutex<LruCache<LimitScope, Arc<Semaphore>>>,
    pauses: Mutex<LruCache<LimitScope, SourcePause>>,
}

/// A backoff that a source has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SourcePause {
    /// The status that the source sent.
    pub(super) status: StatusCode,
    pub(super) until: Instant,
}

impl SourceLimits {
    pub(super) fn new() -> Self {
        Self {
            fetches: Mutex::new(LruCache::new(SCOPES_MAX)),
            pauses: Mutex::new(LruCache::new(SCOPES_MAX)),
        }
    }

    /// Waits for a fetch slot. Dropping the permit frees it.
    pub(super) async fn acquire_fetch(
        &self,
        target: &UpstreamTarget,
        credential: Credential,
    ) -> Option<OwnedSemaphorePermit> {
        let scope = LimitScope::repository(target, credential);
        let slots = lock(&self.fetches)
            .get_or_insert(scope, || Arc::new(Semaphore::new(FETCHES_MAX)))
            .clone();
        // The semaphore is never closed, so this cannot fail.
        slots.acquire_owned().await.ok()
    }

    /// Records any backoff that a response requests with `Retry-After`. A 429 covers the
    /// repository. A 503 covers only its URL, because a pull-through cache whose upstream is away
    /// still serves what it has.
    pub(super) fn record_backoff<B>(
        &self,
        target: &UpstreamTarget,
        credential: Credential,
        response: &Response<B>,
    ) {
        let (scope, pause) = match trouble_of(response) {
            _ if !response.headers().contains_key(RETRY_AFTER) => return,
            Some(Trouble::Limited(pause)) => (LimitScope::repository(target, credential), pause),
            Some(Trouble::Overloaded(pause)) => (LimitScope::url(target, credential), pause),
            _ => return,
        };
        let (status, until) = (response.status(), Instant::now() + pause);
        lock(&self.pauses).put(scope, SourcePause { status, until });
    }

    /// Returns the active backoff for this request, if any.
    pub(super) fn paused(
        &self,
        target: &UpstreamTarget,
        credential: Credential,
    ) -> Option<SourcePause> {
        let scopes = [LimitScope::repository, LimitScope::url].map(|it| it(target, credential));
        let mut pauses = lock(&self.pauses);
        if let Ok(ends) = ENDS_PAUSES.try_with(|it| *it) {
            for scope in scopes.iter().filter(|_| ends) {
                pauses.pop(scope);
            }
            return None;
        }
        scopes
            .iter()
            .filter_map(|scope| pauses.get(scope).copied())
            .find(|pause| Instant::now() < pause.until)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use http::HeaderMap;

    use super::*;

    fn target(url: &str) -> UpstreamTarget {
        UpstreamTarget::new(&url.parse().unwrap(), &[]).unwrap()
    }

    fn user(name: &str) -> Credential {
        Credential::of(&HeaderMap::new()).with_query(Some(name))
    }

    const BLOB: &str = "https://a/v2/team/app/blobs/1";

    #[tokio::test(start_paused = true)]
    async fn a_backoff_is_scoped_and_expires() {
        for (status, covers_repository) in [
            (StatusCode::TOO_MANY_REQUESTS, true),
            (StatusCode::SERVICE_UNAVAILABLE, false),
        ] {
            let limits = SourceLimits::new();
            let response = Response::builder().status(status).header(RETRY_AFTER, 5);
            limits.record_backoff(&target(BLOB), user("bob"), &response.body(()).unwrap());
            for (url, name, is_paused) in [
                (BLOB, "bob", true),
                (
                    "https://a/v2/team/app/manifests/1",
                    "bob",
                    covers_repository,
                ),
                (BLOB, "alice", false),
                ("https://a/v2/team/other/blobs/1", "bob", false),
                ("https://b/v2/team/app/blobs/1", "bob", false),
                ("https://a/v2/", "bob", false),
            ] {
                let pause = limits.paused(&target(url), user(name));
                assert_eq!(
                    pause.map(|pause| pause.status),
                    is_paused.then_some(status),
                    "{status} {url} {name}"
                );
            }
            tokio::time::advance(Duration::from_secs(5)).await;
            assert_eq!(limits.paused(&target(BLOB), user("bob")), None);
        }
    }

    #[test]
    fn hanging_fetches_block_only_their_user_and_repository() {
        let limits = SourceLimits::new();
        let acquire = |url, name| {
            futures_util::FutureExt::now_or_never(limits.acquire_fetch(&target(url), user(name)))
        };
        let mut held: Vec<_> = (0..FETCHES_MAX).map(|_| acquire(BLOB, "bob")).collect();
        assert!(acquire("https://a/v2/team/app/blobs/2", "bob").is_none());
        assert!(acquire(BLOB, "alice").is_some());
        assert!(acquire("https://a/v2/team/other/blobs/1", "bob").is_some());
        held.pop();
        assert!(acquire(BLOB, "bob").is_some());
    }
}
