//! Gets grants for those blobs and manifests of an image that a client skips, because its runtime
//! already has them. In an outage, a new node with the same credentials needs those grants.
//!
//! A [`ManifestInfo`] describes a manifest or an index: its digest, media type and length.

use darter_common::image::manifest_accept_header;
use darter_common::registry::{Resource, sibling_url};
use darter_swarm::tags::ManifestInfo;
use futures_util::FutureExt as _;
use http::header::ACCEPT;
use http::{HeaderValue, Method};

use super::request::RegistryRequest;
use super::withdraw::with_only_credentials;
use crate::authorize::RepositoryItem;

/// Starts a background check of the client's access to one blob of the repository, unless the
/// client's grant for `manifest` already covers the manifest's blobs. A password that may only push
/// can read the manifests of some registries, but not their blobs. So for a client with a password,
/// the grant for a manifest covers no blob until the registry has let that client read one blob
/// (see `authorize::blob_grants`).
pub(super) fn check_blob_access(request: &RegistryRequest<'_>, manifest: ManifestInfo) {
    let authorizer = request.services.authorizer.clone();
    let repository = request.repository.clone();
    // The check's grant is meant for stale responses, which the repository's settings may rule out.
    if !repository.allows_stale()
        || request.client_request.configured_bypass.is_some()
        || authorizer
            .blob_grants
            .manifest_grants_cover_blobs(&repository, &request.principal())
    {
        return;
    }
    let images = request.state.images.clone();
    let mut upstream_request =
        with_only_credentials(request.client_request.upstream_request.clone());
    let check = async move {
        // Any blob that the repository has will do: one of this image if the image is complete on
        // this node, or else the repository's witness.
        let blob_of_local_image = match images {
            Some(images) => {
                images
                    .confirmer()
                    .any_blob_of_complete_image(manifest.into())
                    .await
            }
            None => None,
        };
        let digest = match blob_of_local_image {
            Some(digest) => digest,
            None => authorizer.outage_grants.witness(&repository).await?,
        };
        upstream_request.url = sibling_url(&upstream_request.url, Resource::Blob(digest))?;
        let blob = RepositoryItem::blob(digest);
        Some(authorizer.check(&upstream_request, &repository, blob).await)
    };
    request.state.access_checks.spawn(check.map(drop));
}

/// Starts background checks of the client's access to the manifests that `index` lists, if a
/// trusted registry has just responded to the client's HEAD with that index. Nothing is checked
/// unless containerd has the index. A manifest is checked only if all its blobs are on this node.
/// An index may list any digest, so each entry needs the registry's confirmation.
pub(super) async fn check_platform_access(request: &RegistryRequest<'_>, index: ManifestInfo) {
    let client_request = request.client_request;
    let repository = &request.repository;
    let authorizer = &request.services.authorizer;
    // `needs_revalidation` is true for a request with `no-cache`. Excluding those leaves out the
    // agent's own requests for images that containerd already has (`fetch::confirm`). For such an
    // image, the agent asks for each platform's manifest anyway, at a limited rate.
    let should_check = index.media_type.is_index()
        && client_request.method == Method::HEAD
        && !client_request.needs_revalidation()
        && repository.allows_stale()
        && request.trusted_image_name().is_some()
        && authorizer
            .manifest_granted_at(repository, &client_request.upstream_request, index.digest)
            .is_some();
    if !should_check {
        return;
    }
    let Some(images) = &request.state.images else {
        return;
    };
    let state = request.state;
    // The *principal* is the client as the registry sees it, and `identity` is the name under which
    // its grants are recorded for outages. Unlike a token, `identity` usually stays the same from
    // one pull to the next.
    let identity = request.principal().identity;
    for digest in images
        .confirmer()
        .complete_platform_manifests(index.into())
        .await
    {
        let item = RepositoryItem::manifest(digest);
        let key = (repository.clone(), identity, item);
        // A client with a password or the node identity gets a lasting grant for each image that it
        // pulls. It needs such a grant for each platform's manifest, so another client's check is
        // of no use to it. For any other client, it is enough to know that the repository has the
        // manifest.
        let needs_no_check = if identity.gets_lasting_grants() {
            state.granted_platform_manifests.contains(&key)
        } else {
            authorizer.is_known_to_exist(repository, item)
        };
        if needs_no_check {
            continue;
        }
        let Some(mut upstream_request) = request.request_for(item) else {
            continue;
        };
        let all_manifest_types = HeaderValue::try_from(manifest_accept_header());
        upstream_request
            .headers
            .extend(all_manifest_types.map(|types| (ACCEPT, types)));
        let authorizer = authorizer.clone();
        let granted_manifests = state.granted_platform_manifests.clone();
        state.access_checks.spawn(async move {
            let (repository, ..) = &key;
            authorizer.check(&upstream_request, repository, item).await;
            // A cached grant counts even if it has expired, or the client has been refused since.
            let was_granted = authorizer
                .granted_at_even_if_ended(&upstream_request, repository, item)
                .is_some();
            if was_granted {
                granted_manifests.insert(key, ());
            }
        });
    }
}
