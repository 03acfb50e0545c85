//! Caches redirect targets, so that a file read with many range requests costs its upstream only
//! one request. Model hubs limit the rate of requests.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::table::LruTable;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::credential_hash::CredentialHash;
use super::request::UpstreamRequest;
use super::target::UpstreamTarget;

/// How long a target is reused. Signed URLs usually last longer; if one is refused, the upstream is
/// asked again.
const TARGET_TTL: Duration = Duration::from_secs(600);

/// Maximum number of cached targets. For the least recently used, the upstream is asked again.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The URL, the client's credentials, and whether a digest protects the bytes. A target that was
/// reached by a redirect from HTTPS to plain HTTP may be safe only with a digest.
type RedirectKey = (String, CredentialHash, bool);

/// The cached redirect targets.
pub(super) struct RedirectCache {
    /// Each target, and when the upstream redirected to it.
    targets: Expiring<RedirectKey, (UpstreamTarget, Instant)>,
    /// Each cell completes with the first request for its key.
    first_requests: LruTable<RedirectKey, Arc<OnceCell<()>>, { FILES_MAX.get() }>,
}

impl RedirectCache {
    pub(super) fn new() -> Self {
        Self {
            targets: Expiring::new(FILES_MAX, TARGET_TTL),
            first_requests: LruTable::default(),
        }
    }

    /// Runs `send` if this is the first call for this client and URL. Any later call waits until
    /// the first has finished, and returns `None` without running its `send`.
    pub(super) async fn run_if_first<T>(
        &self,
        request: &UpstreamRequest,
        send: impl Future<Output = T>,
    ) -> Option<T> {
        let key = cache_key(request);
        let first = self.first_requests.get_or_insert(key, Arc::default);
        let mut response = None;
        first
            .get_or_init(|| async { response = Some(send.await) })
            .await;
        response
    }

    /// Returns the target that this client was recently redirected to for this URL, and when.
    pub(super) fn get(&self, request: &UpstreamRequest) -> Option<(UpstreamTarget, Instant)> {
        self.targets.get(&cache_key(request))
    }

    pub(super) fn insert(&self, request: &UpstreamRequest, target: UpstreamTarget) {
        self.targets
            .insert(cache_key(request), (target, Instant::now()));
    }

    pub(super) fn forget(&self, request: &UpstreamRequest) {
        let (url, credential, _) = cache_key(request);
        for has_digest in [false, true] {
            self.targets.remove(&(url.clone(), credential, has_digest));
        }
    }
}

fn cache_key(request: &UpstreamRequest) -> RedirectKey {
    (
        request.sent_url().to_string(),
        request.credential_hash(),
        // Content that a digest names requires no version, such as an `ETag`. The access check of a
        // file counts as protected too, since it has yet to learn the version.
        request.version.is_none(),
    )
}
