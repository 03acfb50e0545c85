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
use super::challenge::is_outage_status;
use super::join::{JOIN_TIMEOUT, JoinOutcome, RequestKey, SingleFlight};
use super::pass::{
    BufferedResponse, UpstreamFailure, is_cacheable_manifest, is_plain_request, tag_meaning,
};
use super::respond::{self, Refusal};

/// The member ID for the local cache, whose only user is this agent.
const SELF: NodeId = NodeId::from_bytes([0; 16]);

/// Minimum interval between identical reports to the homes. A new home learns the entry with the
/// next report.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of background reports. Further ones are dropped until the tag is reported again.
const REPORTS_MAX: usize = 64;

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
        let matching = address.and_then(|address| {
            self.registries
                .iter()
                .find(|(pattern, _)| address.matches_pattern(pattern))
        });
        matching.map_or(self.default, |(_, ttl)| *ttl)
    }
}

/// The members that store resolved tags for the cluster. The proxy's tests substitute their own.
pub trait TagHomes: Send + Sync {
    /// See [`tracker::tags::TagHomeClient::ask`].
    fn ask(
        &self,
        tag: TagId,
        accepts: AcceptHash,
        age_max: Duration,
    ) -> BoxFuture<'_, Option<(TagMeaning, Duration)>>;

    /// See [`tracker::tags::TagHomeClient::tell`].
    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, ()>;
}

impl TagHomes for tracker::tags::TagHomeClient {
    fn ask(
        &self,
        tag: TagId,
        accepts: AcceptHash,
        age_max: Duration,
    ) -> BoxFuture<'_, Option<(TagMeaning, Duration)>> {
        Self::ask(self, tag, accepts, age_max).boxed()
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
    pub(super) outage_cache: bool,
    cache: Mutex<HeldTags>,
    homes: Arc<dyn TagHomes>,
    /// Coalesces identical lookups by this agent's clients.
    in_flight: SingleFlight<RequestKey, Result<TagMeaning, UpstreamFailure>>,
    /// Background reports to the homes.
    reports: Mutex<JoinSet<()>>,
}

/// A tag lookup.
#[derive(Clone, Copy)]
pub(super) struct TagQuery {
    pub(super) tag: TagId,
    pub(super) accepts: AcceptHash,
    /// The maximum age of the result, unless the registry is down.
    age_max: Duration,
    /// Whether the client insists on a response from the registry.
    pub(super) no_cache: bool,
}

impl TagQuery {
    /// Creates a lookup whose result is the same for all clients, such as that of a digest.
    pub(super) fn plain(repository: &Repository, name: &str) -> Self {
        let tag = TagId::new(&repository.registry, &repository.name, name);
        Self {
            tag,
            accepts: AcceptHash::new([]),
            age_max: Duration::ZERO,
            no_cache: false,
        }
    }

    /// Creates the lookup of the manifest that a repository last served anonymously. It uses a name
    /// that no manifest can have.
    pub(super) fn open(repository: &Repository) -> Self {
        Self::plain(repository, "")
    }
}

impl TagResolver {
    /// Creates a cache without a cluster. It records tags for outages if `outage_cache` is set.
    pub(super) fn new(outage_cache: bool) -> Self {
        Self {
            ttls: TagTtls::default(),
            outage_cache,
            cache: Mutex::default(),
            homes: Arc::new(NoTagHomes),
            in_flight: SingleFlight::new(JOIN_TIMEOUT),
            reports: Mutex::default(),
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

    /// Returns the link to the homes.
    pub(super) fn homes(&self) -> &dyn TagHomes {
        &*self.homes
    }

    /// Returns the lookup for a tag request, or `None` if only the registry can answer it.
    pub(super) fn query_for(
        &self,
        head: &Parts,
        repository: &Repository,
        tag: &str,
    ) -> Option<TagQuery> {
        let age_max = self.ttls.of(&repository.registry);
        if !is_plain_request(&head.headers) {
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
            age_max,
            no_cache: is_no_cache(&head.headers),
        })
    }

    /// Invalidates a tag, here and at its homes.
    pub(super) async fn forget(&self, repository: &Repository, tag: &str) {
        if self.ttls.of(&repository.registry).is_zero() && !self.outage_cache {
            return;
        }
        let tag = TagId::new(&repository.registry, &repository.name, tag);
        self.cache().tell(SELF, tag, TagNews::Forget, now());
        self.homes.tell(tag, TagNews::Forget).await;
    }

    /// Looks a tag up at its home and caches the result.
    async fn query_home(&self, query: &TagQuery) -> Option<TagMeaning> {
        // Read the clock first, so that the result's age is never underestimated.
        let now = now();
        let (meaning, age) = self
            .homes
            .ask(query.tag, query.accepts, query.age_max)
            .await?;
        self.remember(query, meaning, age, now);
        Some(meaning)
    }

    /// Caches a home's result, which was `age` old at `now`.
    pub(super) fn remember(
        &self,
        query: &TagQuery,
        meaning: TagMeaning,
        age: Duration,
        now: std::time::Instant,
    ) {
        let news = TagNews::Means {
            accepts: query.accepts,
            meaning,
            age,
        };
        self.cache().tell(SELF, query.tag, news, now);
    }

    /// Caches the result of a registry request sent at `requested_at`, and reports it to the homes.
    async fn learn(&self, query: &TagQuery, meaning: TagMeaning, requested_at: Instant) {
        if query.age_max.is_zero() {
            return self.record(query, meaning);
        }
        let now = Instant::now();
        let news = TagNews::Means {
            accepts: query.accepts,
            meaning,
            age: now.saturating_duration_since(requested_at),
        };
        self.cache().tell(SELF, query.tag, news, now.into_std());
        self.homes.tell(query.tag, news).await;
    }

    /// Records a fresh result for outages, and reports it to the homes in the background.
    pub(super) fn record(&self, query: &TagQuery, meaning: TagMeaning) {
        let (now, accepts) = (now(), query.accepts);
        let known = self
            .cache()
            .meaning(query.tag, accepts, REPORT_INTERVAL, now);
        if !self.outage_cache || known.is_some_and(|(known, _)| known == meaning) {
            return;
        }
        let news = TagNews::Means {
            accepts,
            meaning,
            age: Duration::ZERO,
        };
        self.cache().tell(SELF, query.tag, news, now);
        self.report_in_background(query.tag, news);
    }

    /// Returns the latest result that the cluster has for a name, and its age.
    pub(super) async fn latest(&self, query: &TagQuery) -> Option<(TagMeaning, Duration)> {
        let TagQuery { tag, accepts, .. } = *query;
        let own = self.cache().meaning(tag, accepts, TTL_MAX, now());
        let newer = self
            .homes
            .ask(tag, accepts, own.map_or(TTL_MAX, |(_, age)| age))
            .await;
        if newer.is_none() {
            // The home may be holding other members until this agent reports a result.
            let known = own.map(|(meaning, age)| TagNews::Means {
                accepts,
                meaning,
                age,
            });
            self.report_in_background(tag, known.unwrap_or(TagNews::Failed { accepts }));
        }
        newer.or(own)
    }

    /// Records that a repository is no longer open, here and at its homes.
    pub(super) fn close(&self, repository: &Repository) {
        let tag = TagQuery::open(repository).tag;
        self.cache().tell(SELF, tag, TagNews::Forget, now());
        self.report_in_background(tag, TagNews::Forget);
    }

    fn report_in_background(&self, tag: TagId, news: TagNews) {
        let homes = self.homes.clone();
        let mut reports = lock(&self.reports);
        while reports.try_join_next().is_some() {}
        if reports.len() < REPORTS_MAX {
            reports.spawn(async move { homes.tell(tag, news).await });
        }
    }

    /// Reports a failed lookup, so that the home releases the waiting members.
    async fn report_failure(&self, query: &TagQuery) {
        self.homes
            .tell(
                query.tag,
                TagNews::Failed {
                    accepts: query.accepts,
                },
            )
            .await;
    }

    fn cache(&self) -> MutexGuard<'_, HeldTags> {
        lock(&self.cache)
    }
}

/// Reads the same clock as the authorizer.
fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Returns whether the client refuses cached responses (RFC 9111, section 5.2.1.4).
pub(super) fn is_no_cache(headers: &HeaderMap) -> bool {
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
        query: TagQuery,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let fetch = self.fetch_tag(head.clone(), &repository, &query);
        let response = self
            .with_shared_grant(&head, &repository, (&query, None), fetch)
            .await;
        self.or_outage_copy(&head, &repository, &query, response)
            .await
    }

    async fn fetch_tag(
        &self,
        head: Parts,
        repository: &Repository,
        query: &TagQuery,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !query.age_max.is_zero() && !query.no_cache {
            match self.resolve(&head, repository, query).await {
                JoinOutcome::All(Ok(meaning)) => {
                    if let Some(response) = self.serve_resolved(&head, repository, meaning).await? {
                        return Ok(response);
                    }
                }
                JoinOutcome::All(Err(failed)) => return Err(failed.into()),
                JoinOutcome::One(Some(refusal)) => return Ok(refusal),
                JoinOutcome::One(None) => {}
            }
        }
        let (requested_at, mut seen) = (Instant::now(), None);
        let method = head.method.clone();
        let inspect = |response: &Response<Bytes>| {
            seen = tag_meaning(&method, response);
            if let Some(meaning) = seen.filter(|_| method == Method::GET && self.tags.outage_cache)
                && let Some(task) = self.blob_task(repository, meaning.digest)
            {
                self.blobs.clone().keep(task, response.body().clone());
            }
        };
        let response = self.pass_manifest(head, repository, inspect).await;
        if let Some(meaning) = seen {
            self.tags.learn(query, meaning, requested_at).await;
        }
        response
    }

    /// Resolves a tag. Concurrent clients share the result regardless of credentials, because it
    /// grants no access.
    async fn resolve(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
    ) -> TagResolution {
        let ask = async {
            match self.tags.query_home(query).await {
                Some(meaning) => {
                    self.metrics.tags_known.inc();
                    JoinOutcome::All(Ok(meaning))
                }
                None => self.query_registry(head, repository, query).await,
            }
        };
        self.tags
            .in_flight
            .join(RequestKey::tag(&query.tag, &query.accepts), ask)
            .await
    }

    async fn query_registry(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
    ) -> TagResolution {
        let requested_at = Instant::now();
        let mut request = Request::from_parts(head.clone(), ProxyBody::empty());
        *request.method_mut() = Method::HEAD;
        let result = self.read(request, MANIFEST_BYTES_MAX).await;
        if let Ok(BufferedResponse::Whole(response)) = &result {
            self.record_manifest(repository, &head.headers, &Method::HEAD, response);
            if let Some(meaning) = tag_meaning(&Method::HEAD, response) {
                self.tags.learn(query, meaning, requested_at).await;
                return JoinOutcome::All(Ok(meaning));
            }
        }
        self.tags.report_failure(query).await;
        match result {
            Err(failed) => JoinOutcome::All(Err(failed)),
            // A challenge needs no body, and an overloaded or rate-limiting registry is not
            // retried. Other refusals pass through to get the registry's body.
            Ok(BufferedResponse::Whole(mut response))
                if response.status() == StatusCode::UNAUTHORIZED
                    || is_outage_status(response.status()) =>
            {
                if head.method != Method::HEAD {
                    response.headers_mut().remove(CONTENT_LENGTH);
                }
                JoinOutcome::One(Some(respond::pass_on(response)))
            }
            Ok(_) => JoinOutcome::One(None),
        }
    }

    /// Authorizes the client and serves the manifest of a resolved tag. Returns `None` if the
    /// registry must answer instead.
    pub(super) async fn serve_resolved(
        &self,
        head: &Parts,
        repository: &Repository,
        meaning: TagMeaning,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        let Some(url) = digest_url(&head.uri, &meaning) else {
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
            } if length == meaning.length && is_cacheable_manifest(length, &headers) => {
                // The client requested a tag, so it needs the digest.
                if let Ok(digest) = HeaderValue::try_from(meaning.digest.to_string()) {
                    headers.insert(DIGEST, digest);
                }
                if head.method == Method::HEAD {
                    return Ok(Some(head_response(meaning, headers)));
                }
                self.serve_cached_manifest(&origin, repository, meaning.digest, length, headers)
                    .await
            }
            AccessVerdict::Refused(response) if response.status() == StatusCode::UNAUTHORIZED => {
                Ok(Some(respond::pass_on(response)))
            }
            _ => Ok(None),
        }
    }
}

/// Builds the response to a HEAD.
fn head_response(meaning: TagMeaning, mut headers: HeaderMap) -> Response<AnswerBody> {
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_LENGTH, meaning.length.into());
    headers
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static(media_type(meaning.media_type)));
    let mut response = Response::new(body::full(Bytes::new()));
    *response.headers_mut() = headers;
    response
}

/// Returns the manifest's URL by digest.
pub(super) fn digest_url(url: &Uri, meaning: &TagMeaning) -> Option<Uri> {
    let (repository, _) = url.path().rsplit_once("/manifests/")?;
    let mut parts = url.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(format!("{repository}/manifests/{}", meaning.digest)).ok()?);
    Uri::from_parts(parts).ok()
}
