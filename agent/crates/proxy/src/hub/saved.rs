//! Lets the agent's own downloads of a model, for a preheat or the setting `hold`, use the
//! cluster's documents. A *document* is a response of the hub that the cluster has saved for an
//! outage. It is the listing or the description of a commit, or one of the model's small files. The
//! *listing* is the hub's list of a commit's files, and the *description* is the hub's metadata
//! about the commit.
//!
//! Such a download puts these documents into this node's cache, as it does the model's large files.
//! It reads the listing from the cluster even while the hub is up, because a commit never changes.
//! A cluster of any size thus calls the hub's API once for each page of the listing.

use darter_common::hash::sha256;
use darter_config::WhenRegistryDown;
use darter_hub::revision::RevisionFile;
use darter_tracker::{Digest, TaskId};

use super::git_hash::GitHash;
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
    /// Returns whether a file of this length comes directly from the hub, and so is cached only if
    /// it is saved as a document. A longer file is cached by its pull through the swarm.
    #[must_use]
    pub fn is_too_short_for_swarm(length: u64) -> bool {
        length < SWARM_FILE_BYTES_MIN
    }

    /// Returns the task of a document, or `None` if the document is empty or too long to be saved.
    #[must_use]
    pub fn task(&self, sha256: Digest, length: u64) -> Option<TaskId> {
        documents::task(&self.0, sha256, length)
    }

    /// Returns the task of a file that is too short for the swarm, or `None` if it is empty.
    #[must_use]
    pub fn task_of_small_file(&self, file: &RevisionFile, bytes: &[u8]) -> Option<TaskId> {
        let length = bytes.len() as u64;
        match file.tag.as_ref().and_then(|tag| GitHash::new(tag, length)) {
            Some(hash) if length > 0 && hash.matches(bytes) => Some(hash.task(&self.0, &file.path)),
            _ => self.task(sha256(bytes), length),
        }
    }
}

impl HubRequest<'_> {
    /// Returns the `HubDocuments` of the requested repository, or `None` if the response to this
    /// request may not be saved.
    pub(crate) fn documents(&self) -> Option<HubDocuments> {
        // `hub_facts` records and looks up the facts that concern this request. It exists only for
        // the kinds of request that load a model, whether a client or the agent sends them.
        let hub_facts = self.hub_facts.as_ref()?;
        let repository = hub_facts.repository.clone();
        hub_facts.may_save().then_some(HubDocuments(repository))
    }

    /// Returns the cluster's copy of the requested listing or description of a commit. The hub must
    /// have granted access to the request's credentials earlier. That is the same condition as for
    /// a stale response under the policy `when_registry_down: seen`.
    pub(crate) async fn saved_api_response(&self) -> Option<Reply> {
        let resource = &self.hub_facts.as_ref()?.resource;
        // `Tree` is the listing of a folder.
        let is_description_or_listing = matches!(
            resource.item,
            HubItem::RevisionDescription | HubItem::Tree(_)
        );
        if !is_description_or_listing || !file_url::is_commit(&resource.revision) {
            return None;
        }
        let stale_response = self.find_stale(WhenRegistryDown::Seen).await?;
        // `Absent` is a 404, and `ComposedJson` is a response that the agent has composed. A
        // description that is composed from the listing (see `hub::description`) has only some of
        // the fields, so it is not used in place of the hub's own description.
        let is_usable = match stale_response.content {
            StaleContent::Absent(_) => false,
            StaleContent::ComposedJson(_) => resource.item != HubItem::RevisionDescription,
            _ => true,
        };
        if !is_usable {
            return None;
        }
        self.serve_stale(stale_response).await?.ok()
    }
}
