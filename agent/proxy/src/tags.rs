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
use darter_images::manifest::MANIFEST_BYTES_MAX;
use darter_swarm::tags::{AcceptHash, TTL_MAX, TagCache as HeldTags, TagId, TagMeaning, TagNews};
use darter_tracker::NodeId;
use darter_upstream::{BlobOrigin, ProxyBody};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{Method, Request, Response, StatusCode, Uri};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Proxy;
use super::address::Endpoint;
use super::authorize::{AccessVerdict, DIGEST, OutageIdentity, Repository, RepositoryItem};
use super::body::{self, AnswerBody};
use super::challenge::is_outage_status;
use super::join::{JOIN_TIMEOUT, JoinOutcome, RequestKey, SingleFlight};
use super::mirror::default_port;
use super::pass::{
    BufferedResponse, ResponseGlimpse, UpstreamFailure, is_cacheable_manifest, is_plain_request,
    tag_meaning,
};
use super::respond::{self, Refusal};
use super::route;

/// The member ID for the local cache, whose only user is this agent.
const SELF: NodeId = NodeId::from_bytes([0; 16]);

/// Maximum number of background reports, each of which takes half a second at most. Further ones
/// are dropped, and the home learns the result with the next request for the tag.
const REPORTS_MAX: usize = 1024;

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

    /// Returns the lifetime for the registry that the client means, as `host[:port]`, or else for
    /// the one that is contacted in its place, as `scheme://host:port`.
    pub(super) fn of(&self, named: Option<&str>, contacted: &str) -> Duration {
        let contacted = contacted.split_once("://").map(|(_, address)| address);
        let own = |address: &str| {
            let address = Endpoint::parse(address, Some(default_port(&Scheme::HTTPS))).ok()?;
            let mut listed = self.registries.iter();
            Some(listed.find(|(host, _)| address.matches_pattern(host))?.1)
        };
        let mut addresses = named.into_iter().chain(contacted);
        addresses.find_map(own).unwrap_or(self.default)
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
    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, bool>;

    /// See [`tracker::tags::TagHomeClient::has_withdrawn`].
    fn has_withdrawn(&self, tag: TagId, accepts: AcceptHash, news: TagNews) -> BoxFuture<'_, bool> {
        async move { self.tell(tag, news).await && self.ask(tag, accepts, TTL_MAX).await.is_none() }
            .boxed()
    }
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

    fn tell(&self, tag: TagId, news: TagNews) -> BoxFuture<'_, bool> {
        Self::tell(self, tag, news).boxed()
    }

    fn has_withdrawn(&self, tag: TagId, accepts: AcceptHash, news: TagNews) -> BoxFuture<'_, bool> {
        Self::has_withdrawn(self, tag, accepts, news).boxed()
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

    fn tell(&self, _: TagId, _: TagNews) -> BoxFuture<'_, bool> {
        async { false }.boxed()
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

    /// Creates the lookup of the manifest that a repository last served to anonymous clients of this
    /// kind. It uses a name that no manifest can have.
    pub(super) fn open(repository: &Repository, identity: OutageIdentity) -> Self {
        let is_bare = identity == OutageIdentity::Bare;
        Self::plain(repository, if is_bare { "" } else { "(token)" })
    }

    /// Creates the lookup of a blob that a repository has. Reading it shows that a client has
    /// access, and unlike a manifest it outlives a deleted tag.
    pub(super) fn witness(repository: &Repository) -> Self {
        Self::plain(repository, "(blob)")
    }

    /// Returns the lookup of the tag's latest result, whatever its client accepted.
    pub(super) fn for_any_client(&self) -> Self {
        Self {
            accepts: AcceptHash::new(["(any client)"]),
            ..*self
        }
    }

    fn news(&self, meaning: TagMeaning, age: Duration) -> TagNews {
        TagNews::Means {
            accepts: self.accepts,
            meaning,
            age,
        }
    }
}

/// The cluster's memory of a name.
#[derive(Clone, Copy)]
pub(super) enum LastWord {
    /// The registry's latest result, and its age.
    Means(TagMeaning, Duration),
    /// This node had a result, and a member has since seen the registry take it back.
    Withdrawn,
    Unknown,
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

    /// Returns the lookup for a tag request, or `None` if only the registry can answer it. `named` is
    /// the registry that the client means.
    pub(super) fn query_for(
        &self,
        client: &HeaderMap,
        (named, repository): (Option<&str>, &Repository),
        tag: &str,
    ) -> Option<TagQuery> {
        let age_max = self.ttls.of(named, &repository.registry);
        if !is_plain_request(client) {
            return None;
        }
        let values = client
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
            no_cache: is_no_cache(client),
        })
    }

    /// Invalidates a tag or digest, here and at its homes.
    pub(super) async fn forget(&self, repository: &Repository, name: &str) {
        self.invalidate(TagQuery::plain(repository, name).tag).await;
    }

    async fn invalidate(&self, tag: TagId) {
        if self.ttls.is_zero() && !self.outage_cache {
            return;
        }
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

    /// Caches a result, which was `age` old at `now`.
    pub(super) fn remember(
        &self,
        query: &TagQuery,
        meaning: TagMeaning,
        age: Duration,
        now: std::time::Instant,
    ) {
        self.cache()
            .tell(SELF, query.tag, query.news(meaning, age), now);
    }

    /// Caches the result of a registry request sent at `requested_at`, and reports it to the homes.
    async fn learn(&self, query: &TagQuery, meaning: TagMeaning, requested_at: Instant) {
        let age = requested_at.elapsed();
        self.record(&query.for_any_client(), meaning, age);
        if query.age_max.is_zero() {
            return self.record(query, meaning, age);
        }
        self.remember(query, meaning, age, now());
        self.homes.tell(query.tag, query.news(meaning, age)).await;
    }

    /// Records a result for outages, and reports it to the homes in the background. Even a result
    /// that this node knows is reported, since the tag may have been elsewhere in between.
    pub(super) fn record(&self, query: &TagQuery, meaning: TagMeaning, age: Duration) {
        if self.outage_cache {
            self.remember(query, meaning, age, now());
            self.report_in_background(query.tag, query.news(meaning, age));
        }
    }

    /// Returns this node's own result for a name, and its age.
    fn own(&self, query: &TagQuery) -> Option<(TagMeaning, Duration)> {
        self.cache()
            .meaning(query.tag, query.accepts, TTL_MAX, now())
    }

    /// Returns the latest result that the cluster has for a name.
    ///
    /// The home hears this node's own result first. It keeps that unless it has newer news, so its
    /// answer is the cluster's.
    pub(super) async fn latest(&self, query: &TagQuery) -> LastWord {
        let TagQuery { tag, accepts, .. } = *query;
        let (began, own) = (now(), self.own(query));
        if let Some((meaning, age)) = own
            && !self.homes.tell(tag, query.news(meaning, age)).await
        {
            return LastWord::Means(meaning, age);
        }
        let asked_at = now();
        if let Some((meaning, age)) = self.homes.ask(tag, accepts, TTL_MAX).await {
            self.remember(query, meaning, age, asked_at);
            return LastWord::Means(meaning, age);
        }
        // The ask may have failed, or gone to another member than the report.
        let word = match own {
            None => LastWord::Unknown,
            Some((meaning, age)) => {
                let age = age + now().saturating_duration_since(began);
                let news = query.news(meaning, age);
                if !self.homes.has_withdrawn(tag, accepts, news).await {
                    return LastWord::Means(meaning, age);
                }
                self.cache().tell(SELF, tag, TagNews::Forget, asked_at);
                LastWord::Withdrawn
            }
        };
        // The home holds other members until this agent reports a result.
        self.report_in_background(tag, TagNews::Failed { accepts });
        word
    }

    /// Records that a repository refuses anonymous clients of this kind, here and at its homes.
    pub(super) fn close(&self, repository: &Repository, identity: OutageIdentity) {
        if self.outage_cache {
            let tag = TagQuery::open(repository, identity).tag;
            self.cache().tell(SELF, tag, TagNews::Forget, now());
            self.report_in_background(tag, TagNews::Forget);
        }
    }

    fn report_in_background(&self, tag: TagId, news: TagNews) {
        let homes = self.homes.clone();
        let mut reports = lock(&self.reports);
        while reports.try_join_next().is_some() {}
        if reports.len() < REPORTS_MAX {
            reports.spawn(async move { _ = homes.tell(tag, news).await });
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
        let (requested_at, mut seen, mut has_moved) = (Instant::now(), None, false);
        let method = head.method.clone();
        let inspect = |glimpse: ResponseGlimpse<'_>| {
            let (status, headers) = match glimpse {
                ResponseGlimpse::Head(status, headers) => (status, headers),
                ResponseGlimpse::Whole(response) => {
                    seen = tag_meaning(&method, response);
                    if let Some(meaning) =
                        seen.filter(|_| method == Method::GET && self.tags.outage_cache)
                        && let Some(task) = self.blob_task(repository, meaning.digest)
                    {
                        self.blobs.clone().keep(task, response.body().clone());
                    }
                    (response.status(), response.headers())
                }
            };
            let digest = headers
                .get(DIGEST)
                .and_then(|it| it.to_str().ok()?.parse().ok());
            let known = self.tags.own(query).map(|(known, _)| known.digest);
            has_moved = status == StatusCode::OK && digest.is_some() && digest != known;
        };
        let response = self.pass_manifest(head, repository, inspect).await;
        match seen {
            Some(meaning) => self.tags.learn(query, meaning, requested_at).await,
            // The tag now means something that the cluster cannot remember.
            None if has_moved => self.tags.invalidate(query.tag).await,
            None => {}
        }
        response
    }

    /// Forwards a request for a manifest that the cluster may not answer. If it is for a tag, the
    /// cluster still learns where that has moved.
    pub(super) async fn pass_tag(
        &self,
        head: Parts,
        repository: &Repository,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let query = route::tag(head.uri.path()).map(|tag| TagQuery::plain(repository, tag));
        let (requested_at, method) = (Instant::now(), head.method.clone());
        let inspect = |glimpse: ResponseGlimpse<'_>| {
            if let (Some(query), ResponseGlimpse::Whole(response)) = (query, glimpse)
                && let Some(meaning) = tag_meaning(&method, response)
            {
                self.tags
                    .record(&query.for_any_client(), meaning, requested_at.elapsed());
            }
        };
        self.pass_manifest(head, repository, inspect).await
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
        let Some(origin) = sibling_origin(head, RepositoryItem::manifest(meaning.digest)) else {
            return Ok(None);
        };
        match self.authorize(&origin, repository, &meaning.digest).await {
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
    let mut response = Response::new(body::full(Bytes::new()));
    *response.headers_mut() = headers;
    response
}

/// Returns the client's request for another blob or manifest of the same repository.
pub(super) fn sibling_origin(head: &Parts, item: RepositoryItem) -> Option<BlobOrigin> {
    let repository = head.uri.path().rsplitn(3, '/').nth(2)?;
    let kind = if item.is_manifest {
        "manifests"
    } else {
        "blobs"
    };
    let path = format!("{repository}/{kind}/{}", item.digest);
    let mut parts = head.uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(path).ok()?);
    Some(BlobOrigin {
        url: Uri::from_parts(parts).ok()?,
        ..BlobOrigin::of(head)
    })
}
