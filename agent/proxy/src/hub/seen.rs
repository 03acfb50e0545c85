//! Caches the hub's file metadata per client. A GET after a HEAD needs no second check, and
//! authorized clients can still read the cluster's copy while the hub is down.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_upstream::Credential;
use http::StatusCode;
use http::request::Parts;
use lru::LruCache;
use tokio::time::Instant;

use super::{HubFile, repository};

/// Lifetime of a grant, the same as for blobs.
const GRANT_TTL: Duration = Duration::from_secs(60);

/// Lifetime of a grant while the hub is down.
const OUTAGE_TTL: Duration = Duration::from_secs(24 * 3600);

/// Number of cached files: enough for several models.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// A URL and the client's credentials.
type HubFileKey = (String, Credential);

#[derive(Debug)]
pub(super) struct HubFileCache(Mutex<LruCache<HubFileKey, (HubFile, Instant)>>);

impl HubFileCache {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(FILES_MAX)))
    }

    /// Returns the metadata that the hub sent for this client within the last minute.
    pub(super) fn get_fresh(&self, head: &Parts) -> Option<HubFile> {
        self.get_within(head, GRANT_TTL)
    }

    /// Returns the metadata that the hub sent for this client within the last day.
    pub(super) fn get_during_outage(&self, head: &Parts) -> Option<HubFile> {
        self.get_within(head, OUTAGE_TTL)
    }

    pub(super) fn insert(&self, head: &Parts, file: HubFile) {
        lock(&self.0).put(cache_key(head), (file, Instant::now()));
    }

    /// Forgets the files that a response with this status denies to the client. A refusal covers
    /// the whole repository.
    pub(super) fn forget_refused(&self, head: &Parts, status: StatusCode) {
        let refused = cache_key(head);
        let mut seen = lock(&self.0);
        match status {
            StatusCode::NOT_FOUND => {
                seen.pop(&refused);
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let is_covered = |(url, credential): &&HubFileKey| {
                    *credential == refused.1 && repository(url) == repository(&refused.0)
                };
                let known = seen.iter().map(|(cache_key, _)| cache_key);
                for cache_key in known.filter(is_covered).cloned().collect::<Vec<_>>() {
                    seen.pop(&cache_key);
                }
            }
            _ => {}
        }
    }

    fn get_within(&self, head: &Parts, age_max: Duration) -> Option<HubFile> {
        let mut seen = lock(&self.0);
        let (file, cached_at) = seen.get(&cache_key(head))?;
        (cached_at.elapsed() < age_max).then(|| file.clone())
    }
}

fn cache_key(head: &Parts) -> HubFileKey {
    (head.uri.to_string(), Credential::named(&head.headers))
}
