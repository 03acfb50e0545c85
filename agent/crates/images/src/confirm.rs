//! Asks registries to confirm the images that containerd has pulled without the agent, so that the
//! cluster can serve them during an outage. A name is *confirmed* once the registry has responded
//! that it has the name's manifest, and the response is recorded as a fact.
//!
//! A name in containerd does not prove that a registry has the image. The name only decides which
//! manifests the agent requests. The proxy sends the requests and records the responses. It signs
//! in with the node identity if a credential provider matches the image, and otherwise uses no
//! credentials.
//!
//! A name is *unseen* if the agent has not seen its pull. `Inventory::unseen_pulls` has those
//! names, each with the time at which the agent last asked the registry for it, and saves them in a
//! file for the agent's next start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_exchange::questions::MemberClient;
use darter_tracker::Digest;
use tokio::time::{Instant, sleep};

use crate::image::{ContentDescriptor, Image, ImageName};
use crate::inventory::Inventory;
use crate::recorded;
use crate::unseen::names_with_digests;

/// The shortest delay before each request.
const DELAY_MIN: Duration = Duration::from_millis(250);

/// The delay grows with the cluster, so that all members together send at most 50 requests a
/// second.
const DELAY_PER_MEMBER: Duration = Duration::from_millis(20);

/// A *round* is one pass over containerd's images. The interval between rounds starts here, and
/// doubles up to [`INTERVAL_MAX`].
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The longest interval between rounds.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The time after which a name that the registry has not confirmed is requested again. This time
/// also caps the pause that a failing registry asks for.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Access to the registries, which the proxy provides.
pub trait Registries: Sync {
    /// Returns whether the configuration lets the image be served in an outage once it is
    /// confirmed.
    fn may_serve_offline(&self, name: &ImageName) -> bool;

    /// Sends a HEAD for the manifest, and records the response as facts.
    fn head(&self, name: &ImageName) -> impl Future<Output = HeadResult> + Send;
}

/// The result of [`Registries::head`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadResult {
    /// There is no reason to ask again within a day: the registry has confirmed the name, or has
    /// refused the request without asking for credentials, or its response is of no use to the
    /// agent.
    NoRetryNeeded,
    /// The repository needs credentials that the agent lacks.
    NeedsCredentials,
    /// The registry has failed. The duration is the pause that it has asked for, or zero.
    Failed(Duration),
}

/// Confirms this node's images.
pub struct Confirmer {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) members: MemberClient,
}

impl Confirmer {
    /// Confirms images as containerd gets them. Never returns.
    pub async fn run(&self, registries: &impl Registries) {
        let mut interval = INTERVAL_MIN;
        let mut failed = BTreeMap::new();
        loop {
            sleep(interval).await;
            interval = INTERVAL_MAX.min(interval * 2);
            self.run_round(registries, &mut failed).await;
            self.inventory.unseen_pulls.save().await;
        }
    }

    /// Returns the index's per-platform manifests that are *complete*: all their blobs are on this
    /// node. Returns an empty list unless containerd has the index.
    pub async fn complete_platform_manifests(&self, index: ContentDescriptor) -> Vec<Digest> {
        let content = &self.inventory.content;
        let runtime_has_index = content.runtime_stored_at(index).await.is_some();
        if !runtime_has_index {
            return Vec::new();
        }
        // An index may list manifests of another repository. They are not filtered out here,
        // because the caller checks each with the registry.
        let is_in_repository = |_| true;
        let contents = content
            .contents_of_complete_platforms(index, is_in_repository)
            .await
            .unwrap_or_default();
        // The first item is the index itself.
        let manifests = contents
            .iter()
            .skip(1)
            .filter(|item| item.manifest_type.is_some());
        manifests.map(|item| item.digest).collect()
    }

    /// Returns one layer or configuration blob of the image whose manifest or index is `root`, if a
    /// platform of that image is complete on this node.
    pub async fn any_blob_of_complete_image(&self, root: ContentDescriptor) -> Option<Digest> {
        let is_in_repository = |_| true;
        let contents = self
            .inventory
            .content
            .contents_of_complete_platforms(root, is_in_repository)
            .await?;
        Some(
            contents
                .iter()
                .find(|item| item.manifest_type.is_none())?
                .digest,
        )
    }

    /// Confirms all images that are due. `failed` has the images whose last request has failed,
    /// each with the time until which its registry gets no request. After a failure, a registry
    /// also gets no further request in this round.
    async fn run_round(
        &self,
        registries: &impl Registries,
        failed: &mut BTreeMap<ImageName, Instant>,
    ) {
        let inventory = &self.inventory;
        let mut images = inventory
            .runtime_images(|name| registries.may_serve_offline(name))
            .await;
        // The list may be empty only because containerd has not answered yet, so `unseen_pulls`
        // must not be updated from it.
        if images.is_empty() {
            return;
        }
        let any_repository = |_: &str| true;
        let confirmed = self.confirmed_names(any_repository);
        inventory.unseen_pulls.update(&images, &confirmed);
        images.retain(|image| names_to_confirm(image).any(|name| self.is_due(&name, &confirmed)));
        failed.retain(|name, _| images.iter().any(|image| image.name == *name));
        // Images that have failed come last, so that an image that always fails does not block the
        // others of its registry.
        images.sort_by_key(|image| failed.get(&image.name).copied());
        let paused_images = failed.iter().filter(|(_, until)| Instant::now() < **until);
        let mut paused_registries =
            BTreeSet::from_iter(paused_images.map(|(name, _)| name.registry().to_owned()));
        for image in images {
            if !paused_registries.contains(image.name.registry())
                && let HeadResult::Failed(pause) = self.confirm(registries, &image).await
            {
                paused_registries.insert(image.name.registry().to_owned());
                failed.insert(image.name, Instant::now() + pause.min(ASK_AGAIN_AFTER));
            }
        }
    }

    /// Requests the image by its name, and then each of its manifests that is still unconfirmed.
    /// The manifests are requested by digest. If the registry's tag now points to another image,
    /// the first request has confirmed none of them, not even the one that containerd's name points
    /// to.
    async fn confirm(&self, registries: &impl Registries, image: &Image) -> HeadResult {
        let mut result = HeadResult::NoRetryNeeded;
        for name in names_to_confirm(image) {
            if !self.is_due(
                &name,
                &self.confirmed_names(|repository| repository == name.qualified_repository()),
            ) {
                continue;
            }
            // After a refusal for lack of credentials, the repository would refuse the image's
            // other names too. They get no request, but the time of a request is recorded for them,
            // so that they are not due again before `ASK_AGAIN_AFTER` has passed.
            if result != HeadResult::NeedsCredentials {
                let member_count = self.members.others().len() as u32 + 1;
                sleep(DELAY_MIN.max(DELAY_PER_MEMBER * member_count)).await;
                result = registries.head(&name).await;
                tracing::debug!(image = %name, ?result, "asked for an image of containerd");
            }
            if matches!(result, HeadResult::Failed(_)) {
                break;
            }
            self.inventory
                .unseen_pulls
                .set_registry_asked_at(&name, WallTime::now());
        }
        result
    }

    /// Returns whether the name is unconfirmed, and was not requested within [`ASK_AGAIN_AFTER`].
    fn is_due(&self, name: &ImageName, confirmed: &BTreeSet<ImageName>) -> bool {
        // A name that was never requested has the time zero, which is 1970.
        let asked_at = self.inventory.unseen_pulls.registry_asked_at(name);
        !confirmed.contains(name) && asked_at.distance(WallTime::now()) > ASK_AGAIN_AFTER
    }

    fn confirmed_names(&self, is_repository_wanted: impl Fn(&str) -> bool) -> BTreeSet<ImageName> {
        let records = recorded::manifests(&self.inventory.facts, is_repository_wanted);
        records.into_iter().map(|record| record.name).collect()
    }
}

/// Returns the names under which an image needs a confirmation: its own name, and a name by digest
/// for each of its manifests.
fn names_to_confirm(image: &Image) -> impl Iterator<Item = ImageName> + use<> {
    names_with_digests(image).into_iter().map(|(name, _)| name)
}
