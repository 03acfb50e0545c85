//! Lets the agent's own downloads of a model, for a preheat or the setting `hold`, use the
//! documents that the cluster has saved for an outage: the listing and the description of a commit,
//! and the small files. The *listing* is the hub's list of a commit's files, and the *description*
//! is its metadata about the commit.
//!
//! A download stores these documents with the model's other files. It also reads the listing from
//! the cluster while the hub is up, because a commit never changes. A cluster of any size thus
//! calls the hub's API once for each page of the listing.

use darter_config::WhenRegistryDown;
use darter_tracker::{Digest, TaskId};

use super::resource::HubItem;
use super::stale::StaleContent;
use super::{HubRequest, file_url};
use crate::authorize::Repository;
use crate::documents;
use crate::open::SWARM_FILE_BYTES_MIN;
use crate::outcome::Reply;

/// Names the tasks under which the cluster saves the documents of one repository of the hub.
#[derive(Clone)]
pub struct HubDocuments(Repository);

impl HubDocuments {
    /// Returns whether a file of this length is saved as a document. A longer one is a task of the
    /// swarm anyway.
    #[must_use]
    pub fn is_small_file(length: u64) -> bool {
        length < SWARM_FILE_BYTES_MIN
    }

    /// Returns the task of a document, or `None` if the document is empty or too long to be saved.
    #[must_use]
    pub fn task(&self, sha256: Digest, length: u64) -> Option<TaskId> {
        documents::task(&self.0, sha256, length)
    }
}

impl HubRequest<'_> {
    /// Returns the documents of the requested repository, or `None` if its responses are not saved.
    pub(crate) fn documents(&self) -> Option<HubDocuments> {
        let hub_facts = self.hub_facts.as_ref()?;
        let repository = hub_facts.repository.clone();
        hub_facts.may_save().then_some(HubDocuments(repository))
    }

    /// Returns the cluster's copy of the requested listing or description of a commit. The client's
    /// credentials need the same grant as in an outage with `when_registry_down: seen`.
    pub(crate) async fn saved_api_response(&self) -> Option<Reply> {
        let resource = &self.hub_facts.as_ref()?.resource;
        // `RevisionDescription` is the description, and `Tree` is the listing of a folder.
        let is_api_call = matches!(
            resource.item,
            HubItem::RevisionDescription | HubItem::Tree(_)
        );
        if !is_api_call || !file_url::is_commit(&resource.revision) {
            return None;
        }
        let found = self.find_stale(WhenRegistryDown::Seen).await?;
        // `Absent` is a 404, and `ComposedJson` is a response that the agent has composed. A
        // description that is composed from the listing (see `description`) has only some of the
        // fields, so the hub's own is preferred.
        let is_usable = match found.content {
            StaleContent::Absent(_) => false,
            StaleContent::ComposedJson(_) => resource.item != HubItem::RevisionDescription,
            _ => true,
        };
        if !is_usable {
            return None;
        }
        self.serve_stale(found).await?.ok()
    }
}
