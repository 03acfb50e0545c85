//! The trait that each kind of upstream implements, and the services that all of them use.

use std::sync::Arc;

use darter_common::table::LruTable;
use darter_exchange::pull::{ClientIdentity, PullError, ReadIntent};
use darter_metrics::{Metrics, MissReason};
use darter_tracker::{Digest, TaskId};
use darter_upstream::{Upstream, UpstreamRequest};
use futures_util::future::BoxFuture;
use http::HeaderMap;

use crate::authorize::{Authorizer, StaleTerms};
use crate::client_request::ClientRequest;
use crate::forward::Forwarder;
use crate::identify::sealed_urls::SealedUrls;
use crate::outage::monitor::UpstreamMonitor;
use crate::outage::storage::StorageCheck;
use crate::outage::{RouteInfo, StaleResponse};
use crate::outcome::{Failure, Outcome, Reply};
use crate::provider::BlobProvider;
use crate::realm::RealmKeys;

/// The number of redirect targets that are remembered. A forgotten target is treated like any other
/// URL, so the operator's rules (`identify::rules`) decide whether the swarm serves it.
const REDIRECT_TARGETS_MAX: usize = 1024;

/// The protocol of one kind of upstream. A value is created for one request, which is *the request*
/// in the methods below.
///
/// The methods box their futures without `async_trait`. That macro's lifetime bounds would keep the
/// compiler from caching that these futures are `Send`, and so double this crate's build time.
pub(crate) trait Adapter: Send + Sync {
    /// Asks the upstream, or the cache of grants, what the requested item is and whether the client
    /// may have it. A blob or file is only described here, and the pipeline's next step opens it.
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>>;

    /// Tells `outage::failover` which servers the request depends on, and who asks for what.
    /// Returns `None` if the request must not be repeated, or if this kind of request never gets a
    /// stale response.
    fn route_info(&self) -> Option<RouteInfo> {
        None
    }

    /// Returns the stale response that the terms allow the client, if the cluster has one. This
    /// method may be called several times for one request, so it must neither serve nor record
    /// anything.
    fn stale_response(&self, _: StaleTerms) -> BoxFuture<'_, Option<StaleResponse<'_>>> {
        Box::pin(async move { None })
    }

    /// Returns the check of whether the upstream has lost the storage of the requested item.
    fn storage_check(&self) -> BoxFuture<'_, Option<StorageCheck>> {
        Box::pin(async move { None })
    }

    /// Updates grants and facts after a failure. A refusal, for example, ends the client's grant.
    fn learn<'a>(&'a self, _: &'a mut Failure) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }

    /// Tries to turn a failure into a reply, such as a redirect, and otherwise returns the failure.
    /// This is called only for a request to the upstream that the client has named, and not for one
    /// to a pull-through cache.
    fn recover<'a>(&'a self, _: &'a ClientRequest, failure: Failure) -> BoxFuture<'a, Outcome> {
        Box::pin(async move { Err(failure) })
    }

    /// Returns another request to send after this failure, such as one with a new password. Its
    /// outcome replaces the failure only if that outcome is a success or a challenge.
    fn alternative_request(&self, _: &Failure) -> Option<ClientRequest> {
        None
    }

    /// Prepares the final outcome for the client, for example by rewriting a challenge so that it
    /// names the agent as the token service. The `ClientRequest` is the client's own, even if the
    /// outcome stems from another request, such as the one to a pull-through cache.
    fn finish<'a>(&'a self, _: &'a ClientRequest, _: &'a mut Outcome) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }
}

/// The components that all adapters share.
pub(crate) struct Services {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) monitor: UpstreamMonitor,
    /// The keys with which the agent signs and seals URLs, tokens and passwords.
    pub(crate) realm_keys: Arc<RealmKeys>,
    /// Seals credentials into the URLs that the agent gives to clients, and unseals them.
    pub(crate) sealed_urls: SealedUrls,
    /// The targets of the upstreams' redirects that the agent has passed on to clients, for files
    /// that the swarm serves. Each is a hash of the server and the path. The swarm serves such a
    /// target too, even if none of the operator's rules matches it. The setting `direct` still
    /// makes it a bypass.
    pub(crate) swarm_redirect_targets: LruTable<blake3::Hash, (), REDIRECT_TARGETS_MAX>,
    /// Reads content from the swarm.
    pub(crate) blobs: Arc<dyn BlobProvider>,
    pub(crate) metrics: Arc<Metrics>,
}

/// The result of [`Adapter::describe`].
pub(crate) enum Description {
    /// A blob or file, which the next step opens from the swarm or the upstream.
    Content(Box<Content>),
    /// A complete reply, which needs no opening.
    Reply(Box<Reply>),
}

impl From<Content> for Description {
    fn from(content: Content) -> Self {
        Self::Content(Box::new(content))
    }
}

impl From<Reply> for Description {
    fn from(reply: Reply) -> Self {
        Self::Reply(Box::new(reply))
    }
}

/// A blob or a file.
pub(crate) struct Content {
    pub(crate) kind: ContentKind,
    /// The request that fetches it from its upstream.
    pub(crate) upstream_request: UpstreamRequest,
    /// What the client means by its ranges and its other headers, such as resuming a download.
    pub(crate) intent: ReadIntent,
    /// Its task in the swarm, or `None` if it may not be shared.
    pub(crate) task: Option<TaskId>,
    /// The digest that its bytes must have, whether they come from the swarm or the upstream.
    pub(crate) digest: Option<Digest>,
    /// The grant that lets the client read it from the swarm, or the reason that the upstream must
    /// serve it.
    pub(crate) grant: Result<Grant, MissReason>,
    /// Set if a client that resumes could get the rest of another version, because the URL does not
    /// name one version. An example is a hub's file that is requested by branch.
    pub(crate) version_guard: Option<VersionGuard>,
}

/// The kinds of [`Content`] that are opened differently.
pub(crate) enum ContentKind {
    /// A registry's blob, such as a layer.
    Blob {
        /// The client, for which the agent may prefetch further layers of the image. `None` if the
        /// URL has a query, because the query may contain credentials that `ClientIdentity` does
        /// not cover.
        client: Option<ClientIdentity>,
        /// Whether the registry has granted this client the blob, even if that grant has ended or
        /// `Content::grant` is an error. It is always `false` if the URL has a query. If it is
        /// `false`, wrong bytes need not mean a damaged blob. They may be a sign-in page, which
        /// some registries send for any digest.
        is_confirmed: bool,
        /// Whether it is a file of an artifact. A large one is shared in parts, as a folder serves it.
        is_file: bool,
    },
    /// A file that is neither a registry's blob nor a hub's file.
    File,
    /// A hub's file. The agent describes it to clients as if it had no redirect. So if the upstream
    /// must serve it, the agent follows the redirects itself, and adds `Grant::headers` to the
    /// response.
    HubFile,
}

/// An upstream's confirmation that the client may read some content, with its description of that
/// content.
pub(crate) struct Grant {
    /// `None` if the upstream reports no length.
    pub(crate) length: Option<u64>,
    pub(crate) headers: HeaderMap,
}

/// Keeps a client from splicing two versions of a file together. If the agent has aborted its
/// download, that client can resume there only with `If-Range`, until it has begun again.
#[derive(Clone, Copy)]
pub(crate) struct VersionGuard {
    /// An ID that all versions of the file have in common (`file::name::all_versions_key`). It
    /// serves only as a key, and no pull has it.
    pub(crate) all_versions_key: TaskId,
    /// Returns whether the rest of the file could be of another version after this error has
    /// aborted the download. Only then are resumptions refused.
    pub(crate) risks_version_change: fn(&PullError) -> bool,
}
