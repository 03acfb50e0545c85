//! Gets the outcome of one request, for a client or for the agent itself.

use std::sync::Arc;

use darter_facts::FactStore;
use darter_metrics::{Metrics, RequestedItem};
use darter_upstream::Upstream;
use futures_util::future::join_all;
use http::Uri;

use super::adapters::Adapters;
use super::answer::{OutcomeResolver, RequestAndOutcome};
use crate::adapter::Services;
use crate::authorize::Authorizer;
use crate::client_request::ClientRequest;
use crate::forward::Forwarder;
use crate::identify::forget::repositories_with_tag;
use crate::identify::sealed_urls::SealedUrls;
use crate::identify::{RequestIdentifier, Routes};
use crate::outage::monitor::UpstreamMonitor;
use crate::outcome::{Failure, Outcome};
use crate::provider::BlobProvider;
use crate::realm::RealmKeys;
use crate::registry::request::RegistryState;
use crate::registry::token_refresh;
use crate::respond;
use crate::settings::{ProxyError, ProxySettings};

/// The state that all requests share.
pub struct Fetcher {
    pub(crate) identifier: RequestIdentifier,
    pub(crate) resolver: OutcomeResolver,
}

impl Fetcher {
    pub(crate) fn new(
        settings: &ProxySettings,
        upstream: Arc<Upstream>,
        blobs: Arc<dyn BlobProvider>,
        facts: Arc<FactStore>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, ProxyError> {
        let secrets = settings
            .secrets
            .iter()
            .map(|secret| secret.expose().as_slice());
        // These keys sign the URLs of the agent's own token service, and seal clients' passwords.
        // They are derived from the cluster's secrets and from the node's own key, which `facts`
        // stores.
        let realm_keys = Arc::new(RealmKeys::with_node_key(secrets, facts.clone()));
        let authorizer = Authorizer::new(
            upstream.clone(),
            facts.clone(),
            &settings.secrets,
            settings.credentials_outage_ttl,
            &settings.built_in_limits,
        );
        let identifier = RequestIdentifier::new(settings, upstream.clone(), realm_keys.clone())?;
        let services = Arc::new(Services {
            forwarder: Arc::new(Forwarder::new(upstream.clone(), metrics.clone())),
            authorizer: Arc::new(authorizer),
            monitor: UpstreamMonitor::new(upstream.clone(), facts, metrics.clone()),
            realm_keys,
            sealed_urls: SealedUrls::new(settings.sealed_url_key),
            // These are the URLs to which upstreams have redirected requests for files that the
            // swarm serves. The swarm serves those URLs too.
            swarm_redirect_targets: Default::default(),
            upstream,
            blobs,
            metrics,
        });
        token_refresh::revoke_on_refusal_after_refresh(
            &services,
            settings.when_registry_down.clone(),
        );
        let registries = RegistryState::new(settings.grant_sharing.clone());
        Ok(Self {
            identifier,
            resolver: OutcomeResolver::new(Adapters::new(
                services,
                registries,
                &settings.built_in_limits,
            )),
        })
    }

    pub(crate) fn services(&self) -> &Services {
        &self.resolver.adapters.services
    }

    /// Returns the URL of the hub that models come from, unless `endpoints.hf` is null.
    #[must_use]
    pub fn hub_url(&self) -> Option<&Uri> {
        self.identifier.hub.as_ref().map(|hub| &hub.url)
    }

    /// Gives a URL at the registry that the agent mirrors by default the scheme that is configured
    /// for that registry. An image's name has no scheme, and the cluster treats HTTP and HTTPS as
    /// two registries.
    #[must_use]
    pub fn with_mirror_scheme(&self, url: Uri) -> Uri {
        let mirror = &self.identifier.mirror;
        mirror.with_remote_scheme(&url).unwrap_or(url)
    }

    /// Returns the outcome of a request, with the route that it has come from.
    pub(crate) async fn answer(&self, (direct, via_cache): Routes) -> RequestAndOutcome {
        let direct = Arc::new(direct);
        Box::pin(self.resolver.answer(&direct, via_cache.map(Arc::new))).await
    }

    /// Like [`Self::answer`], for a request of the agent. Without other credentials, it signs in
    /// with the node identity.
    pub(super) async fn answer_as_node(
        &self,
        (mut direct, mut via_cache): Routes,
    ) -> RequestAndOutcome {
        for request in via_cache.iter_mut().chain([&mut direct]) {
            if let Some(identity) = &request.node_identity {
                identity.try_attach_to(&mut request.upstream_request).await;
            }
        }
        self.answer((direct, via_cache)).await
    }

    /// Returns how reports name the item of a request.
    pub(crate) fn requested_item(&self, request: &ClientRequest) -> RequestedItem {
        request.requested_item(self.services().blobs.image_names())
    }

    /// Records an outcome for `darter status` and `darter why`.
    pub(crate) fn record(
        &self,
        request: &ClientRequest,
        requested: &RequestedItem,
        outcome: Outcome,
    ) -> Outcome {
        let services = self.services();
        let outcome = respond::record_outcome(request, requested, outcome, &services.metrics);
        // The request may have failed although the cluster has the content, because this client was
        // not allowed a stale response. The monitor then asks in the background whether the
        // upstream is down for other members too. If it is not, `darter status` counts the failure
        // as a problem of this node.
        if matches!(outcome, Err(Failure::NoUsableResponse(_)))
            && request.notes.why_stale_was_denied.get().is_some()
            && let Some(route) = self.resolver.adapters.for_request(request).route_info()
        {
            services
                .monitor
                .find_outage_extent(&route, requested.host.clone());
        }
        outcome
    }

    /// Makes the cluster forget an image's tag. Returns `false` if `image` names no tag.
    pub(crate) async fn forget_tag(&self, image: &str) -> bool {
        // One image has a `Repository` for each server through which its registry may be reached.
        let tags = repositories_with_tag(&self.identifier.mirror, image).unwrap_or_default();
        let registries = &self.resolver.adapters.registry_state;
        let forgotten = tags
            .iter()
            .map(|(repository, tag)| registries.forget_tag(self.services(), repository, tag));
        join_all(forgotten.collect::<Vec<_>>()).await;
        !tags.is_empty()
    }
}
