//! Authorizes a client once for a commit, and then describes its files by the saved listing. A HEAD
//! for each file on each node would use up the token's quota at the hub.
//!
//! The grant follows from the hub's consent to a file that a gated repository would refuse. It lasts
//! for [`GRANT_TTL`], and covers one download of each file, so the next rollout is authorized anew.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_config::WhenRegistryDown;
use darter_upstream::CredentialHash;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::git_hash::GitHash;
use super::metadata::{HubFile, WITHOUT_XET_BYTES_MAX};
use super::outage::HubFacts;
use super::resource::{ALL_FILES_CLASS, HubItem};
use super::tree::{FIRST_PAGE_QUERY, ListedFile};
use super::{API_TIMEOUT, HubRequest, file_url};
use crate::authorize::GRANT_TTL;
use crate::authorize::grant_cache::{CachedCheck, GrantCache};

/// Each grant may hold a listing of up to 20 MiB. Further clients are checked for each file.
const GRANTS_MAX: NonZeroUsize = NonZeroUsize::new(8).unwrap();

/// A repository's path, a commit, and a client's credentials.
type Key = (String, String, CredentialHash);

pub(super) struct CommitGrants(Mutex<GrantCache<Key, Arc<CommitGrant>>>);

struct CommitGrant {
    /// Whether the hub redirects for the files in LFS.
    redirects_to_storage: bool,
    /// The commit's files by their paths. A renewed grant takes them over.
    listing: Arc<OnceCell<BTreeMap<String, ListedFile>>>,
    downloaded_paths: Mutex<BTreeSet<String>>,
}

impl Default for CommitGrants {
    fn default() -> Self {
        Self(Mutex::new(GrantCache::new(GRANTS_MAX)))
    }
}

impl CommitGrants {
    pub(super) fn revoke(&self, repository: &str, credentials: &CredentialHash) {
        lock(&self.0).revoke(|(path, _, hash), _| path == repository && hash == credentials);
    }

    fn get(&self, key: &Key) -> Option<Arc<CommitGrant>> {
        Some(lock(&self.0).get(key, Instant::now())?.value.clone())
    }
}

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
        let listing = self
            .grants
            .commits
            .get(&key)
            .map(|grant| grant.listing.clone());
        let now = Instant::now();
        let grant = CachedCheck {
            value: Arc::new(CommitGrant {
                redirects_to_storage: file.redirects_to_storage,
                listing: listing.unwrap_or_default(),
                downloaded_paths: Mutex::default(),
            }),
            asked_at: now,
            expires_at: now + GRANT_TTL,
        };
        lock(&self.grants.commits.0).insert(key, grant);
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
        if lock(&grant.downloaded_paths).contains(path) {
            return None;
        }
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

    fn commit_key(&self, hub_facts: &HubFacts, commit: &str) -> Key {
        let repository = hub_facts.resource.repository_url_path.clone();
        let credentials = self.client_request.upstream_request.credential_hash();
        (repository, commit.to_owned(), credentials)
    }
}
