//! The images of this node: containerd's, those pulled through the agent, and those that the node
//! keeps for the cluster (see `keep`).
//!
//! The inventory stores only the images' names and digests. Each lookup checks that the blobs are
//! still present.
//!
//! The *latest* image is the one with the latest `named_at`: the time at which containerd assigned
//! its name, or at which the registry last confirmed that name. An image's *root* is the manifest
//! or index that its name points to.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_facts::FactStore;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::containerd::{self, RuntimeImage};
use crate::content::NodeBlobs;
use crate::image::{ContentDescriptor, Image, ImageName, ImageSummary, KeptFlagPerPlatform};
use crate::listed;
use crate::naming::{ImageRecord, NamingTimes};
use crate::recorded;
use crate::unseen::UnseenPulls;

/// The shortest interval from the end of one query to containerd to the start of the next. The
/// interval is ten times the last query's duration if that is longer. Between queries, the last
/// list is used.
const QUERY_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How long containerd has to list its images. A busy containerd with thousands of images takes
/// seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long callers wait for a query, counted from the query's start. Then they use the last list.
/// The wait is short, because the caller may be answering another member's request.
const QUERY_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long this node waits for an image's blobs to be imported into the cache, before it asks
/// other nodes to keep the image. Peers cannot download a runtime blob before its import, which
/// hashes it. This time is enough for 4 GiB.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

const IMPORT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a query to containerd, and the time that it took.
type QueryResult = (Result<io::Result<Vec<RuntimeImage>>, Elapsed>, Duration);

/// containerd's last list of images.
struct RuntimeListing {
    next_query_at: Instant,
    /// A query whose result has not been applied yet, and its start time.
    query: Option<(AbortOnDropHandle<QueryResult>, Instant)>,
    records: Vec<ImageRecord>,
    /// When each of containerd's names got its present manifest.
    naming_times: NamingTimes,
    /// Whether the agent is stopping, and sends no more queries.
    is_closed: bool,
}

/// The images of this node.
pub(crate) struct Inventory {
    pub(crate) content: NodeBlobs,
    containerd_socket: Option<PathBuf>,
    runtime_listing: tokio::sync::Mutex<RuntimeListing>,
    /// containerd's images as the pod's init container has listed them. It is empty if the agent
    /// has containerd's socket.
    listed_by_init_container: Vec<ImageRecord>,
    /// The image names in containerd whose pull the agent has not seen.
    pub(crate) unseen_pulls: UnseenPulls,
    /// Why the last query to containerd failed, if it did.
    containerd_problem: Mutex<Option<String>>,
    pub(crate) facts: Arc<FactStore>,
    kept: Mutex<Vec<Image>>,
}

impl Inventory {
    pub(crate) fn new(
        content: NodeBlobs,
        facts: Arc<FactStore>,
        containerd_socket: Option<PathBuf>,
        cache_dir: &Path,
    ) -> Self {
        let naming_times = NamingTimes::read(cache_dir.to_owned());
        Self {
            content,
            listed_by_init_container: match containerd_socket {
                Some(_) => Vec::new(),
                None => listed::read(cache_dir),
            },
            unseen_pulls: UnseenPulls::read(cache_dir.to_owned()),
            containerd_socket,
            runtime_listing: tokio::sync::Mutex::new(RuntimeListing {
                next_query_at: Instant::now(),
                query: None,
                records: Vec::new(),
                naming_times,
                is_closed: false,
            }),
            containerd_problem: Mutex::default(),
            facts,
            kept: Mutex::default(),
        }
    }

    pub(crate) fn set_kept_images(&self, images: Vec<Image>) {
        *lock(&self.kept) = images;
    }

    pub(crate) fn kept_images(&self) -> Vec<Image> {
        lock(&self.kept).clone()
    }

    /// Returns a message that says why containerd cannot be queried, and how to fix that.
    pub(crate) fn containerd_problem(&self) -> Option<String> {
        lock(&self.containerd_problem).clone()
    }

    /// Returns the digests of the cache's content, and of all manifests and blobs of this node's
    /// images.
    pub(crate) async fn digests(&self) -> BTreeSet<darter_tracker::Digest> {
        let images = self.all_images().await;
        let mut digests = self.content.digests();
        digests.extend(
            images
                .iter()
                .flat_map(|image| &image.contents)
                .map(|item| item.digest),
        );
        digests
    }

    /// Returns the latest image with exactly this name.
    pub(crate) async fn find_by_exact_name(&self, name: &ImageName) -> Option<Image> {
        let is_same_repository = |repository: &str| repository == name.qualified_repository();
        self.images(is_same_repository, |candidate| candidate == name)
            .await
            .into_iter()
            .next()
    }

    /// Returns the latest image with the tag in `name`. If `name` has a digest, returns the latest
    /// image of its repository that has a manifest or blob with that digest. Also starts to import
    /// the image's runtime blobs into the cache.
    pub(crate) async fn find_and_start_cache_import(&self, name: &ImageName) -> Option<Image> {
        let is_by_digest = name.digest().is_some();
        let is_same_repository = |repository: &str| repository == name.qualified_repository();
        let images = self
            .images(is_same_repository, |candidate| {
                is_by_digest || candidate == name
            })
            .await;
        let image = images
            .into_iter()
            .find(|image| image.resolve(name).is_some())?;
        // A pull of the image usually follows. So the cache starts to import the blobs that only
        // containerd has, because peers cannot download them until then.
        self.content.is_imported_else_request(&image.contents).await;
        Some(image)
    }

    /// Waits up to [`IMPORT_TIMEOUT`] until peers can get all manifests and blobs of the image that
    /// are on this node.
    pub(crate) async fn wait_until_imported(&self, image: &Image) {
        let deadline = Instant::now() + IMPORT_TIMEOUT;
        // Each call requests the remaining imports, and returns `true` once there are none.
        while !self.content.is_imported_else_request(&image.contents).await
            && Instant::now() < deadline
        {
            sleep(IMPORT_POLL_INTERVAL).await;
        }
    }

    /// Returns this node's rows for `darter images`: each image, and which of its platforms the
    /// node has and keeps.
    pub(crate) async fn list(&self) -> Vec<(ImageSummary, KeptFlagPerPlatform)> {
        let kept_images = lock(&self.kept).clone();
        let mut rows = Vec::new();
        for image in self.shown_images().await {
            let Some(root) = image.root() else { continue };
            let is_same = |kept: &&Image| kept.name == image.name && kept.root() == Some(root);
            let kept_image = kept_images.iter().find(is_same);
            let is_kept = |item| kept_image.is_some_and(|kept| kept.contents.contains(&item));
            let platforms = self.content.platform_manifests(root).await.into_iter();
            let platforms = platforms
                .filter(|(item, _)| image.contents.contains(item) || is_kept(*item))
                .map(|(item, platform)| (platform, is_kept(item)));
            let summary = ImageSummary {
                name: image.name.clone(),
                digest: root.digest,
                bytes: image.contents.iter().map(|item| item.length).sum(),
                is_kept: kept_image.is_some(),
            };
            rows.push((summary, platforms.collect()));
        }
        rows
    }

    /// Returns the images that `darter images` shows. They include those of the init container's
    /// list (see `listed`), which are not served to clients until a registry has confirmed them.
    pub(crate) async fn shown_images(&self) -> Vec<Image> {
        let mut images = self.all_images().await;
        images.extend(
            self.complete_images(self.listed_by_init_container.clone())
                .await,
        );
        distinct(images)
    }

    /// Returns the images of the repositories that pass `is_repository_wanted`, latest first. Each
    /// name occurs once. An image that is named by a digest is left out if its manifest belongs to
    /// another image of the repository.
    pub(crate) async fn distinct_images(
        &self,
        is_repository_wanted: impl Fn(&str) -> bool,
    ) -> Vec<Image> {
        distinct(self.images(is_repository_wanted, |_name| true).await)
    }

    /// Returns containerd's images whose names pass `is_wanted`, latest first. Without containerd's
    /// socket, they come from the init container's list. Either way, only the latest
    /// `listed::NAMES_MAX` of the wanted names are considered.
    pub(crate) async fn runtime_images(
        &self,
        is_wanted: impl Fn(&ImageName) -> bool,
    ) -> Vec<Image> {
        let mut records = self.runtime_records(&is_wanted).await;
        records.extend(
            self.listed_by_init_container
                .iter()
                .filter(|record| is_wanted(&record.name))
                .cloned(),
        );
        self.complete_images(listed::newest_records(records)).await
    }

    /// Turns containerd's records into images. An image is left out unless this node has all of its
    /// manifests and blobs for at least one platform.
    async fn complete_images(&self, records: Vec<ImageRecord>) -> Vec<Image> {
        let mut images = Vec::new();
        for record in records {
            // Whatever one of containerd's images lists counts as being in the image's repository.
            // `Self::images` explains why that is checked for other images.
            let is_in_repository = |_: ContentDescriptor| true;
            let contents = self
                .content
                .contents_of_complete_platforms(record.root, is_in_repository)
                .await;
            images.extend(contents.map(|contents| Image {
                name: record.name,
                named_at: record.named_at,
                contents,
            }));
        }
        images
    }

    async fn all_images(&self) -> Vec<Image> {
        self.images(|_repository| true, |_name| true).await
    }

    /// Returns the images that pass both filters and are complete on this node, latest first. A
    /// name may occur more than once.
    pub(crate) async fn images(
        &self,
        is_repository_wanted: impl Fn(&str) -> bool,
        is_name_wanted: impl Fn(&ImageName) -> bool,
    ) -> Vec<Image> {
        let is_wanted = |name: &ImageName| {
            is_repository_wanted(name.qualified_repository()) && is_name_wanted(name)
        };
        let runtime_records = self.runtime_records(&is_wanted).await.into_iter();
        let fact_records = recorded::manifests(&self.facts, &is_repository_wanted);
        let served_manifests: BTreeMap<ImageName, ContentDescriptor> = fact_records
            .iter()
            .map(|record| (record.name.clone(), record.root))
            .collect();
        let fact_records = fact_records
            .into_iter()
            .filter(|record| is_name_wanted(&record.name));
        // Each record is paired with whether it is containerd's.
        let records: Vec<_> = runtime_records
            .map(|record| (record, true))
            .chain(fact_records.map(|record| (record, false)))
            .collect();
        let mut images = Vec::new();
        for (record, is_from_runtime) in records {
            let ImageRecord {
                name,
                named_at,
                root,
            } = record;
            // A fact may stem from the agent's own request to the registry about an image that
            // containerd already had (see `confirm`). Such a fact's time is not that of a pull, so
            // the time at which containerd named the image is used instead.
            let named_at = match self.unseen_pulls.named_at(&name, root.digest) {
                Some(named_by_runtime_at) if !is_from_runtime => named_by_runtime_at,
                _ => named_at,
            };
            // Whoever pushes an index or an OCI artifact can list any digest in it, even that of
            // another repository's private blob. So an entry of an index or an artifact counts only
            // if the registry has served it from this repository, or if the image is containerd's.
            //
            // A listed manifest must also have been served with the media type that its entry
            // claims. The layers of an image manifest are not checked here, because the registry
            // has checked them. But the registry has done so only if it treats that manifest as an
            // image.
            let is_in_repository = |item: ContentDescriptor| match served_manifests
                .get(&name.with_digest(item.digest))
            {
                _ if is_from_runtime => true,
                // Only a blob has no manifest type.
                _ if item.manifest_type.is_none() => recorded::repository_had_blob(
                    &self.facts,
                    name.qualified_repository(),
                    item.digest,
                ),
                served => served.is_some_and(|served| served.manifest_type == item.manifest_type),
            };
            if let Some(contents) = self
                .content
                .contents_of_complete_platforms(root, is_in_repository)
                .await
            {
                images.push(Image {
                    name,
                    named_at,
                    contents,
                });
            }
        }
        let kept: Vec<Image> = lock(&self.kept)
            .iter()
            .filter(|image| is_wanted(&image.name))
            .cloned()
            .collect();
        for image in kept {
            if self.content.has_all(&image.contents).await {
                images.push(image);
            }
        }
        images.sort_by_key(|image| Reverse(image.named_at));
        images
    }

    /// Prepares for the agent's stop, and saves `unseen_pulls`. It also stops querying containerd,
    /// because a later result would make `NamingTimes` write to the cache directory again.
    pub(crate) async fn close(&self) {
        let listing = &mut *self.runtime_listing.lock().await;
        listing.query = None;
        listing.is_closed = true;
        self.unseen_pulls.save().await;
    }

    /// Returns the records of containerd's images whose names pass `is_wanted`, and starts a new
    /// query if one is due.
    async fn runtime_records(&self, is_wanted: impl Fn(&ImageName) -> bool) -> Vec<ImageRecord> {
        let Some(socket) = &self.containerd_socket else {
            return Vec::new();
        };
        let listing = &mut *self.runtime_listing.lock().await;
        // An earlier call may have left its query running.
        self.apply_query_result(listing, socket).await;
        if !listing.is_closed && listing.query.is_none() && Instant::now() >= listing.next_query_at
        {
            let socket = socket.clone();
            let began = Instant::now();
            let query = tokio::spawn(async move {
                let result = timeout(QUERY_TIMEOUT, containerd::images(&socket)).await;
                (result, began.elapsed())
            });
            listing.query = Some((AbortOnDropHandle::new(query), began));
        }
        self.apply_query_result(listing, socket).await;
        let records = listing.records.iter();
        records
            .filter(|record| is_wanted(&record.name))
            .cloned()
            .collect()
    }

    /// Applies the result of the running query, unless the query takes longer than
    /// [`QUERY_WAIT_MAX`].
    async fn apply_query_result(&self, listing: &mut RuntimeListing, socket: &Path) {
        let Some((query, began)) = &mut listing.query else {
            return;
        };
        let began = *began;
        let Ok(joined) = timeout_at(began + QUERY_WAIT_MAX, query).await else {
            return;
        };
        listing.query = None;
        let Ok((result, duration)) = joined else {
            return;
        };
        listing.next_query_at = began + duration + QUERY_INTERVAL_MIN.max(duration * 10);
        let socket = socket.display();
        let problem = match result {
            Ok(Ok(runtime_images)) => {
                let stored_at = |root| self.content.runtime_stored_at(root);
                listing.records = listing
                    .naming_times
                    .assign_times(runtime_images, stored_at)
                    .await;
                None
            }
            Ok(Err(error)) => Some(format!(
                "containerd does not list its images at {socket}: {error}. \
                 cache.runtime_socket has to name its socket, and the agent's user has to be \
                 in the socket's group"
            )),
            Err(_) => Some(format!(
                "containerd at {socket} has not listed its images within {} s: it is \
                 overloaded or stuck",
                QUERY_TIMEOUT.as_secs()
            )),
        };
        let previous_problem =
            std::mem::replace(&mut *lock(&self.containerd_problem), problem.clone());
        if let (None, Some(problem)) = (previous_problem, problem) {
            tracing::warn!("{problem}");
        }
    }
}

/// Removes all but the first image of each name. Also removes an image that is named by a digest if
/// its manifest belongs to another image of the repository.
fn distinct(mut images: Vec<Image>) -> Vec<Image> {
    // The name `repository@digest` of each manifest of an image counts as taken from the start,
    // unless it is that image's own name.
    let mut taken_names = BTreeSet::new();
    for image in &images {
        let manifests = image
            .contents
            .iter()
            .filter(|item| item.manifest_type.is_some());
        taken_names.extend(
            manifests
                .map(|item| image.name.with_digest(item.digest))
                .filter(|name| *name != image.name),
        );
    }
    images.retain(|image| taken_names.insert(image.name.clone()));
    images
}

#[cfg(test)]
mod tests {
    use darter_swarm::tags::ManifestType::{self, OciImage, OciIndex};
    use serde_json::json;

    use super::*;
    use crate::content::tests::{
        empty_node_blobs, entry as manifest_entry, image as manifest_with_layer,
        store as store_in_runtime,
    };

    /// The manifest type of a blob.
    const NOT_A_MANIFEST: Option<ManifestType> = None;

    #[tokio::test(start_paused = true)]
    async fn images_from_facts_are_found_while_containerd_does_not_respond() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let began = Instant::now();
        let socket = folder.join("socket");
        let _silent_containerd = tokio::net::UnixListener::bind(&socket).unwrap();
        let facts = Arc::new(FactStore::without_peers_or_disk());
        let inventory = Inventory::new(
            empty_node_blobs(folder),
            facts.clone(),
            Some(socket),
            folder,
        );
        let name: ImageName = "registry.example/team/app:1".parse().unwrap();
        let manifest =
            manifest_with_layer(store_in_runtime(folder, &json!("layer"), NOT_A_MANIFEST));
        // The facts of a shared repository need no registry, so they are the easiest to set up.
        recorded::record_shared_image(
            &facts,
            &Image {
                name: name.clone(),
                named_at: std::time::SystemTime::now(),
                contents: vec![store_in_runtime(folder, &manifest, Some(OciImage))],
            },
        );
        // Only the first lookup waits for containerd.
        for _ in 0..2 {
            assert!(inventory.find_by_exact_name(&name).await.is_some());
        }
        assert!(began.elapsed() < 2 * QUERY_WAIT_MAX);
    }

    #[tokio::test]
    async fn an_index_entry_counts_only_with_the_type_that_the_registry_served() {
        for (served_as, is_found) in [(OciImage, true), (OciIndex, false)] {
            let folder = tempfile::tempdir().unwrap();
            let folder = folder.path();
            let facts = Arc::new(FactStore::without_peers_or_disk());
            let no_socket = None;
            let inventory =
                Inventory::new(empty_node_blobs(folder), facts.clone(), no_socket, folder);
            // No fact says that the repository has this layer, which could be another repository's.
            // It may be found only through a manifest that the registry has served as an image.
            let layer = store_in_runtime(folder, &json!("private"), NOT_A_MANIFEST);
            let child = store_in_runtime(folder, &manifest_with_layer(layer), Some(served_as));
            // The index's entry always gives the child the media type of an image manifest.
            let index = store_in_runtime(
                folder,
                &json!({"manifests": [manifest_entry(child)]}),
                Some(OciIndex),
            );
            let name: ImageName = "registry.example/team/app:1".parse().unwrap();
            // These facts take the place of a registry's: they say that `child` has been served
            // with the type `served_as`.
            recorded::record_shared_image(
                &facts,
                &Image {
                    name: name.clone(),
                    named_at: std::time::SystemTime::now(),
                    contents: vec![index, child],
                },
            );
            let found = inventory
                .find_and_start_cache_import(&name.with_digest(layer.digest))
                .await;
            assert_eq!(found.is_some(), is_found, "{served_as:?}");
        }
    }
}
