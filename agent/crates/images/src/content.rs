//! Finds the manifests and blobs of an image on this node: in the cache, or in the container
//! runtime's own store. [`open_without_upstream`] also gets them from peers.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darter_common::hash::sha256;
use darter_common::image::{MANIFEST_BYTES_MAX, Manifest};
use darter_exchange::pull::{BlobStream, PullError, Pulls};
use darter_store::verify::BlobHasher;
use darter_store::{Blob, BlobStatus, Store};
use darter_swarm::tags::ManifestType;
use darter_tracker::{Digest, TaskId};
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep};

use crate::image::{CONTENTS_MAX, ContentDescriptor, ManifestEntries};
use crate::manifest::{self, ImageManifest};

/// The longest name of a platform, such as `linux/arm64/v8`. A longer name counts as absent.
const PLATFORM_BYTES_MAX: usize = 64;

/// How long `open_without_upstream` retries a blob that only another node's runtime may have. That
/// node must *import* the blob, which means hashing it once, before it can share it. The timeout
/// must be shorter than the 30 s after which containerd gives up on a response's headers.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay between two attempts of `open_without_upstream`.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The manifests and blobs of this node, both in the cache and in the runtime's own store.
pub(crate) struct NodeBlobs {
    store: Arc<Store>,
    runtime_blob_dir: Option<PathBuf>,
}

impl NodeBlobs {
    pub(crate) fn new(store: Arc<Store>, runtime_blob_dir: Option<PathBuf>) -> Self {
        Self {
            store,
            runtime_blob_dir,
        }
    }

    /// Returns the manifests and blobs of each platform that is complete on this node, or `None` if
    /// no platform is. `root` is the manifest or index that the image's name points to, and is the
    /// first item of the result. Also returns `None` if it finds [`CONTENTS_MAX`] or more manifests
    /// and blobs besides `root`. That count includes the manifests of incomplete platforms.
    ///
    /// Whoever pushes an index can list any digest in it, with any media type. Likewise an
    /// *artifact*, an OCI manifest that is not an image's, can list any blob, even one of another
    /// repository. So an entry of an index counts only if `is_in_repository` accepts it, and an
    /// artifact counts only if `is_in_repository` accepts all of its blobs.
    pub(crate) async fn contents_of_complete_platforms(
        &self,
        root: ContentDescriptor,
        is_in_repository: impl Fn(ContentDescriptor) -> bool,
    ) -> Option<Vec<ContentDescriptor>> {
        let mut contents = Vec::new();
        let mut seen = BTreeSet::new();
        let mut manifests = VecDeque::from([root]);
        while let Some(item) = manifests.pop_front() {
            let Some((kind, bytes)) = item
                .manifest_type
                .zip(self.read_manifest_or_config(item).await)
            else {
                continue;
            };
            if kind.is_index() {
                contents.push(item);
                manifests.extend(
                    index_entries(&bytes)
                        .map(|(child, _)| child)
                        .filter(|child| is_in_repository(*child) && seen.insert(child.digest)),
                );
            } else if let Some(blobs) = listed_blobs(kind, &bytes, &is_in_repository)
                && self.has_all(&blobs).await
            {
                contents.push(item);
                contents.extend(blobs.into_iter().filter(|blob| seen.insert(blob.digest)));
            }
            if seen.len() >= CONTENTS_MAX {
                return None;
            }
        }
        // An item without a `manifest_type` is a blob. The loop adds blobs only for complete
        // platforms, so any blob shows that there is such a platform.
        contents
            .iter()
            .any(|item| item.manifest_type.is_none())
            .then_some(contents)
    }

    /// Returns those manifests of the index `root` that are for a platform, each with the
    /// platform's name.
    pub(crate) async fn platform_manifests(
        &self,
        root: ContentDescriptor,
    ) -> Vec<(ContentDescriptor, String)> {
        let bytes = self.read_manifest_or_config(root).await.unwrap_or_default();
        let named = index_entries(&bytes).filter_map(|(item, platform)| Some((item, platform?)));
        named.take(CONTENTS_MAX).collect()
    }

    /// Returns the entries of a manifest, if the cache has the manifest under `task`. For an index,
    /// these are the manifests of all platforms, each with its platform's name. Otherwise they are
    /// the blobs that a client needs in order to pull the image, each with `None`.
    pub(crate) async fn manifest_entries(
        &self,
        task: TaskId,
        manifest: ContentDescriptor,
    ) -> Option<ManifestEntries> {
        let kind = manifest.manifest_type?;
        let bytes = self.read_cached(task, manifest.length).await?;
        if kind.is_index() {
            return Some(index_entries(&bytes).collect());
        }
        let parsed = ImageManifest::parse(manifest::media_type(kind), &bytes)?;
        // `oras pull` never requests the empty configuration of an artifact.
        let unneeded_digest = parsed.is_artifact.then(|| sha256("{}"));
        let blobs = parsed.blobs.into_iter();
        let needed = blobs.filter(|blob| Some(blob.digest) != unneeded_digest);
        Some(needed.map(|blob| (blob.into(), None)).collect())
    }

    /// Returns the tasks that are complete in the cache, except files that have no digest.
    pub(crate) fn complete_tasks(&self) -> Vec<TaskId> {
        let tasks = self.store.tasks().into_iter();
        let complete = tasks.filter(|(task, _, stored_pieces)| {
            let content_digest = task.content();
            stored_pieces.is_full() && content_digest.is_some()
        });
        complete.map(|(task, ..)| task).collect()
    }

    /// Returns the digest of the manifest to which `root` refers as its `subject`, as a signature
    /// does.
    pub(crate) async fn manifest_subject(&self, root: ContentDescriptor) -> Option<Digest> {
        let manifest = Manifest::parse(&self.read_manifest_or_config(root).await?).ok()?;
        manifest.subject?.digest.parse().ok()
    }

    /// Returns the digests of all content of which the cache has any piece, including the runtime's
    /// blobs that the cache has imported.
    pub(crate) fn digests(&self) -> BTreeSet<Digest> {
        let tasks = self.store.tasks().into_iter();
        tasks.filter_map(|(task, ..)| task.content()).collect()
    }

    /// Returns whether all of these manifests and blobs are complete on this node. A copy in the
    /// cache counts only if its task is named by the digest alone, which excludes the copies from
    /// untrusted registries.
    pub(crate) async fn has_all(&self, contents: &[ContentDescriptor]) -> bool {
        for item in contents {
            if !self.is_cached(*item) && self.runtime_file(*item).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Returns the digests of the complete blobs that the cache has for one upstream alone, or for
    /// one repository of an untrusted registry. The ID of such a task depends on that upstream or
    /// repository too.
    pub(crate) fn scoped_copy_digests(&self) -> BTreeSet<Digest> {
        let digest_if_scoped = |task: TaskId| {
            task.content()
                .filter(|digest| task != TaskId::blob(*digest))
        };
        self.complete_tasks()
            .into_iter()
            .filter_map(digest_if_scoped)
            .collect()
    }

    /// Reads a manifest or an image's configuration blob, and verifies it.
    pub(crate) async fn read_manifest_or_config(&self, item: ContentDescriptor) -> Option<Vec<u8>> {
        if item.length > MANIFEST_BYTES_MAX as u64 {
            return None;
        }
        if self.is_cached(item) {
            return self.read_cached(item.digest_only_task(), item.length).await;
        }
        let bytes = tokio::fs::read(self.runtime_file(item).await?).await.ok()?;
        let mut hasher = BlobHasher::new(&item.digest);
        hasher.update(&bytes);
        // The hasher also serves files without a digest, but the runtime's blobs all have one.
        hasher
            .matches_or_has_no_digest(&item.digest)
            .then_some(bytes)
    }

    /// Reads a task, if it is complete in the cache and no longer than `MANIFEST_BYTES_MAX`.
    pub(crate) async fn read_cached(&self, task: TaskId, length: u64) -> Option<Vec<u8>> {
        if length > MANIFEST_BYTES_MAX as u64 || !self.is_complete(task, length) {
            return None;
        }
        let mut reader = self.store.find(&task)?.reader(0..length);
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next().await.ok()? {
            bytes.extend_from_slice(&chunk);
        }
        Some(bytes)
    }

    /// Asks the cache to import the manifests and blobs that only the runtime has, so that peers
    /// can get them. These imports have priority over those of the runtime's other blobs. Does not
    /// wait for them, and returns `true` only if no import was needed. Content that this node lacks
    /// is ignored.
    pub(crate) async fn is_imported_else_request(&self, contents: &[ContentDescriptor]) -> bool {
        let mut is_all_imported = true;
        for item in contents {
            if !self.is_cached(*item) && self.runtime_file(*item).await.is_some() {
                self.store.request_import(item.digest_only_task());
                is_all_imported = false;
            }
        }
        is_all_imported
    }

    /// Returns when the runtime stored a manifest or blob.
    pub(crate) async fn runtime_stored_at(&self, item: ContentDescriptor) -> Option<SystemTime> {
        let file = tokio::fs::metadata(self.runtime_file(item).await?).await;
        file.ok()?.modified().ok()
    }

    fn is_cached(&self, item: ContentDescriptor) -> bool {
        // A file without a digest has a task ID in the form of a SHA-512 digest. A manifest could
        // list that ID as a blob's digest, and must not gain access to the file that way.
        // `content()` returns the digest that a task's bytes must have, which is `None` for such a
        // file.
        item.digest_only_task().content() == Some(item.digest)
            && self.is_complete(item.digest_only_task(), item.length)
    }

    /// Returns whether the cache has all pieces of a task. Its digest may not be checked yet.
    pub(crate) fn is_complete(&self, task: TaskId, length: u64) -> bool {
        let stored = self.store.peek(&task);
        stored.is_some_and(|(geometry, stored_pieces)| {
            geometry.length() == length && stored_pieces.is_full()
        })
    }

    /// Returns whether the cache has all of a task, and has checked its digest.
    pub(crate) fn is_verified(&self, task: TaskId, length: u64) -> bool {
        let has_matched_digest = |blob: Arc<Blob>| blob.status() == BlobStatus::Complete;
        self.is_complete(task, length) && self.store.find(&task).is_some_and(has_matched_digest)
    }

    /// Returns whether the cache has any piece of a task.
    pub(crate) fn has_any_piece(&self, task: TaskId) -> bool {
        let stored = self.store.peek(&task);
        stored.is_some_and(|(_, stored_pieces)| !stored_pieces.is_empty())
    }

    /// Returns the path of `item` among the runtime's blobs, if a regular file of its length is
    /// there.
    async fn runtime_file(&self, item: ContentDescriptor) -> Option<PathBuf> {
        let path = self
            .runtime_blob_dir
            .as_ref()?
            .join(item.digest.algorithm())
            .join(item.digest.hex());
        let file = tokio::fs::symlink_metadata(&path).await.ok()?;
        (file.is_file() && file.len() == item.length).then_some(path)
    }
}

/// Returns the blobs that a manifest lists. Returns `None` if it is invalid, or if it is an
/// artifact with a blob that `is_in_repository` rejects.
fn listed_blobs(
    kind: ManifestType,
    manifest: &[u8],
    is_in_repository: impl Fn(ContentDescriptor) -> bool,
) -> Option<Vec<ContentDescriptor>> {
    let manifest = ImageManifest::parse(manifest::media_type(kind), manifest)?;
    let blobs = manifest.blobs.iter().copied().map(ContentDescriptor::from);
    (!manifest.is_artifact || blobs.clone().all(is_in_repository)).then(|| blobs.collect())
}

/// Opens a blob without contacting its registry, and waits for the first bytes. It retries for
/// `IMPORT_TIMEOUT`, because a peer may first need to import the blob from its runtime.
pub(crate) async fn open_without_upstream(
    pulls: &Arc<Pulls>,
    task: TaskId,
    length: u64,
    range: Range<u64>,
) -> Result<BlobStream, PullError> {
    let deadline = Instant::now() + IMPORT_TIMEOUT;
    loop {
        match open_without_upstream_once(pulls, task, length, range.clone()).await {
            // Without an upstream, each of these errors means only that the pull has ended before
            // any peer delivered the blob.
            Err(PullError::Unavailable { .. } | PullError::Refused | PullError::Abandoned)
                if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Like [`open_without_upstream`], with a single attempt.
pub(crate) async fn open_without_upstream_once(
    pulls: &Arc<Pulls>,
    task: TaskId,
    length: u64,
    range: Range<u64>,
) -> Result<BlobStream, PullError> {
    let mut bytes = pulls.open_from_peers(task, length, range).await?;
    let first = bytes.next().await.transpose()?;
    Ok(stream::iter(first.map(Ok)).chain(bytes).boxed())
}

/// Returns the manifests that an index lists, each with its platform's name if it has one. Entries
/// of unknown types, and those whose `urls` say that they are stored elsewhere, are left out.
pub fn index_entries(
    index: &[u8],
) -> impl Iterator<Item = (ContentDescriptor, Option<String>)> + use<> {
    Manifest::parse(index)
        .unwrap_or_default()
        .manifests
        .into_iter()
        .filter(|entry| entry.urls.is_empty())
        .filter_map(|entry| {
            let manifest_type = Some(manifest::type_from_media_type(&entry.media_type?)?);
            let item = ContentDescriptor {
                digest: entry.digest.parse().ok()?,
                length: entry.size,
                manifest_type,
            };
            // Attestations have the platform `unknown/unknown`.
            let platform = entry
                .platform
                .filter(|platform| platform.os != "unknown")
                .map(|platform| {
                    let components = [
                        Some(platform.os),
                        Some(platform.architecture),
                        platform.variant,
                    ];
                    Vec::from_iter(components.into_iter().flatten()).join("/")
                });
            Some((
                item,
                platform.filter(|name| name.len() <= PLATFORM_BYTES_MAX),
            ))
        })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use darter_common::image::OCI_MANIFEST;
    use darter_metrics::PieceOrigin;
    use darter_store::{DiskSpace, HashedBytes, StoreSettings};
    use darter_swarm::identity::{ClusterKeys, NodeKey};
    use darter_tracker::{Geometry, PieceIndex, PieceSize};
    use serde_json::{Value, json};

    use super::*;

    /// Returns an empty `NodeBlobs` that uses `folder` as the runtime's blob directory.
    pub(crate) fn empty_node_blobs(folder: &Path) -> NodeBlobs {
        std::fs::create_dir(folder.join("sha256")).unwrap();
        let settings = StoreSettings {
            dir: folder.join("cache"),
            runtime_blob_dir: None,
            max_size: DiskSpace::Bytes(1 << 20),
            min_free: DiskSpace::Bytes(0),
            relay_allowance_bytes: 0,
            idle_timeout: Duration::ZERO,
            verify_before_stream: false,
            piece_cache_bytes: 0,
            write_buffer_bytes: 0,
            buffered_blob_bytes_min: 1 << 20,
            write_delay: Duration::ZERO,
        };
        NodeBlobs::new(
            Store::open(settings, Arc::default()).unwrap(),
            Some(folder.to_owned()),
        )
    }

    pub(crate) async fn move_to_cache(node_blobs: &NodeBlobs, item: ContentDescriptor) {
        move_to_task(node_blobs, item, item.digest_only_task()).await;
    }

    /// Moves `item` from the runtime's blobs into the cache, under `task`.
    pub(crate) async fn move_to_task(
        node_blobs: &NodeBlobs,
        item: ContentDescriptor,
        task: TaskId,
    ) {
        let file = node_blobs.runtime_file(item).await.unwrap();
        let bytes = HashedBytes::hash_inline(std::fs::read(&file).unwrap().into());
        std::fs::remove_file(file).unwrap();
        let geometry = Geometry::new(item.length, PieceSize::new(1 << 20).unwrap()).unwrap();
        let keys = ClusterKeys::new("lab", &[[1; 32]]).unwrap();
        let epoch = 1;
        let key = NodeKey::new(&keys, &[1; 32], epoch).unwrap();
        let proof = key.sign_piece(&task, &geometry, PieceIndex(0), bytes.digest());
        let blob = node_blobs.store.create(&task, geometry).unwrap();
        let write = blob.write(PieceIndex(0), &proof, bytes, PieceOrigin::Registry);
        write.await.unwrap();
    }

    /// Stores a manifest or blob among the runtime's blobs.
    pub(crate) fn store(
        runtime_blob_dir: &Path,
        value: &Value,
        manifest_type: Option<ManifestType>,
    ) -> ContentDescriptor {
        let text = value.to_string();
        let digest = sha256(&text);
        std::fs::write(runtime_blob_dir.join("sha256").join(digest.hex()), &text).unwrap();
        ContentDescriptor {
            digest,
            length: text.len() as u64,
            manifest_type,
        }
    }

    /// Returns the manifest of an image whose only blob is this layer. Its configuration has no
    /// size, and so does not count as a blob.
    pub(crate) fn image(layer: ContentDescriptor) -> Value {
        let kind = darter_common::image::OCI_CONFIG;
        let config = json!({"mediaType": kind, "digest": sha256("").to_string()});
        json!({"config": config, "layers": [entry(layer)]})
    }

    /// Returns the descriptor with which a manifest or an index lists `item`.
    pub(crate) fn entry(item: ContentDescriptor) -> Value {
        json!({"mediaType": OCI_MANIFEST, "digest": item.digest.to_string(), "size": item.length})
    }

    #[tokio::test]
    async fn an_image_lists_only_complete_platforms_in_its_repository() {
        let folder = tempfile::tempdir().unwrap();
        let node_blobs = empty_node_blobs(folder.path());
        let runtime_path = |digest: Digest| folder.path().join("sha256").join(digest.hex());
        let put = |value: Value, manifest_type| store(folder.path(), &value, manifest_type);
        let layers = ["amd64", "arm64"].map(|name| put(json!(name), None));
        let [amd, arm] = layers.map(|layer| put(image(layer), Some(ManifestType::OciImage)));
        let index = put(
            json!({"manifests": [entry(amd), entry(arm)]}),
            Some(ManifestType::OciIndex),
        );

        assert_eq!(
            node_blobs
                .contents_of_complete_platforms(index, |_| true)
                .await
                .unwrap(),
            [index, amd, layers[0], arm, layers[1]]
        );
        assert_eq!(
            node_blobs
                .contents_of_complete_platforms(index, |item| item == arm)
                .await
                .unwrap(),
            [index, arm, layers[1]]
        );
        std::fs::remove_file(runtime_path(layers[1].digest)).unwrap();
        assert_eq!(
            node_blobs
                .contents_of_complete_platforms(index, |_| true)
                .await
                .unwrap(),
            [index, amd, layers[0]]
        );
        std::fs::remove_file(runtime_path(layers[0].digest)).unwrap();
        assert_eq!(
            node_blobs
                .contents_of_complete_platforms(index, |_| true)
                .await,
            None
        );
    }
}
