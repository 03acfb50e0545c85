//! A repository's background job, which one member does on behalf of all.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::claims::Claim;

use crate::authorize::Repository;
use crate::provider::BlobProvider;

pub(super) struct ClusterJob {
    blobs: Arc<dyn BlobProvider>,
    name: String,
}

impl ClusterJob {
    pub(super) fn new(blobs: Arc<dyn BlobProvider>, repository: &Repository, name: &str) -> Self {
        let name = format!("{} {} {name}", repository.registry, repository.name);
        Self { blobs, name }
    }

    /// Returns whether this node is to do the job, because no member has claimed it within `term`.
    pub(super) async fn try_claim(&self, term: Duration) -> bool {
        self.blobs.claim(&self.name, term).await == Claim::Granted
    }
}
