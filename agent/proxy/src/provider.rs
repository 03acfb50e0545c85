//! The pulls of this node, as the proxy uses them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darter_exchange::pull::{
    self, BlobRequest, BlobStream, ClientIdentity, Evidence, Intent, PullError, Pulls, TaskNames,
};
use darter_tracker::TaskId;
use darter_upstream::BlobOrigin;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

/// This node's pulls. The proxy's tests substitute a swarm with scripted failures.
pub trait BlobProvider: Send + Sync {
    /// See [`pull::open`].
    fn open(
        self: Arc<Self>,
        request: BlobRequest,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>>;

    /// See [`Pulls::open_from_peers`].
    fn open_from_peers(
        self: Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>>;

    /// See [`Pulls::open_unmeasured`].
    fn open_unmeasured(self: Arc<Self>, name: TaskId, origin: BlobOrigin) -> BlobStream;

    /// See [`Pulls::expect`].
    fn expect(self: Arc<Self>, client: ClientIdentity, layers: Vec<(TaskId, u64)>);

    /// See [`Pulls::keep`].
    fn keep(self: Arc<Self>, task: TaskId, bytes: Bytes);

    /// See [`pull::check_resumption`].
    fn check_resumption<'a>(
        &'a self,
        task: TaskId,
        length: u64,
        intent: Intent,
        range: &'a Range<u64>,
    ) -> BoxFuture<'a, Result<(), PullError>>;

    /// See [`pull::found_wrong`].
    fn found_wrong(self: Arc<Self>, task: TaskId, evidence: Evidence) -> BoxFuture<'static, ()>;

    /// Returns the bytes that a task's last pull got from its source, if the provider counts them.
    fn fetched_bytes(&self, task: &TaskId) -> Option<u64>;

    /// See [`Pulls::held_name`].
    fn held_name(&self, task: TaskId, earlier: TaskId) -> TaskId;

    /// See [`Pulls::names`].
    fn names(&self) -> Option<&TaskNames>;
}

impl BlobProvider for Pulls {
    fn open(
        self: Arc<Self>,
        request: BlobRequest,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>> {
        pull::open(self, request).boxed()
    }

    fn open_from_peers(
        self: Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>> {
        async move { Self::open_from_peers(&self, task, length, 0..length).await }.boxed()
    }

    fn open_unmeasured(self: Arc<Self>, name: TaskId, origin: BlobOrigin) -> BlobStream {
        Self::open_unmeasured(&self, name, origin)
    }

    fn expect(self: Arc<Self>, client: ClientIdentity, layers: Vec<(TaskId, u64)>) {
        Self::expect(&self, client, layers);
    }

    fn keep(self: Arc<Self>, task: TaskId, bytes: Bytes) {
        Self::keep(&self, task, bytes);
    }

    fn check_resumption<'a>(
        &'a self,
        task: TaskId,
        length: u64,
        intent: Intent,
        range: &'a Range<u64>,
    ) -> BoxFuture<'a, Result<(), PullError>> {
        pull::check_resumption(self, task, length, intent, range).boxed()
    }

    fn found_wrong(self: Arc<Self>, task: TaskId, evidence: Evidence) -> BoxFuture<'static, ()> {
        async move { pull::found_wrong(&self, task, evidence).await }.boxed()
    }

    fn fetched_bytes(&self, task: &TaskId) -> Option<u64> {
        Some(self.received(task).map_or(0, |it| it.from_source))
    }

    fn held_name(&self, task: TaskId, earlier: TaskId) -> TaskId {
        Self::held_name(self, task, earlier)
    }

    fn names(&self) -> Option<&TaskNames> {
        Some(Self::names(self))
    }
}
