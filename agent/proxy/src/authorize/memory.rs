//! What registries said, for as long as it holds. Pure: every function is told the time.

use std::num::NonZeroUsize;
use std::time::Duration;

use darter_config::WhenRegistryDown;
use darter_images::manifest::{Descriptor, Manifest};
use darter_tracker::Digest;
use darter_upstream::Credential;
use lru::LruCache;
use tokio::time::Instant;

use super::asker::Asker;
use super::{Question, Repository, Verdict, described};

/// How long a yes holds, from when the registry was asked. A revoked right ends within it.
pub(super) const YES: Duration = Duration::from_secs(60);

/// How long a no holds: long enough that a client which retries at once does not hammer the registry.
pub(super) const NO: Duration = Duration::from_secs(5);

/// How long a credential that was let into a repository counts as seen.
pub(super) const SEEN: Duration = Duration::from_secs(24 * 60 * 60);

/// Answers that are kept: 1000 images of 8 blobs within a minute, in about 8 MiB. Beyond it the least recently used is
/// asked again.
const ANSWERS_MAX: NonZeroUsize = NonZeroUsize::new(8192).unwrap();

/// Credentials per repository that count as seen. Beyond it the least recently used is not served while its registry is
/// down.
const SEEN_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Blobs whose length in a repository is known. Beyond it the least recently used is not served while its registry is
/// down.
const LENGTHS_MAX: NonZeroUsize = NonZeroUsize::new(16384).unwrap();

/// One answer.
struct Answer {
    verdict: Verdict,
    /// When the registry was asked; none if it was not.
    asked: Option<Instant>,
    expires: Instant,
}

/// How a length is known.
#[derive(Clone, Copy)]
enum Length {
    /// A manifest says so.
    Claimed(u64),
    /// The registry says so.
    Said(u64),
}

/// What is remembered.
pub(super) struct Memory {
    answers: LruCache<Question, Answer>,
    /// Until when somebody counts as seen.
    seen: LruCache<(Repository, Credential), Instant>,
    /// By repository too: a blob that one repository has is not for those who were let into another.
    lengths: LruCache<(Repository, Digest), Length>,
}

impl Memory {
    pub(super) fn new() -> Self {
        Self {
            answers: LruCache::new(ANSWERS_MAX),
            seen: LruCache::new(SEEN_MAX),
            lengths: LruCache::new(LENGTHS_MAX),
        }
    }

    /// An answer that still holds.
    pub(super) fn verdict(&mut self, question: &Question, now: Instant) -> Option<Verdict> {
        let answer = self.answers.get(question)?;
        if now < answer.expires {
            return Some(answer.verdict.clone());
        }
        self.answers.pop(question);
        None
    }

    /// Keeps the registry's answer to a question that was asked at `asked` and answered at `now`.
    pub(super) fn answered(
        &mut self,
        question: Question,
        verdict: Verdict,
        asked: Instant,
        now: Instant,
    ) {
        let expires = match &verdict {
            Verdict::Granted { .. } => asked + YES,
            // That the blob is missing too: it may be pushed the next moment, but then a manifest that lists it says so.
            Verdict::Refused(_) => now + NO,
            Verdict::PassThrough | Verdict::Unmeasured { .. } | Verdict::Unavailable(_) => now,
        };
        self.answers.put(
            question,
            Answer {
                verdict,
                asked: Some(asked),
                expires,
            },
        );
    }

    /// Keeps what was decided at `now` without the registry, which is asked again as soon as after a no.
    pub(super) fn decided(&mut self, question: Question, verdict: Verdict, now: Instant) {
        self.answers.put(
            question,
            Answer {
                verdict,
                asked: None,
                expires: now + NO,
            },
        );
    }

    /// Draws from the registry's own word what is to be known while it is down.
    pub(super) fn heard(&mut self, question: &Question, verdict: &Verdict, asked: Instant) {
        match verdict {
            Verdict::Granted { length, .. } => {
                self.saw(&question.repository, question.asker.known_as, asked + SEEN);
                self.lengths.put(
                    (question.repository.clone(), question.digest),
                    Length::Said(*length),
                );
            }
            Verdict::Refused(answer) if question.asker.is_refused_by(answer) => {
                self.refused(&question.repository, question.asker);
            }
            Verdict::Refused(_)
            | Verdict::PassThrough
            | Verdict::Unmeasured { .. }
            | Verdict::Unavailable(_) => {}
        }
    }

    /// Notes until when somebody counts as let in.
    pub(super) fn saw(&mut self, repository: &Repository, who: Credential, until: Instant) {
        let known = self
            .seen
            .get_or_insert_mut((repository.clone(), who), || until);
        *known = until.max(*known);
    }

    /// Notes that somebody is let in no more; tells whether he was.
    pub(super) fn refused(&mut self, repository: &Repository, asker: Asker) -> bool {
        self.seen
            .pop(&(repository.clone(), asker.known_as))
            .is_some()
    }

    /// Forgets every answer about a digest in a repository. It goes through all of them, and is asked for when something is deleted.
    pub(super) fn forget(&mut self, repository: &Repository, digest: &Digest) {
        let about =
            |question: &Question| question.repository == *repository && question.digest == *digest;
        let stale: Vec<Question> = self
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

    /// When the registry was asked that granted this last; none if it did not.
    pub(super) fn granted_at(&self, question: &Question) -> Option<Instant> {
        let answer = self.answers.peek(question)?;
        answer
            .asked
            .filter(|_| matches!(answer.verdict, Verdict::Granted { .. }))
    }

    /// Notes all blobs that a manifest lists, which the registry granted at `asked`.
    pub(super) fn listed(
        &mut self,
        of: &Repository,
        to: Asker,
        manifest: &Manifest,
        asked: Instant,
    ) {
        for descriptor in manifest.blobs.iter().copied() {
            let length = self.named(of, descriptor);
            self.saw(of, to.known_as, asked + SEEN);
            let question = Question {
                repository: of.clone(),
                asker: to,
                digest: descriptor.digest,
                manifest: false,
            };
            let headers = described(&descriptor.digest);
            self.answered(question, Verdict::Granted { length, headers }, asked, asked);
        }
    }

    /// Notes that a repository has something, which gives it to nobody; how long it is. Where the registry itself named a length, that
    /// one stays.
    pub(super) fn named(
        &mut self,
        of: &Repository,
        Descriptor { digest, size }: Descriptor,
    ) -> u64 {
        let blob = (of.clone(), digest);
        match self.lengths.get(&blob) {
            Some(Length::Said(length)) => *length,
            Some(Length::Claimed(_)) | None => {
                self.lengths.put(blob, Length::Claimed(size));
                size
            }
        }
    }

    /// Whether somebody may have what a repository has while its registry is down.
    pub(super) fn lets_in(
        &mut self,
        policy: WhenRegistryDown,
        repository: &Repository,
        asker: Asker,
        now: Instant,
    ) -> bool {
        match policy {
            WhenRegistryDown::Deny => false,
            WhenRegistryDown::Allow => true,
            // He could also come with nothing.
            WhenRegistryDown::Seen => [asker.known_as, Asker::anybody()].into_iter().any(|who| {
                self.seen
                    .get(&(repository.clone(), who))
                    .is_some_and(|until| now < *until)
            }),
        }
    }

    /// The blob's length, if it may be served while its registry is down.
    pub(super) fn when_down(
        &mut self,
        policy: WhenRegistryDown,
        question: &Question,
        now: Instant,
    ) -> Option<u64> {
        let allowed = self.lets_in(policy, &question.repository, question.asker, now);
        let length = self
            .lengths
            .get(&(question.repository.clone(), question.digest))
            .copied();
        length
            .filter(|_| allowed)
            .map(|(Length::Claimed(length) | Length::Said(length))| length)
    }
}
