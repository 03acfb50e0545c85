//! Takes every request through the four steps: identify, describe, open and respond.
//!
//! `adapters` chooses the adapter for a request's kind of upstream. `answer` runs the two middle
//! steps, and falls back to a stale response in an outage.

use std::net::SocketAddr;
use std::sync::Arc;

use darter_common::headers::{FILE_REQUEST_HEADER, HUB_URL_HEADER};
use darter_common::registry::RegistryPath;
use darter_common::runtime::Runtime;
use darter_common::url::redact;
use darter_facts::FactStore;
use darter_metrics::{Metrics, RequestedItem};
use darter_upstream::{Upstream, UpstreamRequestBody};
use futures_util::future::{BoxFuture, join_all};
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};

use crate::adapter::Services;
use crate::authorize::Authorizer;
use crate::body::{self, ResponseBody};
use crate::client_request::{ClientRequest, FileHints};
use crate::fetch::adapters::Adapters;
use crate::fetch::answer::OutcomeResolver;
use crate::forward::Forwarder;
use crate::held_config::{HeldConfigs, RequestHandler};
use crate::hub::saved::HubDocuments;
use crate::identify::RequestIdentifier;
use crate::identify::forget::repositories_with_tag;
use crate::identify::inbound::Inbound;
use crate::identify::sealed_urls::SealedUrls;
use crate::outage::monitor::UpstreamMonitor;
use crate::outcome::{Failure, Outcome, Reply};
use crate::provider::BlobProvider;
use crate::realm::RealmKeys;
use crate::registry::request::RegistryState;
use crate::registry::token_refresh;
use crate::respond::{self, DownloadMetrics};
use crate::settings::{ProxyError, ProxySettings};
use crate::{browsers, cookies, host_order, runtime_requests};

/// What `darter status` shows as the host of an unidentified request whose URL is only a path.
const UNKNOWN_HOST: &str = "a registry without a name";

/// The state that all requests share.
pub(crate) struct Pipeline {
    pub(crate) identifier: RequestIdentifier,
    pub(crate) resolver: OutcomeResolver,
    /// The admin address, where `darter get` can follow a file's progress.
    admin_address: Option<SocketAddr>,
}

impl Pipeline {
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
            admin_address: settings.admin_address,
        })
    }

    pub(crate) fn services(&self) -> &Services {
        &self.resolver.adapters.services
    }

    /// Configures the adapter for registries. A call has no effect while a request has a reference
    /// to the adapters, so call this before the first request is served.
    pub(crate) fn configure_registries(
        self: &mut Arc<Self>,
        change: impl FnOnce(&mut RegistryState),
    ) {
        if let Some(pipeline) = Arc::get_mut(self)
            && let Some(adapters) = Arc::get_mut(&mut pipeline.resolver.adapters)
        {
            change(&mut adapters.registry_state);
        }
    }

    /// Handles a client's request.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        mut head: Parts,
        body: Option<UpstreamRequestBody>,
        inbound: &Inbound,
        held_configs: Option<&HeldConfigs>,
    ) -> Response<ResponseBody> {
        self.identifier.normalize(&mut head, inbound);
        if inbound.is_addressed_to_agent(&head) && !inbound.endpoints_only {
            let upstream = &self.services().upstream;
            if let Some(redirect) = host_order::redirect_to_registry(&head.uri, upstream) {
                return redirect;
            }
            host_order::mark_last_resort(&mut head);
        }
        if let Some(reply) = self.hub_url_reply(&head, inbound) {
            return reply.response;
        }
        // A client that does not use the agent as a proxy sees all upstreams under one origin, the
        // agent's. The upstreams' cookies must then be kept apart, and their pages must not run
        // scripts.
        let is_addressed_to_agent = inbound.is_addressed_to_agent(&head);
        let is_head = head.method == Method::HEAD;
        let admin_address = self.admin_address;
        let Services {
            upstream, metrics, ..
        } = self.services();
        let runtime_request = held_configs.and_then(|held| held.select(self, &head, inbound));
        let mut response = match self.produce_outcome(head, body, inbound).await {
            Ok((client_request, mut outcome)) => {
                if let Some((held, request)) = held_configs.zip(runtime_request)
                    && let Ok(reply) = &mut outcome
                {
                    Box::pin(held.inspect(request, &client_request, reply)).await;
                }
                let mut response =
                    respond::response(&client_request, outcome, upstream, admin_address, metrics);
                if is_addressed_to_agent {
                    cookies::add_prefixes(response.headers_mut(), &client_request.contacted_server);
                }
                response
            }
            // The request could not be identified, so it has no host.
            Err(failure) => respond::failure_response("", failure, metrics),
        };
        if is_head {
            // A response to a HEAD has no body, but hyper would send an error's text over HTTP/2.
            *response.body_mut() = body::full("");
        }
        if is_addressed_to_agent {
            browsers::add_sandbox_headers(response.headers_mut());
        }
        response
    }

    /// Returns the identified request and its outcome. If the outcome has come from a pull-through
    /// cache, the returned request is the one to that cache. Fails if the identify step refuses the
    /// request.
    pub(crate) async fn produce_outcome(
        &self,
        mut head: Parts,
        body: Option<UpstreamRequestBody>,
        inbound: &Inbound,
    ) -> Result<(Arc<ClientRequest>, Outcome), Failure> {
        let metrics = &self.services().metrics;
        let item_before_identify = unidentified_item(&head);
        let is_from_agent = inbound.is_preheat || inbound.is_image_confirmation;
        // This is `None` unless the request may have come from this host's own container runtime.
        let runtime = runtime_requests::sender_if_host_runtime(&head, inbound);
        // CRI-O sends no pod's pull secret to a mirror, so any credentials that it sends are the
        // node's. Those credentials let every pod pull private images, so a health check warns of
        // them.
        if runtime == Some(Runtime::Crio) {
            runtime_requests::record_crio_mirror_sign_in(&head, inbound, metrics);
        }
        let has_file_request_header = head.headers.contains_key(FILE_REQUEST_HEADER);
        let download_metrics = has_file_request_header.then(|| DownloadMetrics::begin(metrics));
        // The hints are what `darter get` or a preheat says about a file beyond its URL, such as
        // its digest.
        let identified = FileHints::take_from_headers(&mut head.headers)
            .and_then(|hints| self.identifier.identify(head, body, hints, inbound));
        // `direct` goes to the server that the client has asked for. `via_cache` is the same
        // request to a pull-through cache, if one is configured.
        let (mut direct, mut via_cache) = match identified {
            Ok(requests) => requests,
            Err(refusal) => {
                let failure = Failure::from(refusal);
                respond::record_failure(&item_before_identify, &failure, metrics);
                return Err(failure);
            }
        };
        if let Some(runtime) = runtime {
            runtime_requests::record(runtime, &direct, metrics);
        }
        // `darter node configure` has the runtime pull a test image, which reaches no registry.
        if let Some(reply) = runtime_requests::reply_for_test_image(&direct, metrics) {
            return Ok((Arc::new(direct), Ok(reply)));
        }
        // `node_identity` is set if a credential provider matches the repository. The agent's own
        // requests then sign in with that provider's password, unless they have other credentials.
        for request in via_cache.iter_mut().chain([&mut direct]) {
            if let Some(identity) = &request.node_identity
                && is_from_agent
            {
                identity.try_attach_to(&mut request.upstream_request).await;
            }
        }
        let direct = Arc::new(direct);
        let (client_request, mut outcome) =
            Box::pin(self.resolver.answer(&direct, via_cache.map(Arc::new))).await;
        // Two outcomes are not recorded for `darter status`. One is that of a *confirmation*, the
        // agent's own request for an image that containerd already has (see `crate::confirm`). The
        // other is a challenge that a preheat gets, because the preheat then repeats its request
        // with `agent_signs_in` set, which makes the agent answer the challenge itself.
        let will_be_repeated = inbound.is_preheat
            && !inbound.agent_signs_in
            && outcome.as_ref().is_err_and(Failure::asks_for_token);
        if inbound.is_image_confirmation || will_be_repeated {
            return Ok((client_request, outcome));
        }
        let image_names = self.services().blobs.image_names();
        let requested = client_request.requested_item(image_names);
        outcome = respond::record_outcome(&client_request, &requested, outcome, metrics);
        // A preheat sends the same header as `darter get`, but reports its errors itself.
        if !inbound.is_preheat {
            respond::record_error_of_darter_get(&client_request, &requested, &outcome, metrics);
        }
        // The request may have failed although the cluster has the content, because this client was
        // not allowed a stale response. The monitor then asks in the background whether the
        // upstream is down for other members too. If it is not, `darter status` counts the failure
        // as a problem of this node.
        if matches!(outcome, Err(Failure::NoUsableResponse(_)))
            && client_request.notes.why_stale_was_denied.get().is_some()
            && let Some(route) = self
                .resolver
                .adapters
                .for_request(&client_request)
                .route_info()
        {
            let monitor = &self.services().monitor;
            monitor.find_outage_extent(&route, requested.host);
        }
        if let Some(download_metrics) = download_metrics {
            outcome = download_metrics.track(outcome);
        }
        Ok((client_request, outcome))
    }

    /// For a request to a repository of the model hub, returns a value that computes the task ID of
    /// each *document* of that repository. Documents are the API responses and small files that the
    /// cluster saves for outages. Returns `None` if the cluster does not save this repository's
    /// documents.
    pub(crate) fn hub_documents(&self, head: Parts, inbound: &Inbound) -> Option<HubDocuments> {
        let client_request = self.identify_without_body(head, inbound)?;
        self.resolver.adapters.for_hub(&client_request)?.documents()
    }

    /// Returns the cluster's copy of a response of the hub's API, without asking the hub.
    pub(crate) async fn saved_hub_response(&self, head: Parts, inbound: &Inbound) -> Option<Reply> {
        let client_request = self.identify_without_body(head, inbound)?;
        let hub_request = self.resolver.adapters.for_hub(&client_request)?;
        hub_request.saved_api_response().await
    }

    fn identify_without_body(&self, mut head: Parts, inbound: &Inbound) -> Option<ClientRequest> {
        let hints = FileHints::take_from_headers(&mut head.headers).ok()?;
        let (direct, _via_cache) = self.identifier.identify(head, None, hints, inbound).ok()?;
        Some(direct)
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

    /// Answers the `OPTIONS *` with which darter's commands ask for the URL of the hub behind
    /// `/hf`. They need that URL to avoid sending a token to the wrong hub. Returns `None` for any
    /// other request.
    fn hub_url_reply(&self, head: &Parts, inbound: &Inbound) -> Option<Reply> {
        let asks_for_hub_url = head.method == Method::OPTIONS
            && head.uri == "*"
            && head.headers.contains_key(HUB_URL_HEADER);
        if !asks_for_hub_url || !inbound.may_use_endpoints() {
            return None;
        }
        let hub = self.identifier.hub.as_ref()?;
        let headers = HeaderMap::from_iter([(HUB_URL_HEADER, redact(&hub.url).try_into().ok()?)]);
        Some(Reply::in_memory(StatusCode::OK, headers, ""))
    }
}

impl RequestHandler for Pipeline {
    fn handle<'a>(&'a self, head: Parts, inbound: &'a Inbound) -> BoxFuture<'a, Outcome> {
        Box::pin(async move { self.produce_outcome(head, None, inbound).await?.1 })
    }

    fn image_name(&self, request: &ClientRequest) -> String {
        let names = self.services().blobs.image_names();
        request.requested_item(names).name
    }
}

/// Describes a request for `darter status` before its upstream is known.
pub(crate) fn unidentified_item(head: &Parts) -> RequestedItem {
    // The part before an `@` may be a password.
    let host = head
        .uri
        .authority()
        .and_then(|authority| authority.as_str().rsplit('@').next());
    RequestedItem {
        host: host.unwrap_or(UNKNOWN_HOST).to_owned(),
        name: String::new(),
        is_registry_request: RegistryPath::parse(head.uri.path()).is_some(),
        // `true` would mean that the host was looked up in the configuration and not found. No such
        // lookup has happened yet.
        is_unconfigured_host: false,
    }
}
