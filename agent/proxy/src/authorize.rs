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
use memory::{SEEN, VerdictCache};

/// The digest of the content, according to the registry.
pub(super) const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// The header by which clients detect the registry API.
pub(super) const API_VERSION: HeaderName =
    HeaderName::from_static("docker-distribution-api-version");

/// Timeout for authorizing a known blob for a client that the registry has accepted before. Some
/// pull-through caches, such as Nexus, fetch the whole layer before they answer even a HEAD.
const LET_IN_PATIENCE: Duration = Duration::from_secs(5);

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
            Self::Refused(answer) => f.debug_tuple("Refused").field(&answer.status()).finish(),
            Self::PassThrough => f.write_str("PassThrough"),
            Self::Unavailable(error) => f.debug_tuple("Unavailable").field(error).finish(),
        }
    }
}

/// The key of an authorization check: a client, a repository and a digest.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AccessQuery {
    repository: Repository,
    asker: Principal,
    digest: Digest,
    /// Whether the request is for a manifest. A registry need not serve its manifests as blobs.
    manifest: bool,
}

impl AccessQuery {
    fn of(origin: &BlobOrigin, repository: &Repository, digest: &Digest) -> Self {
        Self {
            repository: repository.clone(),
            asker: Principal::of(&origin.headers).with_query(origin.url.query()),
            digest: *digest,
            manifest: matches!(route::route(origin.url.path()), Route::Manifest { .. }),
        }
    }
}

/// Authorizes clients with registries and caches the results briefly. An agent has one instance.
pub struct Authorizer {
    upstream: Arc<Upstream>,
    when_down: WhenRegistryDown,
    memory: Mutex<VerdictCache>,
    asking: SingleFlight<AccessQuery, AccessVerdict>,
}

impl Authorizer {
    /// Creates an authorizer with an empty cache.
    #[must_use]
    pub fn new(upstream: Arc<Upstream>, when_down: WhenRegistryDown) -> Self {
        Self {
            upstream,
            when_down,
            memory: Mutex::new(VerdictCache::new()),
            asking: SingleFlight::new(Duration::MAX),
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
        let question = AccessQuery::of(origin, repository, digest);
        if let Some(verdict) = self.memory().verdict(&question, Instant::now()) {
            return verdict;
        }
        let ask = async { JoinOutcome::<_, AccessVerdict>::All(self.ask(origin, &question).await) };
        match self.asking.join(question.clone(), ask).await {
            JoinOutcome::All(verdict) | JoinOutcome::One(verdict) => verdict,
        }
    }

    async fn ask(&self, origin: &BlobOrigin, question: &AccessQuery) -> AccessVerdict {
        let asked = Instant::now();
        let asking = ask::blob(&self.upstream, origin, question);
        let let_in = self
            .memory()
            .when_down(WhenRegistryDown::Seen, question, asked)
            .is_some();
        let answer = if let_in {
            timeout(LET_IN_PATIENCE, asking).await.ok()
        } else {
            Some(asking.await)
        };
        let now = Instant::now();
        let mut memory = self.memory();
        if answer
            .as_ref()
            .is_none_or(|verdict| matches!(verdict, AccessVerdict::Unavailable(_)))
            && let Some(verdict) = self.decide(&mut memory, question, now)
        {
            return verdict;
        }
        // After a timeout, the registry authorizes the client's own request instead.
        let verdict = answer.unwrap_or(AccessVerdict::PassThrough);
        memory.heard(question, &verdict, asked);
        memory.answered(question.clone(), verdict.clone(), asked, now);
        verdict
    }

    /// Grants access without the registry, if the policy allows. The grant expires as quickly as a
    /// refusal.
    fn decide(
        &self,
        memory: &mut VerdictCache,
        question: &AccessQuery,
        now: Instant,
    ) -> Option<AccessVerdict> {
        let length = memory.when_down(self.when_down, question, now)?;
        let mut headers = described(&question.digest);
        if question.manifest {
            // The manifest itself has to say.
            headers.remove(CONTENT_TYPE);
        }
        let verdict = AccessVerdict::Granted { length, headers };
        memory.decided(question.clone(), verdict.clone(), now);
        Some(verdict)
    }

    /// Like [`Self::blob`], but for a registry known to be down. The cluster reports that the
    /// repository contains `said`.
    pub(super) fn without_registry(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        said: Descriptor,
    ) -> Option<AccessVerdict> {
        let (question, now) = (
            AccessQuery::of(origin, repository, &said.digest),
            Instant::now(),
        );
        let mut memory = self.memory();
        memory.named(repository, said);
        memory
            .verdict(&question, now)
            .or_else(|| self.decide(&mut memory, &question, now))
    }

    /// Returns whether `when_registry_down` lets the client read the repository during an outage.
    pub(super) fn lets_in(&self, repository: &Repository, client: &HeaderMap) -> bool {
        self.memory().lets_in(
            self.when_down,
            repository,
            Principal::of(client),
            Instant::now(),
        )
    }

    /// Records another member's report that the registry accepted an anonymous client `age` ago.
    pub(super) fn let_anybody_in(&self, repository: &Repository, age: Duration) {
        self.memory().saw(
            repository,
            Principal::anybody(),
            Instant::now() + SEEN.saturating_sub(age),
        );
    }

    /// Returns whether the client is anonymous.
    pub(super) fn is_anybody(client: &HeaderMap) -> bool {
        Principal::of(client).known_as == Principal::anybody()
    }

    /// Records a refusal, if the response to a manifest request is one. Returns whether the
    /// repository has just stopped accepting anonymous clients.
    pub(super) fn saw_refusal<B>(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        answer: &Response<B>,
    ) -> bool {
        let asker = Principal::of(client);
        asker.is_refused_by(answer)
            && self.memory().refused(repository, asker)
            && Self::is_anybody(client)
    }

    /// Returns whether the client's grant came from the registry rather than the outage policy.
    pub(super) fn is_vouched_for(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> bool {
        self.memory()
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
    pub fn saw_manifest(
        &self,
        repository: &Repository,
        headers: &HeaderMap,
        content_type: &str,
        body: &[u8],
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        self.memory().listed(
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
    /// As with [`Self::saw_manifest`], call this only for the registry's own 200 response to a URL
    /// without a query.
    pub fn saw_manifest_head(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        answer: &HeaderMap,
    ) {
        let digest = answer
            .get(DIGEST)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let length = answer
            .get(CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let (Some(digest), Some(length @ 1..)) = (digest, length) else {
            return;
        };
        if answer.contains_key(CONTENT_ENCODING) {
            return;
        }
        let question = AccessQuery {
            repository: repository.clone(),
            asker: Principal::of(client),
            digest,
            manifest: true,
        };
        let verdict = AccessVerdict::Granted {
            length,
            headers: ask::said_again(answer),
        };
        let now = Instant::now();
        let mut memory = self.memory();
        memory.heard(&question, &verdict, now);
        memory.answered(question, verdict, now, now);
    }

    /// Removes the cached results for a blob or manifest, for all clients.
    pub fn forget(&self, repository: &Repository, digest: &Digest) {
        self.memory().forget(repository, digest);
    }

    /// Like [`Self::saw_manifest`], for a verified manifest that the swarm served.
    ///
    /// The grants for its blobs date from the registry's grant for the manifest, so a revocation
    /// takes effect in time. If the manifest was granted without the registry, each blob needs its
    /// own check.
    pub fn note_held_manifest(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
        content_type: &str,
        body: &[u8],
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        let question = AccessQuery::of(origin, repository, digest);
        let mut memory = self.memory();
        match memory.granted_at(&question) {
            Some(asked) => memory.listed(repository, question.asker, &manifest, asked),
            None => manifest
                .blobs
                .iter()
                .for_each(|blob| _ = memory.named(repository, *blob)),
        }
        drop(memory);
        manifest
    }

    fn memory(&self) -> MutexGuard<'_, VerdictCache> {
        lock(&self.memory)
    }
}

/// Returns typical registry headers for a blob, for use when the registry was not asked about it.
pub(super) fn described(digest: &Digest) -> HeaderMap {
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
