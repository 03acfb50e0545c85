//! Whether the registry lets a client have a blob.
//!
//! A blob in the cache was once fetched with somebody's credentials; that says nothing about the next client. So each
//! client's right is asked of the registry with the client's own credentials and kept for a short time. A manifest that
//! the registry gave to a credential speaks for the blobs it lists, in its repository, so that a normal pull costs no
//! question at all.
//!
//! Not here: which URLs are blobs (`route`), and what a client is answered (`respond`).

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
use darter_images::manifest::{Descriptor, Manifest};
use darter_tracker::Digest;
use darter_upstream::{BlobOrigin, OriginError, Redacted, Upstream};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderMap,
    HeaderValue,
};
use http::{HeaderName, Response};
use tokio::time::{Instant, timeout};

use super::join::{Came, Joins};
use super::route::{self, Route};
use asker::Asker;
use memory::{Memory, SEEN};

/// What the registry says it has given.
pub(super) const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// What clients know the API by.
pub(super) const API_VERSION: HeaderName =
    HeaderName::from_static("docker-distribution-api-version");

/// How long a registry may think about a blob that it has named to the same client before. Some that stand for others, Nexus for
/// example, fetch the whole layer before they answer even a HEAD.
const LET_IN_PATIENCE: Duration = Duration::from_secs(5);

/// A repository of one registry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Repository {
    /// `scheme://host:port`, one spelling per registry: [`Upstream::origin_of`] gives it.
    pub registry: String,
    /// The name between `/v2/` and `/blobs/`, such as `library/alpine`.
    pub name: String,
}

/// What a client may have.
#[derive(Clone)]
pub enum Verdict {
    /// The blob.
    Granted {
        /// Its length in bytes, more than zero. A claim, until the registry's first ranged reply confirms it.
        length: u64,
        /// What the registry would say about it, without a length.
        headers: HeaderMap,
    },
    /// A file whose length its source does not tell.
    Unmeasured {
        /// What the source says about it.
        headers: HeaderMap,
    },
    /// Nothing; this is the registry's own answer.
    Refused(Response<Bytes>),
    /// What the registry itself gives: the blob is empty or its length is unknown, so the swarm cannot carry it.
    PassThrough,
    /// Nothing can be said, since the registry is down.
    Unavailable(Arc<OriginError>),
}

impl fmt::Debug for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted { length, headers } => f
                .debug_struct("Granted")
                .field("length", length)
                .field("headers", &Redacted(headers))
                .finish(),
            Self::Unmeasured { headers } => f
                .debug_struct("Unmeasured")
                .field("headers", &Redacted(headers))
                .finish(),
            Self::Refused(answer) => f.debug_tuple("Refused").field(&answer.status()).finish(),
            Self::PassThrough => f.write_str("PassThrough"),
            Self::Unavailable(error) => f.debug_tuple("Unavailable").field(error).finish(),
        }
    }
}

/// One question: may this client have this blob of this repository?
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Question {
    repository: Repository,
    asker: Asker,
    digest: Digest,
    /// As a manifest: a registry that gives one need not give it as a blob.
    manifest: bool,
}

impl Question {
    fn of(origin: &BlobOrigin, repository: &Repository, digest: &Digest) -> Self {
        Self {
            repository: repository.clone(),
            asker: Asker::of(&origin.headers).with_query(origin.url.query()),
            digest: *digest,
            manifest: matches!(route::route(origin.url.path()), Route::Manifest { .. }),
        }
    }
}

/// Asks registries, and remembers for a short time what they said. One per agent; shared.
pub struct Authorizer {
    upstream: Arc<Upstream>,
    when_down: WhenRegistryDown,
    memory: Mutex<Memory>,
    asking: Joins<Question, Verdict>,
}

impl Authorizer {
    /// An authorizer that remembers nothing yet.
    #[must_use]
    pub fn new(upstream: Arc<Upstream>, when_down: WhenRegistryDown) -> Self {
        Self {
            upstream,
            when_down,
            memory: Mutex::new(Memory::new()),
            asking: Joins::new(Duration::MAX),
        }
    }

    /// Whether the client who asked `origin` may have the blob. Asks the registry unless it said so within the last
    /// minute, or said no within the last 5 s; clients that ask the same at the same time get the same answer.
    pub async fn blob(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> Verdict {
        let question = Question::of(origin, repository, digest);
        if let Some(verdict) = self.memory().verdict(&question, Instant::now()) {
            return verdict;
        }
        let ask = async { Came::<_, Verdict>::All(self.ask(origin, &question).await) };
        match self.asking.join(question.clone(), ask).await {
            Came::All(verdict) | Came::One(verdict) => verdict,
        }
    }

    async fn ask(&self, origin: &BlobOrigin, question: &Question) -> Verdict {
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
            .is_none_or(|verdict| matches!(verdict, Verdict::Unavailable(_)))
            && let Some(verdict) = self.decide(&mut memory, question, now)
        {
            return verdict;
        }
        // The registry decides as it gives the blob.
        let verdict = answer.unwrap_or(Verdict::PassThrough);
        memory.heard(question, &verdict, asked);
        memory.answered(question.clone(), verdict.clone(), asked, now);
        verdict
    }

    /// The yes that is given without the registry, which is asked again as soon as after a no.
    fn decide(&self, memory: &mut Memory, question: &Question, now: Instant) -> Option<Verdict> {
        let length = memory.when_down(self.when_down, question, now)?;
        let mut headers = described(&question.digest);
        if question.manifest {
            // The manifest itself has to say.
            headers.remove(CONTENT_TYPE);
        }
        let verdict = Verdict::Granted { length, headers };
        memory.decided(question.clone(), verdict.clone(), now);
        Some(verdict)
    }

    /// The same as [`Self::blob`] where the registry has been found to be down, for what the cluster says that the repository has.
    pub(super) fn without_registry(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        said: Descriptor,
    ) -> Option<Verdict> {
        let (question, now) = (
            Question::of(origin, repository, &said.digest),
            Instant::now(),
        );
        let mut memory = self.memory();
        memory.named(repository, said);
        memory
            .verdict(&question, now)
            .or_else(|| self.decide(&mut memory, &question, now))
    }

    /// Whether a client may have what a repository has while its registry is down (`when_registry_down`).
    pub(super) fn lets_in(&self, repository: &Repository, client: &HeaderMap) -> bool {
        self.memory().lets_in(
            self.when_down,
            repository,
            Asker::of(client),
            Instant::now(),
        )
    }

    /// Notes what another member says: so long ago the registry let in somebody who came as anybody could.
    pub(super) fn let_anybody_in(&self, repository: &Repository, age: Duration) {
        self.memory().saw(
            repository,
            Asker::anybody(),
            Instant::now() + SEEN.saturating_sub(age),
        );
    }

    /// Whether a client comes as anybody could.
    pub(super) fn is_anybody(client: &HeaderMap) -> bool {
        Asker::of(client).known_as == Asker::anybody()
    }

    /// Notes what a registry answered to a client who wanted a manifest. Tells whether it has let in whoever came, and does so no more.
    pub(super) fn saw_refusal<B>(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        answer: &Response<B>,
    ) -> bool {
        let asker = Asker::of(client);
        asker.is_refused_by(answer)
            && self.memory().refused(repository, asker)
            && Self::is_anybody(client)
    }

    /// Whether the yes to a client is the registry's own.
    pub(super) fn is_vouched_for(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> bool {
        self.memory()
            .granted_at(&Question::of(origin, repository, digest))
            .is_some()
    }

    /// What `source` says of a file to the client who asked `origin`. It is asked each time: that is how a change is found out.
    pub async fn file(&self, origin: &BlobOrigin, source: &str) -> Verdict {
        ask::file(&self.upstream, origin, source).await
    }

    /// Notes that the registry gave a client this manifest, and returns what it lists: from now on, for a minute, that client
    /// may have those blobs.
    ///
    /// To be called for what the registry itself answered to a GET with 200, and not where the request's URL had a query:
    /// that may have held the credential.
    pub fn saw_manifest(
        &self,
        repository: &Repository,
        headers: &HeaderMap,
        content_type: &str,
        body: &[u8],
    ) -> Manifest {
        let manifest = Manifest::parse(content_type, body).unwrap_or_default();
        self.memory()
            .listed(repository, Asker::of(headers), &manifest, Instant::now());
        manifest
    }

    /// Notes what the registry answered to a client's HEAD of a manifest: which one the client would get for the tag or digest.
    /// For a minute it may have that one.
    ///
    /// To be called for the registry's own 200, and not where the request's URL had a query, as with [`Self::saw_manifest`].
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
        let question = Question {
            repository: repository.clone(),
            asker: Asker::of(client),
            digest,
            manifest: true,
        };
        let verdict = Verdict::Granted {
            length,
            headers: ask::said_again(answer),
        };
        let now = Instant::now();
        let mut memory = self.memory();
        memory.heard(&question, &verdict, now);
        memory.answered(question, verdict, now, now);
    }

    /// Forgets what the registry said of a blob or a manifest, to whomever.
    pub fn forget(&self, repository: &Repository, digest: &Digest) {
        self.memory().forget(repository, digest);
    }

    /// Like [`Self::saw_manifest`], for a manifest with the right bytes that the registry did not send this time. Its blobs are
    /// granted from when the registry granted the manifest, so that a right which is revoked ends in time. Where it was granted without
    /// the registry, each of them has to be as well.
    pub fn note_held_manifest(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
        content_type: &str,
        body: &[u8],
    ) -> Manifest {
        let manifest = Manifest::parse(content_type, body).unwrap_or_default();
        let question = Question::of(origin, repository, digest);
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

    fn memory(&self) -> MutexGuard<'_, Memory> {
        lock(&self.memory)
    }
}

/// What a registry says about a blob, for those that nobody asked it about.
pub(super) fn described(digest: &Digest) -> HeaderMap {
    let text = digest.to_string();
    let mut headers = HeaderMap::new();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    // A year: what has a digest for a name never changes.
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
