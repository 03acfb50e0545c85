//! Takes every request through the four steps: identify, describe, open and respond.
//!
//! The two middle steps are those of `crate::fetch`.

use std::net::SocketAddr;
use std::sync::Arc;

use darter_common::headers::{FILE_REQUEST_HEADER, HUB_URL_HEADER};
use darter_common::registry::RegistryPath;
use darter_common::runtime::Runtime;
use darter_common::url::redact;
use darter_metrics::RequestedItem;
use darter_upstream::UpstreamRequestBody;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};

use crate::adapter::Services;
use crate::body::{self, ResponseBody};
use crate::client_request::{ClientRequest, FileHints};
use crate::fetch::Fetcher;
use crate::held_config::{HeldConfigs, RequestHandler};
use crate::identify::inbound::Inbound;
use crate::outcome::{Failure, Outcome, Reply};
use crate::registry::request::RegistryState;
use crate::respond::{self, DownloadMetrics};
use crate::{browsers, cookies, host_order, runtime_requests};

/// What `darter status` shows as the host of an unidentified request whose URL is only a path.
const UNKNOWN_HOST: &str = "a registry without a name";

/// Turns the HTTP requests of clients into responses.
pub(crate) struct Pipeline {
    pub(crate) fetcher: Arc<Fetcher>,
    /// The admin address, where `darter get` can follow a file's progress.
    pub(crate) admin_address: Option<SocketAddr>,
}

impl Pipeline {
    pub(crate) fn services(&self) -> &Services {
        self.fetcher.services()
    }

    /// Configures the adapter for registries. A call has no effect while a request has a reference
    /// to the adapters, so call this before the first request is served.
    pub(crate) fn configure_registries(
        self: &mut Arc<Self>,
        change: impl FnOnce(&mut RegistryState),
    ) {
        if let Some(pipeline) = Arc::get_mut(self)
            && let Some(fetcher) = Arc::get_mut(&mut pipeline.fetcher)
            && let Some(adapters) = Arc::get_mut(&mut fetcher.resolver.adapters)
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
        self.fetcher.identifier.normalize(&mut head, inbound);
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
    async fn produce_outcome(
        &self,
        mut head: Parts,
        body: Option<UpstreamRequestBody>,
        inbound: &Inbound,
    ) -> Result<(Arc<ClientRequest>, Outcome), Failure> {
        let metrics = &self.services().metrics;
        let item_before_identify = unidentified_item(&head);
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
        // The hints are what `darter get` says about a file beyond its URL, such as its digest.
        let identified = FileHints::take_from_headers(&mut head.headers)
            .and_then(|hints| self.fetcher.identifier.identify(head, body, hints, inbound));
        // `direct` goes to the server that the client has asked for. `via_cache` is the same
        // request to a pull-through cache, if one is configured.
        let (direct, via_cache) = match identified {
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
        let (client_request, outcome) = self.fetcher.answer((direct, via_cache)).await;
        let requested = self.fetcher.requested_item(&client_request);
        let mut outcome = self.fetcher.record(&client_request, &requested, outcome);
        respond::record_error_of_darter_get(&client_request, &requested, &outcome, metrics);
        if let Some(download_metrics) = download_metrics {
            outcome = download_metrics.track(outcome);
        }
        Ok((client_request, outcome))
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
        let hub = self.fetcher.identifier.hub.as_ref()?;
        let headers = HeaderMap::from_iter([(HUB_URL_HEADER, redact(&hub.url).try_into().ok()?)]);
        Some(Reply::in_memory(StatusCode::OK, headers, ""))
    }
}

impl RequestHandler for Pipeline {
    fn handle<'a>(&'a self, head: Parts, inbound: &'a Inbound) -> BoxFuture<'a, Outcome> {
        Box::pin(async move { self.produce_outcome(head, None, inbound).await?.1 })
    }

    fn image_name(&self, request: &ClientRequest) -> String {
        self.fetcher.requested_item(request).name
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
