//! Lists the images of all nodes, each with its `forecast`: the prediction of what an outage would
//! do to it. The list has two sources: each node's inventory of its own images, and the images that
//! `pulled` finds among the facts. Each member is asked for its images, its tasks and its facts,
//! and gets a further request for every 512 manifests that it reads for this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_config::RepositoryPolicies;
use darter_exchange::gossip::Member;
use darter_facts::FactStore;
use darter_facts::fact::Scope;
use darter_facts::filter::FactFilter;
use darter_facts::members::MemberClient;
use darter_tracker::{Digest, NodeId};
use serde::{Deserialize, Serialize};

use crate::forecast::{Forecaster, LocatedImage, OutageForecast, PullRoutes};
use crate::holdings::{Holdings, NodeOrSelfSet};
use crate::image::{CopyDetails, ImageCopy, ImageName, ImageSummary};
use crate::inventory::Inventory;
use crate::members::request_image_list;
use crate::pulled::{self, PulledImage, PulledRepository};

/// How long members may take to list their images.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// The most platforms that the forecast considers of one node's copy of an image. More would not
/// fit into a frame, the unit of a message between members.
const MANIFESTS_MAX: usize = 64;

/// The images of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ImageListing {
    /// Sorted by name. A tag that refers to different images on different nodes has an entry for
    /// each.
    pub images: Vec<ListedImage>,
    /// Members that did not reply, or whose release does not support images.
    pub silent: Vec<SocketAddr>,
    /// The agent's own image, which a new node needs before it can get any from its peers.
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
    /// The size of its manifests and blobs. If the nodes have different platforms of it, the
    /// largest sum counts.
    pub bytes: u64,
    /// The number of members, of any role, that have all of it. Even if that is zero, several
    /// members may have its blobs between them.
    pub nodes: usize,
    /// The number of those nodes that keep it, which means that they pin it under an order of
    /// `keep`. For an index, the platform with the fewest keepers counts.
    pub kept: usize,
    /// The platforms of an index that the nodes have.
    #[serde(default)]
    pub platforms: Vec<String>,
    /// Who could start it on a new node while its registry is down.
    #[serde(default)]
    pub outage: OutageForecast,
}

/// The sum of the nodes' copies of one image.
#[derive(Default)]
struct CopyTotals {
    bytes: u64,
    nodes: NodeOrSelfSet,
    /// Whether a node's inventory has it.
    is_in_inventory: bool,
    /// The manifests whose blobs the nodes have between them, each with the repository whose
    /// clients could read those blobs.
    complete: BTreeSet<(Scope, Digest)>,
    /// The number of nodes that keep the image, and list no platforms for it.
    keepers: usize,
    /// The number of keepers of each platform.
    platform_keepers: BTreeMap<String, usize>,
    details: CopyDetails,
    /// Whether a member of an earlier release has a copy, and so has sent no details.
    is_on_earlier_release: bool,
}

impl CopyTotals {
    /// Adds the copy in the inventory of `node`, or of this node if that is `None`.
    fn add(&mut self, node: Option<NodeId>, copy: ImageCopy) {
        self.bytes = self.bytes.max(copy.summary.bytes);
        self.nodes.insert(node);
        self.is_in_inventory = true;
        self.keepers += usize::from(copy.summary.is_kept && copy.platforms.is_empty());
        for (platform, is_kept) in copy.platforms {
            *self.platform_keepers.entry(platform).or_default() += usize::from(is_kept);
        }
        self.is_on_earlier_release |= copy.details.is_none();
        // A member of an earlier release serves every image that it lists, but does not say when
        // the image got its name. With the earliest possible time, its image loses to any other of
        // that name.
        let details = copy.details.unwrap_or(CopyDetails {
            manifests: BTreeMap::new(),
            named_at_if_shared: Some(SystemTime::UNIX_EPOCH),
        });
        self.details.manifests.extend(details.manifests);
        self.details.named_at_if_shared = self
            .details
            .named_at_if_shared
            .max(details.named_at_if_shared);
    }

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
            // A client may have fetched a platform's manifest without its layers. If an inventory
            // has the image, the forecast should not name that platform as missing.
            if is_complete || !self.is_in_inventory {
                self.details.manifests.insert(manifest, platform);
            }
        }
        let complete = image.complete_manifests.into_iter();
        self.complete
            .extend(complete.map(|manifest| (image.scope.clone(), manifest)));
    }
}

/// The totals of each image, by its name and the digest of its manifest or index.
type Totals = BTreeMap<(ImageName, Digest), CopyTotals>;

/// Lists images.
pub(crate) struct Lister<'a> {
    pub(crate) repositories: &'a RepositoryPolicies,
    pub(crate) inventory: &'a Inventory,
    pub(crate) members: &'a MemberClient,
}

impl Lister<'_> {
    /// Returns the images of all nodes.
    pub(crate) async fn list_cluster_images(
        &self,
        proxy: &dyn PullRoutes,
        agent_image: Option<ImageName>,
    ) -> ImageListing {
        let all_facts = FactFilter::all();
        let ((mut totals, silent), mut holdings, facts) = tokio::join!(
            self.totals(),
            Holdings::collect(&self.inventory.content, self.members),
            self.inventory.facts.collect_from_cluster(&all_facts)
        );
        let pulled = self.pulled(proxy, &facts, &mut holdings, &totals).await;
        add_pulled(&mut totals, pulled);
        let located = located_images(&totals, &holdings);
        let forecaster = Forecaster::new(self.repositories, proxy, &located);
        let mut images = Vec::new();
        for (image, total) in located.into_iter().zip(totals.into_values()) {
            images.push(ListedImage {
                outage: forecaster.forecast(&facts, &image),
                name: image.name,
                digest: image.root.to_string(),
                bytes: total.bytes,
                nodes: total.nodes.len(),
                kept: total.keepers + total.platform_keepers.values().min().unwrap_or(&0),
                platforms: total.platform_keepers.into_keys().collect(),
            });
            // There may be thousands of forecasts, and none of them awaits anything.
            tokio::task::consume_budget().await;
        }
        ImageListing {
            images,
            silent,
            agent_image,
        }
    }

    /// Returns the images that clients have pulled through any agent.
    async fn pulled(
        &self,
        proxy: &dyn PullRoutes,
        facts: &FactStore,
        holdings: &mut Holdings,
        totals: &Totals,
    ) -> Vec<PulledImage> {
        let known_names: Vec<&ImageName> = totals.keys().map(|(name, _)| name).collect();
        let repositories = pulled::repositories(facts, proxy, known_names.into_iter());
        let manifests = repositories.iter().flat_map(PulledRepository::manifests);
        let manifests = manifests.collect();
        let entries = holdings
            .read_manifests(&self.inventory.content, self.members, manifests)
            .await;
        let mut images = Vec::new();
        for repository in &repositories {
            images.extend(repository.images(holdings, &entries));
            tokio::task::consume_budget().await;
        }
        images
    }

    /// Sums up the members' lists as they arrive. Also returns the members that have sent none.
    async fn totals(&self) -> (Totals, Vec<SocketAddr>) {
        let totals = Mutex::new(Totals::new());
        let add = &|node: Option<NodeId>, copies: Vec<ImageCopy>| {
            let mut totals = lock(&totals);
            for copy in copies {
                let key = (copy.summary.name.clone(), copy.summary.digest);
                totals.entry(key).or_default().add(node, copy);
            }
        };
        let ask = |member: Member| async move {
            add(
                Some(member.id),
                request_image_list(self.members, member).await?,
            );
            Some(member.peer_address)
        };
        let (own, answered) = tokio::join!(
            self.own_copies(),
            self.members.query_all(LISTING_TIMEOUT, ask)
        );
        add(None, own);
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
            let details = Some(details.remove(&(summary.name.clone(), summary.digest))?);
            Some(ImageCopy {
                summary,
                platforms,
                details,
            })
        };
        listed.into_iter().filter_map(copy).collect()
    }

    async fn own_details(&self) -> BTreeMap<(ImageName, Digest), CopyDetails> {
        let is_shared = |repository: &str| self.repositories.policy(repository).shared;
        let shared = self.inventory.images(is_shared, |_| true).await;
        let shared = BTreeSet::from_iter(shared.into_iter().map(|image| image.name));
        let mut details = BTreeMap::new();
        // Unlike `images`, `shown_images` includes the images that the pod's init container has
        // found in containerd. Those are not served until a registry has confirmed them.
        for image in self.inventory.shown_images().await {
            let Some(root) = image.root() else { continue };
            let mut manifests = BTreeMap::from_iter(
                image
                    .child_manifests()
                    .map(|digest| (digest, digest.to_string())),
            );
            let mut named = self.inventory.content.platform_manifests(root).await;
            named.retain(|(item, _)| image.contents.contains(item));
            // If an index has entries with a platform, its other entries are attestations.
            if !named.is_empty() {
                manifests = named
                    .into_iter()
                    .map(|(item, name)| (item.digest, name))
                    .collect();
            }
            let copy = CopyDetails {
                manifests: manifests.into_iter().take(MANIFESTS_MAX).collect(),
                named_at_if_shared: shared.contains(&image.name).then_some(image.named_at),
            };
            details.insert((image.name, root.digest), copy);
        }
        details
    }
}

/// Adds the pulled images to those of the inventories. A digest gets no line of its own if it is a
/// tag's target, or a platform of an index.
fn add_pulled(totals: &mut Totals, mut pulled: Vec<PulledImage>) {
    // A tag may have moved to an image that no node has. That image gets no line if an inventory
    // still lists the tag, because the forecast on the line of the tag's previous image covers the
    // move.
    let names: BTreeSet<&ImageName> = totals.keys().map(|(name, _)| name).collect();
    pulled.retain(|image| image.has_root || !names.contains(&image.name));
    // The names by digest that another line already covers.
    let mut included = BTreeSet::new();
    let mut include = |name: &ImageName, root: Digest, platforms: &BTreeMap<Digest, String>| {
        let digests = platforms.keys().copied().chain(name.tag().map(|_| root));
        included.extend(digests.map(|digest| name.with_digest(digest)));
    };
    for ((name, root), total) in totals.iter() {
        include(name, *root, &total.details.manifests);
    }
    for image in &pulled {
        include(&image.name, image.root, &image.platforms);
    }
    // An inventory may list an image under a tag that has moved, or under another tag. What is
    // known of the image's digest holds for those lines of the listing too.
    let mut by_digest = BTreeMap::new();
    for image in pulled {
        if image.name.tag().is_none() {
            by_digest.insert((image.name.clone(), image.scope.clone()), image.clone());
        }
        if !included.contains(&image.name) {
            let key = (image.name.clone(), image.root);
            totals.entry(key).or_default().add_pulled(image);
        }
    }
    for ((name, root), total) in totals.iter_mut() {
        let digest_name = name.with_digest(*root);
        // The empty scope sorts before all others.
        let first = (digest_name.clone(), Scope::for_server(""));
        let in_all_scopes = by_digest.range(first..).map(|(_, image)| image);
        for image in in_all_scopes.take_while(|image| image.name == digest_name) {
            total.add_pulled(image.clone());
        }
    }
}

/// Converts the totals into the input of the forecast, in the same order.
fn located_images(totals: &Totals, holdings: &Holdings) -> Vec<LocatedImage> {
    // A *shared* repository is one whose images the nodes serve even if the registry lacks them.
    // There, a name resolves to the image that got it last on any node. `named_at_if_shared` is
    // that time, and is set only if a node serves the image to others.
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
        complete_manifests: total.complete.clone(),
        lacks_member_replies: holdings.lacks_replies,
        is_shared_by_digest: total.details.named_at_if_shared.is_some(),
        shared_digest_for_name: latest[name].map(|(_, digest)| digest),
        is_on_member_of_old_release: total.is_on_earlier_release,
    };
    totals.iter().map(image).collect()
}
