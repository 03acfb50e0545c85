//! Images by name. The rest of the agent handles only blobs and digests. This crate groups blobs
//! into images such as `registry.example.org/team/app:1.2`, and tracks which nodes have or keep
//! them.
//!
//! This crate is internal: its items may change in any release.
//!
//! Reading order:
//!
//! 1. `image` defines the types, and [`manifest`] parses manifests.
//! 2. `recorded` finds images among the facts of the crate `darter_facts`, and `migration` cleans
//!    up the facts that release 0.3.0 has stored.
//! 3. `inventory` lists this node's images, from `containerd` and from those facts. `naming` finds
//!    out since when each name in containerd has pointed to its current image, and `content` finds
//!    an image's blobs in the cache or in the runtime's store.
//! 4. `search` finds an image on other nodes, with the messages in `questions`. `listing` lists all
//!    images: those of the inventories, and those that `pulled` puts together from the `holdings`
//!    (the complete tasks) of all nodes. `forecast` says what an outage would do to each image.
//! 5. `attachment` names signatures and the like after their images.
//! 6. A `plan` lists the layers of one platform of an image. `unpack` has the [`extractor`], a
//!    process of its own, write them into containerd's snapshots.
//! 7. [`confirm`] asks registries for the manifests of the images that containerd has pulled
//!    without the agent, so that there are facts to serve them in an outage. `unseen` tracks when
//!    each was last asked for. [`listed`] has the list of containerd's images that an init
//!    container writes for an agent without access to containerd's socket.
//! 8. `copies` finds the tasks that have a given blob or manifest. There may be several, because
//!    each repository of an untrusted registry has a task of its own.
//!
//! The `exchange` crate transfers blobs, and `proxy::registry::shared` serves clients.

pub mod confirm;
pub mod extractor;
pub mod listed;
pub mod manifest;

mod attachment;
mod containerd;
mod content;
mod copies;
mod forecast;
mod holdings;
mod image;
mod inventory;
mod listing;
mod migration;
mod naming;
mod plan;
mod pulled;
mod questions;
mod recorded;
mod search;
mod unpack;
mod unseen;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::image::ImageReference;
use darter_common::lock::lock;
use darter_config::{Config, RepositoryPolicies};
use darter_exchange::gossip::{Member, Roster};
use darter_exchange::members::ask_concurrently;
use darter_exchange::pull::{BlobStream, PullError, Pulls};
use darter_exchange::questions::{AnswerSender, Answerers, MemberClient};
use darter_facts::FactStore;
use darter_facts::peer_probe::PeerProbes;
use darter_facts::store::KeysOutlastingRotation;
use darter_metrics::{DownUpstream, Metrics};
use darter_store::Store;
use darter_tracker::{NodeId, TaskId};
use darter_transport::Transport;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

pub use attachment::attached_image_digest;
pub use containerd::{containerd_version, cri};
use content::NodeBlobs;
pub use content::index_entries;
pub use copies::{BlobCopies, OtherCopy};
use forecast::kept::KeptImagesCheck;
pub use forecast::{OfflineReadinessGap, OutageAudience, OutageForecast, PullRoute, PullRoutes};
pub use image::{CONTENTS_MAX, ContentDescriptor, Image, ImageName, NameError};
use inventory::Inventory;
use listing::Lister;
pub use listing::{ImageListing, ListedImage};
pub use plan::{PlanError, UnpackPlan, UnpackState, own_architecture};
use questions::{
    BroadcastRollout, FindInCluster, FindLocally, ListCopies, ListTasks, ListUpstreamsDown,
    ReadManifests, RolloutBegun, Unpack,
};
use search::ImageSearch;
use unpack::Rollouts;
pub use unpack::{LayerStream, PullLayers, Unpacker, WaitingPull};

/// As long as `darter status --cluster` waits for each member's report.
const UPSTREAMS_DOWN_TIMEOUT: Duration = Duration::from_millis(1500);

/// The images of one cluster, as one agent sees them.
pub struct Images {
    repositories: RepositoryPolicies,
    pulls: Arc<Pulls>,
    metrics: Arc<Metrics>,
    inventory: Arc<Inventory>,
    search: ImageSearch,
    /// Sends requests to the other members.
    members: MemberClient,
    peer_probes: Arc<PeerProbes>,
    unpacker: Unpacker,
    /// Tracks the rolling updates of pods, so that a node can unpack the new image before its
    /// runtime pulls it.
    rollouts: Rollouts,
    /// The image that the agent itself runs from.
    agent_image: Option<ImageName>,
    /// The reason that a kept image could not be served during an outage, if there is one.
    offline_problem: Mutex<Option<String>>,
}

impl Images {
    /// Creates the service. `peers` is `None` for
    /// an agent without the cluster's secret.
    pub async fn new(
        config: &Config,
        store: Arc<Store>,
        pulls: Arc<Pulls>,
        metrics: Arc<Metrics>,
        peers: Option<(Transport, watch::Receiver<Arc<Roster>>)>,
    ) -> Arc<Self> {
        let node_blobs = NodeBlobs::new(store.clone(), config.cache.runtime_blobs_dir.clone());
        let runtime_socket = config.cache.runtime_socket.clone();
        let members = MemberClient::new(peers);
        let cache_directory = &config.cache.dir;
        // `config.built_in_limits` has the agent's thresholds and limits. `KeysOutlastingRotation`
        // saves the keys for hashing credentials in the cache directory, so that they survive a
        // change of the cluster's secret.
        let facts = FactStore::open(
            Some(cache_directory.clone()),
            config.stored_credentials_ttl(),
            members.clone(),
            config.built_in_limits,
        )
        .with_keys(KeysOutlastingRotation::open(
            cache_directory,
            &config.secrets,
        ));
        migration::forget_unchecked_blob_claims(&facts, &node_blobs).await;
        let inventory = Arc::new(Inventory::new(
            node_blobs,
            facts.into(),
            runtime_socket,
            cache_directory,
        ));
        let agent_image = config
            .node
            .agent_image
            .as_ref()
            .and_then(|image| image.parse().ok());
        Arc::new(Self {
            agent_image: agent_image.as_ref().map(ImageReference::full_name),
            offline_problem: Mutex::default(),
            repositories: config.repositories.clone(),
            search: ImageSearch::new(inventory.clone(), members.clone()),
            peer_probes: PeerProbes::new(members.clone()).into(),
            unpacker: Unpacker::new(config, pulls.clone()),
            rollouts: Rollouts::new(
                config.repositories.clone(),
                inventory.clone(),
                members.clone(),
            ),
            members,
            inventory,
            pulls,
            metrics,
        })
    }

    /// Returns the operator's settings for repositories.
    #[must_use]
    pub fn repositories(&self) -> &RepositoryPolicies {
        &self.repositories
    }

    /// Returns this node's facts.
    #[must_use]
    pub fn facts(&self) -> &Arc<FactStore> {
        &self.inventory.facts
    }

    /// Returns the agent's access to the extractor.
    #[must_use]
    pub fn unpacker(&self) -> &Unpacker {
        &self.unpacker
    }

    /// Returns the service that asks other members to probe an upstream.
    #[must_use]
    pub fn peer_probes(&self) -> &Arc<PeerProbes> {
        &self.peer_probes
    }

    /// Returns the service that asks registries for the images that containerd has pulled without
    /// the agent.
    #[must_use]
    pub fn confirmer(&self) -> confirm::Confirmer {
        confirm::Confirmer {
            inventory: self.inventory.clone(),
            members: self.members.clone(),
        }
    }

    /// Returns the service that finds the tasks that have a given blob or manifest, such as a layer
    /// that a client has skipped because it had it from another repository.
    #[must_use]
    pub fn blob_copies(&self) -> BlobCopies<'_> {
        BlobCopies {
            node_blobs: &self.inventory.content,
            facts: self.facts(),
            pulls: &self.pulls,
        }
    }

    /// Returns the tasks and the lengths in bytes of the manifests of one of this node's images.
    pub async fn manifest_tasks_and_lengths(
        &self,
        name: &ImageName,
        pull_routes: &dyn PullRoutes,
    ) -> Vec<(TaskId, u64)> {
        let contents = self
            .inventory
            .find_by_exact_name(name)
            .await
            .map(|image| image.contents);
        let contents = contents.into_iter().flatten();
        let manifests = contents.filter(|item| item.manifest_type.is_some());
        let mut found: Vec<_> = manifests
            .map(|item| (item.digest_only_task(), item.length))
            .collect();
        // The inventory has only the images of trusted registries. A manifest from any other
        // registry is cached under a separate task for each repository, so it is looked up for
        // `route.scope`, the repository at the server that a pull contacts.
        for route in pull_routes
            .routes(name)
            .iter()
            .filter(|route| !route.is_trusted)
        {
            found.extend(self.blob_copies().manifests_from(&route.scope, name).await);
        }
        found
    }

    /// Sends the facts about one of this node's images to members that have fetched its blobs.
    pub async fn share_facts(&self, name: &ImageName, members: Vec<Member>) {
        if let Some(image) = self.inventory.find_by_exact_name(name).await {
            let send_to = |member| recorded::send_facts_to(self.facts(), member, &image);
            ask_concurrently(members.into_iter().map(send_to))
                .collect::<()>()
                .await;
        }
    }

    /// Returns whether any node has an image that contains the digest in `name`, with all blobs of
    /// at least one platform.
    pub async fn is_complete_on_any_node(&self, name: &ImageName) -> bool {
        self.search.latest_in_cluster(name).await.is_some()
    }

    /// Searches all nodes for the manifest or blob that a tag or digest refers to. Returns it with
    /// the time at which the image that contains it got its name: when containerd pointed the name
    /// at that image, or when the registry confirmed the name.
    pub async fn search_cluster(
        &self,
        name: &ImageName,
    ) -> Option<(ContentDescriptor, std::time::SystemTime)> {
        let image = self.search.find_and_record_as_facts(name).await?;
        self.record_names(&image);
        Some((image.resolve(name)?, image.named_at))
    }

    /// Makes logs and reports show the image's name for its blobs.
    fn record_names(&self, image: &Image) {
        // The root is the manifest or index that the image's name points to.
        if let Some(root) = image.root() {
            let names = self.pulls.image_names();
            names.record_image(root.digest, &image.name.to_string());
            names.record_listed_digests(root.digest, image.contents.iter().map(|item| item.digest));
        }
    }

    /// Looks up the digest in `name` among the images that searches have found within the last
    /// minute, without querying any node.
    #[must_use]
    pub fn recently_found(&self, name: &ImageName) -> Option<ContentDescriptor> {
        self.search.recently_found(name)
    }

    /// Opens a manifest or a blob of an image without its registry, and waits for the first bytes.
    ///
    /// # Errors
    /// If no node serves it, the cache cannot store it, or the pull fails for another
    /// [`PullError`].
    pub async fn open(
        &self,
        item: ContentDescriptor,
        range: Range<u64>,
    ) -> Result<BlobStream, PullError> {
        content::open_without_upstream(&self.pulls, item.digest_only_task(), item.length, range)
            .await
    }

    /// Unpacks an image on `node`, or on this node if `node` is `None`. Returns the final state,
    /// and calls `report` with earlier states. If `node` is given, some of them may go unreported.
    pub async fn unpack(
        &self,
        node: Option<Member>,
        plan: &UnpackPlan,
        report: impl Fn(UnpackState),
    ) -> UnpackState {
        match node {
            Some(member) => questions::ask_to_unpack(&self.members, member, plan, report).await,
            None => self.unpacker.unpack(plan, report).await,
        }
    }

    /// Asks all members for their images, and predicts what an outage would do to each.
    pub async fn list(&self, pull_routes: &dyn PullRoutes) -> ImageListing {
        Box::pin(
            self.lister()
                .list_cluster_images(pull_routes, self.agent_image.clone()),
        )
        .await
    }

    fn lister(&self) -> Lister<'_> {
        Lister {
            repositories: &self.repositories,
            inventory: &self.inventory,
            members: &self.members,
        }
    }

    /// Checks repeatedly that the images which this node keeps could be served during an outage.
    /// [`Self::problem`] reports those that could not. Never returns.
    pub async fn watch_offline_availability(&self, pull_routes: &dyn PullRoutes) {
        let check = KeptImagesCheck {
            repositories: &self.repositories,
            inventory: &self.inventory,
            facts: self.facts(),
            search: &self.search,
            members: &self.members,
        };
        Box::pin(check.run(pull_routes, &self.offline_problem)).await;
    }

    /// Asks the other members which upstreams are down for them.
    pub async fn ask_peers_for_down_upstreams(&self) -> BTreeMap<NodeId, Vec<DownUpstream>> {
        let ask = |member: Member| async move {
            let upstreams = self.members.ask(member, &ListUpstreamsDown).await.ok()?;
            Some((member.id, upstreams))
        };
        BTreeMap::from_iter(self.members.query_all(UPSTREAMS_DOWN_TIMEOUT, ask).await)
    }

    /// Returns the image of this name, if this node has all of it.
    pub async fn find_local(&self, name: &ImageName) -> Option<Image> {
        self.inventory.find_by_exact_name(name).await
    }

    /// Returns this node's images in the wanted repositories, each name once. An image that is
    /// named by a digest is left out if its manifest belongs to another image of the repository. An
    /// untagged attachment gets a tag that [`attached_image_digest`] parses.
    pub async fn local_images(&self, is_repository_wanted: impl Fn(&str) -> bool) -> Vec<Image> {
        let mut images = self.inventory.distinct_images(is_repository_wanted).await;
        for image in &mut images {
            if let Some(root) = image.root()
                && image.name.tag().is_none()
                && let Some(subject) = self.inventory.content.manifest_subject(root).await
                && let Some(name) = attachment::attachment_name(&image.name, subject, root.digest)
            {
                image.name = name;
            }
        }
        images
    }

    /// Waits until peers can get the blobs of an image that this node has only in its runtime.
    pub async fn wait_until_shared(&self, image: &Image) {
        self.inventory.wait_until_imported(image).await;
    }

    /// Sends a member the facts that it needs to serve an image in an outage.
    pub async fn send_facts_to(&self, member: Member, image: &Image) {
        recorded::send_facts_to(self.facts(), member, image).await;
    }

    /// Sets the images that this node keeps, which count among its own.
    pub fn set_kept(&self, images: Vec<Image>) {
        self.inventory.set_kept_images(images);
    }

    /// Describes a problem with containerd or with kept images that the operator must fix, and its
    /// remedy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let problem = self.inventory.containerd_problem();
        problem.or_else(|| lock(&self.offline_problem).clone())
    }

    /// Runs the background work: unpacking, replicating and saving facts, and removing
    /// grants older than 90 days for images that this node lacks. Never returns.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let facts = self.facts();
            let list_local_digests = || self.inventory.digests();
            tokio::join!(
                self.rollouts.announce_images_being_pulled(),
                self.unpacker.run(&self.rollouts),
                facts.run_publish_loop(),
                facts.run_refusals_loop(),
                facts.keys().save_and_share_former_keys(&self.members),
                facts.run_trim_loop(list_local_digests),
                facts.run_save_loop()
            );
        })
    }

    /// Saves in the cache directory, for the next start, the facts and the times at which
    /// registries were last asked to confirm images. Also stops querying containerd.
    pub async fn close(&self) {
        self.facts().save().await;
        self.inventory.close().await;
    }

    /// Has this node answer the other members' questions about images and facts.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        self.facts().register_answerers(answerers);
        self.peer_probes.register_answerers(answerers);
        answerers.register(self, |images, _, FindLocally(name)| async move {
            images.inventory.find_and_start_cache_import(&name).await
        });
        answerers.register(self, |images, _, FindInCluster(name)| async move {
            images.search.latest_from_all_members(&name).await
        });
        answerers.register(self, |images, _, ListUpstreamsDown| async move {
            images.metrics.outages.down_upstreams()
        });
        answerers.register(self, |images, _, RolloutBegun(plan)| async move {
            images.rollouts.enqueue_if_new(&plan);
        });
        answerers.register_series(self, |images, ListCopies, answers| async move {
            answers.send_all(images.lister().own_copies().await).await;
        });
        answerers.register_series(self, |images, ListTasks, answers| async move {
            let groups = holdings::own_fingerprints(&images.inventory.content);
            answers.send_all(groups).await;
        });
        answerers.register_series(
            self,
            |images, ReadManifests(manifests), answers| async move {
                let entries =
                    holdings::read_own_manifests(&images.inventory.content, manifests).await;
                answers.send_all(entries).await;
            },
        );
        answerers.register_series(self, |images, BroadcastRollout(plan), answers| async move {
            let rollouts = &images.rollouts;
            answers.send(rollouts.is_unpack_enabled_for(&plan)).await;
            if rollouts.enqueue_if_new(&plan) {
                rollouts.broadcast(&plan).await;
            }
        });
        answerers.register_series(self, Self::unpack_for_member);
    }

    async fn unpack_for_member(
        self: Arc<Self>,
        Unpack(plan): Unpack,
        answers: AnswerSender<Unpack>,
    ) {
        // A slow asker misses states, and does not hold up the work.
        let (progress, mut states) = watch::channel(UnpackState::Waiting);
        states.mark_changed();
        let forward = async {
            while states.changed().await.is_ok() {
                let state = states.borrow_and_update().clone();
                answers.send(state).await;
            }
        };
        let work = async {
            // Dropping the sender ends `forward`.
            let report = move |state| _ = progress.send(state);
            self.unpacker.unpack(&plan, report).await
        };
        let (final_state, ()) = tokio::join!(work, forward);
        answers.send(final_state).await;
    }
}
