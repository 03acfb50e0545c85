//! Per-registry concurrency limits and backoff.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_swarm::times;
use http::header::RETRY_AFTER;
use http::{HeaderMap, Response, StatusCode};
use hyper::body::Incoming;
use lru::LruCache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::headers::Credential;

/// Maximum number of concurrent fetches per registry; further ones wait. A cold pull of ten layers
/// needs about as many, and each holds a connection and its buffers.
pub const FETCHES_MAX: usize = 16;

/// Maximum number of concurrent HEAD requests per registry; further ones wait. They are small, but
/// scanning a list of images must not overload a registry.
const PROBES_MAX: usize = 32;

/// The number of registries tracked. The least recently used is evicted, and may then see twice the
/// limit until its old requests end.
const REGISTRIES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The number of backoffs stored, one per host and credential. The oldest is evicted, which costs
/// one request.
const PAUSES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

struct HostPermits {
    fetches: Arc<Semaphore>,
    probes: Arc<Semaphore>,
}

pub(super) struct HostLimits {
    permits: Mutex<LruCache<String, HostPermits>>,
    pauses: Mutex<LruCache<(String, Option<Credential>), HostPause>>,
}

/// A backoff that a host has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HostPause {
    /// The status that the host sent.
    pub(super) status: StatusCode,
    pub(super) until: Instant,
}

impl HostLimits {
    pub(super) fn new() -> Self {
        Self {
            permits: Mutex::new(LruCache::new(REGISTRIES_MAX)),
            pauses: Mutex::new(LruCache::new(PAUSES_MAX)),
        }
    }

    /// Waits for a fetch slot. Dropping the permit frees it.
    pub(super) async fn acquire_fetch(&self, registry: &str) -> Option<OwnedSemaphorePermit> {
        let semaphore = self.semaphore(registry, |semaphore| semaphore.fetches.clone());
        // The semaphore is never closed, so this cannot fail.
        semaphore.acquire_owned().await.ok()
    }

    pub(super) async fn acquire_probe(&self, registry: &str) -> Option<OwnedSemaphorePermit> {
        let semaphore = self.semaphore(registry, |semaphore| semaphore.probes.clone());
        semaphore.acquire_owned().await.ok()
    }

    fn semaphore(
        &self,
        registry: &str,
        select: impl Fn(&HostPermits) -> Arc<Semaphore>,
    ) -> Arc<Semaphore> {
        let mut permits = lock(&self.permits);
        select(permits.get_or_insert_ref(registry, || HostPermits {
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
            probes: Arc::new(Semaphore::new(PROBES_MAX)),
        }))
    }

    /// Records any backoff that a response requests. A 503 applies to all clients, and a 429 only
    /// to these credentials. Without `Retry-After` there is no backoff.
    pub(super) fn record_backoff(
        &self,
        host: &str,
        credential: Credential,
        response: &Response<Incoming>,
    ) {
        let (status, headers) = (response.status(), response.headers());
        if is_busy(status) && headers.contains_key(RETRY_AFTER) {
            let until = Instant::now() + retry_after(headers, SystemTime::now());
            self.pause(host, credential, HostPause { status, until });
        }
    }

    fn pause(&self, host: &str, credential: Credential, pause: HostPause) {
        let scope = Some(credential).filter(|_| pause.status == StatusCode::TOO_MANY_REQUESTS);
        lock(&self.pauses).put((host.to_owned(), scope), pause);
    }

    /// Returns the host's active backoff for these credentials, if any.
    pub(super) fn paused(&self, host: &str, credential: Credential) -> Option<HostPause> {
        let mut pauses = lock(&self.pauses);
        [None, Some(credential)].into_iter().find_map(|scope| {
            let key = (host.to_owned(), scope);
            let pause = *pauses.get(&key)?;
            if Instant::now() < pause.until {
                return Some(pause);
            }
            pauses.pop(&key);
            None
        })
    }
}

/// Returns whether a status asks for a backoff.
pub(super) fn is_busy(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    )
}

/// Parses `Retry-After` as seconds or a date (RFC 9110, 10.2.3), and caps the result.
pub(super) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Duration {
    let Some(text) = headers
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok())
    else {
        return times::PAUSE;
    };
    let text = text.trim();
    let pause = match (text.parse(), httpdate::parse_http_date(text)) {
        (Ok(seconds), _) => Duration::from_secs(seconds),
        // A date in the past means now.
        (_, Ok(date)) => date.duration_since(now).unwrap_or_default(),
        _ => times::PAUSE,
    };
    // Registries may ask for hours, but a client must get a response sooner.
    pause.min(times::PAUSE_MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        for (text, expected) in [
            (Some("7"), 7),
            (Some(" 0 "), 0),
            (Some("86400"), 300),
            (Some("99999999999999999999999"), 1),
            (Some("Sun, 06 Nov 1994 08:50:07 GMT"), 30),
            (Some("Sun, 06 Nov 1994 08:00:00 GMT"), 0),
            (Some("-5"), 1),
            (Some("soon"), 1),
            (None, 1),
        ] {
            let headers = text
                .map(|text| (RETRY_AFTER, text.parse().unwrap()))
                .into_iter()
                .collect();
            assert_eq!(
                retry_after(&headers, now),
                Duration::from_secs(expected),
                "{text:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backoff_is_scoped_and_expires() {
        let who = Credential::of(&HeaderMap::new());
        for (status, for_others) in [
            (StatusCode::TOO_MANY_REQUESTS, false),
            (StatusCode::SERVICE_UNAVAILABLE, true),
        ] {
            let limits = HostLimits::new();
            let pause = HostPause {
                status,
                until: Instant::now() + Duration::from_secs(5),
            };
            limits.pause("https://a:443", who, pause);
            assert_eq!(limits.paused("https://a:443", who), Some(pause));
            assert_eq!(limits.paused("https://b:443", who), None);
            assert_eq!(
                limits.paused("https://a:443", who.with_query(Some("x"))),
                Some(pause).filter(|_| for_others)
            );
            tokio::time::advance(Duration::from_secs(5)).await;
            assert_eq!(limits.paused("https://a:443", who), None);
        }
    }

    #[tokio::test]
    async fn one_registry_does_not_block_another() {
        let limits = HostLimits::new();
        let mut held = Vec::new();
        for _ in 0..FETCHES_MAX {
            held.push(limits.acquire_fetch("a").await.unwrap());
        }
        assert!(futures_util::FutureExt::now_or_never(limits.acquire_fetch("a")).is_none());
        assert!(futures_util::FutureExt::now_or_never(limits.acquire_fetch("b")).is_some());
        assert!(futures_util::FutureExt::now_or_never(limits.acquire_probe("a")).is_some());
        held.pop();
        assert!(futures_util::FutureExt::now_or_never(limits.acquire_fetch("a")).is_some());
    }
}
