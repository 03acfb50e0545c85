//! Decides who signs in at a pull-through cache (`via`), and at the registry behind it.
//!
//! | credentials | go to |
//! |---|---|
//! | `credentials_file` | the cache |
//! | those of a mirror's client | the cache, as to any mirror that the client is configured with |
//! | those of a proxy's client, a preheat or `hold` | the registry |
//! | a credential provider's | the cache if the provider covers it, and otherwise the registry |

use darter_common::image::ImageName;
use darter_common::registry::RegistryPath;
use darter_common::server::Server;
use darter_upstream::Credentials;

use super::mirror::Mirror;
use crate::client_request::ClientRequest;

/// Completes a request whose URL leads to a pull-through cache.
pub(super) fn address_to_cache(mirror: &Mirror, request: &mut ClientRequest) {
    if request.is_cache_route {
        request.remove_client_credentials();
        request.upstream_request.auth.credentials = Credentials::Anonymous;
    }
    request.upstream_request.auth.may_use_credentials_file = true;
    if request.registry_resource().is_some() {
        request.upstream_request.namespace = mirror.pull_through_namespace(&request.named_server);
    }
}

/// Takes the node identity from a request to a registry, if its provider also covers the cache in
/// front of that registry. The kubelet asks providers for an image's name, so the provider of a
/// cloud's cache must match `docker.io`, and answers for it with the cloud's password.
pub(super) fn keep_identity_at_cache(request: &mut ClientRequest) {
    let name_at_cache = || {
        let url = &request.pull_through_cache_request.as_ref()?.url;
        let cache = Server::from_url(url).ok()?;
        ImageName::from_registry_path(&cache.authority(), &RegistryPath::parse(url.path())?)
    };
    if let Some(name) = name_at_cache() {
        let repository = name.qualified_repository();
        request
            .node_identity
            .take_if(|identity| identity.shares_provider_with(repository));
    }
}
