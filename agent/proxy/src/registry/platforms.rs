//! Confirms the manifests below an index that containerd already has.
//!
//! containerd then asks only for the index, but a new node also needs its platform's manifest. An
//! index may list any digest, so the registry is asked for each, with the client's credentials.

use darter_common::image::accept;
use darter_config::WhenRegistryDown;
use darter_swarm::tags::TagMeaning;
use http::header::ACCEPT;
use http::{HeaderValue, Method};

use super::read::RegistryRequest;
use crate::authorize::{OutageIdentity, RepositoryItem};

/// Starts the checks, if the registry itself has answered a client's HEAD with `index`.
pub(super) async fn confirm(request: &RegistryRequest<'_>, index: TagMeaning) {
    let (wanted, repository) = (request.wanted, &request.repository);
    let authorizer = &request.services.authorizer;
    // The agent's own confirmations have `no-cache`, and keep their own pace.
    let applies = index.media_type.is_index()
        && wanted.method == Method::HEAD
        && !wanted.is_no_cache()
        && repository.policy != WhenRegistryDown::Deny
        && request.image().is_some()
        && authorizer
            .manifest_granted_at(repository, wanted.headers(), index.digest)
            .is_some();
    let Some(images) = request.memory.images.as_ref().filter(|_| applies) else {
        return;
    };
    let memory = request.memory;
    let identity = request.principal().identity;
    for digest in images.confirmer().platforms(index.into()).await {
        let item = RepositoryItem::manifest(digest);
        let key = (repository.clone(), identity, item);
        // A login's lasting right is one to each manifest.
        let is_confirmed = match identity {
            OutageIdentity::Login(_) => memory.confirmed_platforms.contains(&key),
            _ => authorizer.knows(repository, item),
        };
        let Some(mut origin) = request.origin_of(item).filter(|_| !is_confirmed) else {
            continue;
        };
        let any_type = HeaderValue::try_from(accept());
        origin.headers.extend(any_type.map(|it| (ACCEPT, it)));
        let authorizer = authorizer.clone();
        let confirmed = memory.confirmed_platforms.clone();
        memory.platform_checks.spawn(async move {
            let (repository, ..) = &key;
            authorizer.check(&origin, repository, item).await;
            if authorizer.granted_at(&origin, repository, item).is_some() {
                confirmed.insert(key, ());
            }
        });
    }
}
