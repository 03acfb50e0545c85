//! Decides which source gets a Basic login that a client sends to the agent's own host name.
//!
//! Clients take such a login from `.netrc`, and send it unasked to every port and path of that
//! name. Without the agent, it would reach one host. So each name of the agent stands for one host:
//!
//! 1. `localhost`, and a Service's name with `.svc`, for the configured hub;
//! 2. the other names of `proxy.listen` and `endpoints.listen` for the configured package index;
//! 3. any remaining name for the first mirror port that is reached by it.

use std::net::IpAddr;

use darter_common::host::HostPort;
use darter_common::quirks::Quirk;
use darter_config::Config;
use darter_upstream::authorization_header::user_and_password;
use http::Uri;
use http::header::{AUTHORIZATION, HOST};

use super::inbound::Inbound;
use crate::client_request::{ClientRequest, Item};
use crate::outcome::Refusal;

const NAME_OF_HUB: Refusal = Refusal::Malformed(
    "a login for this host name goes to the model hub. For the package index, use the agent's IP \
     address, or its Service's name without .svc",
);

/// The hosts of the sources that share the agent's names.
#[derive(Clone, Default)]
pub(crate) struct LoginOwners {
    hub: Option<String>,
    /// With the address of `proxy.listen`.
    index: Option<(IpAddr, String)>,
    /// Each with the address at which it listens.
    mirror_ports: Vec<(IpAddr, String)>,
}

impl LoginOwners {
    pub(crate) fn new(config: &Config) -> Self {
        let host = |url: &Uri| {
            url.host()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .to_lowercase()
        };
        let configured = |key, url: &Option<Uri>| {
            url.as_ref()
                .filter(|_| config.is_set_explicitly(key))
                .map(host)
        };
        let index = configured("endpoints.pypi", &config.endpoints.pypi);
        let listeners = config.registry_mirror.listeners.iter();
        Self {
            hub: configured("endpoints.hf", &config.endpoints.hf),
            index: index.map(|index| (config.proxy.listen.ip(), index)),
            mirror_ports: listeners
                .map(|listener| (listener.listen.ip(), host(&listener.remote)))
                .collect(),
        }
    }

    /// Removes a login that belongs to another host than the request's.
    ///
    /// The package index refuses such a request instead. Without its login, it might offer a public
    /// package in place of a private one.
    pub(super) fn withhold_foreign_login(
        &self,
        request: &mut ClientRequest,
        inbound: &Inbound,
    ) -> Result<(), Refusal> {
        // The public hub and index have rules of their own, and runtimes do not read `.netrc`.
        let shares_name = match &request.item {
            Item::Hub(endpoint) | Item::Index(endpoint, _) if request.is_at_endpoint => {
                endpoint.is_url_configured
            }
            Item::Registry(_) | Item::TokenAtAgentRealm(_) => false,
            _ => request.is_at_endpoint || inbound.mirror_port_registry.is_some(),
        };
        if !shares_name
            || request.quirks.has(Quirk::IgnoresNetrc)
            || user_and_password(request.headers()).is_none()
        {
            return Ok(());
        }
        let name = request.headers().get(HOST);
        let name = name.and_then(|name| name.to_str().ok()?.parse::<HostPort>().ok());
        let name = name.map(|name| name.host).unwrap_or_default();
        match self.owner(&name, inbound) {
            Some(owner) if owner != request.named_server.host() => {
                if matches!(request.item, Item::Index(..)) && self.hub.as_deref() == Some(owner) {
                    return Err(NAME_OF_HUB);
                }
                tracing::debug!(
                    name,
                    owner,
                    "withheld a login that is meant for another host"
                );
                request.upstream_request.headers.remove(AUTHORIZATION);
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the host that gets the logins for one of the agent's names.
    fn owner(&self, name: &str, inbound: &Inbound) -> Option<&str> {
        let is_hub_name = name == "localhost" || name.split('.').any(|label| label == "svc");
        if is_hub_name && self.hub.is_some() {
            return self.hub.as_deref();
        }
        if inbound.endpoints_only {
            return self.index.as_ref().map(|(_, index)| index.as_str());
        }
        let address = inbound.agent_address?.ip().to_canonical();
        let mut sources = self.index.iter().chain(&self.mirror_ports);
        let (_, owner) = sources.find(|(ip, _)| *ip == address || ip.is_unspecified())?;
        Some(owner)
    }
}
