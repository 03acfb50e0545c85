//! The gRPC calls with which the extractor unpacks layers in containerd's namespace for Kubernetes. The
//! messages have only those fields of containerd's API that are needed here.
//!
//! A `Digest` that names a snapshot is the OCI chain ID of the layers in it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::SystemTime;

use bytes::Bytes;
use darter_tracker::Digest;
use futures_util::{Stream, TryStreamExt as _, stream};
use prost::Message;
use tokio::sync::mpsc;

use super::grpc::Channel;
use super::types::Timestamp;

const NAMESPACE: &str = "k8s.io";

/// The one snapshotter that the extractor writes to.
pub(crate) const SNAPSHOTTER: &str = "overlayfs";

/// The label with a lease's expiry. After that time, containerd's garbage collector ignores the
/// lease.
const EXPIRE_LABEL: &str = "containerd.io/gc.expire";

/// The most bytes of a blob in one message. containerd accepts 16 MiB.
pub(crate) const WRITE_BYTES_MAX: usize = 1 << 20;

/// `WRITE` and `COMMIT` are values of containerd's `WriteAction`. A request with the default
/// action, 0, only opens the writer.
const WRITE: i32 = 1;
const COMMIT: i32 = 2;

/// One of containerd's leases, which protects blobs and snapshots from its garbage collector until
/// it expires. It has nothing to do with the leases of the swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerdLease {
    pub(crate) id: String,
    pub(crate) created_at: SystemTime,
}

/// The folders of a prepared snapshot.
pub(crate) struct SnapshotFolders {
    /// The empty folder for its files.
    pub(crate) own: PathBuf,
    /// Those of its parent and further ancestors, from the nearest down.
    pub(crate) lower: Vec<PathBuf>,
}

/// A connection to containerd.
#[derive(Clone)]
pub(crate) struct RuntimeClient {
    channel: Channel,
}

impl RuntimeClient {
    pub(crate) async fn connect(socket: &Path) -> io::Result<Self> {
        let channel = Channel::connect(socket, NAMESPACE).await?;
        Ok(Self { channel })
    }

    /// Returns the directory of the snapshotter that the kubelet's pulls use. That snapshotter need
    /// not be [`SNAPSHOTTER`].
    pub(crate) async fn snapshotter_directory(&self) -> io::Result<PathBuf> {
        let method = "runtime.v1.ImageService/ImageFsInfo";
        let info: ImageFsInfo = self.channel.call(method, ()).await?;
        // The ID of a file system is the path of its directory.
        let first_id = info
            .filesystems
            .into_iter()
            .next()
            .and_then(|filesystem| filesystem.id);
        Ok(first_id.unwrap_or_default().text.into())
    }

    /// Returns the image name of each container whose image is from a repository that ends in
    /// `path`, such as `team/app`. The registry does not matter.
    pub(crate) async fn images_used_by_containers(&self, path: &str) -> io::Result<Vec<String>> {
        let filter = format!("image~=\"/{path}[:@]\"");
        let method = "containers.v1.Containers/List";
        let list: ContainerList = self.call(method, TextMessage { text: filter }).await?;
        Ok(list
            .containers
            .into_iter()
            .map(|container| container.image)
            .collect())
    }

    /// Returns the leases that have an expiry. The leases that containerd creates to pull images
    /// have an expiry, and those of pods do not.
    pub(crate) async fn expiring_leases(&self) -> io::Result<Vec<ContainerdLease>> {
        let filter = format!("labels.\"{EXPIRE_LABEL}\"");
        let method = "leases.v1.Leases/List";
        let list: LeaseList = self.call(method, TextMessage { text: filter }).await?;
        let convert = |lease: LeaseMessage| {
            Some(ContainerdLease {
                created_at: lease.created_at?.into_system_time()?,
                id: lease.id,
            })
        };
        Ok(list.leases.into_iter().filter_map(convert).collect())
    }

    pub(crate) async fn create_lease(&self, id: &str, until: SystemTime) -> io::Result<()> {
        let until = humantime::format_rfc3339_seconds(until).to_string();
        let request = LeaseMessage {
            id: id.to_owned(),
            created_at: None,
            labels: [(EXPIRE_LABEL.to_owned(), until)].into(),
        };
        self.call("leases.v1.Leases/Create", request).await
    }

    /// Returns a client whose new blobs and snapshots the lease protects. It can create none while
    /// the lease does not exist.
    pub(crate) fn under_lease(&self, id: &str) -> Self {
        let mut channel = self.channel.clone();
        channel.containerd_lease_id = Some(id.to_owned());
        Self { channel }
    }

    /// Deletes a lease, and waits until the garbage collector has freed the space.
    pub(crate) async fn delete_lease(&self, id: String) -> io::Result<()> {
        let request = DeleteLeaseRequest { id, sync: true };
        let deleted = self.call("leases.v1.Leases/Delete", request).await;
        false_on_error_kind(deleted, ErrorKind::NotFound).map(drop)
    }

    /// Adds a blob to this client's lease. It need not exist yet.
    pub(crate) async fn lease_blob(&self, digest: Digest) -> io::Result<()> {
        self.add_to_lease("content".to_owned(), digest).await
    }

    /// Adds a snapshot, and so its ancestors, to this client's lease. It need not exist yet.
    pub(crate) async fn lease_snapshot(&self, name: Digest) -> io::Result<()> {
        let kind = format!("snapshots/{SNAPSHOTTER}");
        self.add_to_lease(kind, name).await
    }

    async fn add_to_lease(&self, kind: String, id: Digest) -> io::Result<()> {
        let id = id.to_string();
        let request = AddResourceRequest {
            lease: self.channel.containerd_lease_id.clone().unwrap_or_default(),
            resource: Some(ResourceMessage { id, kind }),
        };
        self.call("leases.v1.Leases/AddResource", request).await
    }

    /// Returns whether a pull waits for this configuration. It opens a writer before it asks:
    /// <https://github.com/containerd/containerd/blob/v2.2.1/core/remotes/handlers.go>
    pub(crate) async fn is_fetching_config(&self, digest: Digest) -> io::Result<bool> {
        let text = format!("config-{digest}");
        let status = self.call("content.v1.Content/Status", TextMessage { text });
        false_on_error_kind(status.await, ErrorKind::NotFound)
    }

    /// Returns the blobs that the labels of a stored manifest keep from the garbage collector.
    pub(crate) async fn blobs_kept_by(&self, manifest: Digest) -> io::Result<BTreeSet<Digest>> {
        let text = format!("digest=={manifest}");
        let method = "content.v1.Content/List";
        let list: BlobList = self.call(method, TextMessage { text }).await?;
        let labels = list.blobs.into_iter().flat_map(|blob| blob.labels);
        let references = labels.filter(|(key, _)| key.starts_with("containerd.io/gc.ref.content"));
        Ok(references
            .filter_map(|(_, blob)| blob.parse().ok())
            .collect())
    }

    pub(crate) async fn has_blob(&self, digest: Digest) -> io::Result<bool> {
        let text = digest.to_string();
        let info = self.call("content.v1.Content/Info", TextMessage { text });
        false_on_error_kind(info.await, ErrorKind::NotFound)
    }

    /// Writes a blob to containerd's content store, under this client's lease (see
    /// [`Self::under_lease`]). containerd refuses the blob unless it has this digest and length.
    pub(crate) async fn write_blob(
        &self,
        digest: Digest,
        length: u64,
        chunks: impl Stream<Item = io::Result<Bytes>>,
    ) -> io::Result<()> {
        let blob_description = WriteRequest {
            // containerd locks a writer by its name. The lease's ID makes the name unique, so
            // containerd's own pull of the same blob never waits for this write.
            name: format!(
                "{}-{digest}",
                self.channel
                    .containerd_lease_id
                    .as_deref()
                    .unwrap_or_default()
            ),
            total: length,
            expected: digest.to_string(),
            ..WriteRequest::default()
        };
        let (sender, mut receiver) = mpsc::channel(1);
        let send_requests = async {
            // A send fails only if the call has ended, and then the call reports the error.
            let _ = sender.send(blob_description.clone()).await;
            let mut chunks = pin!(chunks);
            let mut offset = 0;
            while let Some(chunk) = chunks.try_next().await? {
                for slice in chunk.chunks(WRITE_BYTES_MAX) {
                    let write = WriteRequest {
                        action: WRITE,
                        offset,
                        data: chunk.slice_ref(slice),
                        ..WriteRequest::default()
                    };
                    let _ = sender.send(write).await;
                    offset += slice.len() as u64;
                }
            }
            let commit = WriteRequest {
                action: COMMIT,
                offset,
                ..blob_description
            };
            let _ = sender.send(commit).await;
            io::Result::Ok(())
        };
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let method = "containerd.services.content.v1.Content/Write";
        tokio::select! {
            Err(error) = send_requests => Err(error),
            written = self.channel.call_with_request_stream(method, requests) => {
                false_on_error_kind(written, ErrorKind::AlreadyExists).map(drop)
            }
        }
    }

    pub(crate) async fn has_snapshot(&self, name: Digest) -> io::Result<bool> {
        let no_parent_or_key = "";
        let request = SnapshotRequest::new(&name.to_string(), no_parent_or_key);
        let info = self.call("snapshots.v1.Snapshots/Stat", request);
        false_on_error_kind(info.await, ErrorKind::NotFound)
    }

    /// Returns the snapshot of the top layer of each image that containerd has pulled. At the end
    /// of a pull, containerd names that snapshot in a label on the image's configuration blob.
    pub(crate) async fn top_snapshots_of_pulled_images(&self) -> io::Result<BTreeSet<Digest>> {
        let label = format!("containerd.io/gc.ref.snapshot.{SNAPSHOTTER}");
        let filter = format!("labels.\"{label}\"");
        let method = "content.v1.Content/List";
        let list: BlobList = self.call(method, TextMessage { text: filter }).await?;
        let top_snapshot = |blob: &BlobMessage| blob.labels.get(&label)?.parse().ok();
        Ok(list.blobs.iter().filter_map(top_snapshot).collect())
    }

    /// Creates an empty snapshot on top of `parent`. It has the temporary name `key`, under which no
    /// pull can find it.
    pub(crate) async fn prepare_snapshot(
        &self,
        key: &str,
        parent: Option<Digest>,
    ) -> io::Result<SnapshotFolders> {
        let parent = parent.map(|parent| parent.to_string()).unwrap_or_default();
        let request = SnapshotRequest::new(key, &parent);
        let prepared: MountList = self.call("snapshots.v1.Snapshots/Prepare", request).await?;
        let folders = match &prepared.mounts[..] {
            [mount] => mount.folders(),
            _ => None,
        };
        folders.ok_or_else(|| io::Error::other("its snapshots have an unusual kind of mount"))
    }

    /// Commits the snapshot `key` under its final name. It is no error if containerd's own pull has
    /// already created a snapshot of that name.
    pub(crate) async fn commit_snapshot(&self, name: Digest, key: &str) -> io::Result<()> {
        let request = SnapshotRequest::new(&name.to_string(), key);
        let committed = self.call("snapshots.v1.Snapshots/Commit", request);
        false_on_error_kind(committed.await, ErrorKind::AlreadyExists).map(drop)
    }

    async fn call<T: Message + Default>(&self, name: &str, request: impl Message) -> io::Result<T> {
        let method = format!("containerd.services.{name}");
        self.channel.call(&method, request).await
    }
}

/// Returns `true` for a success and `false` for an error of the `expected` kind. Other errors are
/// passed on.
fn false_on_error_kind(result: io::Result<()>, expected: ErrorKind) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == expected => Ok(false),
        result => result.map(|()| true),
    }
}

/// Stands for any message whose first field is a string: a filter, a digest or a path.
#[derive(Message)]
struct TextMessage {
    #[prost(string, tag = "1")]
    text: String,
}

#[derive(Message)]
struct ImageFsInfo {
    #[prost(message, repeated, tag = "1")]
    filesystems: Vec<FilesystemUsage>,
}

#[derive(Message)]
struct FilesystemUsage {
    #[prost(message, optional, tag = "2")]
    id: Option<TextMessage>,
}

#[derive(Message)]
struct ContainerList {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<ContainerMessage>,
}

#[derive(Message)]
struct ContainerMessage {
    #[prost(string, tag = "3")]
    image: String,
}

#[derive(Message)]
struct BlobList {
    #[prost(message, repeated, tag = "1")]
    blobs: Vec<BlobMessage>,
}

#[derive(Message)]
struct BlobMessage {
    #[prost(btree_map = "string, string", tag = "5")]
    labels: BTreeMap<String, String>,
}

#[derive(Message)]
struct LeaseList {
    #[prost(message, repeated, tag = "1")]
    leases: Vec<LeaseMessage>,
}

#[derive(Message)]
struct LeaseMessage {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, optional, tag = "2")]
    created_at: Option<Timestamp>,
    #[prost(btree_map = "string, string", tag = "3")]
    labels: BTreeMap<String, String>,
}

#[derive(Message)]
struct DeleteLeaseRequest {
    #[prost(string, tag = "1")]
    id: String,
    /// Whether containerd runs its garbage collector before it responds.
    #[prost(bool, tag = "2")]
    sync: bool,
}

#[derive(Message)]
struct AddResourceRequest {
    #[prost(string, tag = "1")]
    lease: String,
    #[prost(message, optional, tag = "2")]
    resource: Option<ResourceMessage>,
}

#[derive(Message)]
struct ResourceMessage {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Clone, Message)]
struct WriteRequest {
    #[prost(int32, tag = "1")]
    action: i32,
    /// The name of the writer.
    #[prost(string, tag = "2")]
    name: String,
    /// The blob's length in bytes.
    #[prost(uint64, tag = "3")]
    total: u64,
    /// The blob's digest.
    #[prost(string, tag = "4")]
    expected: String,
    #[prost(uint64, tag = "5")]
    offset: u64,
    #[prost(bytes = "bytes", tag = "6")]
    data: Bytes,
}

/// The request of `Stat`, `Prepare` and `Commit`.
#[derive(Message)]
struct SnapshotRequest {
    #[prost(string, tag = "1")]
    snapshotter: String,
    /// For `Prepare`, the snapshot's temporary name. Otherwise its final name.
    #[prost(string, tag = "2")]
    name: String,
    /// For `Prepare`, the parent snapshot, which a bottom layer lacks. For `Commit`, the snapshot's
    /// temporary name (its key). Otherwise it is empty.
    #[prost(string, tag = "3")]
    parent_or_key: String,
}

impl SnapshotRequest {
    fn new(name: &str, parent_or_key: &str) -> Self {
        Self {
            snapshotter: SNAPSHOTTER.to_owned(),
            name: name.to_owned(),
            parent_or_key: parent_or_key.to_owned(),
        }
    }
}

/// The response to `Prepare`.
#[derive(Message)]
struct MountList {
    #[prost(message, repeated, tag = "1")]
    mounts: Vec<MountMessage>,
}

#[derive(Message)]
struct MountMessage {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    source: String,
    #[prost(string, repeated, tag = "4")]
    options: Vec<String>,
}

impl MountMessage {
    fn folders(&self) -> Option<SnapshotFolders> {
        let option = |name| {
            let mut options = self.options.iter();
            options.find_map(|option| option.strip_prefix(name))
        };
        match &*self.kind {
            // A snapshot without a parent.
            "bind" => Some(SnapshotFolders {
                own: PathBuf::from(&self.source),
                lower: Vec::new(),
            }),
            // With `userxattr`, overlayfs marks opaque folders in another way.
            "overlay" if option("userxattr").is_none() => Some(SnapshotFolders {
                own: option("upperdir=")?.into(),
                lower: option("lowerdir=")?.split(':').map(PathBuf::from).collect(),
            }),
            _ => None,
        }
    }
}
