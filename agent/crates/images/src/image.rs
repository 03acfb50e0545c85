//! Images, and the manifests and blobs that they consist of. Members send these types to each
//! other, so their fields must not change between releases.

use std::collections::BTreeMap;
use std::time::SystemTime;

pub use darter_common::image::{ImageName, NameError};
use darter_swarm::tags::{ManifestInfo, ManifestType};
use darter_tracker::{Digest, TaskId};
use serde::{Deserialize, Serialize};

/// The limit on the manifests and blobs of an image, counting all of its platforms that a node has.
/// An image that reaches the limit is left out of the node's list of images.
pub const CONTENTS_MAX: usize = 1024;

/// A manifest or a blob of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentDescriptor {
    /// Its digest.
    pub digest: Digest,
    /// Its length in bytes.
    pub length: u64,
    /// Its type, if it is a manifest.
    #[serde(rename = "manifest")]
    pub manifest_type: Option<ManifestType>,
}

impl ContentDescriptor {
    /// Returns the task that is named by this content's digest alone. Content from an untrusted
    /// registry is instead shared under a separate task for each repository.
    #[must_use]
    pub fn digest_only_task(&self) -> TaskId {
        TaskId::blob(self.digest)
    }

    /// Returns this content as the target of a tag, if it is a manifest.
    #[must_use]
    pub fn to_manifest_info(&self) -> Option<ManifestInfo> {
        Some(ManifestInfo {
            digest: self.digest,
            media_type: self.manifest_type?,
            length: self.length,
        })
    }
}

impl From<ManifestInfo> for ContentDescriptor {
    fn from(resolved: ManifestInfo) -> Self {
        Self {
            digest: resolved.digest,
            length: resolved.length,
            manifest_type: Some(resolved.media_type),
        }
    }
}

/// What a manifest lists: an image's blobs, or an index's manifests with the names of their
/// platforms.
pub(crate) type ManifestEntries = Vec<(ContentDescriptor, Option<String>)>;

/// A short hash of a task's ID. With these, a message lists a thousand tasks in 8 kB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TaskFingerprint([u8; 8]);

impl TaskFingerprint {
    pub(crate) fn of(task: &TaskId) -> Self {
        let mut hasher = blake3::Hasher::new();
        // A task's ID has the form of a digest, which need not be the digest of the content.
        match task.digest() {
            Digest::Sha256(bytes) => hasher.update(bytes),
            Digest::Sha512(bytes) => hasher.update(bytes),
        };
        let mut fingerprint = [0; 8];
        hasher.finalize_xof().fill(&mut fingerprint);
        Self(fingerprint)
    }
}

/// An image for which a node has all manifests and blobs of at least one platform. Only in an
/// order to keep it may it have no contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub name: ImageName,
    /// When containerd assigned the name or, for an image that is known from facts, when the
    /// registry last confirmed it. In an order that an operator's command has given, it is the
    /// time of that command. Of two images with the same name, the one with the later time replaces
    /// the other.
    pub named_at: SystemTime,
    /// Its manifests and blobs, starting with the *root*: the manifest or index that the name
    /// points to.
    pub contents: Vec<ContentDescriptor>,
}

impl Image {
    /// Returns the root, or `None` if the image has no contents.
    #[must_use]
    pub fn root(&self) -> Option<ContentDescriptor> {
        self.contents.first().copied()
    }

    /// Returns the digests of all manifests other than the root.
    pub(crate) fn child_manifests(&self) -> impl Iterator<Item = Digest> {
        let contents = self.contents.iter().skip(1);
        contents
            .filter(|item| item.manifest_type.is_some())
            .map(|item| item.digest)
    }

    /// Returns the manifest or blob that `name` refers to. A digest matches only within the image's
    /// repository.
    pub(crate) fn resolve(&self, name: &ImageName) -> Option<ContentDescriptor> {
        match name.digest() {
            _ if name.qualified_repository() != self.name.qualified_repository() => None,
            Some(digest) => self
                .contents
                .iter()
                .find(|item| item.digest == digest)
                .copied(),
            None if *name == self.name => self.root(),
            None => None,
        }
    }
}

/// One line of a node's list of images.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ImageSummary {
    pub(crate) name: ImageName,
    /// The digest of the image's root.
    pub(crate) digest: Digest,
    /// The total length of the image's manifests and blobs.
    pub(crate) bytes: u64,
    /// Whether the node keeps the image.
    pub(crate) is_kept: bool,
}

/// The platforms of an index that a node has, such as `linux/amd64`, and whether the node keeps
/// each of them.
pub(crate) type KeptFlagPerPlatform = BTreeMap<String, bool>;

/// One node's copy of an image.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ImageCopy {
    pub(crate) summary: ImageSummary,
    pub(crate) platforms: KeptFlagPerPlatform,
    pub(crate) details: CopyDetails,
}

/// The properties of a copy that the forecast of an outage needs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CopyDetails {
    /// The digest of each platform's manifest, with the platform's name. If a manifest has no
    /// platform, its digest stands in for the platform's name.
    pub(crate) manifests: BTreeMap<Digest, String>,
    /// When the image got its name, if the repository is configured as `shared`. It is `None` for
    /// an image that the node knows only from the list of containerd's images that the pod's init
    /// container has written (see the module `listed`), because the node does not serve that image
    /// until a registry has confirmed it.
    pub(crate) named_at_if_shared: Option<SystemTime>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_matches_only_in_its_repository() {
        let contents = [1, 2].map(|byte| ContentDescriptor {
            digest: Digest::Sha256([byte; 32]),
            length: 1,
            manifest_type: None,
        });
        // The image has the tag `1` in the repository `a` of the registry `r`.
        let image = Image {
            name: "r/a:1".parse().unwrap(),
            named_at: SystemTime::UNIX_EPOCH,
            contents: contents.into(),
        };
        let resolve = |path: &str| {
            let path = darter_common::registry::RegistryPath::parse(path).unwrap();
            image.resolve(&ImageName::from_registry_path("r", &path).unwrap())
        };
        assert_eq!(resolve("/v2/a/manifests/1"), Some(contents[0]));
        assert_eq!(resolve("/v2/a/manifests/2"), None);
        assert_eq!(
            resolve(&format!("/v2/a/blobs/{}", contents[1].digest)),
            Some(contents[1])
        );
        assert_eq!(
            resolve(&format!("/v2/b/blobs/{}", contents[1].digest)),
            None
        );
    }
}
