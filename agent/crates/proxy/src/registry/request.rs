//! A request to a registry, with everything that its handling needs, and the state that all such
//! requests share.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::registry::{RegistryPath, Resource, sibling_url};
use darter_common::server::Server;
use darter_common::single_flight::SingleFlight;
use darter_exchange::pull::ClientIdentity;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_facts::possession::repository_task;
use darter_images::{ImageName, Images};
use darter_metrics::MissReason;
use darter_swarm::tags::TagUpdate;
use darter_tracker::{Digest, TaskId};
use darter_upstream::UpstreamRequest;
use http::Uri;

use super::challenges::Challenges;
use super::grants::GrantSharing;
use super::quota::Quotas;
use super::tags::{DatedTag, TagQuery, TagResolver};
use crate::adapter::{Content, ContentKind, Grant, Services};
use crate::authorize::headers::accepts_index_for;
use crate::authorize::{
    AccessResult, OutageGrants, OutageIdentity, Principal, Repository, RepositoryItem,
};
use crate::background::BackgroundTasks;
use crate::client_request::ClientRequest;

/// How long a registry's refusal of the node identity is relied on before the module
/// `identity_grants` may check again. The time is short, because the operator may be about to give
/// that identity the missing permission. It is also the least time between two checks that a node
/// starts for one manifest.
pub(super) const REFUSED_IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The capacity of `RegistryState::served_stale`, and the lifetime of its entries. A tool that
/// deletes an image does so right after it has resolved the tag, so a short time is enough.
const SERVED_STALE_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
const SERVED_STALE_TTL: Duration = Duration::from_secs(60);

/// The number of images for which `RegistryState::missing_blob_downloads` run at one time. A
/// further image is skipped until its next pull.
const MISSING_BLOB_DOWNLOADS_MAX: usize = 16;

/// The number of tokio tasks of the module `background_checks` that run at one time. They get
/// grants for those blobs and manifests of an image that its client skips. A further check is
/// skipped until its client's next request.
const ACCESS_CHECKS_MAX: usize = 64;

/// The number of checks that run at one time in each of `identity_checks_after_pull`,
/// `identity_checks_after_refusal` and `possession_provers` of `RegistryState`. A node that starts
/// may pull a hundred images, and request the tag, the index and one platform's manifest of each. A
/// further manifest is skipped until its next pull.
const MANIFEST_CHECKS_MAX: usize = 512;

/// The capacity and the entries' lifetime for `granted_platform_manifests` and `attempted_proofs`
/// of `RegistryState`. `started_identity_checks` uses only the capacity. A forgotten check is
/// repeated.
const RECENT_CHECKS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
const RECENT_CHECKS_TTL: Duration = Duration::from_secs(3600);

/// How many passwords are remembered, sealed, after a client has got a token with them, and for how
/// long. A pull may use its token for minutes. If the registry refuses the token, the module
/// `password` tests whether the password has become wrong for the whole registry. It cannot test a
/// password that has been forgotten, so the refusal then revokes the grants for only one
/// repository.
const SEALED_PASSWORDS_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();
const SEALED_PASSWORDS_TTL: Duration = Duration::from_secs(900);

/// What this process remembers of registries. The facts that outlast the process are in
/// `FactStore`.
pub(crate) struct RegistryState {
    pub(crate) tags: TagResolver,
    /// The tokio tasks of `background_checks`.
    pub(super) access_checks: BackgroundTasks,
    /// The manifests of an index's platforms for which `background_checks` has got a grant on
    /// behalf of a client within `RECENT_CHECKS_TTL`. An `OutageIdentity` is the identity under
    /// which a client's grants are recorded for outages. Unlike a token, it usually stays the same
    /// from one pull to the next.
    pub(super) granted_platform_manifests:
        Arc<Expiring<(Repository, OutageIdentity, RepositoryItem)>>,
    /// `None` unless the setting `manifest_ttl` lets nodes share their grants for manifests.
    pub(crate) grant_sharing: Option<GrantSharing>,
    /// Each registry's latest challenges, which the agent replays to clients in an outage.
    pub(crate) challenges: Challenges,
    /// `None` until `Proxy::with_images` sets it, which an agent does at its start.
    pub(crate) images: Option<Arc<Images>>,
    /// The tokio tasks of the module `complete`. For an image that the nodes keep or unpack, they
    /// download the blobs that its client has skipped.
    pub(crate) missing_blob_downloads: BackgroundTasks,
    /// The tokio tasks of `identity_grants` that follow a pull.
    pub(super) identity_checks_after_pull: BackgroundTasks,
    /// The manifests for which one of `identity_checks_after_pull` has started within
    /// `REFUSED_IDENTITY_CHECK_INTERVAL`.
    pub(super) started_identity_checks: Expiring<(Repository, Digest)>,
    /// The tokio tasks of `identity_grants` that start when a registry has refused a client. They
    /// may revoke grants, so they have their own limit, which the checks after pulls cannot use up.
    pub(super) identity_checks_after_refusal: BackgroundTasks,
    /// The tokio tasks of `possession`. Each asks a repository of an untrusted registry to prove
    /// that it has the layers that a client has skipped.
    pub(super) possession_provers: BackgroundTasks,
    /// The blobs for which a proof of possession is being requested, or has been settled within
    /// `RECENT_CHECKS_TTL`: the repository has given the proof, or has served wrong bytes.
    pub(super) attempted_proofs: Arc<Expiring<(Repository, Digest)>>,
    /// What the repositories of metered registries have reported about their quotas.
    pub(super) quotas: Quotas,
    /// The running GETs that fetch a manifest after a tag has resolved to its digest. The key is a
    /// hash of the URL and the credentials.
    pub(super) manifest_gets: SingleFlight<blake3::Hash, ()>,
    /// By registry and identity: the URL of the token service to which a password was sent, and
    /// that password. The password is sealed in the format of a substitute token (see
    /// `crate::realm`).
    pub(super) sealed_passwords: Expiring<(Server, OutageIdentity), (Uri, String)>,
    /// The manifests that were the stale response for a tag within `SERVED_STALE_TTL`. A `DELETE`
    /// of one is refused, because the tag may have moved, and the client would then delete the
    /// wrong image.
    served_stale: Expiring<(Repository, Digest)>,
}

impl RegistryState {
    pub(crate) fn new(grant_sharing: Option<GrantSharing>) -> Self {
        Self {
            tags: TagResolver::new(),
            access_checks: BackgroundTasks::new(ACCESS_CHECKS_MAX),
            granted_platform_manifests: Arc::new(Expiring::new(
                RECENT_CHECKS_MAX,
                RECENT_CHECKS_TTL,
            )),
            grant_sharing,
            challenges: Challenges::default(),
            images: None,
            missing_blob_downloads: BackgroundTasks::new(MISSING_BLOB_DOWNLOADS_MAX),
            identity_checks_after_pull: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            started_identity_checks: Expiring::new(
                RECENT_CHECKS_MAX,
                REFUSED_IDENTITY_CHECK_INTERVAL,
            ),
            identity_checks_after_refusal: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            possession_provers: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            attempted_proofs: Arc::new(Expiring::new(RECENT_CHECKS_MAX, RECENT_CHECKS_TTL)),
            quotas: Quotas::new(),
            manifest_gets: SingleFlight::default(),
            sealed_passwords: Expiring::new(SEALED_PASSWORDS_MAX, SEALED_PASSWORDS_TTL),
            served_stale: Expiring::new(SERVED_STALE_MAX, SERVED_STALE_TTL),
        }
    }

    /// Invalidates the cached resolution of a tag or digest, and the grants for it that nodes
    /// share. This applies to all credentials.
    pub(crate) async fn invalidate_lookup_and_grants(
        &self,
        repository: &Repository,
        tag_or_digest: &str,
    ) {
        // The homes of tags also cache the grants for a digest. The digest then takes the tag's
        // place in `tag_id`.
        let tag_id = TagQuery::for_any_accept_header(repository, tag_or_digest).tag;
        // The old digest may be in three places, each of which feeds the next: the tag's home, this
        // node's running lookups of the tag, and the grants that nodes share under `manifest_ttl`.
        // They are invalidated in that order, because a client could otherwise refill one place
        // from the one before it. A running lookup is invalidated by letting no further client join
        // it.
        self.tags.homes.tell(tag_id, TagUpdate::Forget).await;
        self.tags
            .in_flight
            .close_to_new_waiters(|(looked_up_id, _)| *looked_up_id == tag_id);
        if self.grant_sharing.is_some() {
            self.tags
                .homes
                .tell(tag_id.id_for_grants(), TagUpdate::Forget)
                .await;
        }
    }

    /// Makes the cluster forget a tag: both its cached resolution and its facts for outages.
    pub(crate) async fn forget_tag(&self, services: &Services, repository: &Repository, tag: &str) {
        let withdraw = || {
            for subject in tag_subjects(tag) {
                services
                    .authorizer
                    .outage_grants
                    .withdraw(repository, subject);
            }
        };
        withdraw();
        self.invalidate_lookup_and_grants(repository, tag).await;
        // Until the grants that nodes share were invalidated, a request could use one of them, and
        // so record the tag's old digest as a fact again.
        if self.grant_sharing.is_some() {
            withdraw();
        }
    }
}

/// Returns the two subjects under which facts about a tag are stored: the first is for clients that
/// accept an image index, and the second for the others.
pub(super) fn tag_subjects(tag: &str) -> [Subject; 2] {
    [Subject::Tag, Subject::TagForNoIndexClients].map(|subject| subject(tag.to_owned()))
}

/// A request to a registry.
pub(crate) struct RegistryRequest<'a> {
    pub(super) services: &'a Services,
    pub(super) state: &'a RegistryState,
    pub(super) client_request: &'a ClientRequest,
    pub(super) path: &'a RegistryPath,
    pub(super) repository: Repository,
}

impl<'a> RegistryRequest<'a> {
    pub(crate) fn new(
        services: &'a Services,
        state: &'a RegistryState,
        client_request: &'a ClientRequest,
        path: &'a RegistryPath,
    ) -> Self {
        let repository = Repository::from_path(
            &client_request.upstream_request,
            client_request.contacted_server.clone(),
            path,
            client_request.outage_policy,
        );
        Self {
            services,
            state,
            client_request,
            path,
            repository,
        }
    }

    /// Returns a copy of this request whose `repository` is the one at the registry's pull-through
    /// cache. Returns `None` if there is no such cache, or if the client does not use the agent as
    /// an HTTP proxy.
    pub(super) fn at_pull_through_cache(&self) -> Option<Self> {
        let (repository, _path) = Repository::from_request(
            self.client_request.pull_through_cache_request.as_ref()?,
            self.repository.when_registry_down,
        )?;
        Some(Self {
            repository,
            ..*self
        })
    }

    /// Returns the same request under each name of its registry, that is, each scheme and host
    /// under which the registry is known.
    pub(super) fn at_each_registry_alias(&self) -> Vec<Self> {
        let aliases = self.repository.aliases(&self.services.upstream);
        Vec::from_iter(aliases.into_iter().map(|repository| Self {
            repository,
            ..*self
        }))
    }

    /// Returns whether the URL has no query. A query may contain credentials, or change the
    /// response.
    pub(super) fn has_no_query_string(&self) -> bool {
        self.client_request.url().query().is_none()
    }

    pub(super) fn tag(&self) -> Option<&'a str> {
        match &self.path.resource {
            Resource::Tag(tag) => Some(tag),
            _ => None,
        }
    }

    /// Returns the requested content, if a digest names it.
    pub(super) fn item_by_digest(&self) -> Option<RepositoryItem> {
        match self.path.resource {
            Resource::Blob(digest) => Some(RepositoryItem::blob(digest)),
            Resource::ManifestByDigest(digest) => Some(RepositoryItem::manifest(digest)),
            _ => None,
        }
    }

    /// Returns the image's name at the registry that the client has named. Returns `None` unless
    /// the contacted server is a trusted registry, no setting makes the request bypass the swarm,
    /// and the URL has no query.
    pub(super) fn trusted_image_name(&self) -> Option<ImageName> {
        let is_trusted = self.client_request.is_upstream_trusted
            && self.client_request.configured_bypass.is_none()
            && self.has_no_query_string();
        if !is_trusted {
            return None;
        }
        // `requested_url` is the URL as the client wrote it. `url()` may be at a pull-through
        // cache.
        let path = RegistryPath::parse(self.client_request.requested_url.path())?;
        ImageName::from_registry_path(&self.client_request.named_server.authority(), &path)
    }

    /// Returns the task for a digest. Returns `None` for a SHA-512 digest at an untrusted registry,
    /// because a task ID is too short for both such a digest and the hash that identifies the
    /// repository.
    ///
    /// Any server can claim to have a digest. Trusted registries share one task per digest. Each
    /// repository of an untrusted registry has its own task, so its clients cannot read what that
    /// repository would not serve, and other clients never receive its bytes.
    pub(super) fn task(&self, digest: Digest) -> Option<TaskId> {
        if self.client_request.is_upstream_trusted {
            return Some(TaskId::blob(digest));
        }
        repository_task(&self.repository.fact_scope(), digest)
    }

    /// Returns the client's request for other content of the same repository.
    pub(super) fn request_for(&self, item: RepositoryItem) -> Option<UpstreamRequest> {
        let resource = if item.is_manifest {
            Resource::ManifestByDigest(item.digest)
        } else {
            Resource::Blob(item.digest)
        };
        Some(UpstreamRequest {
            url: sibling_url(self.client_request.url(), resource)?,
            ..self.client_request.upstream_request.clone()
        })
    }

    /// Returns the identity by which prefetching recognises this client's requests.
    pub(super) fn prefetch_identity(&self) -> ClientIdentity {
        ClientIdentity {
            registry: self.repository.registry.clone(),
            repository: self.repository.name.clone(),
            credential_hash: self.client_request.upstream_request.credential_hash(),
            quirks: self.client_request.quirks,
        }
    }

    /// Identifies the client by its credentials. A token that was fetched through the agent is
    /// traced to the credentials for which it was issued.
    pub(super) fn principal(&self) -> Principal {
        let authorizer = &self.services.authorizer;
        authorizer.principal(&self.repository, &self.client_request.upstream_request)
    }

    /// Checks whether the client may read the blob at the URL that it has requested.
    pub(super) async fn authorize_blob(&self, digest: Digest) -> AccessResult {
        let request = &self.client_request.upstream_request;
        let authorizer = &self.services.authorizer;
        let item = RepositoryItem::blob(digest);
        if self.reuses_grants() {
            authorizer.check(request, &self.repository, item).await
        } else {
            authorizer.confirm(request, &self.repository, item).await
        }
    }

    /// Returns whether the operator spares the registry requests, with `tag_ttl` or `manifest_ttl`.
    /// Otherwise the registry authorizes each request itself.
    pub(super) fn reuses_grants(&self) -> bool {
        let client_request = self.client_request;
        let tag_ttl = self.state.tags.ttls.for_registry(
            &client_request.named_server,
            &client_request.contacted_server,
        );
        !tag_ttl.is_zero()
            || (self.state.grant_sharing.is_some() && client_request.is_upstream_trusted)
    }

    /// Describes the requested blob. `grant` is an error if the blob must bypass the swarm, and
    /// then gives the reason.
    pub(super) fn describe_blob(
        &self,
        digest: Digest,
        grant: Result<Grant, MissReason>,
    ) -> Content {
        let client_request = self.client_request;
        let authorizer = &self.services.authorizer;
        let item = RepositoryItem::blob(digest);
        // This finds a cached grant even if it has expired, or the client has been refused since.
        let granted_at = authorizer.granted_at_even_if_ended(
            &client_request.upstream_request,
            &self.repository,
            item,
        );
        Content {
            kind: ContentKind::Blob {
                client: self.has_no_query_string().then(|| self.prefetch_identity()),
                // Whether the registry has confirmed that this client gets the blob. If it has not,
                // bytes that do not match the digest may be the registry's sign-in page, and not a
                // damaged blob.
                is_confirmed: self.has_no_query_string() && granted_at.is_some(),
                is_file: client_request.hints.is_named_as_file,
            },
            upstream_request: client_request.upstream_request.clone(),
            // The intent is what the client's headers say about its purpose, such as `no-cache`.
            intent: client_request.read_intent(),
            task: self.task(digest),
            digest: Some(digest),
            grant,
            // The guard keeps a client that resumes from mixing two versions. A digest names only
            // one version, so it needs none.
            version_guard: None,
        }
    }

    /// Returns the handle through which grants and other facts are recorded and read for outages.
    pub(super) fn outage_grants(&self) -> &'a OutageGrants {
        &self.services.authorizer.outage_grants
    }

    /// Returns what this node knows about `subject` in the repository, without asking the cluster.
    pub(super) fn local_fact(&self, subject: &Subject) -> Fact {
        self.outage_grants().local_fact(&self.repository, subject)
    }

    /// Returns what the cluster knows about each of `subjects`.
    pub(super) async fn fetch_facts<const N: usize>(
        &self,
        scope: &Scope,
        subjects: [Subject; N],
    ) -> [Fact; N] {
        let facts = &self.outage_grants().facts;
        facts.fetch(scope, subjects.to_vec()).await;
        subjects.map(|subject| facts.get(scope, &subject))
    }

    /// Returns what the cluster knows about a tag, in the order of [`tag_subjects`]. Under
    /// `when_registry_down: deny`, only this node's facts are read.
    pub(super) async fn fetch_tag_facts(&self, tag: &str) -> [Fact; 2] {
        let subjects = tag_subjects(tag);
        if self.repository.allows_stale() {
            return self
                .fetch_facts(&self.repository.fact_scope(), subjects)
                .await;
        }
        subjects.map(|subject| self.local_fact(&subject))
    }

    pub(super) async fn forget_tag(&self, tag: &str) {
        self.state
            .forget_tag(self.services, &self.repository, tag)
            .await;
    }

    /// Records the manifest that the requested tag has resolved to. An index is always recorded
    /// under the first of the [`tag_subjects`]. For any other manifest, the client's `Accept`
    /// decides the subject.
    pub(super) fn record_tag_as_fact(&self, (manifest_info, resolved_at): DatedTag) {
        let Some([index_subject, no_index_subject]) = self.tag().map(tag_subjects) else {
            return;
        };
        let media_type = manifest_info.media_type;
        // `accepts_index_for` looks for the type of index that goes with `media_type`: an OCI index
        // for the OCI types, and otherwise a Docker manifest list.
        let is_for_index_clients =
            accepts_index_for(self.client_request.headers(), media_type) || media_type.is_index();
        let subject = if is_for_index_clients {
            index_subject
        } else {
            no_index_subject
        };
        let value = FactValue::Manifest(manifest_info);
        let resolved_at = WallTime::from_instant(resolved_at);
        self.outage_grants()
            .record(&self.repository, subject, value, resolved_at);
    }

    /// Records that a stale response has resolved the requested tag to `digest`.
    pub(super) fn record_served_stale(&self, digest: Digest) {
        if self.tag().is_some() {
            self.state
                .served_stale
                .insert((self.repository.clone(), digest), ());
        }
    }

    pub(super) fn was_served_for_stale_tag(&self, digest: Digest) -> bool {
        self.state
            .served_stale
            .contains(&(self.repository.clone(), digest))
    }

    /// Records the repository's name as image names spell it, if its registry is trusted. With that
    /// fact, the repository's manifests are listed among this node's images.
    pub(super) fn record_repository_name(&self) {
        if let Some(image) = self.trusted_image_name() {
            let name = FactValue::Text(image.qualified_repository().to_owned());
            self.outage_grants().record(
                &self.repository,
                Subject::CanonicalRepositoryName,
                name,
                WallTime::now(),
            );
        }
    }

    /// Records the image name under which the client has requested the manifest `digest`. A name
    /// with a tag is always recorded, and one with a digest only if the manifest has no name yet.
    /// The names stay in memory, and give tasks their readable names.
    pub(super) fn record_image_name(&self, digest: Digest) {
        let names = self.services.blobs.image_names();
        // For a request by tag, this is `repository:tag`. For a request by digest, it is the
        // digest's name in `names`, or else only the repository.
        let name = self.client_request.requested_item(names).name;
        if self.tag().is_some() {
            names.record_image(digest, &name);
        } else if self.path.resource == Resource::ManifestByDigest(digest)
            && names.image_of(&digest).is_none()
        {
            names.record_image(digest, &format!("{name}@{digest}"));
        }
    }
}
