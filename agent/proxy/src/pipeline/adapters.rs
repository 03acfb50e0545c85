//! Hands each step of a request to the adapter for its kind of source.

use std::sync::Arc;

use darter_common::clock::WallTime;
use darter_common::sizes::Sizes;
use darter_config::WhenRegistryDown;
use darter_swarm::verdict::Verdict;
use futures_util::FutureExt as _;

use crate::adapter::{Adapter as _, Description, Services};
use crate::file::Files;
use crate::hub::{HubGrants, HubRequest};
use crate::index::{IndexRequest, LinkedHosts};
use crate::other::Others;
use crate::outage::Watch;
use crate::outcome::{Failure, Outcome};
use crate::registry::read::{RegistryMemory, RegistryRequest};
use crate::registry::token::TokenRequest;
use crate::s3::{S3Memory, S3Request};
use crate::wanted::{Item, Wanted};

/// Evaluates `$step` with the adapter for `$wanted`. A closure cannot be generic over its type.
macro_rules! with_adapter {
    ($all:ident, $wanted:ident, |$adapter:ident| $step:expr) => {{
        let services = &*$all.services;
        match &$wanted.item {
            Item::Registry(path) => {
                let $adapter = RegistryRequest::new(services, &$all.registries, $wanted, path);
                $step
            }
            Item::Realm(target) => {
                let $adapter = TokenRequest::new(services, &$all.registries, $wanted, target);
                $step
            }
            Item::File => {
                let $adapter = Files(services);
                $step
            }
            Item::Hub(hub) => {
                let $adapter = HubRequest::new(services, &$all.hub, hub, $wanted);
                $step
            }
            Item::Index(index, proof) => {
                let $adapter = IndexRequest::new(services, &$all.index, index, proof.as_deref());
                $step
            }
            Item::S3 => {
                let $adapter = S3Request::new(services, &$all.s3);
                $step
            }
            Item::Token | Item::Other => {
                let $adapter = Others(services);
                $step
            }
        }
    }};
}

/// What the cluster would answer with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferKind {
    /// Something that the source has said, which may be out of date.
    Content,
    /// A challenge or a token.
    SignIn,
}

/// The state of all adapters. See [`crate::adapter::Adapter`] for the steps.
pub(crate) struct Adapters {
    pub(crate) services: Arc<Services>,
    pub(crate) registries: RegistryMemory,
    hub: HubGrants,
    index: Arc<LinkedHosts>,
    s3: S3Memory,
}

impl Adapters {
    pub(super) fn new(services: Arc<Services>, registries: RegistryMemory, sizes: &Sizes) -> Self {
        Self {
            services,
            registries,
            hub: HubGrants::new(sizes),
            index: Arc::new(LinkedHosts::new()),
            s3: S3Memory::new(),
        }
    }

    pub(super) fn watch(&self, wanted: &Wanted) -> Option<Watch> {
        with_adapter!(self, wanted, |it| it.watch())
    }

    pub(super) async fn describe(&self, wanted: &Wanted) -> Result<Description, Failure> {
        with_adapter!(self, wanted, |it| it.describe(wanted).boxed().await)
    }

    pub(super) async fn learn(&self, wanted: &Wanted, failure: &mut Failure) {
        with_adapter!(self, wanted, |it| it.learn(failure).boxed().await);
    }

    pub(super) async fn recover(&self, wanted: &Wanted, failure: Failure) -> Outcome {
        with_adapter!(self, wanted, |it| it.recover(wanted, failure).boxed().await)
    }

    pub(super) fn second_try(&self, wanted: &Wanted, failure: &Failure) -> Option<Wanted> {
        with_adapter!(self, wanted, |it| it.second_try(failure))
    }

    pub(super) async fn finish(&self, wanted: &Wanted, own: &Wanted, outcome: &mut Outcome) {
        with_adapter!(self, wanted, |it| it.finish(own, outcome).boxed().await);
    }

    pub(super) async fn preview(&self, wanted: &Wanted, verdict: Verdict) -> Option<OfferKind> {
        let policy = policy(wanted, verdict);
        let said_at = with_adapter!(self, wanted, |it| it.offer(policy).boxed().await?.said_at);
        Some(said_at.map_or(OfferKind::SignIn, |_| OfferKind::Content))
    }

    /// Serves the cluster's offer, and returns when its source last said so.
    pub(super) async fn stand_in(
        &self,
        wanted: &Wanted,
        verdict: Verdict,
    ) -> Option<(Outcome, Option<WallTime>)> {
        with_adapter!(self, wanted, |it| {
            let offer = it.offer(policy(wanted, verdict)).boxed().await?;
            Some((offer.serve.await?, offer.said_at))
        })
    }
}

/// A client can bring a limit on itself, so that opens nothing beyond `seen`.
fn policy(wanted: &Wanted, verdict: Verdict) -> WhenRegistryDown {
    match wanted.outage_policy {
        WhenRegistryDown::Allow if verdict != Verdict::Down => WhenRegistryDown::Seen,
        policy => policy,
    }
}
