//! The grants that let a client read a whole commit; see `by_listing`.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_upstream::CredentialHash;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::tree::ListedFile;
use crate::authorize::GRANT_TTL;
use crate::authorize::grant_cache::{CachedCheck, GrantCache};

/// Each grant may hold a listing of up to 20 MiB. Further clients are checked for each file.
const GRANTS_MAX: NonZeroUsize = NonZeroUsize::new(8).unwrap();

/// A repository's path, a commit, and a client's credentials.
pub(super) type CommitKey = (String, String, CredentialHash);

pub(super) struct CommitGrants(Mutex<GrantCache<CommitKey, Arc<CommitGrant>>>);

pub(super) struct CommitGrant {
    /// Whether the hub redirects for the files in LFS.
    pub(super) redirects_to_storage: bool,
    /// The commit's files by their paths. A renewed grant takes them over.
    pub(super) listing: Arc<OnceCell<BTreeMap<String, ListedFile>>>,
    pub(super) downloaded_paths: Mutex<BTreeSet<String>>,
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

    pub(super) fn insert(&self, key: CommitKey, redirects_to_storage: bool) {
        let listing = self.get(&key).map(|grant| grant.listing.clone());
        let now = Instant::now();
        let grant = CachedCheck {
            value: Arc::new(CommitGrant {
                redirects_to_storage,
                listing: listing.unwrap_or_default(),
                downloaded_paths: Mutex::default(),
            }),
            asked_at: now,
            expires_at: now + GRANT_TTL,
        };
        lock(&self.0).insert(key, grant);
    }

    pub(super) fn get(&self, key: &CommitKey) -> Option<Arc<CommitGrant>> {
        Some(lock(&self.0).get(key, Instant::now())?.value.clone())
    }
}
