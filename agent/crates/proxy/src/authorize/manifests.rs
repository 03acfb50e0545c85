//! Records what the registry has said about a manifest, and what follows for the manifest's blobs.

use std::time::Duration;

use darter_common::clock::WallTime;
use darter_facts::fact::{FactValue, Subject};
use darter_images::manifest::{Descriptor, ImageManifest};
use darter_swarm::tags::ManifestInfo;
use darter_tracker::Digest;
use darter_upstream::UpstreamRequest;
use http::HeaderMap;
use tokio::time::{Instant, timeout};

use super::headers::{default_blob_headers, default_manifest_headers};
use super::principal::Principal;
use super::query::{AccessQuery, AccessResult, Repository, RepositoryItem};
use super::{Authorizer, check};

/// How long a client waits to learn whether its manifest is blocked (see
/// `Authorizer::record_block`). The agent asks the homes of the repository's facts, which are the
/// members to which those facts are replicated. A live home responds in milliseconds. After the
/// timeout, this node's own facts decide.
const BLOCK_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// The grant that follows from the registry's response to a GET of a manifest, as opposed to a
/// HEAD.
pub(crate) struct GetGrant {
    pub(crate) length: u64,
    pub(crate) headers: HeaderMap,
    pub(crate) requested_at: Instant,
}

impl Authorizer {
    /// Parses a manifest that the registry has served, and grants the client the manifest's blobs
    /// for a minute. If the body is not an image's manifest, the result lists no blobs.
    ///
    /// Call this only for the registry's own 200 response to a GET whose URL has no query. A query
    /// may contain credentials.
    pub(crate) fn record_manifest_blob_grants(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        content_type: &str,
        body: &[u8],
        requested_at: Instant,
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        let principal = self.principal(repository, request);
        if !manifest.blobs.is_empty() {
            let image_digest = None;
            self.record_served(repository, &principal, image_digest, requested_at);
        }
        self.grant_blobs(repository, &principal, &manifest, requested_at);
        manifest
    }

    /// Records the registry's response about a manifest, and grants the client that manifest for a
    /// minute. Call this only if the registry has sent this node or a peer a 200 response to a HEAD
    /// or GET whose URL has no query.
    pub(crate) fn record_manifest_head(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        ManifestInfo { digest, length, .. }: ManifestInfo,
        response_headers: &HeaderMap,
        requested_at: Instant,
    ) {
        let principal = self.principal(repository, request);
        let item = RepositoryItem::manifest(digest);
        for confirmed_at in principal.confirmation_times(requested_at) {
            self.record_item_fact(repository, item, length, response_headers, confirmed_at);
        }
        self.record_served(repository, &principal, Some(digest), requested_at);
        let query = AccessQuery::new(repository, &principal, item);
        let headers = check::forwarded_headers(response_headers);
        let access_result = AccessResult::Granted { length, headers };
        self.cache()
            .insert_response(query, access_result, requested_at, requested_at);
    }

    /// Like [`Self::record_manifest_head`], for a GET. A successful GET also ends any block of the
    /// manifest (see `Self::record_block`).
    pub(crate) fn record_manifest_get(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        manifest_info: ManifestInfo,
        response_headers: &HeaderMap,
        requested_at: Instant,
    ) {
        let ManifestInfo { digest, length, .. } = manifest_info;
        self.outage_grants.record(
            repository,
            Subject::manifest_get(digest),
            FactValue::Manifest(manifest_info),
            WallTime::from_instant(requested_at),
        );
        self.record_manifest_head(
            repository,
            request,
            manifest_info,
            response_headers,
            requested_at,
        );
        let query = self.manifest_get_query(repository, request, digest);
        let headers = check::forwarded_headers(response_headers);
        let access_result = AccessResult::Granted { length, headers };
        self.cache()
            .insert_response(query, access_result, requested_at, requested_at);
    }

    /// Returns the client's grant from a GET of a manifest within the last minute, if it has one.
    pub(crate) fn cached_grant_from_get(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
    ) -> Option<GetGrant> {
        let query = self.manifest_get_query(repository, request, digest);
        let mut cache = self.cache();
        let AccessResult::Granted { length, headers } =
            cache.access_result(&query, Instant::now())?
        else {
            return None;
        };
        Some(GetGrant {
            length,
            headers,
            requested_at: cache.granted_at_even_if_ended(&query)?,
        })
    }

    /// Records that the registry refuses the GET of a manifest to a client that may read its
    /// repository. Such a *block* may come from a vulnerability scanner. The block is stored as the
    /// withdrawal of the fact that a GET has succeeded. Until a GET succeeds again, no node serves
    /// the manifest from its cache. The withdrawal is replicated even if `when_registry_down` is
    /// `deny`, because under that setting too, other members serve manifests to the clients whose
    /// grants they have cached.
    pub(crate) fn record_block(&self, repository: &Repository, digest: Digest) {
        let facts = &self.outage_grants.facts;
        let subject = Subject::manifest_get(digest);
        facts.withdraw(&repository.fact_scope(), subject, WallTime::now());
    }

    /// Returns whether the last GET of a manifest, by any member, has led to
    /// [`Self::record_block`].
    pub(crate) async fn is_blocked(&self, repository: &Repository, digest: Digest) -> bool {
        let facts = &self.outage_grants.facts;
        let scope = repository.fact_scope();
        let fetch = facts.fetch_from_homes(&scope, Subject::manifest_get(digest));
        let _ = timeout(BLOCK_LOOKUP_TIMEOUT, fetch).await;
        self.is_known_as_blocked(repository, digest)
    }

    pub(super) fn is_known_as_blocked(&self, repository: &Repository, digest: Digest) -> bool {
        let subject = Subject::manifest_get(digest);
        self.outage_grants
            .local_fact(repository, &subject)
            .is_withdrawn()
    }

    /// Records the grant that the registry gave the same credentials on another node at
    /// `granted_at`, either for a GET or a HEAD of the manifest. If this node has asked the
    /// registry since, or the client has been refused since, nothing is recorded.
    pub(crate) fn record_grant_from_peer(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        manifest_info: ManifestInfo,
        granted_at: Instant,
        is_for_get: bool,
    ) {
        let query = AccessQuery {
            needs_get: is_for_get,
            ..self.manifest_query(repository, request, manifest_info.digest)
        };
        if self.cache().last_asked_or_refused_at(&query) >= Some(granted_at) {
            return;
        }
        let headers = default_manifest_headers(&manifest_info.digest, manifest_info.media_type);
        if is_for_get {
            self.record_manifest_get(repository, request, manifest_info, &headers, granted_at);
        } else {
            self.record_manifest_head(repository, request, manifest_info, &headers, granted_at);
        }
    }

    /// Returns whether a grant or a refusal for this client and manifest is cached.
    pub(crate) fn has_cached_grant_or_refusal(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
    ) -> bool {
        let query = self.manifest_query(repository, request, digest);
        self.cache().access_result(&query, Instant::now()).is_some()
    }

    /// Returns the time of the registry's grant for a manifest, if the client still has it.
    pub(crate) fn manifest_granted_at(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
    ) -> Option<Instant> {
        let query = self.manifest_query(repository, request, digest);
        let mut cache = self.cache();
        // The first lookup rules out a grant that has ended.
        cache.access_result(&query, Instant::now())?;
        cache.granted_at_even_if_ended(&query)
    }

    /// Returns whether this node knows that the repository has an item.
    pub(crate) fn is_known_to_exist(&self, repository: &Repository, item: RepositoryItem) -> bool {
        self.outage_grants
            .local_fact(repository, &item.fact_subject())
            .value()
            .is_some()
    }

    /// Forgets that a repository has a blob or manifest, and all grants for it.
    pub(crate) fn forget_item_and_grants(&self, repository: &Repository, item: RepositoryItem) {
        let was_known = self.is_known_to_exist(repository, item);
        if was_known {
            self.cache().revoke_item_grants(repository, item);
        }
        // A manifest is withdrawn even if this node has no fact about it. The withdrawal also
        // overrides the facts that other members have about the manifest.
        if was_known || item.is_manifest {
            self.outage_grants.withdraw(repository, item.fact_subject());
        }
    }

    /// Like [`Self::record_manifest_blob_grants`], for a verified manifest that the swarm served.
    ///
    /// The grants for its blobs date from the registry's grant for the manifest, so they expire
    /// with that grant, and do not prolong the access of revoked credentials. If the client has no
    /// such grant, as in an outage, each blob needs its own check. The blobs are recorded as
    /// confirmed at the times at which the registry first and last confirmed the manifest.
    pub(crate) fn record_cached_manifest_blob_grants(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
        content_type: &str,
        body: &[u8],
    ) -> ImageManifest {
        let manifest = ImageManifest::parse(content_type, body).unwrap_or_default();
        let principal = self.principal(repository, request);
        let manifest_fact = self
            .outage_grants
            .local_fact(repository, &Subject::Manifest(digest));
        if manifest_fact.value().is_some() {
            self.record_blob_facts(repository, &manifest, manifest_fact.first_confirmed_at);
            self.record_blob_facts(repository, &manifest, manifest_fact.confirmed_at);
        }
        self.outage_grants
            .record_children(repository, principal.identity, digest, body);
        if let Some(granted_at) = self.manifest_granted_at(repository, request, digest) {
            self.grant_blobs(repository, &principal, &manifest, granted_at);
        }
        manifest
    }

    /// Grants the client the blobs of a manifest, as of the registry's grant for that manifest.
    /// Only the blobs whose presence the registry has checked when the manifest was pushed are
    /// granted. A registry need not check the blobs of an artifact that is not an image.
    fn grant_blobs(
        &self,
        repository: &Repository,
        principal: &Principal,
        manifest: &ImageManifest,
        granted_at: Instant,
    ) {
        for confirmed_at in principal.confirmation_times(granted_at) {
            self.record_blob_facts(repository, manifest, WallTime::from_instant(confirmed_at));
        }
        let mut cache = self.cache();
        for blob in manifest.blobs_checked_on_push().iter().copied() {
            let query = AccessQuery::new(repository, principal, RepositoryItem::blob(blob.digest));
            let length = cache.confirmed_or_listed_length(repository, blob);
            let headers = default_blob_headers(&blob.digest);
            cache.insert_response(
                query,
                AccessResult::Granted { length, headers },
                granted_at,
                granted_at,
            );
        }
    }

    /// Records that the repository had a manifest's blobs at `confirmed_at`. As in
    /// [`Self::grant_blobs`], only the blobs that the registry has checked on push count. Also
    /// records the manifest's first blob as the witness, even if the registry has not checked it.
    fn record_blob_facts(
        &self,
        repository: &Repository,
        manifest: &ImageManifest,
        confirmed_at: WallTime,
    ) {
        let outage_grants = &self.outage_grants;
        let scope = repository.fact_scope();
        let fact_value = |blob: Descriptor| {
            FactValue::Blob(
                blob.digest,
                self.cache().confirmed_or_listed_length(repository, blob),
            )
        };
        // These facts are not replicated, because other members can derive them from the manifest
        // too.
        for &blob in manifest.blobs_checked_on_push() {
            let subject = Subject::Blob(blob.digest);
            outage_grants
                .facts
                .record_locally(&scope, subject, fact_value(blob), confirmed_at);
        }
        // The first blob becomes the repository's *witness*: after a refusal, a request for it
        // shows whether the client has lost access to the whole repository.
        if let Some(&blob) = manifest.blobs.first() {
            outage_grants.record(repository, Subject::Witness, fact_value(blob), confirmed_at);
        }
    }
}
