//! Routes the agent's own requests. They fetch content for the mirror's later clients, and so take
//! the routes and the rules of those clients.

use std::iter;

use darter_common::quirks::Quirks;
use darter_upstream::Owner;
use http::{HeaderMap, Method, Request, Uri};

use super::inbound::Inbound;
use super::{RequestIdentifier, Routes, via};
use crate::client_request::{ClientRequest, FileHints, Item, RawRequest, server_of};
use crate::hub::{HubResource, paths as hub_paths};
use crate::outcome::Refusal;

/// A read that the agent itself makes.
#[derive(Clone)]
pub(crate) struct OwnRequest {
    pub(crate) method: Method,
    pub(crate) url: Uri,
    /// The headers for the upstream, with the caller's credentials.
    pub(crate) headers: HeaderMap,
    pub(crate) hints: FileHints,
    pub(crate) chosen_by: ChosenBy,
    pub(crate) waits_for_slow_disk: bool,
}

/// Who has chosen the server of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChosenBy {
    Operator,
    /// The request gets none of the node's credentials.
    Redirect,
}

/// What is done with the caller's `Authorization`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignIn {
    /// It is sent as it is.
    Plain,
    /// The agent exchanges it for a token, as the registry's challenge demands.
    WithToken,
}

impl RequestIdentifier {
    /// Finds the routes of a request for an absolute URL.
    pub(crate) fn route_own(&self, own: &OwnRequest, sign_in: SignIn) -> Result<Routes, Refusal> {
        let url = &own.url;
        let cache_url_and_links = self.mirror.pull_through_url(&server_of(url)?, url);
        let contacted_url = cache_url_and_links.as_ref().map_or(url, |(url, _)| url);
        let for_mirror = self.rules.decide_mirrored(&[url, contacted_url]);
        let mut decision = self.rules.decide_proxied(url);
        decision.shares_registry_content = for_mirror.shares_registry_content;
        decision.operator_excludes_swarm = for_mirror.operator_excludes_swarm;
        let (mut direct, via) = self.route(own.to_raw(), url, &decision)?;
        self.classify_hub_read(&mut direct);
        Ok(self.complete_own((direct, via), own, sign_in))
    }

    /// Finds the route of a request as containerd sends it to its mirror: `own.url` has only a
    /// path, and names the registry in its query. The registry must be trusted.
    pub(crate) fn route_own_as_mirror(
        &self,
        own: &OwnRequest,
        sign_in: SignIn,
    ) -> Result<Routes, Refusal> {
        let request = self.identify_mirrored(own.to_raw(), &Inbound::default())?;
        Ok(self.complete_own((request, None), own, sign_in))
    }

    /// Gives the hub's adapter all reads of a model, and not only the GETs of its files, so that
    /// they are saved for an outage like those of the clients of `/hf`.
    fn classify_hub_read(&self, request: &mut ClientRequest) {
        if let Some(hub) = &self.hub
            && matches!(request.item, Item::File | Item::Other)
            && request.configured_bypass.is_none()
            && (HubResource::parse(hub, request.url()).is_some()
                || hub_paths::is_file_url(hub, request.url()))
        {
            request.item = Item::Hub(hub.clone());
        }
    }

    fn complete_own(
        &self,
        (mut direct, mut via): Routes,
        own: &OwnRequest,
        sign_in: SignIn,
    ) -> Routes {
        if sign_in == SignIn::WithToken && !direct.client_credentials_were_removed() {
            direct
                .upstream_request
                .delegate_authorization(Owner::Client);
        }
        if own.chosen_by == ChosenBy::Redirect {
            direct.upstream_request.auth.may_use_credentials_file = false;
            via = None;
        }
        for request in iter::once(&mut direct).chain(&mut via) {
            request.waits_for_slow_disk = own.waits_for_slow_disk;
            request.is_agents_own = true;
            self.set_outage_policy(request);
            if own.chosen_by == ChosenBy::Operator {
                self.add_node_credentials(request);
            }
        }
        via::keep_identity_at_cache(&mut direct);
        (direct, via)
    }
}

impl OwnRequest {
    pub(crate) fn new(method: Method, url: Uri, headers: HeaderMap) -> Self {
        Self {
            method,
            url,
            headers,
            hints: FileHints::default(),
            chosen_by: ChosenBy::Operator,
            waits_for_slow_disk: false,
        }
    }

    fn to_raw(&self) -> RawRequest {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = self.method.clone();
        head.uri = self.url.clone();
        head.headers = self.headers.clone();
        RawRequest {
            quirks: Quirks::from_headers(&head.headers),
            head,
            body: None,
            hints: self.hints.clone(),
            client_scheme: "http",
        }
    }
}
