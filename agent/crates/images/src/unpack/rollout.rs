//! Unpacks the new image of a rolling update on the nodes that have not pulled it yet.
//!
//! When containerd on one node pulls a new image of a repository for which the configuration sets
//! `unpack`, that node tells the repository's home, a member that is chosen from the repository's
//! name. The home tells all members once. The members that run another image of the repository
//! unpack the new one. What they are told is the image's *plan*: its name, its platform and its
//! layers.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::image::Manifest;
use darter_config::RepositoryPolicies;
use darter_exchange::questions::MemberClient;
use darter_facts::fact::Scope;
use darter_swarm::tags::{ManifestInfo, ManifestType};
use darter_tracker::{Digest, TaskId};
use futures_util::{StreamExt as _, stream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::log_skipped;
use crate::image::{ContentDescriptor, ImageName};
use crate::inventory::Inventory;
use crate::manifest::{ImageManifest, media_type};
use crate::plan::{PlanError, UnpackPlan};
use crate::questions::{BroadcastRollout, RolloutBegun};

/// A manifest counts as new for this long after containerd has stored it. An image is announced
/// only once in this time.
const NEW_PERIOD: Duration = Duration::from_secs(60);

/// How long the agent waits for containerd to store a manifest and the image's config blob.
const PLAN_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the agent checks whether containerd has stored a manifest or a config blob.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the home has to confirm an announcement. After that, this node tells all members.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the home, or a node that acts in its place, tries to tell all members.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of manifests for which `plan_if_new` and `announce` run at once. Further ones wait in
/// the channel of `subscribe_to_served_manifests`, which drops its oldest when it is full.
const EXAMINED_MANIFESTS_MAX: usize = 64;

/// The number of announced images that are remembered. A forgotten one may be announced again.
const SEEN_IMAGES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The number of announced images that may wait to be unpacked on this node. Further ones are not
/// unpacked ahead of their pulls.
const QUEUED_MAX: usize = 16;

/// Announces and receives the images of rolling updates.
pub(crate) struct Rollouts {
    repositories: RepositoryPolicies,
    inventory: Arc<Inventory>,
    members: MemberClient,
    /// The images that this node has announced or been told of within `NEW_PERIOD`, each as its
    /// repository and its chain ID. That ID names the top snapshot, and so stands for all layers.
    seen: Expiring<(String, Digest)>,
    queue_sender: mpsc::Sender<UnpackPlan>,
    queue_receiver: tokio::sync::Mutex<mpsc::Receiver<UnpackPlan>>,
}

impl Rollouts {
    pub(crate) fn new(
        repositories: RepositoryPolicies,
        inventory: Arc<Inventory>,
        members: MemberClient,
    ) -> Self {
        let (queue_sender, queue_receiver) = mpsc::channel(QUEUED_MAX);
        Self {
            repositories,
            inventory,
            members,
            seen: Expiring::new(SEEN_IMAGES_MAX, NEW_PERIOD),
            queue_sender,
            queue_receiver: queue_receiver.into(),
        }
    }

    /// Returns the next image that a member has announced.
    pub(crate) async fn next_announced_plan(&self) -> Option<UnpackPlan> {
        self.queue_receiver.lock().await.recv().await
    }

    /// Announces the new images that this node's containerd pulls. It starts from the manifests
    /// that registries serve to any client of this agent, by tag or by digest, and waits for
    /// containerd to store each. Indexes are left out.
    pub(crate) async fn announce_images_being_pulled(&self) {
        if !self.repositories.unpacks_any() {
            return;
        }
        let served = self.inventory.facts.subscribe_to_served_manifests();
        let served = stream::unfold(served, |mut served| async move {
            loop {
                match served.recv().await {
                    Ok(manifest) => return Some((manifest, served)),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        });
        let examine = |(scope, manifest): (Scope, ManifestInfo)| async move {
            let plan = self.plan_if_new(scope, manifest.into());
            if let Ok(Some(plan)) = timeout(PLAN_TIMEOUT, plan).await {
                self.announce(plan).await;
            }
        };
        served
            .for_each_concurrent(EXAMINED_MANIFESTS_MAX, examine)
            .await;
    }

    /// Returns the plan for a manifest that a registry has served from the repository `scope`, once
    /// containerd has stored the manifest and its config blob. Returns `None` if containerd has had
    /// the manifest for longer than `NEW_PERIOD`, if the manifest has no plan, or if `unpack` is
    /// not set for its repository.
    ///
    /// The plan cannot name another repository's private layer, because a registry checks that the
    /// layers of an image's manifest are in the manifest's own repository.
    async fn plan_if_new(&self, scope: Scope, manifest: ContentDescriptor) -> Option<UnpackPlan> {
        // The repository's name, as image names spell it, is a fact. The proxy records that fact
        // just after it has served the repository's first manifest, so it may not be there yet.
        sleep(POLL_INTERVAL).await;
        let repository = self.inventory.facts.trusted_repository_name(&scope)?;
        if !self.repositories.policy(&repository).unpack {
            return None;
        }
        let name: ImageName = format!("{repository}@{}", manifest.digest).parse().ok()?;
        let age_in_containerd = self.wait_until_stored(manifest).await;
        if age_in_containerd > NEW_PERIOD {
            return None;
        }
        let node_blobs = &self.inventory.content;
        let log_error = |error: &PlanError| log_skipped(&name, &error.to_string());
        let manifest = parse_image_manifest(
            manifest.manifest_type?,
            &node_blobs.read_manifest_or_config(manifest).await?,
        );
        let manifest = manifest.inspect_err(log_error).ok()?;
        let (digest, length) = UnpackPlan::config_digest_and_length(&manifest)
            .inspect_err(log_error)
            .ok()?;
        let config = ContentDescriptor {
            digest,
            length,
            manifest_type: None,
        };
        self.wait_until_stored(config).await;
        let config = node_blobs.read_manifest_or_config(config).await?;
        // Only a trusted registry's repositories have a recorded name, and the task of a blob from
        // such a registry is named by the blob's digest alone.
        let task_of = |digest| Some(TaskId::blob(digest));
        let plan = UnpackPlan::new(name.clone(), &manifest, &config, task_of);
        plan.inspect_err(log_error).ok()
    }

    /// Waits until containerd has a manifest or a blob, and returns the time since it was stored.
    async fn wait_until_stored(&self, item: ContentDescriptor) -> Duration {
        loop {
            match self.inventory.content.runtime_stored_at(item).await {
                Some(at) => return at.elapsed().unwrap_or_default(),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn announce(&self, plan: UnpackPlan) {
        if !self.record_if_unseen(&plan) {
            return;
        }
        // In the ranking, `None` stands for this node. This node tells all members itself if it is
        // the home, or if the home does not reply `true` in time. A home replies `false` if its
        // configuration does not set `unpack` for the repository.
        if let Some(&Some(home)) = self
            .members
            .ranked_as_home_of(plan.name.qualified_repository())
            .first()
        {
            let question = BroadcastRollout(plan.clone());
            let answer = timeout(ANNOUNCE_TIMEOUT, self.members.ask(home, &question)).await;
            if let Ok(Ok(true)) = answer {
                return;
            }
        }
        self.broadcast(&plan).await;
    }

    /// Queues an image that a member has announced. Returns `false` if this node has seen the image
    /// within `NEW_PERIOD`, or does not unpack the images of its repository.
    pub(crate) fn enqueue_if_new(&self, plan: &UnpackPlan) -> bool {
        let is_new = self.is_unpack_enabled_for(plan) && self.record_if_unseen(plan);
        if is_new && self.queue_sender.try_send(plan.clone()).is_err() {
            let reason = format!("{QUEUED_MAX} images are waiting already");
            log_skipped(&plan.name, &reason);
        }
        is_new
    }

    /// Returns whether the configuration sets `unpack` for the plan's repository.
    pub(crate) fn is_unpack_enabled_for(&self, plan: &UnpackPlan) -> bool {
        self.repositories
            .policy(plan.name.qualified_repository())
            .unpack
    }

    /// Tells all members about an image, so that they can unpack it ahead of their own pulls.
    pub(crate) async fn broadcast(&self, plan: &UnpackPlan) {
        let question = &RolloutBegun(plan.clone());
        let tell = |member| async move { self.members.ask(member, question).await.ok() };
        self.members.query_all(BROADCAST_TIMEOUT, tell).await;
    }

    /// Adds the image to `seen`. Returns `false` if it is there already, or if it has no chain ID.
    fn record_if_unseen(&self, plan: &UnpackPlan) -> bool {
        let Some(chain_id) = plan.chain_id() else {
            return false;
        };
        let key = (plan.name.qualified_repository().to_owned(), chain_id);
        self.seen.insert_if_absent(key)
    }
}

/// Parses a manifest that was served as `served_type`. Fails if the manifest declares another type.
/// The registry may then not have checked the manifest's layers, and they could be those of another
/// repository.
fn parse_image_manifest(served_type: ManifestType, body: &[u8]) -> Result<Manifest, PlanError> {
    // Only this first parser compares the two types. A plan needs the result of the second.
    ImageManifest::parse(media_type(served_type), body).ok_or(PlanError::NotAnImage)?;
    Manifest::parse(body).map_err(|_| PlanError::NotAnImage)
}

#[cfg(test)]
mod tests {
    use darter_common::image::{OCI_INDEX, OCI_MANIFEST};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_manifest_must_have_the_type_that_was_served() {
        let layer = json!({"digest": format!("sha256:{}", "a".repeat(64)), "size": 9});
        for (declared, is_image) in [(OCI_MANIFEST, true), (OCI_INDEX, false)] {
            let body = json!({"mediaType": declared, "layers": [layer]}).to_string();
            let parsed = parse_image_manifest(ManifestType::OciImage, body.as_bytes());
            assert_eq!(parsed.is_ok(), is_image, "{declared}");
        }
    }
}
