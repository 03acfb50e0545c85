//! Fetches the blobs of an image that its client does not request. This applies if the
//! configuration has nodes keep the image (`keep`), or extract it into containerd (`unpack`).
//!
//! A runtime requests no layer that it has, and some tools do not request the image's configuration
//! blob. Such an image would never be complete in the cluster. One node therefore fetches all its
//! blobs, with the credentials of the client that has got its manifest.

use std::time::Duration;

use darter_exchange::pull::BlobRequest;
use darter_images::manifest::{Descriptor, ImageManifest};
use darter_tracker::Digest;
use futures_util::{TryFutureExt as _, TryStreamExt as _};

use super::cluster_job::ClusterJob;
use super::request::RegistryRequest;
use crate::authorize::RepositoryItem;

/// How long the other nodes leave an image to the node that has begun to fetch it.
const JOB_INTERVAL: Duration = Duration::from_secs(600);

/// Starts to fetch the blobs of the manifest with this digest, unless another node does.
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
    let blob_request = |blob: &Descriptor| {
        let task = request.task(blob.digest)?;
        let item = RepositoryItem::blob(blob.digest);
        let upstream_request = request.request_for(item)?;
        let mut whole = BlobRequest::whole(task, blob.size, upstream_request);
        // No client waits for response headers, so the read may wait out the upstream's failures.
        // It also waits for a slow disk, because the purpose is to store the blob.
        whole.is_response_committed = true;
        whole.intent.waits_for_slow_disk = true;
        Some((item, whole))
    };
    let wanted: Vec<_> = manifest.blobs.iter().filter_map(blob_request).collect();
    let homes = request.state.tags.homes.clone();
    let blobs = request.services.blobs.clone();
    let authorizer = request.services.authorizer.clone();
    let repository = request.repository.clone();
    let job = ClusterJob::new(homes, &request.repository, &format!("(complete) {digest}"));
    request.state.missing_blob_downloads.spawn(async move {
        if !job.try_claim(JOB_INTERVAL).await {
            return;
        }
        // Having the bytes is not enough for an image to count as complete. The registry must also
        // have confirmed that the repository has each blob, so any unconfirmed blob is checked
        // first.
        for (item, blob) in &wanted {
            if !authorizer.is_known_to_exist(&repository, *item) {
                authorizer
                    .check(&blob.upstream_request, &repository, *item)
                    .await;
            }
        }
        // The image is complete if any node has all its blobs.
        if images
            .is_complete_on_any_node(&name.with_digest(digest))
            .await
        {
            return;
        }
        for (_, blob) in wanted {
            let chunks = blobs.clone().open(blob).try_flatten_stream();
            if let Err(error) = chunks.try_for_each(async |_| Ok(())).await {
                tracing::warn!(image = %name, %error, "cannot fetch a blob that a pull left out");
                return;
            }
        }
    });
}
