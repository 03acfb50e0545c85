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
use super::{AccessQuery, AccessVerdict, Repository, described};

/// Lifetime of a grant, counted from the request to the registry. A revocation takes effect within
/// this time.
pub(super) const YES: Duration = Duration::from_secs(60);

/// Lifetime of a refusal. It keeps a client that retries at once from hammering the registry.
pub(super) const NO: Duration = Duration::from_secs(5);

/// How long credentials count as seen after a repository accepted them.
pub(super) const SEEN: Duration = Duration::from_secs(24 * 60 * 60);

/// Cached results: enough for 1000 images of 8 blobs within a minute, in about 8 MiB. The least
/// recently used is evicted and checked again.
const ANSWERS_MAX: NonZeroUsize = NonZeroUsize::new(8192).unwrap();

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
    asked: Option<Instant>,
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
    answers: LruCache<AccessQuery, CachedVerdict>,
    /// The time until which each client counts as seen.
    seen: LruCache<(Repository, Credential), Instant>,
    /// Keyed by repository too: access to one repository must not expose another's blobs.
    lengths: LruCache<(Repository, Digest), LengthSource>,
}

impl VerdictCache {
    pub(super) fn new() -> Self {
        Self {
            answers: LruCache::new(ANSWERS_MAX),
            seen: LruCache::new(SEEN_MAX),
            lengths: LruCache::new(LENGTHS_MAX),
        }
    }

    /// Returns the cached result, unless it has expired.
    pub(super) fn verdict(
        &mut self,
        question: &AccessQuery,
        now: Instant,
    ) -> Option<AccessVerdict> {
        let answer = self.answers.get(question)?;
        if now < answer.expires {
            return Some(answer.verdict.clone());
        }
        self.answers.pop(question);
        None
    }

    /// Caches the registry's result for a request sent at `asked` and answered at `now`.
    pub(super) fn answered(
        &mut self,
        question: AccessQuery,
        verdict: AccessVerdict,
        asked: Instant,
        now: Instant,
    ) {
        let expires = match &verdict {
            AccessVerdict::Granted { .. } => asked + YES,
            // This includes a missing blob. If it is pushed right afterwards, its manifest grants
            // it.
            AccessVerdict::Refused(_) => now + NO,
            AccessVerdict::PassThrough
            | AccessVerdict::Unmeasured { .. }
            | AccessVerdict::Unavailable(_) => now,
        };
        self.answers.put(
            question,
            CachedVerdict {
                verdict,
                asked: Some(asked),
                expires,
            },
        );
    }

    /// Caches a result decided at `now` without the registry. It expires as quickly as a refusal.
    pub(super) fn decided(&mut self, question: AccessQuery, verdict: AccessVerdict, now: Instant) {
        self.answers.put(
            question,
            CachedVerdict {
                verdict,
                asked: None,
                expires: now + NO,
            },
        );
    }

    /// Updates the outage state from the registry's result.
    pub(super) fn heard(
        &mut self,
        question: &AccessQuery,
        verdict: &AccessVerdict,
        asked: Instant,
    ) {
        match verdict {
            AccessVerdict::Granted { length, .. } => {
                self.saw(&question.repository, question.asker.known_as, asked + SEEN);
                self.lengths.put(
                    (question.repository.clone(), question.digest),
                    LengthSource::Said(*length),
                );
            }
            AccessVerdict::Refused(answer) if question.asker.is_refused_by(answer) => {
                self.refused(&question.repository, question.asker);
            }
            AccessVerdict::Refused(_)
            | AccessVerdict::PassThrough
            | AccessVerdict::Unmeasured { .. }
            | AccessVerdict::Unavailable(_) => {}
        }
    }

    /// Marks a client as seen until `until`.
    pub(super) fn saw(&mut self, repository: &Repository, who: Credential, until: Instant) {
        let known = self
            .seen
            .get_or_insert_mut((repository.clone(), who), || until);
        *known = until.max(*known);
    }

    /// Marks a client as no longer seen. Returns whether it had an entry.
    pub(super) fn refused(&mut self, repository: &Repository, asker: Principal) -> bool {
        self.seen
            .pop(&(repository.clone(), asker.known_as))
            .is_some()
    }

    /// Removes all results for a digest in a repository. This scans the whole cache, but runs only
    /// on deletions.
    pub(super) fn forget(&mut self, repository: &Repository, digest: &Digest) {
        let about = |question: &AccessQuery| {
            question.repository == *repository && question.digest == *digest
        };
        let stale: Vec<AccessQuery> = self
            .answers
            .iter()
            .map(|(question, _)| question)
            .filter(|question| about(question))
            .cloned()
            .collect();
        for question in stale {
            self.answers.pop(&question);
        }
        self.lengths.pop(&(repository.clone(), *digest));
    }

    /// Returns when the registry was asked, if the cached result is a grant from the registry.
    pub(super) fn granted_at(&self, question: &AccessQuery) -> Option<Instant> {
        let answer = self.answers.peek(question)?;
        answer
            .asked
            .filter(|_| matches!(answer.verdict, AccessVerdict::Granted { .. }))
    }

    /// Grants all blobs of a manifest that the registry granted at `asked`.
    pub(super) fn listed(
        &mut self,
        of: &Repository,
        to: Principal,
        manifest: &ImageManifest,
        asked: Instant,
    ) {
        for descriptor in manifest.blobs.iter().copied() {
            let length = self.named(of, descriptor);
            self.saw(of, to.known_as, asked + SEEN);
            let question = AccessQuery {
                repository: of.clone(),
                asker: to,
                digest: descriptor.digest,
                manifest: false,
            };
            let headers = described(&descriptor.digest);
            self.answered(
                question,
                AccessVerdict::Granted { length, headers },
                asked,
                asked,
            );
        }
    }

    /// Records that a repository contains a blob, without granting access, and returns its length.
    /// A length from the registry takes precedence.
    pub(super) fn named(
        &mut self,
        of: &Repository,
        Descriptor { digest, size }: Descriptor,
    ) -> u64 {
        let blob = (of.clone(), digest);
        match self.lengths.get(&blob) {
            Some(LengthSource::Said(length)) => *length,
            Some(LengthSource::Claimed(_)) | None => {
                self.lengths.put(blob, LengthSource::Claimed(size));
                size
            }
        }
    }

    /// Returns whether the client may read the repository while its registry is down.
    pub(super) fn lets_in(
        &mut self,
        policy: WhenRegistryDown,
        repository: &Repository,
        asker: Principal,
        now: Instant,
    ) -> bool {
        match policy {
            WhenRegistryDown::Deny => false,
            WhenRegistryDown::Allow => true,
            // Any client could also come without credentials.
            WhenRegistryDown::Seen => {
                [asker.known_as, Principal::anybody()]
                    .into_iter()
                    .any(|who| {
                        self.seen
                            .get(&(repository.clone(), who))
                            .is_some_and(|until| now < *until)
                    })
            }
        }
    }

    /// Returns the blob's length if it may be served while its registry is down.
    pub(super) fn when_down(
        &mut self,
        policy: WhenRegistryDown,
        question: &AccessQuery,
        now: Instant,
    ) -> Option<u64> {
        let allowed = self.lets_in(policy, &question.repository, question.asker, now);
        let length = self
            .lengths
            .get(&(question.repository.clone(), question.digest))
            .copied();
        length
            .filter(|_| allowed)
            .map(|(LengthSource::Claimed(length) | LengthSource::Said(length))| length)
    }
}
