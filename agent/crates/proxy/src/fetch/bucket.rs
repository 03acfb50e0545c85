//! Fetches one version of a bucket's prefix. Its objects take the path of any file, by signed URLs.

use darter_hub::revision::RevisionFile;
use darter_sources::bucket::{Bucket, BucketListing, BucketSource};

use super::error::FetchError;
use super::session::Session;
use crate::identify::own::OwnRequest;
use crate::outcome::Reply;

/// A bucket, and the version that its first listing has shown.
pub(super) struct ListedBucket {
    bucket: Bucket,
    pub(super) listing: BucketListing,
}

impl ListedBucket {
    pub(super) async fn new(session: &Session, source: &BucketSource) -> Result<Self, FetchError> {
        let upstream = session.fetcher.services().upstream.clone();
        let bucket = Bucket::new(source.clone(), &session.credentials.bucket, upstream)?;
        let listing = bucket.list().await?;
        Ok(Self { bucket, listing })
    }

    pub(super) async fn confirm(&self) -> Result<(), FetchError> {
        Ok(self.bucket.confirm(&self.listing).await?)
    }

    /// Sends `request`, which is for `object`, with a new signature.
    pub(super) async fn get(
        &self,
        session: &Session,
        object: &RevisionFile,
        mut request: OwnRequest,
    ) -> Result<Reply, FetchError> {
        (request.url, request.headers) = self.bucket.sign(object).await?;
        request.hints.object_bytes = object.size;
        session.send(&request).await.map_err(|error| match error {
            FetchError::Status { status, .. } => self.bucket.download_error(object, status).into(),
            error => error,
        })
    }
}
