//! Records grants and refusals as facts, and gathers what `darter_facts::access` needs to judge a
//! client in an outage.
//!
//! Facts identify credentials only by slow, keyed hashes, their *names* (see `grantee_names`).
//! Under each of the cluster's secrets, one set of credentials has a name in each repository, and
//! another for the registry as a whole. A `GranteeName` has both, for one secret and one
//! repository. Because the hash is slow, a grant or refusal may have to wait in the background
//! until its names are known.
//!
//! An *identity* (`OutageIdentity`) stands for the clients with the same credentials, whichever
//! token they currently have. An *untraced token* is a token whose credentials the agent does not
//! know. Such a token is an identity of its own.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::image::Manifest;
use darter_common::sizes::BuiltInLimits;
use darter_config::{Redacted, WhenRegistryDown};
use darter_facts::FactStore;
use darter_facts::access::{
    AccessRequest, CredentialName, Credentials, NotServed, Reach, RequiredGrant, may_serve,
};
use darter_facts::fact::{
    DEFAULT_REPOSITORY_GRANT_TTL, Fact, FactValue, Grantee, MANIFESTS_ONLY_CLASS,
    SHORT_LIVED_PASSWORD_MARK, Subject,
};
use darter_tracker::Digest;
use tokio::time::timeout;

use super::access_cache::GRANT_TTL;
use super::grantee_names::{GranteeName, PasswordHasher};
use super::principal::{OutageIdentity, unix_time};
use super::query::Repository;
use crate::background::BackgroundTasks;

/// The number of grants that may wait for the slow hash of their credentials. A further one is not
/// recorded until the client's next request.
const WAITING_GRANTS_MAX: usize = 64;

/// The number of refusals that may wait in the background for the slow hash of their credentials. A
/// further one is recorded only if the hash is done within `HASH_TIMEOUT`, and its client is still
/// waiting then.
const WAITING_REFUSALS_MAX: usize = 16384;

/// How long a client waits for the slow hash of its credentials, which queues behind other hashes.
/// After this time, its request goes on as if the credentials had no grants.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of blobs and manifests whose parent, the manifest or index that lists them, is
/// remembered. See [`OutageGrants::images_to_recall`] for a forgotten one.
const PARENTS_MAX: NonZeroUsize = NonZeroUsize::new(16384).unwrap();

/// The most manifests that are read to find the parent of one blob.
const RECALLED_IMAGES_MAX: usize = 32;

/// The most blobs or manifests for which one manifest or index is remembered as the parent.
const CHILDREN_MAX: usize = 1024;

/// The levels of an image: a blob, the manifest that lists the blob, and the index that lists the
/// manifest.
const IMAGE_LEVELS: usize = 3;

/// The rules by which one request is judged in an outage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StaleTerms {
    /// The value of `when_registry_down` that the cause of the failure justifies.
    pub(crate) policy: WhenRegistryDown,
    /// Whether the grants of the node identity count for the client, besides the client's own.
    pub(crate) has_node_identity: bool,
    /// Whether not even the client's own grants count.
    pub(crate) is_public_only: bool,
    /// Whether the client must try the registry itself first.
    pub(crate) awaits_last_resort: bool,
    /// Whether the request is for a tag or branch that the client might resolve without the agent,
    /// because the upstream responds to other nodes.
    pub(crate) may_resolve_directly: bool,
}

/// An image whose manifest the registry has served to a client.
#[derive(Clone, Copy)]
pub(crate) struct PulledImage {
    pub(super) digest: Digest,
    /// Whether the grant outlasts the one for the repository.
    pub(super) is_lasting: bool,
}

/// The decision on whether a client may have a registry's content in an outage.
pub(crate) enum StaleAccess {
    /// The client may have the content. The fact is the registry's last description of that
    /// content. Every repository has the blob of zero bytes, which gets a `Fact` without a value.
    Granted(Fact),
    /// The outage policy (`when_registry_down`) does not give the content to this client.
    Denied,
    /// The registry has never confirmed the content, or has deleted or blocked it.
    UnconfirmedOrWithdrawn,
}

/// The grants of clients, as the cluster's facts record them.
pub(crate) struct OutageGrants {
    pub(crate) facts: Arc<FactStore>,
    hasher: Arc<PasswordHasher>,
    /// The setting `login_ttl`, if the operator has set it: the greatest age at which a grant to
    /// credentials counts. With zero, only anonymous grants are recorded.
    credentials_outage_ttl: Option<Duration>,
    /// Maps the digest of a blob or manifest to that of its parent. There is an entry only for an
    /// identity that has got the parent. This lets a grant for an image extend to its blobs.
    parents: Expiring<(Repository, OutageIdentity, Digest), Digest>,
    grants_awaiting_hash: BackgroundTasks,
    refusals_awaiting_hash: BackgroundTasks,
}

impl OutageGrants {
    pub(super) fn new(
        facts: Arc<FactStore>,
        secrets: &[Redacted<Vec<u8>>],
        credentials_outage_ttl: Option<Duration>,
        built_in_limits: &BuiltInLimits,
    ) -> Self {
        Self {
            hasher: Arc::new(PasswordHasher::new(secrets, facts.clone(), built_in_limits)),
            facts,
            credentials_outage_ttl,
            parents: Expiring::new(PARENTS_MAX, Duration::MAX),
            grants_awaiting_hash: BackgroundTasks::new(WAITING_GRANTS_MAX),
            refusals_awaiting_hash: BackgroundTasks::new(WAITING_REFUSALS_MAX),
        }
    }

    /// Records a fact about a repository. If `when_registry_down` is `deny`, the fact is not
    /// replicated, and serves only to list this node's images.
    pub(crate) fn record(
        &self,
        repository: &Repository,
        subject: Subject,
        value: FactValue,
        at: WallTime,
    ) {
        match repository.when_registry_down {
            WhenRegistryDown::Deny => {
                self.facts
                    .record_locally(&repository.fact_scope(), subject, value, at)
            }
            _ => self
                .facts
                .record(&repository.fact_scope(), subject, value, at),
        }
    }

    /// Records that the upstream has deleted or blocked the subject. Does nothing if
    /// `when_registry_down` is `deny`.
    pub(crate) fn withdraw(&self, repository: &Repository, subject: Subject) {
        if repository.allows_stale() {
            self.facts
                .withdraw(&repository.fact_scope(), subject, WallTime::now());
        }
    }

    /// Returns this node's fact about a subject.
    pub(crate) fn local_fact(&self, repository: &Repository, subject: &Subject) -> Fact {
        self.facts.get(&repository.fact_scope(), subject)
    }

    /// Asks the other members about a subject, and returns the newest fact.
    pub(crate) async fn fetch_fact_from_members(
        &self,
        repository: &Repository,
        subject: Subject,
    ) -> Fact {
        self.facts
            .fetch(&repository.fact_scope(), vec![subject.clone()])
            .await;
        self.local_fact(repository, &subject)
    }

    /// Returns a blob that the repository is known to have, with which a client's access can be
    /// tested.
    pub(crate) async fn witness(&self, repository: &Repository) -> Option<Digest> {
        let mut fact = self.local_fact(repository, &Subject::Witness);
        if fact.value().is_none() {
            fact = self
                .fetch_fact_from_members(repository, Subject::Witness)
                .await;
        }
        fact.value()?.digest()
    }

    /// Records that the upstream has served a request of `identity`. `at` is the time of the grant:
    /// when the request's token was requested, if the agent knows that, and otherwise when the
    /// request was sent.
    ///
    /// A `class` names a subset of the repository's content, and decides which grants are recorded:
    ///
    /// - Without a class, there is a grant for the repository.
    /// - With a class of a model hub's files (see `hub::resource`), there is a grant for the
    ///   repository and another for that class.
    /// - With [`MANIFESTS_ONLY_CLASS`], there is only a grant for the repository's manifests.
    ///
    /// An identity that is not anonymous also gets a grant for the `image`, or with that class for
    /// its manifest.
    pub(crate) fn record_grant(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
        class: Option<String>,
        image: Option<PulledImage>,
        at: WallTime,
    ) {
        if !self.records_grants(repository, identity) {
            return;
        }
        let value = match identity {
            // The agent cannot tell which user this token is for. A later refusal of that user
            // would come with another token, and could not be traced to this grant. So the grant
            // must end by itself, when the token expires. It lasts no longer than a grant to
            // credentials would, but at least as long as this node caches grants (`GRANT_TTL`).
            OutageIdentity::UntracedToken(_, expires) => FactValue::Until(
                unix_time(expires).clamp(
                    at.plus(GRANT_TTL),
                    at.plus(
                        self.credentials_outage_ttl
                            .unwrap_or(DEFAULT_REPOSITORY_GRANT_TTL)
                            .max(GRANT_TTL),
                    ),
                ),
            ),
            // The password is a cloud's temporary token, and each node gets a different one. The
            // mark tells the forecast that a new node cannot use the grant.
            OutageIdentity::ShortLivedPassword(_) => {
                FactValue::Text(SHORT_LIVED_PASSWORD_MARK.to_owned())
            }
            _ => FactValue::Yes,
        };
        let image = image.filter(|_| !identity.is_anonymous());
        let limited_image_value = match value {
            FactValue::Until(_) => value.clone(),
            _ => {
                let ttl = self.credentials_outage_ttl;
                FactValue::Until(at.plus(ttl.unwrap_or(DEFAULT_REPOSITORY_GRANT_TTL)))
            }
        };
        let facts = self.facts.clone();
        let scope = repository.fact_scope();
        let record = move |names: Vec<GranteeName>| {
            // The fact store also has the keys of secrets that have been removed from this agent's
            // configuration. Those *retired* secrets serve only to find and revoke earlier grants.
            for name in names.iter().filter(|name| !name.is_secret_retired) {
                let grantee = name.in_repository;
                if class.as_deref() != Some(MANIFESTS_ONLY_CLASS) {
                    facts.record(&scope, Subject::Access(grantee), value.clone(), at);
                }
                // `NarrowAccess` is the subject for every class, including `MANIFESTS_ONLY_CLASS`.
                if let Some(class) = class.clone() {
                    facts.record(
                        &scope,
                        Subject::NarrowAccess(grantee, class),
                        value.clone(),
                        at,
                    );
                }
                let Some(image) = image else { continue };
                if class.as_deref() == Some(MANIFESTS_ONLY_CLASS) {
                    let manifest_access = Subject::manifest_access(grantee, image.digest);
                    facts.record(&scope, manifest_access, limited_image_value.clone(), at);
                    continue;
                }
                let image_access = Subject::image_access(grantee, image.digest);
                // Credentials have one name in each repository, and another for the registry as a
                // whole. If the registry rejects them altogether, that is recorded under the
                // registry-wide name. The image's grant stores that name as its value, so that a
                // member which lacks the credentials can still see that the grant has ended.
                // `as_image_grant_value` returns `None` for those who get no lasting grant.
                match name.at_registry.as_image_grant_value() {
                    Some(registry_wide_name) if image.is_lasting => {
                        facts.record(&scope, image_access, registry_wide_name, at);
                        let registry_access = Subject::Access(name.at_registry);
                        facts.record(&scope.server_scope(), registry_access, FactValue::Yes, at);
                    }
                    _ => facts.record(&scope, image_access, limited_image_value.clone(), at),
                }
            }
        };
        if let Some(names) = self.hasher.names_if_cached(repository, identity) {
            return record(names);
        }
        let hasher = self.hasher.clone();
        let repository = repository.clone();
        let deferred = async move {
            hasher
                .run_once_names_are_known(repository, identity, record)
                .await
        };
        self.grants_awaiting_hash.spawn(deferred);
    }

    /// Ends the grants of `identity` in a repository, on all nodes. If `repository` is a registry's
    /// root (`/v2/`), whose repository name is empty, the identity's grants end in all repositories
    /// of the registry.
    pub(crate) async fn revoke_grants(&self, repository: &Repository, identity: OutageIdentity) {
        if !self.records_grants(repository, identity) {
            return;
        }
        let facts = self.facts.clone();
        let scope = repository.fact_scope();
        let at = WallTime::now();
        let withdraw = move |names: Vec<GranteeName>| {
            for name in names {
                // For a registry's root, `in_repository` equals the registry-wide name
                // `at_registry`, so this withdrawal applies to every repository.
                facts.withdraw(&scope, Subject::Access(name.in_repository), at);
            }
        };
        if let Some(names) = self.hasher.names_if_cached(repository, identity) {
            return withdraw(names);
        }
        // The refusal is recorded twice: in the background, in case the client leaves, and here, so
        // that it is in force before the client hears of it. If the hash takes longer than
        // `HASH_TIMEOUT`, only the background task records the refusal.
        let hasher = self.hasher.clone();
        let owned_repository = repository.clone();
        let withdraw_later = withdraw.clone();
        let deferred = async move {
            hasher
                .run_once_names_are_known(owned_repository, identity, withdraw_later)
                .await
        };
        self.refusals_awaiting_hash.spawn(deferred);
        withdraw(self.names(repository, identity).await);
    }

    /// Builds the input of [`may_serve`] for a client. `needs` is the grant that the content
    /// requires.
    pub(crate) async fn access_request(
        &self,
        repository: &Repository,
        policy: WhenRegistryDown,
        identity: OutageIdentity,
        reach: Reach,
        needs: RequiredGrant,
    ) -> AccessRequest {
        let mut credentials = Vec::new();
        if !identity.is_anonymous() {
            credentials.push(self.credentials(repository, identity, reach).await);
        }
        AccessRequest {
            scope: repository.fact_scope(),
            policy,
            credentials_outage_ttl: self.credentials_outage_ttl,
            credentials,
            needs,
            covering_image_manifests: Vec::new(),
        }
    }

    async fn credentials(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
        reach: Reach,
    ) -> Credentials {
        let names = self.names(repository, identity).await;
        let names = names.iter().map(|name| CredentialName {
            in_repository: name.in_repository,
            at_server: Some(name.at_registry),
        });
        Credentials {
            names: names.collect(),
            reach,
        }
    }

    /// Returns the names under which facts know the node identity in a repository.
    pub(crate) fn node_identity_grantees(&self, repository: &Repository) -> Vec<Grantee> {
        let names = self
            .hasher
            .names_if_cached(repository, OutageIdentity::Node);
        let names = names.into_iter().flatten();
        names.map(|name| name.in_repository).collect()
    }

    /// Fetches the relevant facts from the cluster, and decides whether a client may have a
    /// registry's content with `digest`. `subject` is the key of the fact which says that the
    /// repository has the content. It is `None` for the blob of zero bytes, which every repository
    /// has.
    pub(crate) async fn check_stale_access(
        &self,
        repository: &Repository,
        terms: StaleTerms,
        identity: OutageIdentity,
        subject: Option<Subject>,
        digest: Digest,
    ) -> StaleAccess {
        // No fact can change the result under `deny`, so the members are not asked.
        if !repository.allows_stale() {
            return StaleAccess::Denied;
        }
        let is_blob = matches!(subject, Some(Subject::Blob(_)));
        let needs = if is_blob {
            RequiredGrant::Repository
        } else {
            RequiredGrant::Manifests
        };
        let (judged_identity, reach) = match identity {
            _ if terms.is_public_only => (OutageIdentity::NoCredentials, Reach::PulledImages),
            OutageIdentity::Node => (identity, Reach::Repository),
            _ => (identity, Reach::PulledImages),
        };
        let mut request = self
            .access_request(repository, terms.policy, judged_identity, reach, needs)
            .await;
        if terms.has_node_identity && identity != OutageIdentity::Node {
            let node_credentials = self
                .credentials(repository, OutageIdentity::Node, Reach::Repository)
                .await;
            request.credentials.push(node_credentials);
        }
        let parent = |child: &Digest| self.parents.get(&(repository.clone(), identity, *child));
        // A grant for the content itself, for its parent or for its grandparent covers the content.
        // Only manifests and indexes have such grants, so the digest itself is skipped if `is_blob`
        // is true.
        let lineage = std::iter::successors(Some(digest), parent).take(IMAGE_LEVELS);
        request.covering_image_manifests = lineage.skip(usize::from(is_blob)).collect();

        // This node may already know that the repository has a blob, usually from a manifest that
        // lists the blob. The other members are then not asked for that fact. They are always asked
        // about content that is not a blob, because another member may have seen it deleted.
        let is_known_blob =
            |subject: &Subject| is_blob && self.local_fact(repository, subject).value().is_some();
        let to_fetch = subject.iter().filter(|subject| !is_known_blob(subject));
        let to_fetch = to_fetch.cloned().collect();
        self.facts.fetch_for_access(&request, to_fetch).await;

        let content_fact = subject.map(|subject| self.local_fact(repository, &subject));
        let now = WallTime::now();
        match may_serve(&*self.facts, &request, content_fact.as_ref(), now) {
            Ok(_) => StaleAccess::Granted(content_fact.unwrap_or_default()),
            Err(NotServed::DenyPolicy | NotServed::NoGrant) => StaleAccess::Denied,
            Err(NotServed::Unconfirmed | NotServed::Withdrawn) => {
                StaleAccess::UnconfirmedOrWithdrawn
            }
        }
    }

    /// Records that the manifest `digest` is the parent of all that it lists, for a client that has
    /// got the manifest.
    pub(crate) fn record_children(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
        digest: Digest,
        body: &[u8],
    ) {
        if identity.is_anonymous() {
            return;
        }
        let Ok(manifest) = Manifest::parse(body) else {
            return;
        };
        for child in manifest.listed_digests().take(CHILDREN_MAX) {
            self.parents
                .insert((repository.clone(), identity, child), digest);
        }
    }

    /// Returns the client's latest images, unless the parent of `blob` is known. A lazy pull reads
    /// blobs long after its manifest, and a restart of the agent forgets all parents.
    pub(crate) async fn images_to_recall(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
        blob: Digest,
    ) -> Vec<Digest> {
        let parent = self.parents.get(&(repository.clone(), identity, blob));
        if identity.is_anonymous() || parent.is_some() {
            return Vec::new();
        }
        let scope = repository.fact_scope();
        let mut images = Vec::new();
        for name in self.names(repository, identity).await {
            images.extend(self.facts.granted_images(&scope, name.in_repository));
        }
        images.sort_unstable();
        let newest_first = images.into_iter().rev().map(|(_, image)| image);
        newest_first.take(RECALLED_IMAGES_MAX).collect()
    }

    /// Returns whether the upstream's last response to `identity` about `repository` was a grant,
    /// however old.
    pub(crate) async fn was_last_response_a_grant(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
    ) -> bool {
        let names = self.names(repository, identity).await;
        self.has_any_grant(repository, &names).await
    }

    /// Like [`Self::was_last_response_a_grant`], but a grant to anonymous clients counts as well.
    /// Both return `false` if `when_registry_down` is `deny`.
    pub(crate) async fn had_own_or_public_access(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
    ) -> bool {
        if !repository.allows_stale() {
            return false;
        }
        // There are two anonymous grantees: clients without credentials, and clients with a token
        // that was issued without credentials.
        let mut names = Vec::from(Grantee::ANONYMOUS.map(GranteeName::from));
        if !identity.is_anonymous() {
            names.extend(self.names(repository, identity).await);
        }
        self.has_any_grant(repository, &names).await
    }

    /// Returns whether the cluster has a grant for the repository or its manifests, to any of
    /// `names`.
    async fn has_any_grant(&self, repository: &Repository, names: &[GranteeName]) -> bool {
        let mut grants = Vec::new();
        for name in names {
            grants.push(Subject::Access(name.in_repository));
            grants.push(Subject::manifests_only_access(name.in_repository));
        }
        self.facts
            .fetch(&repository.fact_scope(), grants.clone())
            .await;
        grants
            .iter()
            .any(|grant| self.local_fact(repository, grant).value().is_some())
    }

    /// Returns whether a fact has a value that the upstream has confirmed within
    /// `credentials_outage_ttl`. Without that setting, a value of any age counts.
    pub(crate) fn is_within_credentials_ttl(&self, fact: &Fact) -> bool {
        fact.value().is_some()
            && self
                .credentials_outage_ttl
                .is_none_or(|ttl| fact.confirmed_at.age() < ttl)
    }

    /// Returns the names under which facts know `identity`. There are none if its grants are not
    /// recorded, or if its slow hash is not done within `HASH_TIMEOUT`.
    async fn names(&self, repository: &Repository, identity: OutageIdentity) -> Vec<GranteeName> {
        if !self.records_grants(repository, identity) {
            return Vec::new();
        }
        let names = self.hasher.compute_grantee_names(repository, identity);
        timeout(HASH_TIMEOUT, names).await.unwrap_or_default()
    }

    /// Returns whether the operator's settings allow grants to `identity` to be recorded.
    pub(crate) fn records_grants(&self, repository: &Repository, identity: OutageIdentity) -> bool {
        repository.allows_stale()
            && (identity.is_anonymous() || self.credentials_outage_ttl != Some(Duration::ZERO))
    }
}
