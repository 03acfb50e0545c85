//! Checks with the registry that a client may read a blob.
//!
//! A cached blob was fetched with one client's credentials, which prove nothing about the next
//! client. Each client is therefore authorized by the registry with its own credentials, and the
//! result is cached briefly. A manifest also authorizes its recipient for the blobs it lists,
//! within the same repository. A normal pull thus needs no extra request.
//!
//! See `route` for which URLs are blobs, and `respond` for error responses.

mod ask;
mod asker;
mod memory;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_config::WhenRegistryDown;
use darter_images::manifest::{Descriptor, ImageManifest};
use darter_swarm::tags::TagMeaning;
use darter_tracker::Digest;
use darter_upstream::{BlobOrigin, OriginError, RedactedHeaders, Upstream};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderMap,
    HeaderValue,
};
use http::{HeaderName, Response};
use tokio::time::{Instant, timeout};

use super::join::{JoinOutcome, SingleFlight};
use super::route::{self, Route};
use asker::Principal;
use memory::{SEEN_TTL, VerdictCache};

/// The digest of the content, according to the registry.
pub(super) const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// The header by which clients detect the registry API.
pub(super) const API_VERSION: HeaderName =
    HeaderName::from_static("docker-distribution-api-version");

/// Timeout for authorizing a known blob for a client that the registry has accepted before. Some
/// pull-through caches, such as Nexus, fetch the whole layer before they answer even a HEAD.
const KNOWN_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A repository of one registry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Repository {
    /// `scheme://host:port` in the canonical form of [`Upstream::origin_of`].
    pub registry: String,
    /// The name between `/v2/` and `/blobs/`, such as `library/alpine`.
    pub name: String,
}

/// The result of an authorization check.
#[derive(Clone)]
pub enum AccessVerdict {
    /// The client may read the blob.
    Granted {
        /// The length in bytes, never zero. Unverified until the registry's first ranged response.
        length: u64,
        /// The response headers that the registry would send, without a length.
        headers: HeaderMap,
    },
    /// The client may read the file, but its source reports no length.
    Unmeasured {
        /// The source's response headers.
        headers: HeaderMap,
    },
    /// The registry refused the client with this response.
    Refused(Response<Bytes>),
    /// The request must go to the registry, for example because the blob is empty or of unknown
    /// length.
    PassThrough,
    /// The registry is down, so the check has no result.
    Unavailable(Arc<OriginError>),
}

impl fmt::Debug for AccessVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted { length, headers } => f
                .debug_struct("Granted")
                .field("length", length)
                .field("headers", &RedactedHeaders(headers))
                .finish(),
            Self::Unmeasured { headers } => f
                .debug_struct("Unmeasured")
                .field("headers", &RedactedHeaders(headers))
                .finish(),
            Self::Refused(response) => f.debug_tuple("Refused").field(&response.status()).finish(),
            Self::PassThrough => f.write_str("PassThrough"),
            Self::Unavailable(error) => f.debug_tuple("Unavailable").field(error).finish(),
        }
    }
}

/// The key of an authorization check: a client, a repository and a digest.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AccessQuery {
    repository: Repository,
    principal: Principal,
    digest: Digest,
    /// Whether the request is for a manifest. A registry need not serve its manifests as blobs.
    manifest: bool,
}

impl AccessQuery {
    fn of(origin: &BlobOrigin, repository: &Repository, digest: &Digest) -> Self {
        Self {
            repository: repository.clone(),
            principal: Principal::of(&origin.headers).with_query(origin.url.query()),
            digest: *digest,
            manifest: matches!(route::route(origin.url.path()), Route::Manifest { .. }),
        }
    }

    /// Returns the key of a manifest whose URL has no query.
    fn manifest(repository: &Repository, client: &HeaderMap, digest: Digest) -> Self {
        Self {
            repository: repository.clone(),
            principal: Principal::of(client),
            digest,
            manifest: true,
        }
    }
}

/// Authorizes clients with registries and caches the results briefly. An agent has one instance.
pub struct Authorizer {
    upstream: Arc<Upstream>,
    outage_policy: WhenRegistryDown,
    cache: Mutex<VerdictCache>,
    in_flight: SingleFlight<AccessQuery, AccessVerdict>,
}

impl Authorizer {
    /// Creates an authorizer with an empty cache.
    #[must_use]
    pub fn new(upstream: Arc<Upstream>, outage_policy: WhenRegistryDown) -> Self {
        Self {
            upstream,
            outage_policy,
            cache: Mutex::new(VerdictCache::new()),
            in_flight: SingleFlight::new(Duration::MAX),
        }
    }

    /// Checks whether the client that requested `origin` may read the blob.
    ///
    /// Grants are cached for a minute and refusals for 5 s. Concurrent identical checks share one
    /// request to the registry.
    pub async fn blob(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> AccessVerdict {
        let query = AccessQuery::of(origin, repository, digest);
        if let Some(verdict) = self.cache().verdict(&query, Instant::now()) {
            return verdict;
        }
        let request = async {
            JoinOutcome::<_, AccessVerdict>::All(self.query_registry(origin, &query).await)
        };
        match self.in_flight.join(query.clone(), request).await {
            JoinOutcome::All(verdict) | JoinOutcome::One(verdict) => verdict,
        }
    }

    async fn query_registry(&self, origin: &BlobOrigin, query: &AccessQuery) -> AccessVerdict {
        let requested_at = Instant::now();
        let request = ask::blob(&self.upstream, origin, query);
        let is_known = self
            .cache()
            .length_during_outage(WhenRegistryDown::Seen, query, requested_at)
            .is_some();
        let response = if is_known {
            timeout(KNOWN_CLIENT_TIMEOUT, request).await.ok()
        } else {
            Some(request.await)
        };
        let now = Instant::now();
        let mut cache = self.cache();
        if response
            .as_ref()
            .is_none_or(|verdict| matches!(verdict, AccessVerdict::Unavailable(_)))
            && let Some(verdict) = self.grant_by_policy(&mut cache, query, now)
        {
            return verdict;
        }
        // After a timeout, the registry authorizes the client's own request instead.
        let verdict = response.unwrap_or(AccessVerdict::PassThrough);
        cache.update_outage_state(query, &verdict, requested_at);
        cache.insert_response(query.clone(), verdict.clone(), requested_at, now);
        verdict
    }

    /// Grants access without the registry, if the policy allows. The grant expires as quickly as a
    /// refusal.
    fn grant_by_policy(
        &self,
        cache: &mut VerdictCache,
        query: &AccessQuery,
        now: Instant,
    ) -> Option<AccessVerdict> {
        let length = cache.length_during_outage(self.outage_policy, query, now)?;
        let mut headers = default_blob_headers(&query.digest);
        if query.manifest {
            // The media type comes from the manifest itself.
            headers.remove(CONTENT_TYPE);
        }
        let verdict = AccessVerdict::Granted { length, headers };
        cache.insert_offline(query.clone(), verdict.clone(), now);
        Some(verdict)
    }

    /// Like [`Self::blob`], but for a registry known to be down. The cluster reports that the
    /// repository contains `descriptor`.
    pub(super) fn authorize_offline(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        descriptor: Descriptor,
    ) -> Option<AccessVerdict> {
        let (query, now) = (
            AccessQuery::of(origin, repository, &descriptor.digest),
            Instant::now(),
        );
        let mut cache = self.cache();
        cache.record_length(repository, descriptor);
        cache
            .verdict(&query, now)
            .or_else(|| self.grant_by_policy(&mut cache, &query, now))
    }

    /// Returns whether `when_registry_down` lets the client read the repository during an outage.
    pub(super) fn allows_during_outage(&self, repository: &Repository, client: &HeaderMap) -> bool {
        self.cache().allows_during_outage(
            self.outage_policy,
            repository,
            Principal::of(client),
            Instant::now(),
        )
    }

    /// Records another member's report that the registry accepted an anonymous client `age` ago.
    pub(super) fn record_anonymous_access(&self, repository: &Repository, age: Duration) {
        self.cache().mark_seen(
            repository,
            Principal::anonymous(),
            Instant::now() + SEEN_TTL.saturating_sub(age),
        );
    }

    /// Returns whether the client is anonymous.
    pub(super) fn is_anonymous(client: &HeaderMap) -> bool {
        Principal::of(client).identity == Principal::anonymous()
    }

    /// Records a refusal, if the response to a manifest request is one. Returns whether the
    /// repository has just stopped accepting anonymous clients.
    pub(super) fn record_refusal<B>(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        response: &Response<B>,
    ) -> bool {
        let principal = Principal::of(client);
        principal.is_refused_by(response)
            && self.cache().unmark_seen(repository, principal)
            && Self::is_anonymous(client)
    }

    /// Returns whether the client's grant came from the registry rather than the outage policy.
    pub(super) fn is_granted_by_registry(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> bool {
        self.cache()
            .granted_at(&AccessQuery::of(origin, repository, digest))
            .is_some()
    }

    /// Checks the client's access to a file at `source`. The result is never cached, so that
    /// changes to the file are detected.
    pub async fn file(&self, origin: &BlobOrigin, source: &str) -> AccessVerdict {
        ask::file(&self.upstream, origin, source).await
    }

    /// Parses a manifest that the registry served, and grants the client its blobs for a minute.
    ///
    /// Call this only for the registry's own 200 response to a GET whose URL has no query. A query
    /// may contain credentials.
    pub fn record_manifest(
        &self,
        repository: &Repository,
        headers: &HeaderMap,
        content_type: &str,
        body: &[u8],
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        self.cache().grant_blobs(
            repository,
            Principal::of(headers),
            &manifest,
            Instant::now(),
        );
        manifest
    }

    /// Records the registry's response to a HEAD of a manifest, and grants the client that manifest
    /// for a minute.
    ///
    /// As with [`Self::record_manifest`], call this only for the registry's own 200 response to a
    /// URL without a query.
    pub fn record_manifest_head(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        response: &HeaderMap,
    ) {
        let digest = response
            .get(DIGEST)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let length = response
            .get(CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let (Some(digest), Some(length @ 1..)) = (digest, length) else {
            return;
        };
        if response.contains_key(CONTENT_ENCODING) {
            return;
        }
        let query = AccessQuery::manifest(repository, client, digest);
        let verdict = AccessVerdict::Granted {
            length,
            headers: ask::forwarded_headers(response),
        };
        let now = Instant::now();
        let mut cache = self.cache();
        cache.update_outage_state(&query, &verdict, now);
        cache.insert_response(query, verdict, now, now);
    }

    /// Records the grant that the registry gave the same credentials on another node at
    /// `granted_at`. A later response to this node takes precedence.
    pub(super) fn record_shared_grant(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        meaning: TagMeaning,
        granted_at: Instant,
    ) {
        let query = AccessQuery::manifest(repository, client, meaning.digest);
        let mut headers = default_blob_headers(&meaning.digest);
        // The media type comes from the manifest itself, and the response may be for a tag.
        headers.remove(CONTENT_TYPE);
        headers.remove(CACHE_CONTROL);
        let verdict = AccessVerdict::Granted {
            length: meaning.length,
            headers,
        };
        let mut cache = self.cache();
        if cache
            .requested_at(&query)
            .is_none_or(|own| own < granted_at)
        {
            cache.update_outage_state(&query, &verdict, granted_at);
            cache.insert_response(query, verdict, granted_at, granted_at);
        }
    }

    /// Returns whether a result for this client and manifest is cached.
    pub(super) fn has_manifest_verdict(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        digest: Digest,
    ) -> bool {
        let query = AccessQuery::manifest(repository, client, digest);
        self.cache().verdict(&query, Instant::now()).is_some()
    }

    /// Returns a manifest's length and the time of the registry's grant, if the client has one.
    pub(super) fn manifest_grant(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        digest: Digest,
    ) -> Option<(u64, Instant)> {
        let query = AccessQuery::manifest(repository, client, digest);
        let mut cache = self.cache();
        match cache.verdict(&query, Instant::now())? {
            AccessVerdict::Granted { length, .. } => Some((length, cache.granted_at(&query)?)),
            _ => None,
        }
    }

    /// Removes the cached results for a blob or manifest, for all clients.
    pub fn forget(&self, repository: &Repository, digest: &Digest) {
        self.cache().forget(repository, digest);
    }

    /// Like [`Self::record_manifest`], for a verified manifest that the swarm served.
    ///
    /// The grants for its blobs date from the registry's grant for the manifest, so a revocation
    /// takes effect in time. If the manifest was granted without the registry, each blob needs its
    /// own check.
    pub fn record_cached_manifest(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
        content_type: &str,
        body: &[u8],
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        let query = AccessQuery::of(origin, repository, digest);
        let mut cache = self.cache();
        match cache.granted_at(&query) {
            Some(requested_at) => {
                cache.grant_blobs(repository, query.principal, &manifest, requested_at)
            }
            None => manifest
                .blobs
                .iter()
                .for_each(|blob| _ = cache.record_length(repository, *blob)),
        }
        drop(cache);
        manifest
    }

    fn cache(&self) -> MutexGuard<'_, VerdictCache> {
        lock(&self.cache)
    }
}

/// Returns typical registry headers for a blob, for use when the registry was not asked about it.
pub(super) fn default_blob_headers(digest: &Digest) -> HeaderMap {
    let text = digest.to_string();
    let mut headers = HeaderMap::new();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    // One year: content named by its digest never changes.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("max-age=31536000"));
    headers.insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
    if let (Ok(digest), Ok(tag)) = (
        HeaderValue::try_from(&text),
        HeaderValue::try_from(format!("\"{text}\"")),
    ) {
        headers.insert(DIGEST, digest);
        headers.insert(ETAG, tag);
    }
    headers
}
