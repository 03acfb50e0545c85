//! A request to a registry, with everything that its handling needs.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::metrics::MissReason;
use darter_common::registry::{RegistryPath, Resource, sibling_url};
use darter_common::server::Server;
use darter_common::single_flight::SingleFlight;
use darter_exchange::pull::ClientIdentity;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_facts::possession::repository_task;
use darter_images::{ImageName, Images};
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

/// How often the access of the node identity (the cloud role behind the node's credential
/// providers) to a manifest is checked while the registry refuses that access, since the operator
/// may be granting the permission. A node also starts no further check of a manifest within this
/// time.
pub(super) const REFUSED_IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How many stale responses for tags are remembered, and for how long. A tool that deletes an image
/// does so right after it has resolved the tag, so a short time is enough.
const SERVED_STALE_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
const SERVED_STALE_TTL: Duration = Duration::from_secs(60);

/// The number of images whose missing blobs the module `complete` fetches at one time. A further
/// image is skipped until its next pull.
const COMPLETIONS_MAX: usize = 16;

/// The number of tokio tasks of `background_checks` that run at one time. They get grants for the
/// blobs and manifests of an image that a client does not request. A further check is skipped until
/// its client's next request.
const CHECKS_MAX: usize = 64;

/// The number of manifests that `identity_grants`, and likewise `possession`, works on at one time.
/// A node that starts may pull a hundred images, with three requests each. A further manifest is
/// skipped until its next pull.
const MANIFEST_CHECKS_MAX: usize = 512;

/// How many results of `background_checks` are remembered, and for how long. A forgotten check is
/// repeated. `attempted_proofs` has the same limits, and `started_identity_checks` the same size.
const CONFIRMED_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
const CONFIRMED_TTL: Duration = Duration::from_secs(3600);

/// How many passwords are kept, sealed (encrypted), after a client has got a token with them, and
/// for how long. A pull may use its token for minutes. If the registry refuses the token, the
/// module `password` tests whether the password has become wrong for the whole registry. It cannot
/// test a password that is not kept, so the refusal then revokes the grants for only one
/// repository.
const SEALED_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();
const SEALED_TTL: Duration = Duration::from_secs(900);

/// What this process remembers of registries. The facts that outlast it are in `FactStore`.
pub(crate) struct RegistryState {
    pub(crate) tags: TagResolver,
    /// The tokio tasks of `background_checks`.
    pub(super) access_checks: BackgroundTasks,
    /// The manifests below an index for which `background_checks` has recently got a client's
    /// grant. An `OutageIdentity` is the identity under which a client's grants are recorded for
    /// outages. Unlike a token, it usually stays the same from one pull to the next.
    pub(super) granted_platform_manifests:
        Arc<Expiring<(Repository, OutageIdentity, RepositoryItem)>>,
    /// `None` unless the setting `manifest_ttl` lets nodes share their grants for manifests.
    pub(crate) grant_sharing: Option<GrantSharing>,
    pub(crate) challenges: Challenges,
    /// `None` until `Proxy::with_images` sets it, which an agent does at its start.
    pub(crate) images: Option<Arc<Images>>,
    /// The downloads of blobs that clients have left out of images which the nodes keep or unpack
    /// (`complete`).
    pub(crate) missing_blob_downloads: BackgroundTasks,
    /// The tokio tasks of `identity_grants` that follow a pull.
    pub(super) identity_checks_after_pull: BackgroundTasks,
    /// The manifests for which such a task has just started.
    pub(super) started_identity_checks: Expiring<(Repository, Digest)>,
    /// The tokio tasks of `identity_grants` that follow a refusal. They may end grants, so they
    /// have their own limit, which the checks after pulls cannot use up.
    pub(super) identity_checks_after_refusal: BackgroundTasks,
    /// The tokio tasks of `possession`. Each asks a repository of an untrusted registry to prove
    /// that it has the layers that a client has skipped.
    pub(super) possession_checks: BackgroundTasks,
    /// The blobs whose proof `possession` is working on, or has recently settled: it has got the
    /// proof, or the repository has served wrong bytes.
    pub(super) attempted_proofs: Arc<Expiring<(Repository, Digest)>>,
    pub(super) quotas: Quotas,
    /// The running GETs, by digest, of the manifests that tags have resolved to. The key is a hash
    /// of the URL and the credentials.
    pub(super) manifest_gets: SingleFlight<blake3::Hash, ()>,
    /// For each password, the token service that it was sent to, and the sealed password. The
    /// sealed form is that of a token which the agent issues itself (see `crate::realm`).
    pub(super) sealed_passwords: Expiring<(Server, OutageIdentity), (Uri, String)>,
    /// The manifests that were recently the stale response for a tag. A `DELETE` of one is refused,
    /// because its tag may have moved.
    served_stale: Expiring<(Repository, Digest)>,
}

impl RegistryState {
    pub(crate) fn new(grant_sharing: Option<GrantSharing>) -> Self {
        Self {
            tags: TagResolver::new(),
            access_checks: BackgroundTasks::new(CHECKS_MAX),
            granted_platform_manifests: Arc::new(Expiring::new(CONFIRMED_MAX, CONFIRMED_TTL)),
            grant_sharing,
            challenges: Challenges::default(),
            images: None,
            missing_blob_downloads: BackgroundTasks::new(COMPLETIONS_MAX),
            identity_checks_after_pull: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            started_identity_checks: Expiring::new(CONFIRMED_MAX, REFUSED_IDENTITY_CHECK_INTERVAL),
            identity_checks_after_refusal: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            possession_checks: BackgroundTasks::new(MANIFEST_CHECKS_MAX),
            attempted_proofs: Arc::new(Expiring::new(CONFIRMED_MAX, CONFIRMED_TTL)),
            quotas: Quotas::new(),
            manifest_gets: SingleFlight::default(),
            sealed_passwords: Expiring::new(SEALED_MAX, SEALED_TTL),
            served_stale: Expiring::new(SERVED_STALE_MAX, SERVED_STALE_TTL),
        }
    }

    /// Invalidates the resolution of a tag or digest and its shared grants, for all credentials.
    pub(crate) async fn invalidate_lookup_and_grants(&self, repository: &Repository, name: &str) {
        let tag = TagQuery::for_any_accept_header(repository, name).tag;
        // The tag's home caches the digest that the tag resolves to. That entry is invalidated
        // first, because this node's running lookups of the tag read it. Next, those lookups are
        // closed to further clients. The grants that nodes share under `manifest_ttl` are last,
        // because they come from lookups. In another order, a client could restore what has just
        // been invalidated.
        self.tags.homes.tell(tag, TagUpdate::Forget).await;
        self.tags
            .in_flight
            .close_to_new_waiters(|(pending, _)| *pending == tag);
        if self.grant_sharing.is_some() {
            self.tags
                .homes
                .tell(tag.id_for_grants(), TagUpdate::Forget)
                .await;
        }
    }

    /// Makes the cluster forget a tag, for outages too.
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
        // A client with a shared grant may have recorded the old digest meanwhile.
        if self.grant_sharing.is_some() {
            withdraw();
        }
    }
}

/// Returns the subjects of a tag: the first is for clients that accept an index, and the second for
/// the others.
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

    /// Returns the same request with the repository at the registry's pull-through cache.
    pub(super) fn at_pull_through_cache(&self) -> Option<Self> {
        let (repository, _) = Repository::from_request(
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
    pub(super) fn has_no_query(&self) -> bool {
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
            && self.has_no_query();
        if !is_trusted {
            return None;
        }
        let path = RegistryPath::parse(self.client_request.requested_url.path())?;
        ImageName::from_registry_path(&self.client_request.named_server.authority(), &path)
    }

    /// Returns the task for a digest. Returns `None` for a SHA-512 digest at an untrusted registry,
    /// because a repository can have no task of its own for such a digest.
    ///
    /// Any server can claim to have a digest. Trusted registries share one task per
    /// digest. Any other repository has its own, so its clients cannot read what it would not
    /// serve, and other clients never receive its bytes.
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

    /// Returns the name under which the swarm follows this client's requests, in order to prefetch.
    pub(super) fn prefetch_identity(&self) -> ClientIdentity {
        ClientIdentity {
            registry: self.repository.registry.clone(),
            repository: self.repository.name.clone(),
            credential: self.client_request.upstream_request.credential_hash(),
            quirks: self.client_request.quirks,
        }
    }

    /// Identifies the client by its credentials, and by what the agent knows of its token.
    pub(super) fn principal(&self) -> Principal {
        let authorizer = &self.services.authorizer;
        authorizer.principal(&self.repository, &self.client_request.upstream_request)
    }

    /// Checks whether the client may read `item` at the URL that it has requested.
    pub(super) async fn authorize(&self, item: RepositoryItem) -> AccessResult {
        let request = &self.client_request.upstream_request;
        let authorizer = &self.services.authorizer;
        authorizer.check(request, &self.repository, item).await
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
        let granted_at = authorizer.granted_at_even_if_ended(
            &client_request.upstream_request,
            &self.repository,
            item,
        );
        Content {
            kind: ContentKind::Blob {
                client: self.has_no_query().then(|| self.prefetch_identity()),
                // Whether the registry has confirmed that this client gets the blob. If it has not,
                // wrong bytes may be a sign-in page, and not a damaged blob.
                is_confirmed: self.has_no_query() && granted_at.is_some(),
            },
            upstream_request: client_request.upstream_request.clone(),
            // The intent has what affects how the swarm serves the request, such as `no-cache`.
            intent: client_request.intent(),
            task: self.task(digest),
            digest: Some(digest),
            grant,
            // A digest names only one version, so a client that resumes cannot mix two versions.
            version_guard: None,
        }
    }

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

    /// Records the manifest that the requested tag has resolved to. The client's `Accept` decides
    /// under which of the [`tag_subjects`] it is recorded.
    pub(super) fn record_tag(&self, (resolved_tag, at): DatedTag) {
        let Some([any, narrow]) = self.tag().map(tag_subjects) else {
            return;
        };
        let is_for_any = accepts_index_for(self.client_request.headers(), resolved_tag.media_type)
            || resolved_tag.media_type.is_index();
        let subject = if is_for_any { any } else { narrow };
        let value = FactValue::Manifest(resolved_tag);
        self.outage_grants()
            .record(&self.repository, subject, value, WallTime::from_instant(at));
    }

    /// Records that a stale response has resolved the requested tag to `digest`.
    pub(super) fn record_served_stale(&self, digest: Digest) {
        if self.tag().is_some() {
            self.state
                .served_stale
                .insert((self.repository.clone(), digest), ());
        }
    }

    pub(super) fn was_served_stale(&self, digest: Digest) -> bool {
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
                Subject::TrustedRepositoryName,
                name,
                WallTime::now(),
            );
        }
    }

    /// Records the client's name for the manifest that it gets: its tag, or its digest if no other
    /// name is known.
    pub(super) fn record_image_name(&self, digest: Digest) {
        let names = self.services.blobs.names();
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
