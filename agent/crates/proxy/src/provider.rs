//! The trait through which the proxy uses the crate `exchange`, mainly to read blobs from the
//! swarm.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use darter_exchange::claims::Claim;
use darter_exchange::notes::Note;
use darter_exchange::pull::{
    self, BlobRequest, BlobStream, ClientIdentity, CorruptionEvidence, ImageNames, PullError,
    Pulls, ReadIntent,
};
use darter_tracker::TaskId;
use darter_upstream::UpstreamRequest;

/// The proxy's access to the swarm. `Pulls` implements it in an agent, and the proxy's tests have
/// an implementation with scripted failures.
#[async_trait]
pub trait BlobProvider: Send + Sync {
    /// Opens a range of a blob in the swarm. See [`pull::open`].
    async fn open(self: Arc<Self>, request: BlobRequest) -> Result<BlobStream, PullError>;

    /// Opens a blob without contacting its upstream. See [`Pulls::open_from_peers`].
    async fn open_from_peers(
        self: Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> Result<BlobStream, PullError>;

    /// Returns a range of the cluster's copy, if there is one. See [`Pulls::read_if_cached`].
    async fn read_if_cached(
        self: Arc<Self>,
        request: BlobRequest,
    ) -> Result<Option<Vec<u8>>, PullError>;

    /// Opens a file whose upstream declares no length. See [`Pulls::open_unknown_length`].
    fn open_unknown_length(
        self: Arc<Self>,
        task: TaskId,
        upstream_request: UpstreamRequest,
    ) -> BlobStream;

    /// Records the layers that a client may request next, each as its task and its length in bytes.
    /// See [`Pulls::expect_layers`].
    fn expect_layers(self: Arc<Self>, client: ClientIdentity, layers: Vec<(TaskId, u64)>);

    /// Adds a blob to the cache. `bytes` is the whole blob. See [`Pulls::store_in_background`].
    fn store_in_background(self: Arc<Self>, task: TaskId, bytes: Bytes);

    /// Fails if a client that resumes a download with `range` may have got wrong bytes in an
    /// earlier response. `length` is that of the whole task. `intent` has what the request's
    /// headers show, such as whether the client is resuming at all. See [`pull::check_resumption`].
    async fn check_resumption(
        &self,
        task: TaskId,
        length: u64,
        intent: ReadIntent,
        range: &Range<u64>,
    ) -> Result<(), PullError>;

    /// Reports that a task's bytes were wrong, so that no client resumes a download that has them,
    /// and all members discard any wrong copies that `evidence` lists. See
    /// [`pull::report_wrong_bytes`].
    async fn report_wrong_bytes(self: Arc<Self>, task: TaskId, evidence: CorruptionEvidence);

    /// Chooses between two IDs of one file. `earlier` is the one that earlier releases of darter
    /// use, and is chosen if that avoids downloading the file again. See [`Pulls::choose_task_id`].
    fn choose_task_id(&self, current: TaskId, earlier: TaskId) -> TaskId;

    /// See [`darter_exchange::notes::Notes::read`].
    async fn read_note(self: Arc<Self>, key: TaskId) -> Option<Note>;

    /// See [`darter_exchange::notes::Notes::write`].
    async fn write_note(self: Arc<Self>, key: TaskId, text: Option<Vec<u8>>);

    /// See [`darter_exchange::claims::Claims::claim`].
    async fn claim(&self, job: &str, term: Duration) -> Claim;

    /// See [`darter_exchange::claims::Claims::finish`].
    async fn finish_claim(&self, job: &str);

    /// Returns the map from blobs to the names of their images. See [`Pulls::image_names`].
    fn image_names(&self) -> &ImageNames;
}

#[async_trait]
impl BlobProvider for Pulls {
    async fn open(self: Arc<Self>, request: BlobRequest) -> Result<BlobStream, PullError> {
        pull::open(self, request).await
    }

    async fn open_from_peers(
        self: Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> Result<BlobStream, PullError> {
        Self::open_from_peers(&self, task, length, 0..length).await
    }

    async fn read_if_cached(
        self: Arc<Self>,
        request: BlobRequest,
    ) -> Result<Option<Vec<u8>>, PullError> {
        Self::read_if_cached(self, request).await
    }

    fn open_unknown_length(
        self: Arc<Self>,
        task: TaskId,
        upstream_request: UpstreamRequest,
    ) -> BlobStream {
        Self::open_unknown_length(&self, task, upstream_request)
    }

    fn expect_layers(self: Arc<Self>, client: ClientIdentity, layers: Vec<(TaskId, u64)>) {
        Self::expect_layers(&self, client, layers);
    }

    fn store_in_background(self: Arc<Self>, task: TaskId, bytes: Bytes) {
        Self::store_in_background(&self, task, bytes);
    }

    async fn check_resumption(
        &self,
        task: TaskId,
        length: u64,
        intent: ReadIntent,
        range: &Range<u64>,
    ) -> Result<(), PullError> {
        pull::check_resumption(self, task, length, intent, range).await
    }

    async fn report_wrong_bytes(self: Arc<Self>, task: TaskId, evidence: CorruptionEvidence) {
        pull::report_wrong_bytes(&self, task, evidence).await
    }

    fn choose_task_id(&self, current: TaskId, earlier: TaskId) -> TaskId {
        Self::choose_task_id(self, current, earlier)
    }

    async fn read_note(self: Arc<Self>, key: TaskId) -> Option<Note> {
        self.notes.read(key).await
    }

    async fn write_note(self: Arc<Self>, key: TaskId, text: Option<Vec<u8>>) {
        self.notes.write(key, text).await;
    }

    async fn claim(&self, job: &str, term: Duration) -> Claim {
        self.claims.claim(job, term).await
    }

    async fn finish_claim(&self, job: &str) {
        self.claims.finish(job).await;
    }

    fn image_names(&self) -> &ImageNames {
        Self::image_names(self)
    }
}
