//! Caches the hub's description of a file at a commit, per client. The description is what the
//! hub's response to a HEAD says about the file. If it has `is_granted`, it is also the client's
//! grant, so a GET after a HEAD needs no second check with the hub.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::headers::fit_in_cache_entry;
use darter_common::lock::lock;
use darter_common::sizes::{Sizes, THRESHOLD_LOG_TARGET};
use darter_upstream::{Auth, CredentialHash, UpstreamRequest};
use http::Uri;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::file_url;
use super::metadata::HubFile;
use super::prepare::OutagePreparation;
use crate::authorize::GRANT_TTL;
use crate::authorize::grant_cache::{CachedGrant, GrantCache};
use crate::background::BackgroundTasks;

/// The number of commits that are *prepared* at once. To prepare a commit is to save the listing of
/// its files and the hub's description of it, for an outage (see `prepare`). A commit beyond this
/// limit is skipped until a client next downloads one of its files.
const PREPARATIONS_MAX: usize = 8;

/// The shortest time between two preparations of one commit with the same credentials.
const PREPARATION_INTERVAL: Duration = Duration::from_secs(600);

/// The number of saved listings that are searched for stale responses at once. Further requests
/// wait.
const READ_SLOTS_MAX: usize = 8;

/// The hub's recent responses to each client.
pub(crate) struct HubGrants {
    /// Files by their URL and the client's credentials.
    files: Mutex<GrantCache<(Uri, CredentialHash), HubFile>>,
    /// The recent preparations, by repository, commit and credentials.
    prepared: Arc<Expiring<(String, String, CredentialHash)>>,
    preparations: BackgroundTasks,
    /// The permits to hold a listing in memory. None is held while the agent waits for a client, so
    /// a slow client cannot block the others.
    pub(super) listing_permits: Semaphore,
}

impl HubGrants {
    pub(crate) fn new(sizes: &Sizes) -> Self {
        Self {
            files: Mutex::new(GrantCache::new(sizes.hub_grants_max)),
            prepared: Arc::new(Expiring::new(sizes.hub_grants_max, PREPARATION_INTERVAL)),
            preparations: BackgroundTasks::new(PREPARATIONS_MAX),
            listing_permits: Semaphore::new(READ_SLOTS_MAX),
        }
    }

    /// Returns the client's cached description of the file at `url`, unless it has expired. Only a
    /// URL that names a commit can have one.
    pub(super) fn get(&self, url: &Uri, client: &UpstreamRequest) -> Option<HubFile> {
        let key = (url.clone(), client.credential_hash());
        let mut grants = lock(&self.files);
        Some(grants.get(&key, Instant::now())?.value.clone())
    }

    /// Like `get`, but also returns a description that has expired. The result authorizes nothing.
    pub(super) fn get_even_if_expired(
        &self,
        url: &Uri,
        client: &UpstreamRequest,
    ) -> Option<HubFile> {
        let key = (url.clone(), client.credential_hash());
        let mut grants = lock(&self.files);
        Some(grants.get_even_if_expired(&key)?.value.clone())
    }

    /// Caches a file's description for the client of the request `head`. The key has the request's
    /// URL with the commit in place of any branch or tag.
    pub(super) fn insert(&self, head: &UpstreamRequest, file: &HubFile) {
        let url_bytes = head.url.to_string().len() + file.url.to_string().len();
        if fit_in_cache_entry(&file.headers, url_bytes)
            && let Some(url) = file_url::url_at_named_commit(&head.url, &file.headers)
        {
            let now = Instant::now();
            let grant = CachedGrant {
                value: file.clone(),
                decided_at: now,
                expires_at: now + GRANT_TTL,
            };
            let mut grants = lock(&self.files);
            grants.insert((url, head.credential_hash()), grant);
            if grants.is_full() {
                tracing::debug!(target: THRESHOLD_LOG_TARGET, "the table of hub grants is full");
            }
        }
    }

    /// Starts to save a commit's metadata for an outage, unless that was recently done for the same
    /// credentials.
    pub(super) fn spawn_outage_preparation(&self, work: OutagePreparation) {
        let repository = work.hub_facts.resource.repository_url_path.clone();
        let key = (
            repository,
            work.commit.clone(),
            CredentialHash::new(&work.headers, &Auth::default()),
        );
        if !self.prepared.contains(&key) {
            let prepared = self.prepared.clone();
            // The key is recorded inside the background task. If `preparations` is full, it drops
            // the task, and the commit must not count as prepared.
            self.preparations.spawn(async move {
                if prepared.insert_if_absent(key) {
                    work.run().await;
                }
            });
        }
    }

    /// Revokes a client's grants in a repository.
    pub(super) fn revoke(&self, repository: &str, client: &UpstreamRequest) {
        let revoked = client.credential_hash();
        lock(&self.files).revoke(|(url, credentials), _| {
            *credentials == revoked && file_url::repository(url.path()) == repository
        });
    }
}
