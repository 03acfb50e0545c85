//! Lists the blobs of an image.

use std::collections::BTreeSet;

use darter_common::image::{MANIFEST_BYTES_MAX, Manifest, manifest_accept_header};
use darter_common::registry::{Resource, sibling_url};
use darter_common::url::redact;
use darter_hub::revision::RevisionFile;
use darter_tracker::Digest;
use http::{Method, StatusCode, Uri};

use super::error::FetchError;
use super::platform::{PlatformFilter, preference_rank};
use super::session::Session;
use super::source::Listing;

/// The statuses with which registries reject a `HEAD` that they do not support.
const HEAD_UNSUPPORTED: [StatusCode; 3] = [
    StatusCode::BAD_REQUEST,
    StatusCode::METHOD_NOT_ALLOWED,
    StatusCode::NOT_IMPLEMENTED,
];

/// The most manifests per image, including nested indexes. Real images have fewer.
const MANIFESTS_MAX: usize = 256;

/// Returns the digest of a manifest, if its registry reports it in response to a `HEAD`. Unlike a
/// `GET`, a `HEAD` does not count against a pull quota.
pub(super) async fn digest(session: &Session, url: &Uri) -> Result<Option<Digest>, FetchError> {
    let request = session.request_accepting(Method::HEAD, url, &manifest_accept_header());
    let response = match session.send(&request).await {
        Err(FetchError::Status { status, .. }) if HEAD_UNSUPPORTED.contains(&status) => {
            return Ok(None);
        }
        reply => reply?.response,
    };
    let digest = response.headers().get("docker-content-digest");
    Ok(digest.and_then(|value| value.to_str().ok()?.parse().ok()))
}

/// Reads the manifest at `url`, and those that it lists for the platform.
pub(super) async fn list(
    session: &Session,
    url: &Uri,
    platform: &PlatformFilter,
) -> Result<Listing, FetchError> {
    let redacted_url = || redact(url);
    let invalid_manifest = || FetchError::UnsupportedManifest {
        path: redacted_url(),
    };
    let mut manifest_urls = vec![url.clone()];
    let mut manifests = Vec::new();
    // Each blob has its digest, and its length in bytes if the manifest lists that.
    let mut blobs: BTreeSet<(Digest, Option<u64>)> = BTreeSet::new();
    while let Some(manifest_url) = manifest_urls.get(manifests.len()).cloned() {
        let body = session
            .read(&manifest_url, &manifest_accept_header(), MANIFEST_BYTES_MAX)
            .await?
            .into_body();
        let manifest = Manifest::parse(&body).map_err(|_| invalid_manifest())?;
        let url_count_before = manifest_urls.len();
        let mut entries = Vec::from_iter(
            manifest
                .manifests
                .iter()
                .filter(|entry| platform.matches(entry)),
        );
        entries.sort_by_key(|entry| preference_rank(entry));
        for entry in entries {
            let digest: Digest = entry.digest.parse().map_err(|_| invalid_manifest())?;
            manifest_urls.push(
                sibling_url(url, Resource::ManifestByDigest(digest))
                    .ok_or_else(invalid_manifest)?,
            );
        }
        if manifest_urls.len() > MANIFESTS_MAX {
            return Err(invalid_manifest());
        }
        if !manifest.manifests.is_empty() && manifest_urls.len() == url_count_before {
            return Err(FetchError::NoImageForPlatform {
                path: redacted_url(),
                platform: platform.to_string(),
            });
        }
        // A layer with `urls` is a foreign layer, which is not stored in the registry.
        for entry in manifest
            .config
            .iter()
            .chain(&manifest.layers)
            .filter(|entry| entry.urls.is_empty())
        {
            blobs.insert((
                entry.digest.parse().map_err(|_| invalid_manifest())?,
                Some(entry.size),
            ));
        }
        // A manifest of schema 1 lists its layers without sizes.
        for layer in &manifest.fs_layers {
            blobs.insert((
                layer.blob_sum.parse().map_err(|_| invalid_manifest())?,
                None,
            ));
        }
        manifests.push(manifest);
    }
    let item = |(digest, size): (Digest, Option<u64>)| {
        Some(RevisionFile {
            size,
            digest: Some(digest),
            ..RevisionFile::new(
                digest.to_string(),
                sibling_url(url, Resource::Blob(digest))?,
            )
        })
    };
    let items: Option<_> = blobs.into_iter().map(item).collect();
    Ok(Listing {
        items: items.ok_or_else(invalid_manifest)?,
        manifests,
        ..Listing::default()
    })
}
