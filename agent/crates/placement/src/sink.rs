//! The place where the items of an order are stored on this node: the cache, or a folder.

use darter_proxy::fetch::{Item, Listing};
use darter_tracker::{Digest, TaskId};
use serde::{Deserialize, Serialize};

use crate::error::OrderError;

/// Stores the items of one listing. The reconciler calls the methods in this order.
pub(crate) trait Sink: Send + Sync {
    /// Makes room, or fails before anything is downloaded.
    fn prepare(&mut self, listing: &Listing)
    -> impl Future<Output = Result<(), OrderError>> + Send;

    /// Stores one item, unless the node has it. Several calls run at once.
    fn store(
        &self,
        listing: &Listing,
        item: &Item,
    ) -> impl Future<Output = Result<PlacedFile, OrderError>> + Send;

    /// Makes the version whole. `files` are in the order of their paths.
    fn complete(
        &self,
        listing: &Listing,
        files: Vec<PlacedFile>,
    ) -> impl Future<Output = Result<Placed, OrderError>> + Send;
}

/// One version of a source, as this node has it.
#[derive(Default)]
pub(crate) struct Placed {
    pub(crate) files: Vec<PlacedFile>,
    /// The hub's documents that lie beside a folder.
    pub(crate) documents: Vec<PlacedFile>,
    /// The tasks in the cache, with their lengths in bytes.
    pub(crate) cached: Vec<(TaskId, u64)>,
    /// See [`Listing::lacks_documents`].
    pub(crate) lacks_documents: bool,
}

/// An item that this node has. The records of `hold` store this type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlacedFile {
    /// The file's path in the held folder, or the item's path in its listing.
    pub(crate) path: String,
    /// The file's name in `.darter/files`. The name is empty for a file in the cache.
    pub(crate) key: String,
    pub(crate) length: u64,
    /// The SHA-256 that the model hub lists for the file, in hexadecimal. It is not recorded for a
    /// file in the cache.
    pub(crate) sha256: Option<String>,
    /// The task under which the swarm shares the file, or `None` if peers cannot get the file from
    /// this node.
    pub(crate) task: Option<TaskId>,
    /// Whether the upstream identifies the file's version, so that a change shows without a
    /// download.
    pub(crate) has_version: bool,
    /// The listing's [`Item::tag`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tag: Option<String>,
}

impl PlacedFile {
    /// Returns whether a listing of the same source shows that `item` is this file.
    pub(crate) fn is_listed_as(&self, item: &Item) -> bool {
        let digest = item.digest.map(hex_digits);
        let has_same_digest = digest.is_some() && digest == self.sha256;
        let has_same_tag = item.tag.is_some() && item.tag == self.tag;
        self.path == item.path
            && item.size == Some(self.length)
            && (has_same_digest || has_same_tag)
    }

    /// Returns whether the file lies in `.darter/files`, and not in the cache.
    pub(crate) fn is_stored_for_folder(&self) -> bool {
        !self.key.is_empty()
    }
}

/// Returns the hexadecimal digits of a digest.
pub(crate) fn hex_digits(digest: Digest) -> String {
    let text = digest.to_string();
    let (_algorithm, digits) = text.split_once(':').unwrap_or_default();
    digits.to_owned()
}
