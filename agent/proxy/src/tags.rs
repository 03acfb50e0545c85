//! Caches the resolution of tags to manifests, and shares it with the cluster.
//!
//! The cache is used while a registry is down (`outage`). With `tag_ttl` (off by default), it is
//! also used at other times.
//!
//! A tag is resolved to a digest, and the request continues as one for that digest: the client is
//! authorized, then the swarm serves the verified bytes. A tag is resolved by:
//!
//! 1. its home, if that has a fresh entry, so the cluster asks the registry only once;
//! 2. the registry, with a HEAD and the client's headers. The result is reported to the home.
//!
//! The request goes to the registry as it would without `tag_ttl` if both fail, the client is not
//! authorized, or it sends `Cache-Control: no-cache`. A push or deletion through the proxy
//! invalidates the tag on this agent and its homes.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_config::HostPattern;
use darter_exchange::gossip::tracker;
use darter_images::manifest::{MANIFEST_BYTES_MAX, media_type};
use darter_swarm::tags::{AcceptHash, TTL_MAX, TagCache as HeldTags, TagId, TagMeaning, TagNews};
use darter_tracker::NodeId;
use darter_upstream::{BlobOrigin, ProxyBody};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{
    ACCEPT, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Uri};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Proxy;
use super::address::Endpoint;
use super::authorize::{AccessVerdict, DIGEST, Repository};
use super::body::{self, AnswerBody};
use super::challenge::is_out;
use super::join::{JoinOutcome, PATIENCE, RequestKey, SingleFlight};
use super::pass::{BufferedResponse, UpstreamFailure, can_be_held, is_usual, meaning_of};
use super::respond::{self, Refusal};

/// The member ID for the local cache, whose only user is this agent.
const SELF: NodeId = NodeId::from_bytes([0; 16]);

/// Minimum interval between identical reports to the homes. A new home learns the entry with the
/// next report.
const TOLD_AGAIN: Duration = Duration::from_secs(600);

/// Maximum number of background reports. Further ones are dropped until the tag is reported again.
const TELLING_MAX: usize = 64;

/// How long a resolved tag may be reused, by registry.
#[derive(Clone, Debug, Default)]
pub struct TagTtls {
    /// The lifetime for registries that are not listed.
    pub default: Duration,
    /// Lifetimes by registry. The first match wins.
    pub registries: Vec<(HostPattern, Duration)>,
}

impl TagTtls {
    /// Returns whether all lifetimes are zero, so no result is reused.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.default.is_zero() && self.registries.iter().all(|(_, ttl)| ttl.is_zero())
    }

    /// Returns the lifetime for `scheme://host:port`.
    fn of(&self, registry: &str) -> Duration {
        let address = registry
            .split_once("://")
            .and_then(|(_, address)| Endpoint::parse(address, None).ok());
        let named = address.and_then(|address| {
            self.registries
                .iter()
                .find(|(pattern, _)| address.is_meant_by(pattern))
        });
        named.map_or(self.default, |(_, ttl)| *ttl)
    }
}

/// The members that store resolved tags for the cluster. The proxy's tests substitute their own.
pub trait TagHomes: Send + Sync {
    /// See [`tracker::tags::TagHomeClient::ask`].
    fn ask(
        &self,
        tag: TagId,
        accepts: AcceptHash,
        fresh: Duration,
    ) -> BoxFuture<'_, Option<(TagMeaning, Duration)>>;

    /// See [`tracker::tags::TagHomeClient::tell`].
    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, ()>;
}

impl TagHomes for tracker::tags::TagHomeClient {
    fn ask(
        &self,
        tag: TagId,
        accepts: AcceptHash,
        fresh: Duration,
    ) -> BoxFuture<'_, Option<(TagMeaning, Duration)>> {
        Self::ask(self, tag, accepts, fresh).boxed()
    }

    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, ()> {
        Self::tell(self, tag, news).boxed()
    }
}

/// The homes of an agent without a cluster.
struct NoTagHomes;

impl TagHomes for NoTagHomes {
    fn ask(
        &self,
        _: TagId,
        _: AcceptHash,
        _: Duration,
    ) -> BoxFuture<'_, Option<(TagMeaning, Duration)>> {
        async { None }.boxed()
    }

    fn tell(&self, _: TagId, _: TagNews) -> BoxFuture<'_, ()> {
        async {}.boxed()
    }
}

/// The local tag cache and the link to the homes.
pub(super) struct TagResolver {
    ttls: TagTtls,
    /// Whether tags are recorded for outages.
    pub(super) remembers: bool,
    held: Mutex<HeldTags>,
    homes: Arc<dyn TagHomes>,
    /// Coalesces identical lookups by this agent's clients.
    asking: SingleFlight<RequestKey, Result<TagMeaning, UpstreamFailure>>,
    /// Background reports to the homes.
    telling: Mutex<JoinSet<()>>,
}

/// A tag lookup.
#[derive(Clone, Copy)]
pub(super) struct TagQuery {
    tag: TagId,
    accepts: AcceptHash,
    /// The maximum age of the result, unless the registry is down.
    fresh: Duration,
    /// Whether the client insists on a response from the registry.
    pub(super) anew: bool,
}

impl TagQuery {
    /// Creates a lookup whose result is the same for all clients, such as that of a digest.
    pub(super) fn plain(repository: &Repository, name: &str) -> Self {
        let tag = TagId::new(&repository.registry, &repository.name, name);
        Self {
            tag,
            accepts: AcceptHash::new([]),
            fresh: Duration::ZERO,
            anew: false,
        }
    }

    /// Creates the lookup of the manifest that a repository last served anonymously. It uses a name
    /// that no manifest can have.
    pub(super) fn open(repository: &Repository) -> Self {
        Self::plain(repository, "")
    }
}

impl TagResolver {
    /// Creates a cache without a cluster. It records tags for outages if `remembers` is set.
    pub(super) fn new(remembers: bool) -> Self {
        Self {
            ttls: TagTtls::default(),
            remembers,
            held: Mutex::default(),
            homes: Arc::new(NoTagHomes),
            asking: SingleFlight::new(PATIENCE),
            telling: Mutex::default(),
        }
    }

    /// Connects the cache to the cluster.
    pub(super) fn with(self, ttls: TagTtls, homes: Arc<dyn TagHomes>) -> Self {
        Self {
            ttls,
            homes,
            ..self
        }
    }

    /// Returns the lookup for a tag request, or `None` if only the registry can answer it.
    pub(super) fn question(
        &self,
        head: &Parts,
        repository: &Repository,
        tag: &str,
    ) -> Option<TagQuery> {
        let fresh = self.ttls.of(&repository.registry);
        if (fresh.is_zero() && !self.remembers) || !is_usual(&head.headers) {
            return None;
        }
        let values = head
            .headers
            .get_all(ACCEPT)
            .iter()
            .map(|value| value.to_str().ok());
        // A quoted comma does not end a media range. Real clients send no quotes, so skip such
        // requests.
        let values: Vec<&str> = values
            .map(|value| value.filter(|value| !value.contains('"')))
            .collect::<Option<_>>()?;
        let tag = TagId::new(&repository.registry, &repository.name, tag);
        Some(TagQuery {
            tag,
            accepts: AcceptHash::new(values),
            fresh,
            anew: is_anew(&head.headers),
        })
    }

    /// Invalidates a tag, here and at its homes.
    pub(super) async fn forget(&self, repository: &Repository, tag: &str) {
        if self.ttls.of(&repository.registry).is_zero() && !self.remembers {
            return;
        }
        let tag = TagId::new(&repository.registry, &repository.name, tag);
        self.held().tell(SELF, tag, TagNews::Forget, now());
        self.homes.tell(tag, TagNews::Forget).await;
    }

    /// Looks a tag up at its home and caches the result.
    async fn ask_home(&self, question: &TagQuery) -> Option<TagMeaning> {
        // Read the clock first, so that the result's age is never underestimated.
        let now = now();
        let (meaning, age) = self
            .homes
            .ask(question.tag, question.accepts, question.fresh)
            .await?;
        self.held().tell(
            SELF,
            question.tag,
            TagNews::Means {
                accepts: question.accepts,
                meaning,
                age,
            },
            now,
        );
        Some(meaning)
    }

    /// Caches the result of a registry request sent at `asked`, and reports it to the homes.
    async fn learn(&self, question: &TagQuery, meaning: TagMeaning, asked: Instant) {
        if question.fresh.is_zero() {
            return self.note(question, meaning);
        }
        let now = Instant::now();
        let news = TagNews::Means {
            accepts: question.accepts,
            meaning,
            age: now.saturating_duration_since(asked),
        };
        self.held().tell(SELF, question.tag, news, now.into_std());
        self.homes.tell(question.tag, news).await;
    }

    /// Records a fresh result for outages, and reports it to the homes in the background.
    pub(super) fn note(&self, question: &TagQuery, meaning: TagMeaning) {
        let (now, accepts) = (now(), question.accepts);
        let known = self.held().meaning(question.tag, accepts, TOLD_AGAIN, now);
        if !self.remembers || known.is_some_and(|(known, _)| known == meaning) {
            return;
        }
        let news = TagNews::Means {
            accepts,
            meaning,
            age: Duration::ZERO,
        };
        self.held().tell(SELF, question.tag, news, now);
        self.tell_meanwhile(question.tag, news);
    }

    /// Returns the latest result that the cluster has for a name, and its age.
    pub(super) async fn recall(&self, question: &TagQuery) -> Option<(TagMeaning, Duration)> {
        let TagQuery { tag, accepts, .. } = *question;
        let own = self.held().meaning(tag, accepts, TTL_MAX, now());
        let younger = self
            .homes
            .ask(tag, accepts, own.map_or(TTL_MAX, |(_, age)| age))
            .await;
        if younger.is_none() {
            // The home may be holding other members until this agent reports a result.
            let known = own.map(|(meaning, age)| TagNews::Means {
                accepts,
                meaning,
                age,
            });
            self.tell_meanwhile(tag, known.unwrap_or(TagNews::Failed { accepts }));
        }
        younger.or(own)
    }

    /// Records that a repository is no longer open, here and at its homes.
    pub(super) fn close(&self, repository: &Repository) {
        let tag = TagQuery::open(repository).tag;
        self.held().tell(SELF, tag, TagNews::Forget, now());
        self.tell_meanwhile(tag, TagNews::Forget);
    }

    fn tell_meanwhile(&self, tag: TagId, news: TagNews) {
        let homes = self.homes.clone();
        let mut telling = lock(&self.telling);
        while telling.try_join_next().is_some() {}
        if telling.len() < TELLING_MAX {
            telling.spawn(async move { homes.tell(tag, news).await });
        }
    }

    /// Reports a failed lookup, so that the home lets another member try.
    async fn failed(&self, question: &TagQuery) {
        self.homes
            .tell(
                question.tag,
                TagNews::Failed {
                    accepts: question.accepts,
                },
            )
            .await;
    }

    fn held(&self) -> MutexGuard<'_, HeldTags> {
        lock(&self.held)
    }
}

/// Reads the same clock as the authorizer.
fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Returns whether the client refuses cached responses (RFC 9111, section 5.2.1.4).
pub(super) fn is_anew(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(CACHE_CONTROL)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|directive| directive.trim().eq_ignore_ascii_case("no-cache"))
}

/// The result of a lookup. A resolved tag or a failure is shared. A refusal is private, and has a
/// response only if that needs no body.
type TagResolution = JoinOutcome<Result<TagMeaning, UpstreamFailure>, Option<Response<AnswerBody>>>;

impl Proxy {
    /// Handles a GET or HEAD, without a body or query, of a manifest by tag.
    pub(super) async fn deliver_tag(
        &self,
        head: Parts,
        repository: Repository,
        question: TagQuery,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let asked = head.clone();
        let answer = self.ask_for_tag(head, &repository, &question).await;
        self.or_remembered(&asked, &repository, &question, answer)
            .await
    }

    async fn ask_for_tag(
        &self,
        head: Parts,
        repository: &Repository,
        question: &TagQuery,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !question.fresh.is_zero() && !question.anew {
            match self.resolve(&head, repository, question).await {
                JoinOutcome::All(Ok(meaning)) => {
                    if let Some(answer) = self.meant(&head, repository, meaning).await? {
                        return Ok(answer);
                    }
                }
                JoinOutcome::All(Err(failed)) => return Err(failed.into()),
                JoinOutcome::One(Some(refusal)) => return Ok(refusal),
                JoinOutcome::One(None) => {}
            }
        }
        let (asked, mut seen) = (Instant::now(), None);
        let method = head.method.clone();
        let see = |answer: &Response<Bytes>| {
            seen = meaning_of(&method, answer);
            if let Some(meaning) = seen.filter(|_| method == Method::GET && self.tags.remembers)
                && let Some(task) = self.blob_task(repository, meaning.digest)
            {
                self.blobs.clone().keep(task, answer.body().clone());
            }
        };
        let answer = self.pass_manifest(head, repository, see).await;
        if let Some(meaning) = seen {
            self.tags.learn(question, meaning, asked).await;
        }
        answer
    }

    /// Resolves a tag. Concurrent clients share the result regardless of credentials, because it
    /// grants no access.
    async fn resolve(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &TagQuery,
    ) -> TagResolution {
        let ask = async {
            match self.tags.ask_home(question).await {
                Some(meaning) => {
                    self.metrics.tags_known.inc();
                    JoinOutcome::All(Ok(meaning))
                }
                None => self.ask_registry(head, repository, question).await,
            }
        };
        self.tags
            .asking
            .join(RequestKey::tag(&question.tag, &question.accepts), ask)
            .await
    }

    async fn ask_registry(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &TagQuery,
    ) -> TagResolution {
        let asked = Instant::now();
        let mut request = Request::from_parts(head.clone(), ProxyBody::empty());
        *request.method_mut() = Method::HEAD;
        let came = self.read(request, MANIFEST_BYTES_MAX).await;
        if let Ok(BufferedResponse::Whole(answer)) = &came {
            self.saw_manifest(repository, &head.headers, &Method::HEAD, answer);
            if let Some(meaning) = meaning_of(&Method::HEAD, answer) {
                self.tags.learn(question, meaning, asked).await;
                return JoinOutcome::All(Ok(meaning));
            }
        }
        self.tags.failed(question).await;
        match came {
            Err(failed) => JoinOutcome::All(Err(failed)),
            // A challenge needs no body, and an overloaded or rate-limiting registry is not
            // retried. Other refusals pass through to get the registry's body.
            Ok(BufferedResponse::Whole(mut answer))
                if answer.status() == StatusCode::UNAUTHORIZED || is_out(answer.status()) =>
            {
                if head.method != Method::HEAD {
                    answer.headers_mut().remove(CONTENT_LENGTH);
                }
                JoinOutcome::One(Some(respond::pass_on(answer)))
            }
            Ok(_) => JoinOutcome::One(None),
        }
    }

    /// Authorizes the client and serves the manifest of a resolved tag. Returns `None` if the
    /// registry must answer instead.
    async fn meant(
        &self,
        head: &Parts,
        repository: &Repository,
        meaning: TagMeaning,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        let Some(url) = url_of(&head.uri, &meaning) else {
            return Ok(None);
        };
        let origin = BlobOrigin {
            url,
            headers: head.headers.clone(),
            version: None,
            part: None,
        };
        match self
            .authorizer
            .blob(&origin, repository, &meaning.digest)
            .await
        {
            AccessVerdict::Granted {
                length,
                mut headers,
            } if length == meaning.length && can_be_held(length, &headers) => {
                // The client requested a tag, so it needs the digest.
                if let Ok(digest) = HeaderValue::try_from(meaning.digest.to_string()) {
                    headers.insert(DIGEST, digest);
                }
                if head.method == Method::HEAD {
                    return Ok(Some(described(meaning, headers)));
                }
                self.held_manifest(&origin, repository, meaning.digest, length, headers)
                    .await
            }
            AccessVerdict::Refused(answer) if answer.status() == StatusCode::UNAUTHORIZED => {
                Ok(Some(respond::pass_on(answer)))
            }
            _ => Ok(None),
        }
    }
}

/// Builds the response to a HEAD.
fn described(meaning: TagMeaning, mut headers: HeaderMap) -> Response<AnswerBody> {
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_LENGTH, meaning.length.into());
    headers
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static(media_type(meaning.media_type)));
    let mut answer = Response::new(body::full(Bytes::new()));
    *answer.headers_mut() = headers;
    answer
}

/// Returns the manifest's URL by digest.
pub(super) fn url_of(url: &Uri, meaning: &TagMeaning) -> Option<Uri> {
    let (repository, _) = url.path().rsplit_once("/manifests/")?;
    let mut parts = url.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(format!("{repository}/manifests/{}", meaning.digest)).ok()?);
    Uri::from_parts(parts).ok()
}
