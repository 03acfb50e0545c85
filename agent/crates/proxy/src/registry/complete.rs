//! Fetches the blobs of an image that its client does not request. This applies only if the
//! configuration says that nodes are to keep the image (`keep`), or to unpack it (`unpack`).
//!
//! A runtime does not request a layer that it already has, and some tools do not request the
//! image's configuration blob. The cluster would then never have all the blobs of such an image,
//! and so could neither keep nor unpack it. One node therefore fetches all the image's blobs, with
//! the credentials of the client that has received the manifest.

use std::time::Duration;

use darter_exchange::pull::BlobRequest;
use darter_images::manifest::{Descriptor, ImageManifest};
use darter_tracker::Digest;
use futures_util::{TryFutureExt as _, TryStreamExt as _};

use super::cluster_job::ClusterJob;
use super::request::RegistryRequest;
use crate::authorize::RepositoryItem;

/// How long the other nodes leave an image to the node that has begun to fetch it.
const CLAIM_DURATION: Duration = Duration::from_secs(600);

/// Starts to read all blobs of the manifest with this digest, which downloads those that this node
/// lacks. Does nothing if the registry is not trusted, or if another node has claimed the same
/// manifest within `CLAIM_DURATION`.
pub(super) fn spawn_missing_blob_downloads(
    request: &RegistryRequest<'_>,
    digest: Digest,
    manifest: &ImageManifest,
) {
    let Some((images, name)) = request
        .state
        .images
        .clone()
        .zip(request.trusted_image_name())
    else {
        return;
    };
    let policy = images.repositories().policy(name.qualified_repository());
    if manifest.blobs.is_empty() || (policy.kept_copies == 0 && !policy.unpack) {
        return;
    }
    let item_and_request = |blob: &Descriptor| {
        let task = request.task(blob.digest)?;
        let item = RepositoryItem::blob(blob.digest);
        let upstream_request = request.request_for(item)?;
        let mut whole_blob = BlobRequest::whole(task, blob.size, upstream_request);
        // If the upstream keeps failing, a read normally gives up in time for its client to get an
        // error status. Once a response is *committed*, its status has been sent, so its read waits
        // for as long as the pull keeps trying. This read has no client, and should wait as long.
        // It also waits for a slow disk, because the purpose is to store the blob.
        whole_blob.is_response_committed = true;
        whole_blob.intent.waits_for_slow_disk = true;
        Some((item, whole_blob))
    };
    let items_and_requests: Vec<_> = manifest.blobs.iter().filter_map(item_and_request).collect();
    // Only the node that claims this job fetches the blobs.
    let blob_service = request.services.blobs.clone();
    let authorizer = request.services.authorizer.clone();
    let repository = request.repository.clone();
    let job = ClusterJob::new(
        blob_service.clone(),
        &request.repository,
        &format!("complete {digest}"),
    );
    // `spawn` drops the job if `MISSING_BLOB_DOWNLOADS_MAX` jobs are running on this node.
    request.state.missing_blob_downloads.spawn(async move {
        if !job.try_claim(CLAIM_DURATION).await {
            return;
        }
        // An image counts as complete only if a node has all its blobs, and the registry has
        // confirmed that the repository has each of them. So `check` first asks the registry about
        // each blob for which this node has no fact with that confirmation.
        for (item, blob_request) in &items_and_requests {
            if !authorizer.is_known_to_exist(&repository, *item) {
                authorizer
                    .check(&blob_request.upstream_request, &repository, *item)
                    .await;
            }
        }
        // Nothing is fetched if one node already has all the image's blobs.
        if images
            .is_complete_on_any_node(&name.with_digest(digest))
            .await
        {
            return;
        }
        // Reading a blob stores it in the cache, so the chunks are discarded.
        for (_, blob_request) in items_and_requests {
            let chunks = blob_service.clone().open(blob_request).try_flatten_stream();
            if let Err(error) = chunks.try_for_each(async |_| Ok(())).await {
                tracing::warn!(
                    image = %name,
                    %error,
                    "cannot fetch a blob that the client's pull skipped; the image may be \
                     unavailable in an outage"
                );
                return;
            }
        }
    });
}
