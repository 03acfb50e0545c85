//! Caches the hub's description of a file at a commit, per client. The description is what the
//! hub's response to a HEAD says about the file. The hub may describe a file to a client that it
//! would not let download it, so a description is the client's grant only if `HubFile::is_granted`
//! is true. The GET after a HEAD then needs no second check with the hub, and nor do the further
//! ranges of that download.
//!
//! This module also limits the background work that prepares commits for an outage.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::headers::fits_in_cache_entry;
use darter_common::lock::lock;
use darter_common::sizes::{BuiltInLimits, LIMIT_REACHED_LOG_TARGET};
use darter_upstream::{Auth, CredentialHash, UpstreamRequest};
use http::Uri;
use http::header::RANGE;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::commit_grants::CommitGrants;
use super::file_url;
use super::metadata::HubFile;
use super::prepare::OutagePreparation;
use crate::authorize::GRANT_TTL;
use crate::authorize::grant_cache::{CachedCheck, GrantCache};
use crate::background::BackgroundTasks;
use crate::range::continues_download;

/// The number of commits that are *prepared* at once. To prepare a commit is to save the listing of
/// its files and the hub's description of the commit, for an outage (see `prepare`). A commit
/// beyond this limit is skipped until a client next downloads one of its files.
const PREPARATIONS_MAX: usize = 8;

/// The shortest time between two preparations of one commit with the same credentials.
const PREPARATION_INTERVAL: Duration = Duration::from_secs(600);

/// The number of saved listings that are read at once to build stale responses. Further requests
/// wait.
const LISTINGS_IN_MEMORY_MAX: usize = 8;

/// The cached descriptions of files, and the limits on saving and reading the listings of commits.
pub(crate) struct HubGrants {
    /// Files by their URL and the client's credentials.
    files: Mutex<GrantCache<(Uri, CredentialHash), DescribedFile>>,
    pub(super) commits: CommitGrants,
    /// The preparations that have started within the last `PREPARATION_INTERVAL`, by repository,
    /// commit and credentials.
    prepared: Arc<Expiring<(String, String, CredentialHash)>>,
    preparations: BackgroundTasks,
    /// Each permit allows one saved listing in memory. No permit is held while the agent waits for
    /// a client, so a slow client cannot block the others.
    pub(super) listing_permits: Semaphore,
}

struct DescribedFile {
    file: HubFile,
    /// Whether a download has used the description. Another download then needs a new one.
    has_download_begun: bool,
}

impl HubGrants {
    pub(crate) fn new(built_in_limits: &BuiltInLimits) -> Self {
        Self {
            files: Mutex::new(GrantCache::new(built_in_limits.hub_grants_max)),
            commits: CommitGrants::default(),
            prepared: Arc::new(Expiring::new(
                built_in_limits.hub_grants_max,
                PREPARATION_INTERVAL,
            )),
            preparations: BackgroundTasks::new(PREPARATIONS_MAX),
            listing_permits: Semaphore::new(LISTINGS_IN_MEMORY_MAX),
        }
    }

    /// Returns the description that is cached for the URL and credentials of `request`, unless it
    /// has expired or the request would begin a second download with it. A URL with a branch or a
    /// tag finds nothing, because descriptions are cached only under URLs that name a commit.
    pub(super) fn get_for_download(&self, request: &UpstreamRequest) -> Option<HubFile> {
        let key = (request.url.clone(), request.credential_hash());
        let mut grants = lock(&self.files);
        let described = &grants.get(&key, Instant::now())?.value;
        let continues = continues_download(&request.headers, described.file.length);
        (continues || !described.has_download_begun).then(|| described.file.clone())
    }

    /// Returns a description even if it has expired. The caller must not treat it as a grant.
    pub(super) fn get_even_if_expired(
        &self,
        url: &Uri,
        request: &UpstreamRequest,
    ) -> Option<HubFile> {
        let key = (url.clone(), request.credential_hash());
        let mut grants = lock(&self.files);
        Some(grants.get_even_if_expired(&key)?.value.file.clone())
    }

    /// Caches a file's description for the credentials of `request`. The key has the request's URL
    /// with the commit in place of any branch or tag. Nothing is cached if the description is too
    /// large, or if its headers name no commit.
    pub(super) fn insert(&self, request: &UpstreamRequest, file: &HubFile) {
        self.insert_with_ttl(request, file, GRANT_TTL);
    }

    /// Makes the client's next download of the file need a new check.
    pub(super) fn use_up(&self, request: &UpstreamRequest, file: &HubFile) {
        if !request.headers.contains_key(RANGE) {
            return self.insert_with_ttl(request, file, Duration::ZERO);
        }
        let url = file_url::url_at_named_commit(&request.url, &file.headers);
        let key = url.map(|url| (url, request.credential_hash()));
        let mut grants = lock(&self.files);
        if let Some(described) = key.and_then(|key| grants.value_mut(&key)) {
            described.has_download_begun = true;
        }
    }

    fn insert_with_ttl(&self, request: &UpstreamRequest, file: &HubFile, ttl: Duration) {
        let url_bytes = request.url.to_string().len() + file.url.to_string().len();
        if fits_in_cache_entry(&file.headers, url_bytes)
            && let Some(url) = file_url::url_at_named_commit(&request.url, &file.headers)
        {
            let now = Instant::now();
            let entry = CachedCheck {
                value: DescribedFile {
                    file: file.clone(),
                    has_download_begun: false,
                },
                asked_at: now,
                expires_at: now + ttl,
            };
            let mut grants = lock(&self.files);
            grants.insert((url, request.credential_hash()), entry);
            if grants.is_full() {
                tracing::debug!(target: LIMIT_REACHED_LOG_TARGET, "the table of hub grants is full");
            }
        }
    }

    /// Starts to prepare a commit for an outage, unless a preparation of that commit with the same
    /// credentials has started within the last `PREPARATION_INTERVAL`.
    pub(super) fn spawn_outage_preparation(&self, preparation: OutagePreparation) {
        let requested_resource = &preparation.hub_facts.resource;
        // A preparation's requests have no credentials other than those in their headers.
        let credentials = CredentialHash::new(&preparation.headers, &Auth::default());
        let key = (
            requested_resource.repository_url_path.clone(),
            preparation.commit.clone(),
            credentials,
        );
        if !self.prepared.contains(&key) {
            let prepared = self.prepared.clone();
            // The key is recorded only once the background task runs. `spawn` drops the task if
            // `PREPARATIONS_MAX` are running, and the commit must then not count as prepared.
            self.preparations.spawn(async move {
                if prepared.insert_if_absent(key) {
                    preparation.run().await;
                }
            });
        }
    }

    /// Revokes the grants that the credentials of `request` have in a repository, by removing their
    /// cached descriptions. `repository` is the part of a file's URL path that precedes
    /// `/resolve/`.
    pub(super) fn revoke(&self, repository: &str, request: &UpstreamRequest) {
        let revoked_credentials = request.credential_hash();
        self.commits.revoke(repository, &revoked_credentials);
        lock(&self.files).revoke(|(url, credentials), _| {
            *credentials == revoked_credentials && file_url::repository(url.path()) == repository
        });
    }
}
