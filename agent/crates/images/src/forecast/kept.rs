//! A health check for the images that this node keeps (see `keep`). It fails if one of them could
//! not be served during an outage. A *gap* (`OfflineReadinessGap`) is the reason why an image could
//! not be served.
//!
//! A node that keeps an image gets a copy of the image's facts. That node is also told when a
//! member finds that the registry has deleted the image, or has refused a client that had a grant.
//! The node's own facts are therefore enough to show that an image has no gap. If they show a gap,
//! another member may have the missing facts, so only then does the node ask the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::readable::abbreviated_list;
use darter_config::RepositoryPolicies;
use darter_exchange::questions::MemberClient;
use darter_facts::FactStore;
use tokio::time::{Instant, sleep};

use super::{Forecaster, LocatedImage, OfflineReadinessGap, PullRoutes};
use crate::image::{Image, ImageName};
use crate::inventory::Inventory;
use crate::search::ImageSearch;

/// How often a node looks at its own facts.
const LOCAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A node that has asked all members for their facts waits this long, times the number of its
/// peers, before it asks again. However many nodes keep images, each member then gets about one
/// query a second at most.
const QUERY_DELAY_PER_PEER: Duration = Duration::from_secs(1);

/// Runs the health check for the kept images.
pub(crate) struct KeptImagesCheck<'a> {
    pub(crate) repositories: &'a RepositoryPolicies,
    pub(crate) inventory: &'a Inventory,
    pub(crate) facts: &'a FactStore,
    pub(crate) search: &'a ImageSearch,
    pub(crate) members: &'a MemberClient,
}

impl KeptImagesCheck<'_> {
    /// Updates `problem`, the text of the failing health check, which is `None` while the check
    /// passes. Never returns.
    pub(crate) async fn run(&self, routes: &dyn PullRoutes, problem: &Mutex<Option<String>>) {
        let mut gaps = BTreeMap::new();
        let mut next_query_at = Instant::now();
        loop {
            sleep(LOCAL_CHECK_INTERVAL).await;
            let mut images: Vec<_> = self
                .inventory
                .kept_images()
                .into_iter()
                .filter_map(to_located_image)
                .collect();
            let forecaster = Forecaster::new(self.repositories, routes, &images);
            images.retain(|image| unintended_gap(&forecaster, self.facts, image).is_some());
            // A gap from an earlier query counts only while the node's own facts still show one.
            gaps.retain(|name, _| images.iter().any(|image| image.name == *name));
            if !images.is_empty() && Instant::now() >= next_query_at {
                gaps = self.ask_cluster(&forecaster, images).await;
                next_query_at =
                    Instant::now() + QUERY_DELAY_PER_PEER * self.members.others().len() as u32;
            }
            *lock(problem) = describe(&gaps);
        }
    }

    /// Collects the facts of all members, and returns the gaps that those facts still show.
    async fn ask_cluster(
        &self,
        forecaster: &Forecaster<'_>,
        images: Vec<LocatedImage>,
    ) -> BTreeMap<ImageName, OfflineReadinessGap> {
        let cluster_facts = self
            .facts
            .collect_from_cluster(&forecaster.fact_filter(&images))
            .await;
        let mut gaps = BTreeMap::new();
        for image in images {
            let mut gap = unintended_gap(forecaster, &cluster_facts, &image);
            if gap == Some(OfflineReadinessGap::TagMoved) {
                // The tag points to another image now. That is no gap if some node has the new
                // image.
                for digest in forecaster.current_digests(&cluster_facts, &image) {
                    let new_image_name = image.name.with_digest(digest);
                    let found_on_some_node = self.search.latest_in_cluster(&new_image_name).await;
                    if found_on_some_node.is_some() {
                        gap = None;
                    }
                }
            }
            gaps.extend(gap.map(|gap| (image.name, gap)));
        }
        gaps
    }
}

/// Describes a kept image for the forecast. This node has all of the image, so no blob is missing.
/// The names of the image's platforms, such as `linux/amd64`, stay empty, because the health check
/// does not show them.
fn to_located_image(image: Image) -> Option<LocatedImage> {
    let top_manifest = image.root()?.digest;
    Some(LocatedImage {
        root: top_manifest,
        platforms: image
            .child_manifests()
            .map(|digest| (digest, String::new()))
            .collect(),
        name: image.name,
        is_in_inventory: true,
        // `complete_manifests` lists the manifests whose blobs the nodes have. It can stay empty,
        // because `is_in_inventory` already says that a node lists this image as its own, and so
        // has all of its blobs.
        complete_manifests: BTreeSet::new(),
        lacks_member_replies: false,
        // The next two fields count only in a `shared` repository. They assume that other nodes
        // find this node's copy there, both by its digest and by its name.
        is_served_in_shared_repository: true,
        shared_digest_for_name: Some(top_manifest),
        // This field says whether the image's node runs a release that cannot send its facts for a
        // forecast.
    })
}

/// Returns the image's gap, unless it follows from a setting such as `when_registry_down: deny`,
/// which forbids serving in an outage. An operator who has chosen such a setting keeps images only
/// to speed up pulls, so the gap is no problem to report.
fn unintended_gap(
    forecaster: &Forecaster<'_>,
    facts: &FactStore,
    image: &LocatedImage,
) -> Option<OfflineReadinessGap> {
    forecaster
        .forecast(facts, image)
        .gap
        .filter(|gap| !gap.is_caused_by_setting())
}

/// Returns the text of the health check, which explains the first gap and names the other images.
fn describe(gaps: &BTreeMap<ImageName, OfflineReadinessGap>) -> Option<String> {
    let (name, gap) = gaps.first_key_value()?;
    let mut text = format!(
        "{name} is kept, but a new node could not start it in an outage: {gap}. If it is no longer \
         needed, run `darter images --release IMAGE`"
    );
    if gaps.len() > 1 {
        text += &format!(
            ". Nor could a new node start {}: run `darter images` for the reasons",
            abbreviated_list(gaps.keys().skip(1))
        );
    }
    Some(text)
}
