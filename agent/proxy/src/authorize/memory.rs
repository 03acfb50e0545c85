//! The cache of authorization results. It reads no clock: callers pass in the time.

use std::num::NonZeroUsize;
use std::time::Duration;

use darter_config::WhenRegistryDown;
use darter_images::manifest::{Descriptor, ImageManifest};
use darter_tracker::Digest;
use darter_upstream::Credential;
use lru::LruCache;
use tokio::time::Instant;

use super::asker::Principal;
use super::{AccessQuery, AccessVerdict, Repository, default_blob_headers};

/// Lifetime of a grant, counted from the request to the registry. A revocation takes effect within
/// this time.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(60);

/// Lifetime of a refusal. It keeps a client that retries at once from hammering the registry.
pub(super) const REFUSAL_TTL: Duration = Duration::from_secs(5);

/// How long credentials count as seen after a repository accepted them.
pub(super) const SEEN_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// Cached results: enough for 1000 images of 8 blobs within a minute, in about 8 MiB. The least
/// recently used is evicted and checked again.
const VERDICTS_MAX: NonZeroUsize = NonZeroUsize::new(8192).unwrap();

/// Pairs of repository and credentials that count as seen. The least recently used is evicted, and
/// that client is not served during an outage.
const SEEN_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Blobs with a known length, counted per repository. The least recently used is evicted, and that
/// blob is not served during an outage.
const LENGTHS_MAX: NonZeroUsize = NonZeroUsize::new(16384).unwrap();

/// A cached result.
struct CachedVerdict {
    verdict: AccessVerdict,
    /// When the registry was asked, or `None` if the result was decided without it.
    requested_at: Option<Instant>,
    expires: Instant,
}

/// A blob's length and its source.
#[derive(Clone, Copy)]
enum LengthSource {
    /// From a manifest.
    Claimed(u64),
    /// From the registry.
    Said(u64),
}

/// Cached results, and the state needed during an outage.
pub(super) struct VerdictCache {
    verdicts: LruCache<AccessQuery, CachedVerdict>,
    /// The time until which each client counts as seen.
    seen: LruCache<(Repository, Credential), Instant>,
    /// Keyed by repository too: access to one repository must not expose another's blobs.
    lengths: LruCache<(Repository, Digest), LengthSource>,
}

impl VerdictCache {
    pub(super) fn new() -> Self {
        Self {
            verdicts: LruCache::new(VERDICTS_MAX),
            seen: LruCache::new(SEEN_MAX),
            lengths: LruCache::new(LENGTHS_MAX),
        }
    }

    /// Returns the cached result, unless it has expired.
    pub(super) fn verdict(&mut self, query: &AccessQuery, now: Instant) -> Option<AccessVerdict> {
        let entry = self.verdicts.get(query)?;
        if now < entry.expires {
            return Some(entry.verdict.clone());
        }
        self.verdicts.pop(query);
        None
    }

    /// Caches the registry's result for a request sent at `requested_at` and answered at `now`.
    pub(super) fn insert_response(
        &mut self,
        query: AccessQuery,
        verdict: AccessVerdict,
        requested_at: Instant,
        now: Instant,
    ) {
        let expires = match &verdict {
            AccessVerdict::Granted { .. } => requested_at + GRANT_TTL,
            // This includes a missing blob. If it is pushed right afterwards, its manifest grants
            // it.
            AccessVerdict::Refused(_) => now + REFUSAL_TTL,
            AccessVerdict::PassThrough
            | AccessVerdict::Unmeasured { .. }
            | AccessVerdict::Unavailable(_) => now,
        };
        self.verdicts.put(
            query,
            CachedVerdict {
                verdict,
                requested_at: Some(requested_at),
                expires,
            },
        );
    }

    /// Caches a result decided at `now` without the registry. It expires as quickly as a refusal.
    pub(super) fn insert_offline(
        &mut self,
        query: AccessQuery,
        verdict: AccessVerdict,
        now: Instant,
    ) {
        self.verdicts.put(
            query,
            CachedVerdict {
                verdict,
                requested_at: None,
                expires: now + REFUSAL_TTL,
            },
        );
    }

    /// Updates the outage state from the registry's result.
    pub(super) fn update_outage_state(
        &mut self,
        query: &AccessQuery,
        verdict: &AccessVerdict,
        requested_at: Instant,
    ) {
        match verdict {
            AccessVerdict::Granted { length, .. } => {
                self.mark_seen(
                    &query.repository,
                    query.principal.identity,
                    requested_at + SEEN_TTL,
                );
                self.lengths.put(
                    (query.repository.clone(), query.digest),
                    LengthSource::Said(*length),
                );
            }
            AccessVerdict::Refused(response) if query.principal.is_refused_by(response) => {
                self.unmark_seen(&query.repository, query.principal);
            }
            AccessVerdict::Refused(_)
            | AccessVerdict::PassThrough
            | AccessVerdict::Unmeasured { .. }
            | AccessVerdict::Unavailable(_) => {}
        }
    }

    /// Marks a client as seen until `until`.
    pub(super) fn mark_seen(
        &mut self,
        repository: &Repository,
        identity: Credential,
        until: Instant,
    ) {
        let known = self
            .seen
            .get_or_insert_mut((repository.clone(), identity), || until);
        *known = until.max(*known);
    }

    /// Marks a client as no longer seen. Returns whether it had an entry.
    pub(super) fn unmark_seen(&mut self, repository: &Repository, principal: Principal) -> bool {
        self.seen
            .pop(&(repository.clone(), principal.identity))
            .is_some()
    }

    /// Removes all results for a digest in a repository. This scans the whole cache, but runs only
    /// on deletions.
    pub(super) fn forget(&mut self, repository: &Repository, digest: &Digest) {
        let is_stale =
            |query: &AccessQuery| query.repository == *repository && query.digest == *digest;
        let stale: Vec<AccessQuery> = self
            .verdicts
            .iter()
            .map(|(query, _)| query)
            .filter(|query| is_stale(query))
            .cloned()
            .collect();
        for query in stale {
            self.verdicts.pop(&query);
        }
        self.lengths.pop(&(repository.clone(), *digest));
    }

    /// Returns when the registry was asked, if the cached result comes from the registry.
    pub(super) fn requested_at(&self, query: &AccessQuery) -> Option<Instant> {
        self.verdicts.peek(query)?.requested_at
    }

    /// Returns when the registry was asked, if the cached result is a grant from the registry.
    pub(super) fn granted_at(&self, query: &AccessQuery) -> Option<Instant> {
        let entry = self.verdicts.peek(query)?;
        entry
            .requested_at
            .filter(|_| matches!(entry.verdict, AccessVerdict::Granted { .. }))
    }

    /// Grants all blobs of a manifest that the registry granted at `requested_at`.
    pub(super) fn grant_blobs(
        &mut self,
        repository: &Repository,
        principal: Principal,
        manifest: &ImageManifest,
        requested_at: Instant,
    ) {
        for descriptor in manifest.blobs.iter().copied() {
            let length = self.record_length(repository, descriptor);
            self.mark_seen(repository, principal.identity, requested_at + SEEN_TTL);
            let query = AccessQuery {
                repository: repository.clone(),
                principal,
                digest: descriptor.digest,
                manifest: false,
            };
            let headers = default_blob_headers(&descriptor.digest);
            self.insert_response(
                query,
                AccessVerdict::Granted { length, headers },
                requested_at,
                requested_at,
            );
        }
    }

    /// Records that a repository contains a blob, without granting access, and returns its length.
    /// A length from the registry takes precedence.
    pub(super) fn record_length(
        &mut self,
        repository: &Repository,
        Descriptor { digest, size }: Descriptor,
    ) -> u64 {
        let blob = (repository.clone(), digest);
        match self.lengths.get(&blob) {
            Some(LengthSource::Said(length)) => *length,
            Some(LengthSource::Claimed(_)) | None => {
                self.lengths.put(blob, LengthSource::Claimed(size));
                size
            }
        }
    }

    /// Returns whether the client may read the repository while its registry is down.
    pub(super) fn allows_during_outage(
        &mut self,
        policy: WhenRegistryDown,
        repository: &Repository,
        principal: Principal,
        now: Instant,
    ) -> bool {
        match policy {
            WhenRegistryDown::Deny => false,
            WhenRegistryDown::Allow => true,
            // Any client could also come without credentials.
            WhenRegistryDown::Seen => [principal.identity, Principal::anonymous()]
                .into_iter()
                .any(|identity| {
                    self.seen
                        .get(&(repository.clone(), identity))
                        .is_some_and(|until| now < *until)
                }),
        }
    }

    /// Returns the blob's length if it may be served while its registry is down.
    pub(super) fn length_during_outage(
        &mut self,
        policy: WhenRegistryDown,
        query: &AccessQuery,
        now: Instant,
    ) -> Option<u64> {
        let allowed = self.allows_during_outage(policy, &query.repository, query.principal, now);
        let length = self
            .lengths
            .get(&(query.repository.clone(), query.digest))
            .copied();
        length
            .filter(|_| allowed)
            .map(|(LengthSource::Claimed(length) | LengthSource::Said(length))| length)
    }
}
