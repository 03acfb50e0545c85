//! Decides when an upstream is down, so that the cluster may serve *stale responses*, which it
//! builds from facts and cached content. The rules are the same for registries, their token
//! services and pull-through caches, and model hubs. A *route* is one path to an upstream:
//! directly, or through a pull-through cache.
//!
//! - `failover` is the state machine of one request, and `route` has the part of that machine for
//!   one route. Both are pure, as is `darter_swarm::verdict`, on which they build.
//! - `monitor` monitors upstreams across requests. It has a `status` for each, which it updates
//!   with the results of the probes that `probe` sends. `hot_restart` passes outages on to the
//!   agent that replaces this one.
//! - `gateway` recognises responses that come from a gateway in front of a dead upstream, and
//!   `storage` an upstream that responds to probes but has lost its content.
//!
//! `darter_facts::access` decides who may be served, and adapters build the responses.

pub(crate) mod failover;
pub(crate) mod gateway;
mod hot_restart;
pub(crate) mod monitor;
pub(crate) mod probe;
pub(crate) mod route;
pub(crate) mod status;
pub(crate) mod storage;

use std::time::Duration;

use darter_common::clock::WallTime;
use futures_util::future::BoxFuture;

use self::probe::ProbeTarget;
use crate::authorize::{OutageIdentity, Repository};
use crate::outcome::Outcome;

/// How long an upstream may be silent before it counts as down. The stale response must arrive
/// before the client gives up, and containerd waits 30 s for a response's headers.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// The silence timeout for requests whose clients give up sooner. docker waits 15 s for `/v2/` and
/// for a token. huggingface_hub waits 10 s for the response to a file's HEAD, by
/// `DEFAULT_ETAG_TIMEOUT` in
/// <https://github.com/huggingface/huggingface_hub/blob/0281c973/src/huggingface_hub/constants.py>
pub(crate) const SHORT_SILENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// Why a request has got no authoritative response. It decides which stale response is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The upstream is down.
    Outage,
    /// The upstream is down for this node, which a client may have provoked.
    LocalOutage,
    /// The upstream is up and has failed the request. That is an outage only if it has lost its
    /// storage.
    ServerError,
    /// The upstream is up and has not responded. That is an outage only if its storage hangs.
    Slow,
    /// The upstream has responded with 429.
    Limited,
}

/// An adapter's description of a request on one route: which upstreams it involves, and who asks
/// for what.
#[derive(Clone)]
pub(crate) struct RouteInfo {
    /// The server to which the request is sent.
    pub(crate) upstream: ProbeTarget,
    /// The registry's token service. It is probed along with the registry. If both are down, a
    /// client would otherwise wait for the verdict on the registry, and then again for the verdict
    /// on the token service.
    pub(crate) token_service: Option<ProbeTarget>,
    /// Whether the agent fetches a token for this request. If so, the request cannot succeed
    /// without the token service.
    pub(crate) needs_token_service: bool,
    /// The root (`/v2/`) of the client's *fallback*. That is the registry behind a pull-through
    /// cache, to which the client turns by itself after an error.
    pub(crate) client_fallback_registry: Option<ProbeTarget>,
    /// The requested tag at the fallback. It is probed before a stale response is served, because
    /// the tag may point to a newer image there.
    pub(crate) fallback_tag: Option<ProbeTarget>,
    /// Whether the operator has listed the upstream in the configuration. The name of any other
    /// upstream may be a typing mistake. The outage of an unlisted upstream is therefore shown to
    /// the operator only if the cluster has a stale response for the request, which proves that the
    /// upstream has once worked.
    pub(crate) is_trusted: bool,
    /// The repository of the requested image or model.
    pub(crate) repository: Repository,
    /// The identity under which the client's grants are recorded for outages.
    pub(crate) identity: OutageIdentity,
    /// The requested tag or branch. Unlike a digest or a commit, it can move to other content.
    pub(crate) mutable_ref: Option<String>,
    /// How long the upstream may be silent before it counts as down.
    pub(crate) silence_timeout: Duration,
}

impl RouteInfo {
    /// Describes a request for immutable content at a trusted upstream, with no token service and
    /// no fallback.
    pub(crate) fn new(
        upstream: ProbeTarget,
        repository: Repository,
        identity: OutageIdentity,
    ) -> Self {
        Self {
            upstream,
            token_service: None,
            needs_token_service: false,
            client_fallback_registry: None,
            fallback_tag: None,
            is_trusted: true,
            repository,
            identity,
            mutable_ref: None,
            silence_timeout: SILENCE_TIMEOUT,
        }
    }

    /// Returns the upstreams without which the request cannot succeed on this route.
    fn needed_upstreams(&self) -> impl Iterator<Item = &ProbeTarget> {
        let token_service = self
            .token_service
            .as_ref()
            .filter(|_| self.needs_token_service);
        std::iter::once(&self.upstream).chain(token_service)
    }

    /// Returns the upstreams that are probed when the request fails on this route.
    fn upstreams_to_probe(&self) -> impl Iterator<Item = &ProbeTarget> {
        std::iter::once(&self.upstream).chain(&self.token_service)
    }

    /// Yields `client_fallback_registry` and then `fallback_tag`. Yields nothing if either is
    /// `None`.
    fn fallback_root_and_tag(&self) -> impl Iterator<Item = &ProbeTarget> {
        let both = self
            .client_fallback_registry
            .as_ref()
            .zip(self.fallback_tag.as_ref());
        both.into_iter().flat_map(<[&ProbeTarget; 2]>::from)
    }
}

/// A stale response that an adapter proposes. It has no effect until `serve` is awaited.
pub(crate) struct StaleResponse<'a> {
    /// When the upstream last confirmed the content. It is `None` for a response without content
    /// that could be out of date, such as a challenge or a token.
    pub(crate) confirmed_at: Option<WallTime>,
    /// Opens the response. It yields `None` if no node has the bytes.
    pub(crate) serve: BoxFuture<'a, Option<Outcome>>,
}

impl<'a> StaleResponse<'a> {
    pub(crate) fn new(
        confirmed_at: Option<WallTime>,
        serve: impl Future<Output = Option<Outcome>> + Send + 'a,
    ) -> Self {
        Self {
            confirmed_at,
            serve: Box::pin(serve),
        }
    }

    /// Wraps a complete response that has no content which the upstream could have changed, such as
    /// a challenge.
    pub(crate) fn ready(outcome: Outcome) -> Self {
        Self::new(None, async { Some(outcome) })
    }
}
