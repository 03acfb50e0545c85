//! What the agent fetches, with whose credentials, and for which destination.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use darter_common::image::Manifest;
use darter_common::model::{FilePatterns, Model};
use darter_common::registry::RegistryPath;
use darter_common::url::redact;
use darter_hub::revision::RevisionFile;
use darter_images::ImageName;
use darter_sources::bucket::{BucketLogin, BucketSource};
use darter_tracker::TaskId;
use http::{HeaderMap, Uri};

use super::platform::PlatformFilter;
use crate::hub::saved::HubDocuments;

/// Content that can be fetched as a whole.
#[derive(Clone)]
pub enum Source {
    /// An image, by the URL of its manifest.
    Image(Uri, PlatformFilter),
    /// The selected files of a model on the agent's hub.
    Model(Model, FilePatterns),
    File(Uri, FileIdentity),
    Bucket(BucketSource),
    /// The selected files of an artifact, by the URL of its manifest.
    Artifact(Uri, FilePatterns),
}

impl Source {
    /// Returns whether its items are the files of a folder, which has a version as a whole.
    #[must_use]
    pub fn is_versioned_folder(&self) -> bool {
        !matches!(self, Self::Image(..) | Self::File(..))
    }

    #[must_use]
    pub fn image_name(&self) -> Option<ImageName> {
        let Self::Image(url, _) = self else {
            return None;
        };
        ImageName::from_registry_path(url.authority()?.as_str(), &RegistryPath::parse(url.path())?)
    }
}

/// Shows the source without the secrets in its URL.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(url, _) | Self::File(url, _) | Self::Artifact(url, _) => {
                f.write_str(&redact(url))
            }
            Self::Bucket(bucket) => bucket.name.fmt(f),
            Self::Model(model, _) => model.fmt(f),
        }
    }
}

/// What identifies a file besides its URL, as the options of `darter get` do.
#[derive(Clone, Default)]
pub struct FileIdentity {
    /// The query parameters that do not identify the file, separated by `&`.
    pub filter: String,
    /// Distinguishes files that have the same URL.
    pub identifier: String,
}

/// What a caller has for a source's server, and for no other. Without any headers, an image or an
/// artifact is fetched with the node identity, if there is one.
#[derive(Clone, Default)]
pub struct Credentials {
    pub headers: HeaderMap,
    pub bucket: BucketLogin,
}

impl From<HeaderMap> for Credentials {
    fn from(headers: HeaderMap) -> Self {
        Self {
            headers,
            ..Self::default()
        }
    }
}

/// Where the bytes of an item are to stay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The download waits for a slow disk, because a stream-only blob leaves nothing in the cache.
    Cache,
    /// The caller writes a file, so the download need not pass through the swarm.
    Folder,
}

/// One version of a source.
#[derive(Default)]
pub struct Listing {
    /// An image's blobs, or the files of a folder, or the one file.
    pub items: Vec<RevisionFile>,
    /// An image's indexes and manifests, in the order in which containerd prefers them.
    pub manifests: Vec<Manifest>,
    /// The responses of the hub's API that clients need to load a model in an outage.
    pub documents: BTreeMap<TaskId, Bytes>,
    /// Whether an outage or a rate limit has cost a document, which a later attempt may get.
    pub lacks_documents: bool,
    /// Names the tasks of a model's small files, if the cluster saves them.
    pub small_files: Option<HubDocuments>,
    /// Says so if a model's files have the weights in several formats, or have no weights.
    pub advice: Option<String>,
}

impl Listing {
    /// Returns the sum of the sizes that the source lists.
    #[must_use]
    pub fn known_bytes(&self) -> u64 {
        let sizes = self.items.iter().filter_map(|item| item.size);
        sizes.fold(0, u64::saturating_add)
    }
}
