//! Authorizes a client once for a commit, and then describes its files by the saved listing. A HEAD
//! for each file on each node would use up the token's quota at the hub.
//!
//! The grant follows from the hub's consent to a file that a gated repository would refuse. It lasts
//! for `GRANT_TTL`, and covers one download of each file, so the next rollout is authorized anew.

use darter_common::lock::lock;
use darter_config::WhenRegistryDown;
use tokio::time::timeout;

use super::commit_grants::CommitKey;
use super::git_hash::GitHash;
use super::metadata::{HubFile, WITHOUT_XET_BYTES_MAX};
use super::outage::HubFacts;
use super::resource::{ALL_FILES_CLASS, HubItem};
use super::tree::FIRST_PAGE_QUERY;
use super::{API_TIMEOUT, HubRequest, file_url};
use crate::range::continues_download;

impl HubRequest<'_> {
    /// Call this when the hub has let the client read `file`.
    pub(super) fn grant_commit(&self, file: &HubFile) {
        let Some((hub_facts, _)) = self.requested_path() else {
            return;
        };
        let proves_all_files = hub_facts.resource.grant_classes() == [ALL_FILES_CLASS];
        let Some(commit) = file_url::named_commit(&file.headers) else {
            return;
        };
        // A renamed repository's files have other URLs than the requested ones.
        if !proves_all_files || hub_facts.is_renamed(file) {
            return;
        }
        let key = self.commit_key(hub_facts, commit);
        self.grants.commits.insert(key, file.redirects_to_storage);
    }

    /// Makes the client's next download of `file` ask the hub.
    pub(super) fn use_up_in_commit(&self, file: &HubFile) {
        if let Some((hub_facts, path)) = self.requested_path()
            && let Some(commit) = file_url::named_commit(&file.headers)
            && let Some(grant) = self.grants.commits.get(&self.commit_key(hub_facts, commit))
        {
            lock(&grant.downloaded_paths).insert(path.to_owned());
        }
    }

    /// Returns `None` if the hub must be asked.
    pub(super) async fn describe_by_listing(&self) -> Option<HubFile> {
        let (hub_facts, path) = self.requested_path()?;
        let commit = &hub_facts.resource.revision;
        let grant = self
            .grants
            .commits
            .get(&self.commit_key(hub_facts, commit))?;
        // Without a listing, no file may cost a search among the members.
        let first_page = HubItem::ROOT_LISTING.subject(FIRST_PAGE_QUERY, commit);
        hub_facts.local_fact(&first_page).value()?;
        let read_listing = async || {
            let search = self.stale_search(hub_facts, WhenRegistryDown::Seen);
            search.listed_files(commit).await.ok_or(())
        };
        let listing = timeout(API_TIMEOUT, grant.listing.get_or_try_init(read_listing));
        let listed = listing.await.ok()?.ok()?.get(path)?;
        let mut file = listed.describe(self.client_request.url(), commit)?;
        let continues = continues_download(self.client_request.headers(), file.length);
        if !continues && lock(&grant.downloaded_paths).contains(path) {
            return None;
        }
        file.is_granted = true;
        file.redirects_to_storage = grant.redirects_to_storage && file.digest.is_some();
        let is_verifiable = file.digest.is_some() || GitHash::of(&file).is_some();
        // A larger file needs the hub's headers for Xet.
        (is_verifiable && file.length <= WITHOUT_XET_BYTES_MAX).then_some(file)
    }

    /// Returns the requested file's path in its repository, if the cluster saves its listings.
    fn requested_path(&self) -> Option<(&HubFacts, &str)> {
        let hub_facts = self.hub_facts.as_ref().filter(|facts| facts.may_save())?;
        match &hub_facts.resource.item {
            HubItem::File(path) => Some((hub_facts, path.strip_prefix('/')?)),
            _ => None,
        }
    }

    fn commit_key(&self, hub_facts: &HubFacts, commit: &str) -> CommitKey {
        let repository = hub_facts.resource.repository_url_path.clone();
        let credentials = self.client_request.upstream_request.credential_hash();
        (repository, commit.to_owned(), credentials)
    }
}
