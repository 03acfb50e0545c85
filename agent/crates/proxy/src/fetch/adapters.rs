//! Chooses the adapter for a request by its kind of upstream.

use std::sync::Arc;

use darter_common::sizes::BuiltInLimits;

use crate::adapter::{Adapter, Services};
use crate::client_request::{ClientRequest, Item};
use crate::file::FileAdapter;
use crate::hub::{HubGrants, HubRequest};
use crate::index::{IndexRequest, LinkedHosts};
use crate::other::OtherAdapter;
use crate::registry::request::{RegistryRequest, RegistryState};
use crate::registry::token::TokenRequest;
use crate::s3::{S3Request, S3State};

/// The state that the adapters keep between requests.
pub(crate) struct Adapters {
    pub(crate) services: Arc<Services>,
    pub(crate) registry_state: RegistryState,
    hub_grants: HubGrants,
    /// The servers to which the package index is known to link.
    linked_hosts: Arc<LinkedHosts>,
    s3: S3State,
}

impl Adapters {
    pub(super) fn new(
        services: Arc<Services>,
        registry_state: RegistryState,
        built_in_limits: &BuiltInLimits,
    ) -> Self {
        Self {
            services,
            registry_state,
            hub_grants: HubGrants::new(built_in_limits),
            linked_hosts: Arc::new(LinkedHosts::default()),
            s3: S3State::new(),
        }
    }

    /// Returns the hub's adapter, if the request is for the hub.
    pub(super) fn for_hub<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> Option<HubRequest<'a>> {
        let Item::Hub(hub) = &client_request.item else {
            return None;
        };
        Some(HubRequest::new(
            &self.services,
            &self.hub_grants,
            hub,
            client_request,
        ))
    }

    /// Returns the adapter for a request.
    pub(crate) fn for_request<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> Box<dyn Adapter + 'a> {
        let services = &self.services;
        let registry_state = &self.registry_state;
        match &client_request.item {
            Item::Registry(path) => Box::new(RegistryRequest::new(
                services,
                registry_state,
                client_request,
                path,
            )),
            // `target` says for which registry the client wants the token.
            Item::TokenAtAgentRealm(target) => Box::new(TokenRequest {
                services,
                state: registry_state,
                client_request,
                target,
            }),
            Item::File => Box::new(FileAdapter { services }),
            Item::Hub(hub) => Box::new(HubRequest::new(
                services,
                &self.hub_grants,
                hub,
                client_request,
            )),
            // A client that is not known to be on this node may download packages only from a
            // server that the index links to. For such a download, `required_link` names the page
            // of the index that is checked for the link, unless `linked_hosts` has the server
            // already.
            Item::Index(index, required_link) => Box::new(IndexRequest {
                services,
                hosts: &self.linked_hosts,
                index,
                required_link: required_link.as_deref(),
            }),
            Item::S3 => Box::new(S3Request {
                services,
                state: &self.s3,
                client_request,
            }),
            // A request for a token at the registry's own token service is only forwarded.
            Item::TokenAtRegistryRealm | Item::Other => Box::new(OtherAdapter { services }),
        }
    }
}
