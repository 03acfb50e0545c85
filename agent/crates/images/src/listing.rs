//! Lists the images of all nodes, each with its forecast: the prediction of what an outage would do
//! to it. The list has two sources: each node's inventory of its own images, and the images that
//! the module `pulled` finds among the facts. Each member is asked for its images, its tasks and
//! its facts. The replies about tasks make up the `Holdings`, which say which nodes have which
//! complete tasks. For each manifest that clients have pulled, one node that has the manifest is
//! then asked which blobs or other manifests are listed in it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_config::RepositoryPolicies;
use darter_exchange::gossip::Member;
use darter_exchange::questions::MemberClient;
use darter_facts::FactStore;
use darter_facts::fact::Scope;
use darter_facts::filter::FactFilter;
use darter_tracker::{Digest, NodeId};
use serde::{Deserialize, Serialize};

use crate::forecast::{Forecaster, LocatedImage, OutageForecast, PullRoutes};
use crate::holdings::{Holdings, NodeOrSelfSet};
use crate::image::{CopyDetails, ImageCopy, ImageName, ImageSummary};
use crate::inventory::Inventory;
use crate::pulled::{self, PulledImage, PulledRepository};
use crate::questions::{ListCopies, ask_for_list};

/// How long members may take to list their images.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// The most manifests, one per platform, that a node reports for its copy of an image. More would
/// not fit into a frame, the unit of a message between members.
const MANIFESTS_MAX: usize = 64;

/// The images of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ImageListing {
    /// Sorted by name. A tag that refers to different images on different nodes has an entry for
    /// each.
    pub images: Vec<ListedImage>,
    /// Members that did not reply.
    pub silent: Vec<SocketAddr>,
    /// The agent's own image, which a new node needs before it can get other images from its peers.
    #[serde(default)]
    pub agent_image: Option<ImageName>,
}

/// One image of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedImage {
    /// The name by which it was pulled.
    pub name: ImageName,
    /// The digest of its manifest or index.
    pub digest: String,
    /// The size of its manifests and blobs. If the nodes' copies differ in size, because they have
    /// different platforms, this is the largest.
    pub bytes: u64,
    /// The number of members, including seeds, that have the whole image. Even if that is zero,
    /// several members may have its blobs between them.
    pub nodes: usize,
    /// The number of those nodes that keep the image (see the module `keep`). For an index, the
    /// nodes are counted per platform, and this is the lowest count.
    pub kept: usize,
    /// The platforms of an index that the nodes have.
    #[serde(default)]
    pub platforms: Vec<String>,
    /// Which clients could pull the image to a new node while its registry is down.
    #[serde(default)]
    pub outage: OutageForecast,
}

/// The sum of the nodes' copies of one image.
#[derive(Default)]
struct CopyTotals {
    bytes: u64,
    nodes: NodeOrSelfSet,
    /// Whether any node's inventory lists the image.
    is_in_inventory: bool,
    /// The manifests of which every blob is on some node, each with the server and the
    /// repository from which the image was pulled.
    complete_manifests: BTreeSet<(Scope, Digest)>,
    /// The number of nodes that keep the image and list no platforms for it.
    keepers_without_platform: usize,
    /// For each platform, the number of nodes that keep the image for that platform.
    platform_keepers: BTreeMap<String, usize>,
    /// The details of all copies, merged: every platform's manifest, and the latest time at which
    /// the image got its name.
    details: CopyDetails,
}

impl CopyTotals {
    /// Adds the copy in the inventory of `node`, or of this node if that is `None`.
    fn add_inventory_copy(&mut self, node: Option<NodeId>, copy: ImageCopy) {
        self.bytes = self.bytes.max(copy.summary.bytes);
        self.nodes.insert(node);
        self.is_in_inventory = true;
        self.keepers_without_platform +=
            usize::from(copy.summary.is_kept && copy.platforms.is_empty());
        for (platform, is_kept) in copy.platforms {
            *self.platform_keepers.entry(platform).or_default() += usize::from(is_kept);
        }
        self.details.manifests.extend(copy.details.manifests);
        self.details.named_at_if_shared = self
            .details
            .named_at_if_shared
            .max(copy.details.named_at_if_shared);
    }

    /// Adds what the module `pulled` has found out about the image.
    fn add_pulled(&mut self, image: PulledImage) {
        self.bytes = self.bytes.max(image.bytes);
        self.nodes.extend(image.nodes_with_whole_image);
        for (manifest, platform) in image.platforms {
            let is_complete = image.complete_manifests.contains(&manifest);
            // A manifest without a platform has its digest in place of the platform's name.
            if is_complete && platform != manifest.to_string() {
                // This lists the platform, and counts no keeper for it.
                self.platform_keepers.entry(platform.clone()).or_default();
            }
            // A client may have fetched a platform's manifest without its layers. The forecast
            // would name such a platform as unavailable, so the platform is left out if an
            // inventory has the image.
            if is_complete || !self.is_in_inventory {
                self.details.manifests.insert(manifest, platform);
            }
        }
        let complete = image.complete_manifests.into_iter();
        self.complete_manifests
            .extend(complete.map(|manifest| (image.scope.clone(), manifest)));
    }
}

/// The totals of each image, by its name and the digest of its manifest or index.
type Totals = BTreeMap<(ImageName, Digest), CopyTotals>;

pub(crate) struct Lister<'a> {
    pub(crate) repositories: &'a RepositoryPolicies,
    pub(crate) inventory: &'a Inventory,
    pub(crate) members: &'a MemberClient,
}

impl Lister<'_> {
    /// Returns the images of all nodes.
    pub(crate) async fn list_cluster_images(
        &self,
        routes: &dyn PullRoutes,
        agent_image: Option<ImageName>,
    ) -> ImageListing {
        let all_facts = FactFilter::all();
        let ((mut totals, silent), mut holdings, facts) = tokio::join!(
            self.inventory_totals(),
            Holdings::collect(&self.inventory.content, self.members),
            self.inventory.facts.collect_from_cluster(&all_facts)
        );
        let pulled = self
            .pulled_images(routes, &facts, &mut holdings, &totals)
            .await;
        add_pulled(&mut totals, pulled);
        let located = located_images(&totals, &holdings);
        let forecaster = Forecaster::new(self.repositories, routes, &located);
        let mut images = Vec::new();
        for (image, total) in located.into_iter().zip(totals.into_values()) {
            images.push(ListedImage {
                outage: forecaster.forecast(&facts, &image),
                name: image.name,
                digest: image.root.to_string(),
                bytes: total.bytes,
                nodes: total.nodes.len(),
                kept: total.keepers_without_platform
                    + total.platform_keepers.values().min().unwrap_or(&0),
                platforms: total.platform_keepers.into_keys().collect(),
            });
            // There may be thousands of forecasts, and none of them awaits anything, so the loop
            // must yield to other tokio tasks.
            tokio::task::consume_budget().await;
        }
        ImageListing {
            images,
            silent,
            agent_image,
        }
    }

    /// Returns the images that clients have pulled through any agent.
    async fn pulled_images(
        &self,
        routes: &dyn PullRoutes,
        facts: &FactStore,
        holdings: &mut Holdings,
        totals: &Totals,
    ) -> Vec<PulledImage> {
        // Facts are filed under the server that was contacted, which need not be the registry in
        // the image's name. If no fact records the registry that clients have named, the names in
        // the inventories supply it.
        let known_names: Vec<&ImageName> = totals.keys().map(|(name, _)| name).collect();
        let repositories = pulled::repositories(facts, routes, known_names.into_iter());
        let manifests = repositories.iter().flat_map(PulledRepository::manifests);
        let manifests = manifests.collect();
        let descriptors_by_manifest = holdings
            .read_manifests(&self.inventory.content, self.members, manifests)
            .await;
        let mut images = Vec::new();
        for repository in &repositories {
            images.extend(repository.images(holdings, &descriptors_by_manifest));
            tokio::task::consume_budget().await;
        }
        images
    }

    /// Sums up the inventories of all nodes as they arrive. Also returns the members that have sent
    /// none.
    async fn inventory_totals(&self) -> (Totals, Vec<SocketAddr>) {
        let totals = Mutex::new(Totals::new());
        let add = &|node: Option<NodeId>, copies: Vec<ImageCopy>| {
            let mut totals = lock(&totals);
            for copy in copies {
                let key = (copy.summary.name.clone(), copy.summary.digest);
                totals
                    .entry(key)
                    .or_default()
                    .add_inventory_copy(node, copy);
            }
        };
        let ask = |member: Member| async move {
            add(
                Some(member.id),
                ask_for_list(self.members, member, &ListCopies).await?,
            );
            Some(member.peer_address)
        };
        let (own_copies, answered) = tokio::join!(
            self.own_copies(),
            self.members.query_all(LISTING_TIMEOUT, ask)
        );
        let this_node = None;
        add(this_node, own_copies);
        let addresses = self
            .members
            .others()
            .into_iter()
            .map(|member| member.peer_address);
        let silent = addresses
            .filter(|address| !answered.contains(address))
            .collect();
        (std::mem::take(&mut lock(&totals)), silent)
    }

    /// Returns the images of this node.
    pub(crate) async fn own_copies(&self) -> Vec<ImageCopy> {
        let (listed, mut details) = tokio::join!(self.inventory.list(), self.own_details());
        let copy = |(summary, platforms): (ImageSummary, _)| {
            let details = details.remove(&(summary.name.clone(), summary.digest))?;
            Some(ImageCopy {
                summary,
                platforms,
                details,
            })
        };
        listed.into_iter().filter_map(copy).collect()
    }

    async fn own_details(&self) -> BTreeMap<(ImageName, Digest), CopyDetails> {
        let is_shared = |repository: &str| self.repositories.policy(repository).is_shared;
        let any_name = |_: &ImageName| true;
        let shared_images = self.inventory.images(is_shared, any_name).await;
        let shared_names = BTreeSet::from_iter(shared_images.into_iter().map(|image| image.name));
        let mut details = BTreeMap::new();
        // Unlike `Inventory::images`, `shown_images` includes the images that the init container of
        // the agent's pod has found in containerd. Those are not served until a registry has
        // confirmed them, so they are missing from `shared_names`.
        for image in self.inventory.shown_images().await {
            let Some(root) = image.root() else { continue };
            let mut manifests = BTreeMap::from_iter(
                image
                    .child_manifests()
                    .map(|digest| (digest, digest.to_string())),
            );
            let mut with_platform = self.inventory.content.platform_manifests(root).await;
            with_platform.retain(|(item, _)| image.contents.contains(item));
            // If an index has entries with a platform, its other entries are attestations.
            if !with_platform.is_empty() {
                manifests = with_platform
                    .into_iter()
                    .map(|(item, platform)| (item.digest, platform))
                    .collect();
            }
            let copy_details = CopyDetails {
                manifests: manifests.into_iter().take(MANIFESTS_MAX).collect(),
                named_at_if_shared: shared_names.contains(&image.name).then_some(image.named_at),
            };
            details.insert((image.name, root.digest), copy_details);
        }
        details
    }
}

/// Adds the pulled images to those of the inventories. Each entry of `totals` becomes one *line* of
/// the listing. An image that is named by a digest gets no line of its own if that digest is a
/// tag's target, or a platform of an index.
fn add_pulled(totals: &mut Totals, mut pulled: Vec<PulledImage>) {
    // A tag may have moved to an image that no node has. That image gets no line if an inventory
    // still lists the tag's previous image, because the forecast on that line already says that the
    // tag has moved. `has_root` says whether any node has the image's top manifest or index.
    let names: BTreeSet<&ImageName> = totals.keys().map(|(name, _)| name).collect();
    pulled.retain(|image| image.has_root || !names.contains(&image.name));
    // The names of the form `REPOSITORY@DIGEST` that another line already covers.
    let mut covered_names = BTreeSet::new();
    let mut mark_covered =
        |name: &ImageName, root: Digest, platforms: &BTreeMap<Digest, String>| {
            let digests = platforms.keys().copied().chain(name.tag().map(|_| root));
            covered_names.extend(digests.map(|digest| name.with_digest(digest)));
        };
    for ((name, root), total) in totals.iter() {
        mark_covered(name, *root, &total.details.manifests);
    }
    for image in &pulled {
        mark_covered(&image.name, image.root, &image.platforms);
    }
    // An inventory may list an image under a tag that has since moved, or that no client has
    // pulled. No pulled image then has the line's name and digest. So each line also gets the data
    // of the pulled images named `REPOSITORY@DIGEST` with the line's digest.
    let mut untagged = BTreeMap::new();
    for image in pulled {
        if image.name.tag().is_none() {
            untagged.insert((image.name.clone(), image.scope.clone()), image.clone());
        }
        if !covered_names.contains(&image.name) {
            let key = (image.name.clone(), image.root);
            totals.entry(key).or_default().add_pulled(image);
        }
    }
    for ((name, root), total) in totals.iter_mut() {
        let digest_name = name.with_digest(*root);
        // A `Scope` names a server and a repository. The empty one sorts before all others.
        let first_key = (digest_name.clone(), Scope::for_server(""));
        let in_all_scopes = untagged.range(first_key..).map(|(_, image)| image);
        for image in in_all_scopes.take_while(|image| image.name == digest_name) {
            total.add_pulled(image.clone());
        }
    }
}

/// Converts the totals into the input of the forecast, in the same order.
fn located_images(totals: &Totals, holdings: &Holdings) -> Vec<LocatedImage> {
    // In a shared repository, a name resolves to the image that got that name most recently on any
    // node. `named_at_if_shared` is that time, and is set only if a node serves the image to
    // others.
    let mut latest = BTreeMap::new();
    for ((name, digest), total) in totals {
        let entry = latest.entry(name).or_insert(None);
        *entry = total
            .details
            .named_at_if_shared
            .map(|at| (at, *digest))
            .max(*entry);
    }
    let image = |((name, root), total): (&(ImageName, Digest), &CopyTotals)| LocatedImage {
        name: name.clone(),
        root: *root,
        platforms: total.details.manifests.clone(),
        is_in_inventory: total.is_in_inventory,
        complete_manifests: total.complete_manifests.clone(),
        lacks_member_replies: holdings.lacks_replies,
        is_served_in_shared_repository: total.details.named_at_if_shared.is_some(),
        shared_digest_for_name: latest[name].map(|(_, digest)| digest),
    };
    totals.iter().map(image).collect()
}
