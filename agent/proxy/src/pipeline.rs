//! The way of every request: identify, describe, open, respond.

use std::net::SocketAddr;
use std::sync::Arc;

use darter_common::headers::{FILE_MARK, HUB_NAME};
use darter_common::metrics::{Metrics, RequestedItem};
use darter_common::registry::RegistryPath;
use darter_common::url::shown;
use darter_images::SourceMemory;
use darter_upstream::{ProxyBody, SourceError, Upstream};
use futures_util::future::{BoxFuture, join_all};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode, Uri};

use crate::adapter::{Adapter, Description, Services};
use crate::authorize::Authorizer;
use crate::body::{self, AnswerBody};
use crate::file::Files;
use crate::forward::Forwarder;
use crate::hub::{HubGrants, HubRequest};
use crate::identify::Identifier;
use crate::identify::entrance::Entrance;
use crate::index::{IndexRequest, LinkedHosts};
use crate::other::Others;
use crate::outcome::{Basis, Failure, Outcome, Reply};
use crate::provider::BlobProvider;
use crate::realm::RealmKeys;
use crate::registry::read::{RegistryMemory, RegistryRequest};
use crate::registry::token::TokenRequest;
use crate::respond::{self, FileCall};
use crate::s3::{S3Memory, S3Request};
use crate::settings::{ProxyError, ProxySettings};
use crate::wanted::{FileHints, Item, Wanted};
use crate::{browsers, open};

/// The placeholder for a request that names no registry.
const UNNAMED: &str = "a registry without a name";

pub(crate) struct Pipeline {
    pub(crate) identifier: Identifier,
    pub(crate) services: Services,
    pub(crate) registries: RegistryMemory,
    hub: HubGrants,
    index: Arc<LinkedHosts>,
    s3: S3Memory,
    admin: Option<SocketAddr>,
}

impl Pipeline {
    pub(crate) fn new(
        settings: &ProxySettings,
        upstream: Arc<Upstream>,
        blobs: Arc<dyn BlobProvider>,
        memory: Arc<SourceMemory>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, ProxyError> {
        let secrets = settings.secrets.iter().map(|it| it.expose().as_slice());
        let realm = Arc::new(RealmKeys::new(secrets));
        let authorizer = Authorizer::new(
            upstream.clone(),
            memory,
            &settings.secrets,
            settings.login_ttl,
        );
        Ok(Self {
            identifier: Identifier::new(settings, upstream.clone(), realm.clone())?,
            services: Services {
                forwarder: Arc::new(Forwarder::new(upstream.clone(), metrics.clone())),
                authorizer: Arc::new(authorizer),
                realm,
                upstream,
                blobs,
                metrics,
            },
            registries: RegistryMemory::new(settings.grants.clone()),
            hub: HubGrants::new(),
            index: Arc::new(LinkedHosts::new()),
            s3: S3Memory::new(),
            admin: settings.admin,
        })
    }

    /// Handles a client's request.
    pub(crate) async fn serve(
        &self,
        head: Parts,
        body: Option<ProxyBody>,
        entrance: &Entrance,
    ) -> Response<AnswerBody> {
        if let Some(reply) = self.name_hub(&head, entrance) {
            return reply.response;
        }
        let is_own_origin = entrance.hijacked.is_none() && head.uri.authority().is_none();
        let is_head = head.method == Method::HEAD;
        let Services {
            upstream, metrics, ..
        } = &self.services;
        let mut response = match self.run(head, body, entrance).await {
            Ok((wanted, outcome)) => {
                respond::response(&wanted, outcome, upstream, self.admin, metrics)
            }
            Err(failure) => respond::failed("", failure, metrics),
        };
        if is_head {
            // HTTP/2 would send the text of an error.
            *response.body_mut() = body::full("");
        }
        if is_own_origin {
            browsers::confine(response.headers_mut());
        }
        response
    }

    /// Returns the outcome of a request, with the attempt that has led to it. Fails if the request is
    /// refused before it is understood.
    pub(crate) async fn run(
        &self,
        mut head: Parts,
        body: Option<ProxyBody>,
        entrance: &Entrance,
    ) -> Result<(Wanted, Outcome), Failure> {
        let (metrics, unparsed) = (&self.services.metrics, unparsed(&head));
        let call = head
            .headers
            .contains_key(FILE_MARK)
            .then(|| FileCall::begin(metrics));
        let (mut wanted, via) = FileHints::take(&mut head.headers)
            .and_then(|hints| self.identifier.identify(head, body, hints, entrance))
            .map_err(Failure::from)
            .inspect_err(|failure| respond::record_failure(&unparsed, failure, metrics))?;
        let (mut outcome, via) = match via {
            Some(via) => self.cache_first(via, &wanted).await,
            None => (self.attempt(&wanted, true).await, None),
        };
        if wanted.has_node_login
            && let Err(Failure::Answered { status, .. }) = &outcome
            && matches!(*status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND)
        {
            // Only a challenge makes the runtime send a pod's own pull secret.
            wanted.origin.headers.remove(AUTHORIZATION);
            match self.attempt(&wanted, false).await {
                Err(Failure::Answered { status, .. }) if status != StatusCode::UNAUTHORIZED => {}
                Err(Failure::Source(_) | Failure::Refused(_)) => {}
                anonymous => outcome = anonymous,
            }
        }
        if let Ok(
            reply @ Reply {
                basis: Basis::Swarm(_),
                ..
            },
        ) = &mut outcome
        {
            reply.location = self.identifier.tickets.location(&wanted);
        }
        wanted = via.unwrap_or(wanted);
        if let (Item::Registry(path), Err(failure)) = (&wanted.item, &mut outcome) {
            let registry = RegistryRequest::new(&self.services, &self.registries, &wanted, path);
            Box::pin(registry.name_own_realm(failure)).await;
        }
        if entrance.is_confirmation {
            return Ok((wanted, outcome));
        }
        let subject = wanted.subject(self.services.blobs.names());
        outcome = respond::record(&wanted, &subject, outcome, metrics);
        if let Some(call) = call {
            outcome = call.track(outcome);
        }
        Ok((wanted, outcome))
    }

    /// Asks the cache, and then the named registry. The cluster stands in only if both fail, first for
    /// the cache. Returns the cache's request too if the outcome is its own.
    async fn cache_first(&self, via: Wanted, wanted: &Wanted) -> (Outcome, Option<Wanted>) {
        let mut cache_failure = None;
        if !via.is_last_resort {
            match self.attempt(&via, false).await {
                Err(it) if it.is_of_source() => cache_failure = Some(it),
                outcome => return (outcome, Some(via)),
            }
        }
        let failure = match self.attempt(wanted, false).await {
            Ok(reply) => return (Ok(reply), None),
            Err(failure) => failure,
        };
        // A registry that still answers may also accept a deletion.
        let is_unreachable =
            matches!(&failure, Failure::Source(it) if matches!(**it, SourceError::Dial(_)));
        if failure.is_outage() && (is_unreachable || !via.is_last_resort) {
            let outcome = match cache_failure {
                Some(cache_failure) => self.recover(&via, cache_failure).await,
                None => self.attempt(&via, true).await,
            };
            if !outcome.as_ref().is_err_and(Failure::is_of_source) {
                return (outcome, Some(via));
            }
        }
        (self.recover(wanted, failure).await, None)
    }

    async fn recover(&self, wanted: &Wanted, failure: Failure) -> Outcome {
        let Item::Registry(path) = &wanted.item else {
            return Err(failure);
        };
        let registry = RegistryRequest::new(&self.services, &self.registries, wanted, path);
        Box::pin(registry.recover(wanted, failure)).await
    }

    /// Hands a request to the adapter for its kind of source.
    fn attempt<'a>(&'a self, wanted: &'a Wanted, recovers: bool) -> BoxFuture<'a, Outcome> {
        let (services, attempt) = (&self.services, Attempt(&self.services, wanted, recovers));
        match &wanted.item {
            Item::Registry(path) => attempt.with(RegistryRequest::new(
                services,
                &self.registries,
                wanted,
                path,
            )),
            Item::Realm(target) => {
                attempt.with(TokenRequest::new(services, &self.registries, target))
            }
            Item::File => attempt.with(Files(services)),
            Item::Hub(hub) => attempt.with(HubRequest::new(services, &self.hub, hub, wanted)),
            Item::Index(index, proof) => attempt.with(IndexRequest::new(
                services,
                &self.index,
                index,
                proof.as_ref(),
            )),
            Item::S3 => attempt.with(S3Request::new(services, &self.s3)),
            Item::Token | Item::Other => attempt.with(Others(services)),
        }
    }

    /// Returns the URL that the mirror uses for `url`, if that is at its `remote`.
    pub(crate) fn at_remote(&self, url: &Uri) -> Option<Uri> {
        self.identifier.at_remote(url)
    }

    /// Makes the cluster forget an image's tag. Returns `false` if `image` names none.
    pub(crate) async fn forget_tag(&self, image: &str) -> bool {
        let tags = self.identifier.tags_of(image);
        let forgotten = tags
            .iter()
            .map(|(repository, tag)| self.registries.forget_tag(&self.services, repository, tag));
        join_all(forgotten.collect::<Vec<_>>()).await;
        !tags.is_empty()
    }

    /// Tells darter's commands which hub is behind `/hf`, so that they send it no other hub's token.
    fn name_hub(&self, head: &Parts, entrance: &Entrance) -> Option<Reply> {
        let is_asked = head.method == Method::OPTIONS
            && head.uri == "*"
            && head.headers.contains_key(HUB_NAME);
        if !is_asked || !entrance.may_use_endpoints() {
            return None;
        }
        let hub = self.identifier.hub.as_ref()?;
        let headers = HeaderMap::from_iter([(HUB_NAME, shown(&hub.url).try_into().ok()?)]);
        Some(Reply::small(StatusCode::OK, headers, ""))
    }
}

/// A request, and whether its adapter may recover from a failure.
struct Attempt<'a>(&'a Services, &'a Wanted, bool);

impl<'a> Attempt<'a> {
    fn with(self, adapter: impl Adapter + Send + Sync + 'a) -> BoxFuture<'a, Outcome> {
        let Self(services, wanted, recovers) = self;
        Box::pin(async move {
            let description = tokio::select! {
                biased;
                description = adapter.describe(wanted) => description,
                outcome = adapter.stand_in_late(wanted), if recovers => return outcome,
            };
            let outcome = match description {
                Ok(Description::Content(content)) => open::open(services, &content).await,
                Ok(Description::Reply(reply)) => Ok(*reply),
                Err(failure) => Err(failure),
            };
            let Err(mut failure) = outcome else {
                return outcome;
            };
            adapter.learn(&mut failure).await;
            match recovers {
                true => adapter.recover(wanted, failure).await,
                false => Err(failure),
            }
        })
    }
}

/// Names a request before its server is known.
pub(crate) fn unparsed(head: &Parts) -> RequestedItem {
    let host = head
        .uri
        .authority()
        .and_then(|it| it.as_str().rsplit('@').next());
    RequestedItem {
        host: host.unwrap_or(UNNAMED).to_owned(),
        name: String::new(),
        is_image: RegistryPath::parse(head.uri.path()).is_some(),
        is_unnamed: false,
    }
}
