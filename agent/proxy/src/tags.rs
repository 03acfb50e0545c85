//! What names of manifests mean, as registries have said, and who in the cluster is told and asked.
//!
//! What is known counts while a registry is down (`outage`). With `tag_ttl` (off unless configured) one answer of a registry serves more
//! than one client at other times too.
//!
//! A tag is resolved to a digest, and from there on the request is one for a manifest by digest: the client's own right comes
//! first, then the bytes come through the swarm and are checked. Who says what a tag means is
//!
//! 1. the tag's home, if it knows and that is young enough: so a cluster asks the registry once;
//! 2. the registry, asked with HEAD and this client's own headers; the home is told what it says.
//!
//! What comes of neither, or a client may not have, is asked of the registry as if there were no `tag_ttl`, and so is what a client
//! wants to know anew (`Cache-Control: no-cache`). A push or deletion that passes by makes this agent and the homes forget the tag.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_config::HostPattern;
use darter_exchange::gossip::tracker;
use darter_images::manifest::{MANIFEST_BYTES_MAX, media_type};
use darter_swarm::tags::{Accepts, Meaning, TTL_MAX, TagId, TagNews, Tags as HeldTags};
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
use super::authorize::{DIGEST, Repository, Verdict};
use super::body::{self, AnswerBody};
use super::challenge::is_out;
use super::join::{Came, Joins, PATIENCE, Same};
use super::pass::{Failed, Read, can_be_held, is_usual, meaning_of};
use super::respond::{self, Refusal};

/// This agent's own memory has one who asks and tells: itself.
const SELF: NodeId = NodeId::from_bytes([0; 16]);

/// How long the homes are not told again what they were told. One that has come since learns it after that.
const TOLD_AGAIN: Duration = Duration::from_secs(600);

/// Homes that are told at a time while clients go on. What is beyond that is told when it is asked for again.
const TELLING_MAX: usize = 64;

/// How long an answer for a tag is of use, by registry.
#[derive(Clone, Debug, Default)]
pub struct TagTtls {
    /// For those that are not named.
    pub default: Duration,
    /// For some; the first that matches counts.
    pub registries: Vec<(HostPattern, Duration)>,
}

impl TagTtls {
    /// Whether no answer is of use to anybody but its asker.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.default.is_zero() && self.registries.iter().all(|(_, ttl)| ttl.is_zero())
    }

    /// For `scheme://host:port`.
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

/// The members that keep for the cluster what tags mean. Tests of the proxy have a home of their own.
pub trait TagHomes: Send + Sync {
    /// See [`tracker::tags::TagHomes::ask`].
    fn ask(
        &self,
        tag: TagId,
        accepts: Accepts,
        fresh: Duration,
    ) -> BoxFuture<'_, Option<(Meaning, Duration)>>;

    /// See [`tracker::tags::TagHomes::tell`].
    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, ()>;
}

impl TagHomes for tracker::tags::TagHomes {
    fn ask(
        &self,
        tag: TagId,
        accepts: Accepts,
        fresh: Duration,
    ) -> BoxFuture<'_, Option<(Meaning, Duration)>> {
        Self::ask(self, tag, accepts, fresh).boxed()
    }

    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, ()> {
        Self::tell(self, tag, news).boxed()
    }
}

/// An agent that nobody has told of others.
struct Alone;

impl TagHomes for Alone {
    fn ask(&self, _: TagId, _: Accepts, _: Duration) -> BoxFuture<'_, Option<(Meaning, Duration)>> {
        async { None }.boxed()
    }

    fn tell(&self, _: TagId, _: TagNews) -> BoxFuture<'_, ()> {
        async {}.boxed()
    }
}

/// What the proxy knows of tags, and whom it asks.
pub(super) struct Tags {
    ttls: TagTtls,
    /// Whether anything is noted for an outage.
    pub(super) remembers: bool,
    held: Mutex<HeldTags>,
    homes: Arc<dyn TagHomes>,
    /// Equal questions of this agent's clients that are on their way.
    asking: Joins<Same, Result<Meaning, Failed>>,
    /// Homes that are being told something.
    telling: Mutex<JoinSet<()>>,
}

/// What a client wants to know.
#[derive(Clone, Copy)]
pub(super) struct Question {
    tag: TagId,
    accepts: Accepts,
    /// An answer has to be younger, unless the registry is down.
    fresh: Duration,
    /// The client wants the registry's own answer.
    pub(super) anew: bool,
}

impl Question {
    /// Of what is the same for whoever asks: a manifest's digest, for one.
    pub(super) fn plain(repository: &Repository, name: &str) -> Self {
        let tag = TagId::new(&repository.registry, &repository.name, name);
        Self {
            tag,
            accepts: Accepts::new([]),
            fresh: Duration::ZERO,
            anew: false,
        }
    }

    /// What a repository gave last to somebody who came as anybody could. No manifest has this name.
    pub(super) fn open(repository: &Repository) -> Self {
        Self::plain(repository, "")
    }
}

impl Tags {
    /// An agent without others, which remembers for an outage if it `remembers`.
    pub(super) fn new(remembers: bool) -> Self {
        Self {
            ttls: TagTtls::default(),
            remembers,
            held: Mutex::default(),
            homes: Arc::new(Alone),
            asking: Joins::new(PATIENCE),
            telling: Mutex::default(),
        }
    }

    /// The same with others.
    pub(super) fn with(self, ttls: TagTtls, homes: Arc<dyn TagHomes>) -> Self {
        Self {
            ttls,
            homes,
            ..self
        }
    }

    /// The question that a request for a tag asks; none where only the registry can answer it.
    pub(super) fn question(
        &self,
        head: &Parts,
        repository: &Repository,
        tag: &str,
    ) -> Option<Question> {
        let fresh = self.ttls.of(&repository.registry);
        if (fresh.is_zero() && !self.remembers) || !is_usual(&head.headers) {
            return None;
        }
        let values = head
            .headers
            .get_all(ACCEPT)
            .iter()
            .map(|value| value.to_str().ok());
        // A comma in quotes does not end a media range; nobody asks for a manifest like that.
        let values: Vec<&str> = values
            .map(|value| value.filter(|value| !value.contains('"')))
            .collect::<Option<_>>()?;
        let tag = TagId::new(&repository.registry, &repository.name, tag);
        Some(Question {
            tag,
            accepts: Accepts::new(values),
            fresh,
            anew: is_anew(&head.headers),
        })
    }

    /// Forgets a tag, here and at its homes.
    pub(super) async fn forget(&self, repository: &Repository, tag: &str) {
        if self.ttls.of(&repository.registry).is_zero() && !self.remembers {
            return;
        }
        let tag = TagId::new(&repository.registry, &repository.name, tag);
        self.held().tell(SELF, tag, TagNews::Forget, now());
        self.homes.tell(tag, TagNews::Forget).await;
    }

    /// What the home knows.
    async fn ask_home(&self, question: &Question) -> Option<Meaning> {
        // Before it is asked, so that the answer is taken for older rather than younger than it is.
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

    /// Keeps what the registry was asked for at `asked`, and tells the homes.
    async fn learn(&self, question: &Question, meaning: Meaning, asked: Instant) {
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

    /// Keeps for an outage what a registry has just said. The homes are told while the client goes on.
    pub(super) fn note(&self, question: &Question, meaning: Meaning) {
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

    /// What a name meant when somebody in the cluster was told last, and how long ago that was.
    pub(super) async fn recall(&self, question: &Question) -> Option<(Meaning, Duration)> {
        let Question { tag, accepts, .. } = *question;
        let own = self.held().meaning(tag, accepts, TTL_MAX, now());
        let younger = self
            .homes
            .ask(tag, accepts, own.map_or(TTL_MAX, |(_, age)| age))
            .await;
        if younger.is_none() {
            // The home may have let others wait for what this agent finds out.
            let known = own.map(|(meaning, age)| TagNews::Means {
                accepts,
                meaning,
                age,
            });
            self.tell_meanwhile(tag, known.unwrap_or(TagNews::Failed { accepts }));
        }
        younger.or(own)
    }

    /// Has this agent and the homes forget that a repository is open.
    pub(super) fn close(&self, repository: &Repository) {
        let tag = Question::open(repository).tag;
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

    /// Lets another ask.
    async fn failed(&self, question: &Question) {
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

/// The authorizer's clock.
fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Whether a client wants no answer of before (RFC 9111, section 5.2.1.4).
pub(super) fn is_anew(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(CACHE_CONTROL)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|directive| directive.trim().eq_ignore_ascii_case("no-cache"))
}

/// A meaning or why there is none, for all who ask; or for one, the registry's refusal, where that needs no words.
type Resolved = Came<Result<Meaning, Failed>, Option<Response<AnswerBody>>>;

impl Proxy {
    /// Answers a GET or HEAD, without a body or a query, of a manifest by its tag.
    pub(super) async fn deliver_tag(
        &self,
        head: Parts,
        repository: Repository,
        question: Question,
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
        question: &Question,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !question.fresh.is_zero() && !question.anew {
            match self.resolve(&head, repository, question).await {
                Came::All(Ok(meaning)) => {
                    if let Some(answer) = self.meant(&head, repository, meaning).await? {
                        return Ok(answer);
                    }
                }
                Came::All(Err(failed)) => return Err(failed.into()),
                Came::One(Some(refusal)) => return Ok(refusal),
                Came::One(None) => {}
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

    /// What a tag means. Clients of this agent that ask at the same time are told the same, whoever they are: it gives them nothing.
    async fn resolve(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &Question,
    ) -> Resolved {
        let ask = async {
            match self.tags.ask_home(question).await {
                Some(meaning) => {
                    self.metrics.tags_known.inc();
                    Came::All(Ok(meaning))
                }
                None => self.ask_registry(head, repository, question).await,
            }
        };
        self.tags
            .asking
            .join(Same::tag(&question.tag, &question.accepts), ask)
            .await
    }

    async fn ask_registry(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &Question,
    ) -> Resolved {
        let asked = Instant::now();
        let mut request = Request::from_parts(head.clone(), ProxyBody::empty());
        *request.method_mut() = Method::HEAD;
        let came = self.read(request, MANIFEST_BYTES_MAX).await;
        if let Ok(Read::Whole(answer)) = &came {
            self.saw_manifest(repository, &head.headers, &Method::HEAD, answer);
            if let Some(meaning) = meaning_of(&Method::HEAD, answer) {
                self.tags.learn(question, meaning, asked).await;
                return Came::All(Ok(meaning));
            }
        }
        self.tags.failed(question).await;
        match came {
            Err(failed) => Came::All(Err(failed)),
            // A challenge needs no body, and a registry that is overloaded or limits the rate is not asked again. Of other refusals the
            // client gets the registry's own words.
            Ok(Read::Whole(mut answer))
                if answer.status() == StatusCode::UNAUTHORIZED || is_out(answer.status()) =>
            {
                if head.method != Method::HEAD {
                    answer.headers_mut().remove(CONTENT_LENGTH);
                }
                Came::One(Some(respond::pass_on(answer)))
            }
            Ok(_) => Came::One(None),
        }
    }

    /// The manifest that a tag means, for a client that the registry gives it to; none where the registry has to answer.
    async fn meant(
        &self,
        head: &Parts,
        repository: &Repository,
        meaning: Meaning,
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
            Verdict::Granted {
                length,
                mut headers,
            } if length == meaning.length && can_be_held(length, &headers) => {
                // It was not asked for by this name.
                if let Ok(digest) = HeaderValue::try_from(meaning.digest.to_string()) {
                    headers.insert(DIGEST, digest);
                }
                if head.method == Method::HEAD {
                    return Ok(Some(described(meaning, headers)));
                }
                self.held_manifest(&origin, repository, meaning.digest, length, headers)
                    .await
            }
            Verdict::Refused(answer) if answer.status() == StatusCode::UNAUTHORIZED => {
                Ok(Some(respond::pass_on(answer)))
            }
            _ => Ok(None),
        }
    }
}

/// The answer to a HEAD.
fn described(meaning: Meaning, mut headers: HeaderMap) -> Response<AnswerBody> {
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_LENGTH, meaning.length.into());
    headers
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static(media_type(meaning.media_type)));
    let mut answer = Response::new(body::full(Bytes::new()));
    *answer.headers_mut() = headers;
    answer
}

/// Where the manifest is asked for by its digest.
pub(super) fn url_of(url: &Uri, meaning: &Meaning) -> Option<Uri> {
    let (repository, _) = url.path().rsplit_once("/manifests/")?;
    let mut parts = url.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(format!("{repository}/manifests/{}", meaning.digest)).ok()?);
    Uri::from_parts(parts).ok()
}
