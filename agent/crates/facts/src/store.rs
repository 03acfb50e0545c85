//! This node's facts, and its access to those of the other members. In an outage, facts are the
//! only source of tags, digests, media types and grants.
//!
//! Each fact belongs to a *scope*, which is a repository or a whole server, and has a *subject*
//! within that scope, such as a tag or a grant. Two members, the scope's *homes*, get a copy of
//! most facts (see [`Subject::is_replicated`]).
//!
//! This file saves the facts, and its submodules do the rest. `table` holds the facts in memory.
//! `publish` replicates them, and `exchange` finds the newest among the members. `collect` fetches
//! the facts of many images at once. `keys` keeps grants findable after a rotation of the cluster's
//! secret, `refusals` catches up on those that this node has missed, and `hot_restart` forwards
//! facts to the agent's successor.

mod busy_home;
mod collect;
mod exchange;
mod hot_restart;
mod keys;
mod publish;
mod refusals;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_common::sizes::BuiltInLimits;
use darter_exchange::gossip::Member;
use darter_exchange::questions::{Answerers, MemberClient};
use darter_store::SavedFile;
use darter_swarm::tags::ManifestInfo;
use darter_tracker::Digest;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, broadcast, mpsc};
use tokio::time::{sleep, timeout};

use self::exchange::{FactExchange, MESSAGE_FACTS_MAX};
pub use self::keys::KeysOutlastingRotation;
use self::publish::FactChange;
use self::table::FactTable;
pub use self::table::ScopedFacts;
use crate::access::{AccessRequest, FactLookup};
use crate::fact::{Fact, FactRequest, FactValue, Grantee, Scope, Subject};
use crate::questions::{LearnKeys, SelectFacts};
use crate::saved;

/// The file in which a node saves its facts.
pub const FILE: SavedFile = SavedFile {
    name: "facts",
    version: 1,
};

/// How long changes are collected before the file is written.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// Limits the average rate at which the file is written, by a wait after each write. A crash loses
/// the facts that were recorded since the last write, apart from the copies at their homes.
const SAVE_BYTES_PER_SECOND: f64 = 100_000.0;

/// How often expired grants are removed from a file that does not change otherwise.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// How often the node removes lasting grants for images that it does not have. It removes only
/// those that are older than `table::ABSENT_IMAGE_TTL`.
const ABSENT_IMAGES_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The most scopes whose changes are published at one time. To *publish* a fact is to replicate it
/// to other members. Those for a frozen home take until gossip has removed it.
const CONCURRENT_PUBLICATIONS_MAX: usize = 128;

/// The most messages into which one [`FactStore::fetch`] splits its subjects. One client needs
/// several subjects, because its credentials have a different hash under each present or former
/// secret (see [`KeysOutlastingRotation`]). This many messages are enough for all those subjects.
/// Subjects that do not fit are not fetched.
const FETCH_MESSAGES_MAX: usize = 4;

/// The number of manifests that are queued for a slow subscriber of
/// [`FactStore::subscribe_to_served_manifests`]. The oldest are dropped.
const QUEUED_MANIFESTS_MAX: usize = 256;

/// The facts that this node knows, and its link to those of the other members.
pub struct FactStore {
    exchange: FactExchange,
    keys: KeysOutlastingRotation,
    /// `None` keeps the facts in memory only.
    directory: Option<PathBuf>,
    /// See [`Self::needs_migration`].
    needs_migration: bool,
    /// See [`Self::credentials_outage_ttl`].
    credentials_outage_ttl: Option<Duration>,
    /// The changes that have not been sent to their homes yet.
    unpublished: Mutex<BTreeMap<Scope, BTreeMap<Subject, FactChange>>>,
    has_unpublished: Notify,
    /// Announces manifests to the subscribers of [`Self::subscribe_to_served_manifests`].
    served_manifests: broadcast::Sender<(Scope, ManifestInfo)>,
    /// The queue to the agent's successor, once a hot restart has begun. It carries, in encoded
    /// form, the facts that this agent learns *first-hand*: by recording them itself, and not from
    /// another member's store.
    successor: OnceLock<mpsc::Sender<Vec<u8>>>,
}

impl FactStore {
    /// Creates the store of a node without members or a disk.
    #[must_use]
    pub fn without_peers_or_disk() -> Self {
        let directory = None;
        let credentials_outage_ttl = None;
        let transport_and_roster = None;
        let members = MemberClient::new(transport_and_roster);
        Self::open(
            directory,
            credentials_outage_ttl,
            members,
            BuiltInLimits::DEFAULT,
        )
    }

    /// Reads the facts in `directory`, and drops the grants that have expired. Blocking.
    pub fn open(
        directory: Option<PathBuf>,
        credentials_outage_ttl: Option<Duration>,
        members: MemberClient,
        built_in_limits: BuiltInLimits,
    ) -> Self {
        let stored = directory
            .as_ref()
            .map(|directory| saved::read(FILE, directory));
        let needs_migration = stored.as_ref().is_some_and(needs_migration);
        let exchange = FactExchange::new(
            FactTable::new(stored.unwrap_or_default(), built_in_limits),
            members,
        );
        if lock(&exchange.table).expire_grants(credentials_outage_ttl, WallTime::now()) {
            exchange.table_changed.notify_one();
        }
        Self {
            exchange,
            keys: KeysOutlastingRotation::unsaved(),
            directory,
            needs_migration,
            credentials_outage_ttl,
            unpublished: Mutex::default(),
            has_unpublished: Notify::new(),
            served_manifests: broadcast::Sender::new(QUEUED_MANIFESTS_MAX),
            successor: OnceLock::new(),
        }
    }

    /// Replaces the [`KeysOutlastingRotation`], which are otherwise random and unsaved.
    pub fn with_keys(self, keys: KeysOutlastingRotation) -> Self {
        Self { keys, ..self }
    }

    /// Returns the keys that outlast a rotation of the cluster's secret.
    #[must_use]
    pub fn keys(&self) -> &KeysOutlastingRotation {
        &self.keys
    }

    /// Returns this node's fact about `subject`, or an empty fact if it has none. Call
    /// [`Self::fetch`] first to include what the other members know.
    #[must_use]
    pub fn get(&self, scope: &Scope, subject: &Subject) -> Fact {
        let fact = lock(&self.exchange.table).get(scope, subject).cloned();
        fact.unwrap_or_default()
    }

    /// Records the upstream's response to a request that was sent at the time `at`, and replicates
    /// it.
    pub fn record(&self, scope: &Scope, subject: Subject, value: FactValue, at: WallTime) {
        self.announce_if_manifest(scope, &subject, &value);
        let should_publish = true;
        self.merge_first_hand_fact(scope, subject, Fact::confirmed(value, at), should_publish);
    }

    /// Like [`Self::record`], but another member gets the fact only if it asks.
    pub fn record_locally(&self, scope: &Scope, subject: Subject, value: FactValue, at: WallTime) {
        self.announce_if_manifest(scope, &subject, &value);
        let should_publish = false;
        self.merge_first_hand_fact(scope, subject, Fact::confirmed(value, at), should_publish);
    }

    /// Records a withdrawal, which ends any value that the upstream confirmed for the subject up to
    /// the time `at`.
    pub fn withdraw(&self, scope: &Scope, subject: Subject, at: WallTime) {
        let should_publish = true;
        self.merge_first_hand_fact(scope, subject, Fact::withdrawn(at), should_publish);
    }

    /// Fetches the cluster's newest facts about `subjects` into this store. Subjects after the
    /// first 128 are ignored (see `FETCH_MESSAGES_MAX`).
    pub async fn fetch(&self, scope: &Scope, subjects: Vec<Subject>) {
        let messages = subjects.chunks(MESSAGE_FACTS_MAX).take(FETCH_MESSAGES_MAX);
        let fetches =
            Vec::from_iter(messages.map(|message| self.exchange.fetch(scope, message.to_vec())));
        join_all(fetches).await;
    }

    /// Fetches what the scope's homes know about a subject, and sends them this node's fact about
    /// it. Unlike [`Self::fetch`], this never asks the rest of the cluster, so it is cheap enough
    /// to use while the upstream works.
    pub async fn fetch_from_homes(&self, scope: &Scope, subject: Subject) {
        self.exchange.compare_with_homes(scope, subject).await;
    }

    /// Fetches the cluster's newest facts about `content_subjects`, and the facts from which
    /// `access::may_serve` decides whether to serve `request`. If the first subject of
    /// `content_subjects` is a manifest, this also fetches whether the registry blocks that
    /// manifest.
    pub async fn fetch_for_access(
        &self,
        request: &AccessRequest,
        mut content_subjects: Vec<Subject>,
    ) {
        if let Some(&Subject::Manifest(digest)) = content_subjects.first() {
            content_subjects.push(Subject::manifest_get(digest));
        }
        content_subjects.extend(request.grant_subjects());
        let server_scope = request.scope.server_scope();
        tokio::join!(
            self.fetch(&request.scope, content_subjects),
            self.fetch(&server_scope, request.password_rejection_subjects())
        );
    }

    /// Returns the grantees that have a grant or a refusal for the whole repository `scope`. Only
    /// long-lived credentials, such as passwords, count. Tokens and anonymous clients do not.
    #[must_use]
    pub fn grantees_with_credentials(&self, scope: &Scope) -> Vec<Grantee> {
        let table = lock(&self.exchange.table);
        let Some(facts) = table.scopes().get(scope) else {
            return Vec::new();
        };
        let lowest_hash = Subject::Access(Grantee::Credentials([0; 32]));
        let highest_hash = Subject::Access(Grantee::Credentials([u8::MAX; 32]));
        let grants = facts.range(lowest_hash..=highest_hash);
        grants
            .filter_map(|(subject, _)| subject.grantee())
            .collect()
    }

    /// Returns the images for which this node knows a grant to `grantee`, each with its time.
    #[must_use]
    pub fn granted_images(&self, scope: &Scope, grantee: Grantee) -> Vec<(WallTime, Digest)> {
        let table = lock(&self.exchange.table);
        let first = Subject::NarrowAccess(grantee, String::new());
        let grants = table.scopes().get(scope).map(|facts| facts.range(first..));
        let grants = grants.into_iter().flatten();
        grants
            .take_while(|(subject, _)| subject.grantee() == Some(grantee))
            .filter_map(|(subject, grant)| Some((grant.confirmed_at, subject.granted_image()?)))
            .collect()
    }

    /// Returns the operator's limit on the age of grants to credentials, which is the setting
    /// `login_ttl`.
    #[must_use]
    pub fn credentials_outage_ttl(&self) -> Option<Duration> {
        self.credentials_outage_ttl
    }

    /// Subscribes to the manifests, other than indexes, that registries serve to this node's
    /// clients.
    pub fn subscribe_to_served_manifests(&self) -> broadcast::Receiver<(Scope, ManifestInfo)> {
        self.served_manifests.subscribe()
    }

    fn announce_if_manifest(&self, scope: &Scope, subject: &Subject, value: &FactValue) {
        if let (Subject::Manifest(_), FactValue::Manifest(resolved)) = (subject, value)
            && !resolved.media_type.is_index()
        {
            // An error means that there is no subscriber.
            let _ = self.served_manifests.send((scope.clone(), *resolved));
        }
    }

    /// Returns the name of the repository `scope` as image names spell it, if its registry is
    /// trusted.
    pub fn trusted_repository_name(&self, scope: &Scope) -> Option<String> {
        let table = lock(&self.exchange.table);
        trusted_image_repository(table.scopes().get(scope)?).map(str::to_owned)
    }

    /// Merges a fact that this agent, or its predecessor in a hot restart, has learnt first-hand,
    /// and queues it for its homes if `should_publish`.
    fn merge_first_hand_fact(
        &self,
        scope: &Scope,
        subject: Subject,
        fact: Fact,
        should_publish: bool,
    ) {
        self.forward_to_successor(scope, &subject, &fact, should_publish);
        let before = self.get(scope, &subject);
        self.exchange.merge(scope, [(subject.clone(), fact)]);
        let after = self.get(scope, &subject);
        let is_in_cluster = || self.exchange.members.roster().is_some();
        if should_publish && !after.is_empty() && subject.is_replicated() && is_in_cluster() {
            let mut unpublished = lock(&self.unpublished);
            let changes = unpublished.entry(scope.clone()).or_default();
            let change = changes.entry(subject).or_insert(FactChange {
                before,
                after: Fact::default(),
            });
            change.after.merge(after);
            self.has_unpublished.notify_one();
        }
    }

    /// Lets `read` look at all of this node's facts. The table is locked meanwhile.
    pub fn read_all<T>(&self, read: impl FnOnce(&ScopedFacts) -> T) -> T {
        read(lock(&self.exchange.table).scopes())
    }

    /// Has a member store this node's facts about `subjects`, and merges the facts that the member
    /// had before.
    pub async fn copy_to(&self, member: Member, scope: &Scope, subjects: Vec<Subject>) {
        let local_facts = self.exchange.local_facts(scope, subjects);
        let previous_facts = self
            .exchange
            .store_and_get_previous(member, scope, &local_facts)
            .await;
        self.exchange
            .merge(scope, previous_facts.unwrap_or_default());
    }

    /// Returns whether the file that was read at the start was written by release 0.3.0. The module
    /// `migration` of the crate `images` then erases the facts in it that may wrongly list a blob
    /// as part of a repository.
    #[must_use]
    pub fn needs_migration(&self) -> bool {
        self.needs_migration
    }

    /// Erases the values of this node's facts about `subjects`, and has `FILE` written again. Each
    /// fact retains the time of its last withdrawal. Other members are not told.
    pub fn erase_values(&self, subjects: Vec<(&Scope, Subject)>) {
        for (scope, subject) in subjects {
            let withdrawal = Fact::withdrawn(self.get(scope, &subject).withdrawn_at);
            lock(&self.exchange.table).remove(scope, &subject);
            self.exchange.merge(scope, [(subject, withdrawal)]);
        }
        self.exchange.table_changed.notify_one();
    }

    /// Has this store answer the other members.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |store, sender, request: FactRequest| async move {
            store.exchange.serve(sender, request).await
        });
        answerers.register(self, |store, _, LearnKeys(keys)| async move {
            store.keys().learn(keys);
        });
        answerers.register_series(self, |store, SelectFacts(filter), answers| async move {
            answers.send_all(store.select_to_send(&filter)).await;
        });
    }

    /// Replicates changed facts to the other members. Never returns.
    pub async fn run_publish_loop(&self) {
        let mut publications = FuturesUnordered::new();
        loop {
            while publications.len() < CONCURRENT_PUBLICATIONS_MAX
                && let Some((scope, changes)) = self.take_unpublished()
            {
                publications.push(self.exchange.publish(scope, changes));
            }
            tokio::select! {
                () = self.has_unpublished.notified() => {}
                Some(()) = publications.next() => {}
            }
        }
    }

    fn take_unpublished(&self) -> Option<(Scope, BTreeMap<Subject, FactChange>)> {
        lock(&self.unpublished).pop_first()
    }

    /// Removes the grants older than `table::ABSENT_IMAGE_TTL` for images that this node lacks, and
    /// evicts facts when the table is full. `list_local_digests` returns the digests of the blobs
    /// and manifests that this node has. Never returns.
    pub async fn run_trim_loop<F: Future<Output = BTreeSet<Digest>>>(
        &self,
        list_local_digests: impl Fn() -> F,
    ) {
        loop {
            // `table_over_limit` is notified when the table exceeds its size limit.
            let _ = timeout(
                ABSENT_IMAGES_INTERVAL,
                self.exchange.table_over_limit.notified(),
            )
            .await;
            let local_digests = list_local_digests().await;
            let is_on_node = |digest: &Digest| local_digests.contains(digest);
            lock(&self.exchange.table).expire_grants_of_absent_images(is_on_node, WallTime::now());
            self.exchange.evict_if_over_limit(is_on_node);
            self.exchange.table_changed.notify_one();
        }
    }

    /// Saves the facts when they change. Never returns.
    pub async fn run_save_loop(&self) {
        let table = &self.exchange.table;
        loop {
            let changed = self.exchange.table_changed.notified();
            let has_changed = timeout(EXPIRY_INTERVAL, changed).await.is_ok();
            sleep(SAVE_DELAY).await;
            let has_expired =
                lock(table).expire_grants(self.credentials_outage_ttl, WallTime::now());
            if has_changed || has_expired {
                let file_bytes = self.save().await;
                sleep(Duration::from_secs_f64(
                    file_bytes as f64 / SAVE_BYTES_PER_SECOND,
                ))
                .await;
            }
        }
    }

    /// Writes the file, and returns its length. A store without a directory writes nothing, and
    /// returns 0.
    pub async fn save(&self) -> usize {
        let body = encode(lock(&self.exchange.table).scopes());
        let (Some(directory), Some(body)) = (&self.directory, body) else {
            return 0;
        };
        let length = body.len();
        if let Err(error) = saved::write_bytes(FILE, directory, body).await {
            tracing::warn!(
                %error,
                "cannot save the file `facts`; after a restart, this node may lack recent tags and \
                 access rights in an outage"
            );
        }
        length
    }
}

impl FactLookup for FactStore {
    fn get(&self, scope: &Scope, subject: &Subject) -> Fact {
        FactStore::get(self, scope, subject)
    }
}

/// Returns the repository of these facts as image names spell it, if its registry is trusted.
#[must_use]
pub fn trusted_image_repository(facts: &BTreeMap<Subject, Fact>) -> Option<&str> {
    match facts.get(&Subject::CanonicalRepositoryName)?.value()? {
        FactValue::Text(name) => Some(name),
        _ => None,
    }
}

/// Encodes the facts with an extra, empty scope, which marks the file as migrated. After a
/// rollback, release 0.3.0 can read such a file, and leaves the mark out when it writes. The file
/// is thus migrated again after the next upgrade.
fn encode(scopes: &ScopedFacts) -> Option<Vec<u8>> {
    let mark = Scope::for_server("");
    let no_facts = BTreeMap::new();
    let marked = Vec::from_iter([(&mark, &no_facts)].into_iter().chain(scopes));
    postcard::to_vec(&marked).ok()
}

/// Returns whether saved facts lack the mark of [`encode`].
fn needs_migration(stored: &ScopedFacts) -> bool {
    !stored.is_empty() && !stored.contains_key(&Scope::for_server(""))
}
