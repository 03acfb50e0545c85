//! A client for containerd's gRPC API. This file has the read-only calls that list its images.
//! Among the submodules, `client` has the calls that unpack layers, and `version` asks for
//! containerd's version. `cri` has the calls of Kubernetes' container runtime interface. `grpc`
//! sends the calls, and `types` has the messages that several services share.
//!
//! The messages in this file have only those fields of `containerd.services.namespaces.v1` and
//! `containerd.services.images.v1` that are needed here.

mod client;
pub mod cri;
mod grpc;
mod types;
mod version;

use std::io;
use std::path::Path;
use std::time::SystemTime;

use prost::Message;

pub(crate) use self::client::{
    ContainerdLease, RuntimeClient, SNAPSHOTTER, SnapshotFolders, WRITE_BYTES_MAX,
};
use self::grpc::Channel;
use self::types::{DescriptorMessage, Timestamp};
pub use self::version::containerd_version;
use crate::image::{ContentDescriptor, ImageName};
use crate::manifest;

/// containerd's record of one image name in one of its namespaces.
#[derive(Debug)]
pub(crate) struct RuntimeImage {
    pub(crate) namespace: String,
    pub(crate) name: ImageName,
    /// The manifest or index that the name refers to.
    pub(crate) root: ContentDescriptor,
    pub(crate) created_at: SystemTime,
    pub(crate) updated_at: SystemTime,
}

/// Lists the images of all of containerd's namespaces. Kubernetes uses `k8s.io`, and Docker uses
/// `moby`.
pub(crate) async fn images(socket: &Path) -> io::Result<Vec<RuntimeImage>> {
    // Each call on a channel names a namespace. The loop below sets the one whose images it lists.
    let initial_namespace = "default";
    let mut channel = Channel::connect(socket, initial_namespace).await?;
    let method = "containerd.services.namespaces.v1.Namespaces/List";
    let namespaces: NamespaceList = channel.call(method, ()).await?;
    let mut runtime_images = Vec::new();
    for namespace in namespaces.namespaces {
        channel.namespace.clone_from(&namespace.name);
        let method = "containerd.services.images.v1.Images/List";
        let listed: ImageList = channel.call(method, ()).await?;
        let images = listed.images.into_iter();
        runtime_images.extend(images.filter_map(|image| to_runtime_image(&namespace.name, image)));
    }
    Ok(runtime_images)
}

/// Converts containerd's record of an image. Returns `None` for a manifest of an unsupported type,
/// and for a name that no client can pull, such as the bare image ID that Kubernetes adds as a
/// name.
fn to_runtime_image(namespace: &str, image: ImageMessage) -> Option<RuntimeImage> {
    let target = image.target?;
    let manifest_type = Some(manifest::type_from_media_type(&target.media_type)?);
    Some(RuntimeImage {
        namespace: namespace.to_owned(),
        name: image.name.parse().ok()?,
        created_at: image.created_at?.into_system_time()?,
        updated_at: image.updated_at?.into_system_time()?,
        root: ContentDescriptor {
            digest: target.digest.parse().ok()?,
            length: target.size,
            manifest_type,
        },
    })
}

#[derive(Message)]
struct NamespaceList {
    #[prost(message, repeated, tag = "1")]
    namespaces: Vec<NamespaceMessage>,
}

#[derive(Message)]
struct NamespaceMessage {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct ImageList {
    #[prost(message, repeated, tag = "1")]
    images: Vec<ImageMessage>,
}

#[derive(Message)]
struct ImageMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "3")]
    target: Option<DescriptorMessage>,
    #[prost(message, optional, tag = "7")]
    created_at: Option<Timestamp>,
    #[prost(message, optional, tag = "8")]
    updated_at: Option<Timestamp>,
}
