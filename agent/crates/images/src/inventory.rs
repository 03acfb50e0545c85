//! The images of this node: containerd's, those pulled through the agent, and those that it
//! *keeps*, which means that it pins them in its cache for the cluster (see `keep`).
//!
//! The inventory stores only the images' names and digests. Each lookup checks that the blobs are
//! still present.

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
use crate::content::ContentStore;
use crate::image::{Image, ImageContent, ImageName, ImageSummary, IsKeptByPlatform};
use crate::listed;
use crate::naming::{ImageRecord, NamingTimes};
use crate::recorded;
use crate::unseen::UnseenPulls;

/// The shortest interval between queries to containerd. After a slow query, the interval is ten
/// times as long as that took. The last list is used in between.
const RUNTIME_INTERVAL: Duration = Duration::from_secs(1);

/// How long containerd has to list its images. A busy one with thousands takes seconds.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(30);

/// How long after the start of a query callers wait for it. Then they use the last list. The wait
/// is short, because the caller may be answering another member's request.
const RUNTIME_WAIT: Duration = Duration::from_secs(1);

/// How long this node waits for an image's blobs to be hashed, before it asks other nodes to keep
/// the image. The agent shares a blob of containerd only after it has hashed the blob. This time is
/// enough for 4 GiB.
const SHARING_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between two checks of whether those blobs have been hashed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of a query to containerd, and the time that it took.
type ListingResult = (Result<io::Result<Vec<RuntimeImage>>, Elapsed>, Duration);

/// containerd's last list of images.
struct RuntimeListing {
    /// When containerd is queried again.
    due_at: Instant,
    /// A query whose result has not been taken, and its start.
    query: Option<(AbortOnDropHandle<ListingResult>, Instant)>,
    records: Vec<ImageRecord>,
    /// When each of containerd's names got its present manifest.
    times: NamingTimes,
    /// Whether the agent is stopping, and sends no more queries.
    is_closed: bool,
}

/// The images of this node.
pub(crate) struct Inventory {
    pub(crate) content: ContentStore,
    socket: Option<PathBuf>,
    runtime: tokio::sync::Mutex<RuntimeListing>,
    /// containerd's images as the pod's init container has listed them. It is empty if the agent
    /// has containerd's socket.
    listed: Vec<ImageRecord>,
    /// The image names in containerd whose pull the agent has not seen.
    pub(crate) unseen_pulls: UnseenPulls,
    /// Why the last query to containerd failed, if it did.
    problem: Mutex<Option<String>>,
    pub(crate) facts: Arc<FactStore>,
    kept: Mutex<Vec<Image>>,
}

impl Inventory {
    pub(crate) fn new(
        content: ContentStore,
        facts: Arc<FactStore>,
        socket: Option<PathBuf>,
        cache: &Path,
    ) -> Self {
        let times = NamingTimes::read(cache.to_owned());
        Self {
            content,
            listed: match socket {
                Some(_) => Vec::new(),
                None => listed::read(cache),
            },
            unseen_pulls: UnseenPulls::read(cache.to_owned()),
            socket,
            runtime: tokio::sync::Mutex::new(RuntimeListing {
                due_at: Instant::now(),
                query: None,
                records: Vec::new(),
                times,
                is_closed: false,
            }),
            problem: Mutex::default(),
            facts,
            kept: Mutex::default(),
        }
    }

    pub(crate) fn set_kept(&self, images: Vec<Image>) {
        *lock(&self.kept) = images;
    }

    /// Returns the reason containerd cannot be queried, and the fix.
    pub(crate) fn containerd_problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    /// Returns the digests of the cache's content, and of all manifests and blobs of this node's
    /// images.
    pub(crate) async fn digests(&self) -> BTreeSet<darter_tracker::Digest> {
        let images = self.images(|_| true, |_| true).await;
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

    /// Returns the latest image with this tag, or with a manifest or blob that has this digest.
    pub(crate) async fn find_and_request_import(&self, name: &ImageName) -> Option<Image> {
        let by_digest = name.digest().is_some();
        let is_same_repository = |repository: &str| repository == name.qualified_repository();
        let images = self
            .images(is_same_repository, |candidate| {
                by_digest || candidate == name
            })
            .await;
        let image = images
            .into_iter()
            .find(|image| image.resolve(name).is_some())?;
        // A pull of the image usually follows. So the cache starts to hash the blobs that only
        // containerd has, which peers cannot get before that.
        self.content.is_imported_else_request(&image.contents).await;
        Some(image)
    }

    /// Waits up to [`SHARING_TIMEOUT`] until peers can get all manifests and blobs of the image
    /// that are here.
    pub(crate) async fn wait_until_imported(&self, image: &Image) {
        let deadline = Instant::now() + SHARING_TIMEOUT;
        // `is_imported_else_request` returns `true` once no blob is left to hash.
        while !self.content.is_imported_else_request(&image.contents).await
            && Instant::now() < deadline
        {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns this node's lines for `darter images`.
    pub(crate) async fn list(&self) -> Vec<(ImageSummary, IsKeptByPlatform)> {
        let kept = lock(&self.kept).clone();
        let mut listed = Vec::new();
        for image in self.shown_images().await {
            let Some(root) = image.root() else { continue };
            let is_same = |kept: &&Image| kept.name == image.name && kept.root() == Some(root);
            let kept = kept.iter().find(is_same);
            let is_kept = |item| kept.is_some_and(|kept| kept.contents.contains(&item));
            let platforms = self.content.platform_manifests(root).await.into_iter();
            let platforms = platforms
                .filter(|(item, _)| image.contents.contains(item) || is_kept(*item))
                .map(|(item, platform)| (platform, is_kept(item)));
            let summary = ImageSummary {
                name: image.name.clone(),
                digest: root.digest,
                bytes: image.contents.iter().map(|item| item.length).sum(),
                is_kept: kept.is_some(),
            };
            listed.push((summary, platforms.collect()));
        }
        listed
    }

    /// Returns the images that `darter images` shows. They include those of the init container's
    /// list (see `listed`), which are not served to clients until a registry has confirmed them.
    pub(crate) async fn shown_images(&self) -> Vec<Image> {
        let mut images = self.images(|_| true, |_| true).await;
        images.extend(self.with_contents(self.listed.clone()).await);
        distinct(images)
    }

    /// Returns the images of the repositories that pass `in_repository`, latest first. Repeated
    /// names are left out, and so is an image named by a digest whose manifest is part of another
    /// image.
    pub(crate) async fn distinct_images(&self, in_repository: impl Fn(&str) -> bool) -> Vec<Image> {
        distinct(self.images(in_repository, |_| true).await)
    }

    /// Returns containerd's images whose names are `wanted`, latest first.
    pub(crate) async fn in_runtime(&self, wanted: impl Fn(&ImageName) -> bool) -> Vec<Image> {
        let mut records = self.runtime_records(&wanted).await;
        records.extend(
            self.listed
                .iter()
                .filter(|record| wanted(&record.name))
                .cloned(),
        );
        self.with_contents(listed::latest(records)).await
    }

    /// Returns those of containerd's images whose blobs are here.
    async fn with_contents(&self, records: Vec<ImageRecord>) -> Vec<Image> {
        let mut images = Vec::new();
        for record in records {
            let contents = self
                .content
                .contents_of_complete_platforms(record.root, |_| true)
                .await;
            images.extend(contents.map(|contents| Image {
                name: record.name,
                named_at: record.named_at,
                contents,
            }));
        }
        images
    }

    /// Returns the images that pass both filters and are complete on this node, latest first. A
    /// name may occur more than once.
    pub(crate) async fn images(
        &self,
        in_repository: impl Fn(&str) -> bool,
        has_name: impl Fn(&ImageName) -> bool,
    ) -> Vec<Image> {
        let wanted =
            |name: &ImageName| in_repository(name.qualified_repository()) && has_name(name);
        let in_runtime = self.runtime_records(&wanted).await.into_iter();
        let pulled = recorded::manifests(&self.facts, &in_repository);
        let served: BTreeMap<ImageName, ImageContent> = pulled
            .iter()
            .map(|record| (record.name.clone(), record.root))
            .collect();
        let pulled = pulled.into_iter().filter(|record| has_name(&record.name));
        let records = in_runtime.map(|record| (record, true));
        let records: Vec<_> = records
            .chain(pulled.map(|record| (record, false)))
            .collect();
        let mut images = Vec::new();
        for (record, in_runtime) in records {
            let ImageRecord {
                name,
                named_at,
                root,
            } = record;
            // A record that is not containerd's comes from a fact. The agent may itself have asked
            // the registry about an image that containerd already had (see `confirm`). The time of
            // the resulting fact is not that of a pull. The image then keeps the time at which
            // containerd named it.
            let named_at = match self.unseen_pulls.named_at(&name, root.digest) {
                Some(by_runtime) if !in_runtime => by_runtime,
                _ => named_at,
            };
            // `is_served` judges the entries whose presence the registry may not have checked on
            // push: the manifests of an index, and the blobs of an artifact. All entries of
            // containerd's own images count. In any other image, such an entry counts only if the
            // registry has served it, and a manifest only with the same media type. The type
            // matters because a registry checks that layers are in the repository only if it treats
            // their manifest as an image. Any other manifest could list another repository's
            // private blob.
            let is_served = |item: ImageContent| match served.get(&name.with_digest(item.digest)) {
                _ if in_runtime => true,
                // `item.manifest` is a manifest's media type, and `None` for a blob.
                _ if item.manifest_type.is_none() => {
                    recorded::had_blob(&self.facts, name.qualified_repository(), item.digest)
                }
                served => served.is_some_and(|served| served.manifest_type == item.manifest_type),
            };
            if let Some(contents) = self
                .content
                .contents_of_complete_platforms(root, is_served)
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
            .filter(|image| wanted(&image.name))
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

    /// Saves the unseen names, and stops querying containerd, because a query's result would
    /// rewrite the file of naming times.
    pub(crate) async fn close(&self) {
        let listing = &mut *self.runtime.lock().await;
        listing.query = None;
        listing.is_closed = true;
        self.unseen_pulls.save().await;
    }

    /// Returns containerd's images whose names are `wanted`, and starts a new query if one is due.
    async fn runtime_records(&self, wanted: impl Fn(&ImageName) -> bool) -> Vec<ImageRecord> {
        let Some(socket) = &self.socket else {
            return Vec::new();
        };
        let listing = &mut *self.runtime.lock().await;
        self.take_listing(listing, socket).await;
        if !listing.is_closed && listing.query.is_none() && Instant::now() >= listing.due_at {
            let socket = socket.clone();
            let began = Instant::now();
            let query = tokio::spawn(async move {
                let result = timeout(RUNTIME_TIMEOUT, containerd::images(&socket)).await;
                (result, began.elapsed())
            });
            listing.query = Some((AbortOnDropHandle::new(query), began));
        }
        self.take_listing(listing, socket).await;
        let records = listing.records.iter();
        records
            .filter(|record| wanted(&record.name))
            .cloned()
            .collect()
    }

    /// Applies the result of the running query, unless the query takes longer than
    /// [`RUNTIME_WAIT`].
    async fn take_listing(&self, listing: &mut RuntimeListing, socket: &Path) {
        let Some((query, began)) = &mut listing.query else {
            return;
        };
        let began = *began;
        let Ok(ended) = timeout_at(began + RUNTIME_WAIT, query).await else {
            return;
        };
        listing.query = None;
        let Ok((result, took)) = ended else { return };
        listing.due_at = began + took + RUNTIME_INTERVAL.max(took * 10);
        let socket = socket.display();
        let problem = match result {
            Ok(Ok(listed)) => {
                let stored_at = |root| self.content.runtime_stored_at(root);
                listing.records = listing.times.assign_times(listed, stored_at).await;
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
                RUNTIME_TIMEOUT.as_secs()
            )),
        };
        let before = std::mem::replace(&mut *lock(&self.problem), problem.clone());
        if let (None, Some(problem)) = (before, problem) {
            tracing::warn!("{problem}");
        }
    }
}

/// Removes repeated names, and each image named by a digest whose manifest is part of another
/// image.
fn distinct(mut images: Vec<Image>) -> Vec<Image> {
    let mut taken = BTreeSet::new();
    for image in &images {
        let manifests = image
            .contents
            .iter()
            .filter(|item| item.manifest_type.is_some());
        taken.extend(
            manifests
                .map(|item| image.name.with_digest(item.digest))
                .filter(|name| *name != image.name),
        );
    }
    images.retain(|image| taken.insert(image.name.clone()));
    images
}

#[cfg(test)]
mod tests {
    use darter_swarm::tags::ManifestType::{OciImage, OciIndex};
    use serde_json::json;

    use super::*;
    use crate::content::tests::{content, entry, image, store};

    #[tokio::test(start_paused = true)]
    async fn a_silent_containerd_hides_no_other_image() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let began = Instant::now();
        let socket = folder.join("socket");
        let _silent = tokio::net::UnixListener::bind(&socket).unwrap();
        let facts = Arc::new(FactStore::without_peers_or_disk());
        let inventory = Inventory::new(content(folder), facts.clone(), Some(socket), folder);
        let name: ImageName = "registry.example/team/app:1".parse().unwrap();
        let manifest = image(store(folder, &json!("layer"), None));
        recorded::record_shared_image(
            &facts,
            &Image {
                name: name.clone(),
                named_at: std::time::SystemTime::now(),
                contents: vec![store(folder, &manifest, Some(OciImage))],
            },
        );
        for _ in 0..2 {
            assert!(inventory.find_by_exact_name(&name).await.is_some());
        }
        assert!(began.elapsed() < 2 * RUNTIME_WAIT);
    }

    #[tokio::test]
    async fn a_manifest_is_only_what_its_registry_served_it_as() {
        for (served_as, is_found) in [(OciImage, true), (OciIndex, false)] {
            let folder = tempfile::tempdir().unwrap();
            let folder = folder.path();
            let facts = Arc::new(FactStore::without_peers_or_disk());
            let inventory = Inventory::new(content(folder), facts.clone(), None, folder);
            let layer = store(folder, &json!("private"), None);
            let child = store(folder, &image(layer), Some(served_as));
            // The entry calls the child an image.
            let index = store(
                folder,
                &json!({"manifests": [entry(child)]}),
                Some(OciIndex),
            );
            let name: ImageName = "registry.example/team/app:1".parse().unwrap();
            recorded::record_shared_image(
                &facts,
                &Image {
                    name: name.clone(),
                    named_at: std::time::SystemTime::now(),
                    contents: vec![index, child],
                },
            );
            let found = inventory
                .find_and_request_import(&name.with_digest(layer.digest))
                .await;
            assert_eq!(found.is_some(), is_found, "{served_as:?}");
        }
    }
}
