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
const YES_TIME: Duration = Duration::from_secs(60);

/// Lifetime of a grant while the hub is down.
const OUTAGE_TIME: Duration = Duration::from_secs(24 * 3600);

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
    pub(super) fn lately(&self, head: &Parts) -> Option<HubFile> {
        self.within(head, YES_TIME)
    }

    /// Returns the metadata that the hub sent for this client within the last day.
    pub(super) fn while_down(&self, head: &Parts) -> Option<HubFile> {
        self.within(head, OUTAGE_TIME)
    }

    pub(super) fn note(&self, head: &Parts, file: HubFile) {
        lock(&self.0).put(question(head), (file, Instant::now()));
    }

    /// Forgets the files that a response with this status denies to the client. A refusal covers
    /// the whole repository.
    pub(super) fn forget_refused(&self, head: &Parts, status: StatusCode) {
        let refused = question(head);
        let mut seen = lock(&self.0);
        match status {
            StatusCode::NOT_FOUND => {
                seen.pop(&refused);
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let is_covered = |(url, credential): &&HubFileKey| {
                    *credential == refused.1 && repository(url) == repository(&refused.0)
                };
                let known = seen.iter().map(|(question, _)| question);
                for question in known.filter(is_covered).cloned().collect::<Vec<_>>() {
                    seen.pop(&question);
                }
            }
            _ => {}
        }
    }

    fn within(&self, head: &Parts, time: Duration) -> Option<HubFile> {
        let mut seen = lock(&self.0);
        let (file, since) = seen.get(&question(head))?;
        (since.elapsed() < time).then(|| file.clone())
    }
}

fn question(head: &Parts) -> HubFileKey {
    (head.uri.to_string(), Credential::named(&head.headers))
}
