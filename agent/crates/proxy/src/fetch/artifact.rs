//! Reads the manifest of an artifact.

use darter_common::image::{MANIFEST_BYTES_MAX, manifest_accept_header};
use darter_common::model::FilePatterns;
use darter_hub::revision::Revision;
use darter_sources::artifact;
use http::Uri;

use super::error::FetchError;
use super::session::Session;

pub(super) async fn list(
    session: &Session,
    url: &Uri,
    patterns: &FilePatterns,
) -> Result<Revision, FetchError> {
    let accept = manifest_accept_header();
    let manifest = session.read(url, &accept, MANIFEST_BYTES_MAX).await?;
    Ok(artifact::list(url, manifest.body(), patterns)?)
}
