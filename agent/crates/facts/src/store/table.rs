//! The facts of one node, within limits on their size. The table does no IO and reads no clock.
//!
//! A fact is about one *subject* in one *scope*. A scope is a repository, or a whole server if its
//! `repository` is empty. A fact keeps its `last_value` after a withdrawal, while `value()` is then
//! `None`.
//!
//! Grants, and the refusals that withdraw them, have two kinds of subject:
//!
//! - `Subject::Access` is a grant for the repository. In a server's scope, it says whether the
//!   server accepts a password.
//! - `Subject::NarrowAccess` is a *narrow* grant: for one of a hub's files, for a *class* of files
//!   (such as all files of the repository), for the repository's manifests, or for one pulled image
//!   (a lasting grant).
//!
//! Grants sort before all other subjects of a scope, and several functions rely on that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::sizes::{BuiltInLimits, LIMIT_REACHED_LOG_TARGET};
use darter_tracker::Digest;

use crate::fact::{DEFAULT_REPOSITORY_GRANT_TTL, Fact, FactValue, Facts, Grantee, Scope, Subject};

/// The memory that a fact takes besides its strings, which `text_bytes` counts.
const FACT_OVERHEAD_BYTES: usize = 250;

/// The limit on the `text_bytes` of one fact. A longer fact is recorded as a withdrawal, which has
/// no value. If the scope and the subject alone are too long, nothing is recorded.
pub(super) const TEXT_BYTES_MAX: usize = 3500;

/// How long a node stores a grant for an image that the node does not have.
const ABSENT_IMAGE_TTL: Duration = Duration::from_secs(90 * 24 * 3600);

/// How long a node stores a refusal, unless the operator sets `login_ttl`.
const REFUSAL_TTL: Duration = ABSENT_IMAGE_TTL;

/// Every scope with its facts. The table is saved in this shape.
pub type ScopedFacts = BTreeMap<Scope, BTreeMap<Subject, Fact>>;

/// Facts by scope and subject.
#[derive(Default)]
pub(super) struct FactTable {
    scopes: ScopedFacts,
    /// An estimate of the memory that the facts take.
    bytes: usize,
    /// The limits on the table's memory, and on the grants per repository.
    pub(super) built_in_limits: BuiltInLimits,
}

impl FactTable {
    pub(super) fn new(scopes: ScopedFacts, built_in_limits: BuiltInLimits) -> Self {
        let mut table = Self {
            scopes,
            bytes: 0,
            built_in_limits,
        };
        // This computes `bytes`, and drops empty scopes.
        table.retain(|_, _, _| true);
        table
    }

    pub(super) fn scopes(&self) -> &ScopedFacts {
        &self.scopes
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.bytes > self.built_in_limits.facts_bytes_max
    }

    pub(super) fn get(&self, scope: &Scope, subject: &Subject) -> Option<&Fact> {
        self.scopes.get(scope)?.get(subject)
    }

    /// Returns a fact for each of `subjects`. A subject that the table lacks gets an empty fact.
    pub(super) fn facts(
        &self,
        scope: &Scope,
        subjects: impl IntoIterator<Item = Subject>,
    ) -> Facts {
        let with_fact = |subject| {
            let fact = self.get(scope, &subject).cloned();
            (subject, fact.unwrap_or_default())
        };
        subjects.into_iter().map(with_fact).collect()
    }

    /// Merges a fact into the table. If it is a refusal, this also removes the grants that the
    /// refusal ends. Returns whether anything has changed.
    pub(super) fn merge(
        &mut self,
        scope: &Scope,
        subject: Subject,
        mut fact: Fact,
        now: WallTime,
    ) -> bool {
        if text_bytes(scope, &subject, &fact) > TEXT_BYTES_MAX {
            // The new value is too long to store, but the earlier one must not stay in force.
            fact = Fact::withdrawn(fact.confirmed_or_withdrawn_at());
        }
        let before = self.get(scope, &subject).cloned();
        let mut merged = before.clone().unwrap_or_default();
        // A stored time that lies far in the future would override every later response.
        merged.clamp_times(now);
        merged.merge(fact);
        // Eviction runs in another tokio task. Until it has run, new subjects are accepted as long
        // as the table is below twice its limit.
        let has_room = self.bytes < 2 * self.built_in_limits.facts_bytes_max
            && text_bytes(scope, &subject, &merged) <= TEXT_BYTES_MAX;
        let is_skipped = match &before {
            Some(before) => *before == merged,
            None => !has_room,
        };
        if merged.is_empty() || is_skipped {
            return false;
        }
        self.remove(scope, &subject);
        if let Subject::Access(grantee) = subject {
            self.end_narrow_grants(scope, grantee, merged.withdrawn_at);
        }
        let withdrawn_before = before.as_ref().map(|before| before.withdrawn_at);
        if let Some(grantee) = subject.server_password_grantee(scope)
            && merged.withdrawn_at > withdrawn_before.unwrap_or_default()
        {
            self.end_grants_of_password(scope, grantee, merged.withdrawn_at, now);
        }
        if before.is_none() && subject.grantee().is_some() && subject.granted_image().is_none() {
            self.make_room_for_grant(scope);
        }
        self.bytes += FACT_OVERHEAD_BYTES + text_bytes(scope, &subject, &merged);
        let facts = self.scopes.entry(scope.clone()).or_default();
        facts.insert(subject, merged);
        true
    }

    /// Removes expired grants, and with them the hashes of their credentials. Returns whether there
    /// were any. `credentials_outage_ttl` is the operator's limit on the age of grants
    /// (`login_ttl`), if set.
    pub(super) fn expire_grants(
        &mut self,
        credentials_outage_ttl: Option<Duration>,
        now: WallTime,
    ) -> bool {
        let bytes_before = self.bytes;
        let subjects = self.scopes.values().flat_map(BTreeMap::keys);
        let image_pullers: BTreeSet<Grantee> = subjects
            .filter(|subject| subject.granted_image().is_some())
            .filter_map(Subject::grantee)
            .collect();
        self.retain(|scope, subject, fact| {
            let grantee = match (subject.grantee(), &fact.last_value) {
                // A grant to a token has its own time of expiry.
                (_, Some(FactValue::Until(end))) => return now < *end,
                (Some(grantee @ (Grantee::Credentials(_) | Grantee::Token(_))), _) => grantee,
                _ => return true,
            };
            // A refusal is stored for a long time, because a member that was away may bring back
            // the grant that the refusal has ended. A password's fact in a server's scope counts as
            // a refusal even while the server accepts the password, because the fact also has the
            // time at which the server last rejected it.
            let may_record_refusal =
                fact.value().is_none() || subject.server_password_grantee(scope).is_some();
            let lifetime = match credentials_outage_ttl {
                Some(credentials_outage_ttl) => credentials_outage_ttl,
                // A grant for a pulled image does not expire here, but in
                // `expire_grants_of_absent_images`. While a grantee has such a grant, its other
                // grants and refusals are needed too, so they do not expire either.
                None if image_pullers.contains(&grantee) => Duration::MAX,
                None if may_record_refusal => REFUSAL_TTL,
                None => DEFAULT_REPOSITORY_GRANT_TTL,
            };
            now.since(fact.confirmed_or_withdrawn_at()) < lifetime
        });
        self.bytes < bytes_before
    }

    /// Removes the grants for images that this node does not have, once their last confirmation is
    /// `ABSENT_IMAGE_TTL` old. `is_on_node` says whether this node has the content with a digest.
    pub(super) fn expire_grants_of_absent_images(
        &mut self,
        is_on_node: impl Fn(&Digest) -> bool,
        now: WallTime,
    ) {
        self.retain(|_, subject, fact| {
            now.since(fact.confirmed_at) < ABSENT_IMAGE_TTL
                || subject
                    .granted_image()
                    .is_none_or(|image| is_on_node(&image))
        });
    }

    /// Evicts facts until the table takes at most seven eighths of its limit on memory.
    ///
    /// Facts about content that this node does not have go first, and those that this node's images
    /// need go last. Among facts of equal importance, the largest repositories lose their oldest
    /// facts first. A fact that a request is about to read (`is_in_use`) goes after all others.
    /// But if a tag has two facts, evicting the newer one also evicts an older one that is in use.
    pub(super) fn evict(
        &mut self,
        is_on_node: impl Fn(&Digest) -> bool,
        is_in_use: impl Fn(&Scope, &Subject) -> bool,
    ) {
        tracing::debug!(target: LIMIT_REACHED_LOG_TARGET, "the table of facts is full");
        let content_digest = |(subject, fact): (&Subject, &Fact)| {
            let in_value = fact.last_value.as_ref().and_then(FactValue::digest);
            in_value
                .or_else(|| subject.granted_image())
                .or_else(|| subject.possessed_blob())
        };
        let mut ranked = Vec::new();
        for (scope, facts) in &self.scopes {
            let is_server_scope = scope.repository.is_empty();
            let has_content_on_node = facts
                .iter()
                .filter_map(content_digest)
                .any(|digest| is_on_node(&digest));
            let has_manifests = facts
                .keys()
                .any(|subject| matches!(subject, Subject::Manifest(_)));
            // A scope's size is its number of facts, rounded down to a power of two.
            let largest_first = Reverse(facts.len().checked_ilog2());
            for (subject, fact) in facts {
                // A block keeps every member from serving its manifest, and the members ask the
                // scope's homes about it. So a block is needed even on a node that lacks the
                // manifest.
                let is_block = subject.is_manifest_get() && fact.is_withdrawn();
                let digest = content_digest((subject, fact)).filter(|_| !is_block);
                let is_needed = match digest {
                    None if is_block => true,
                    Some(digest) => is_on_node(&digest),
                    None => is_server_scope || (fact.last_value.is_some() && has_content_on_node),
                };
                // A repository with manifests has images. Other repositories have files or models.
                let is_needed_for_image =
                    is_needed && (has_manifests || is_server_scope || is_block);
                // A fact is about content if it has a digest or a saved response. Such facts are
                // useless without the few others, such as grants, and so are evicted before those.
                let is_contentless = digest.is_none() && fact.response().is_none();
                // The fact with the lowest rank is evicted first, and `false` ranks below `true`.
                let rank = (
                    is_needed,
                    is_needed_for_image,
                    largest_first,
                    is_contentless,
                    fact.confirmed_or_withdrawn_at(),
                );
                ranked.push((
                    (is_in_use(scope, subject), rank),
                    scope.clone(),
                    subject.clone(),
                ));
            }
        }
        ranked.sort_unstable_by_key(|(rank, ..)| *rank);
        for (_, scope, subject) in ranked {
            if self.bytes <= self.built_in_limits.facts_bytes_max / 8 * 7 {
                return;
            }
            let changed_at = |subject: &Subject| {
                self.get(&scope, subject)
                    .map(Fact::confirmed_or_withdrawn_at)
            };
            // A tag has two facts: one for clients that accept an index, and one for the other
            // clients (see `crate::tag`). If the newer fact is evicted, the older one goes too.
            // Otherwise the tag would resolve to the older fact's outdated digest again.
            if let Some(other_tag) = subject.same_tag_for_other_clients()
                && changed_at(&other_tag) < changed_at(&subject)
            {
                self.remove(&scope, &other_tag);
            }
            self.remove(&scope, &subject);
        }
    }

    /// Ends the grants of a rejected password in every repository of `server` from which it has
    /// pulled an image. A password has a different [`Grantee`] in each scope, and `server_grantee`
    /// is the one in the server's scope. The only link between them is a grant for an image: it is
    /// stored under the repository's grantee, and has `server_grantee` as its value.
    fn end_grants_of_password(
        &mut self,
        server: &Scope,
        server_grantee: Grantee,
        rejected_at: WallTime,
        now: WallTime,
    ) {
        let image_grant_value = server_grantee.as_image_grant_value();
        let repositories = self.scopes.range(server..);
        let ended: Vec<(Scope, Grantee)> = repositories
            .take_while(|(scope, _)| scope.server == server.server)
            .filter(|(scope, _)| *scope != server)
            .filter_map(|(scope, facts)| {
                let mut grants = facts
                    .iter()
                    .take_while(|(subject, _)| subject.grantee().is_some());
                let (grant, _) = grants.find(|(_, fact)| fact.last_value == image_grant_value)?;
                Some((scope.clone(), grant.grantee()?))
            })
            .collect();
        for (scope, grantee) in ended {
            let refusal = Fact::withdrawn(rejected_at);
            self.merge(&scope, Subject::Access(grantee), refusal, now);
        }
    }

    /// Removes those of the grantee's narrow grants that were last confirmed at or before
    /// `withdrawn_at`, the time of the grantee's last refusal. Without a refusal, that is the
    /// default time, which precedes every grant.
    fn end_narrow_grants(&mut self, scope: &Scope, grantee: Grantee, withdrawn_at: WallTime) {
        let first = Subject::NarrowAccess(grantee, String::new());
        let grants = self.scopes.get(scope).map(|facts| facts.range(first..));
        let grants = grants.into_iter().flatten();
        let ended: Vec<Subject> = grants
            .take_while(|(subject, _)| subject.grantee() == Some(grantee))
            .filter(|(_, fact)| fact.confirmed_at <= withdrawn_at)
            .map(|(subject, _)| subject.clone())
            .collect();
        for subject in &ended {
            self.remove(scope, subject);
        }
    }

    /// Evicts one grant or refusal if a repository has reached its limit on them. Grants for images
    /// neither count towards the limit nor are chosen. The evicted fact is the oldest in the first
    /// of these groups that is not empty:
    ///
    /// 1. refusals of clients that never had a grant;
    /// 2. a token's grant for the whole repository, and anyone's grant for a single file or for
    ///    manifests only;
    /// 3. grants to credentials that are not in group 4. Anyone can cause such a grant, because a
    ///    hub shows any user the model card (the README), even of a model with restricted access;
    /// 4. grants to credentials that have pulled an image, or have a grant for a class of files;
    /// 5. the grants and refusals for the whole repository of anonymous clients, which send either
    ///    nothing or a token that was issued without credentials.
    ///
    /// A refusal that has withdrawn a grant is grouped as if it were still a grant.
    ///
    /// If the evicted fact is for the whole repository, all narrow grants of its grantee are
    /// removed with it, including those for images.
    fn make_room_for_grant(&mut self, scope: &Scope) {
        let facts = self.scopes.get(scope).into_iter().flatten();
        let grants = facts.take_while(|(subject, _)| subject.grantee().is_some());
        let counted = grants
            .clone()
            .filter(|(subject, _)| subject.granted_image().is_none());
        if counted.clone().count() < self.built_in_limits.grants_per_repository_max {
            return;
        }
        tracing::debug!(target: LIMIT_REACHED_LOG_TARGET, "the limit on grants is reached");
        // The text of a narrow grant starts with a slash if it is the path of a single file, or is
        // `/manifests`, for a repository's manifests. The name of a class of a hub's files does
        // not, nor does an image's digest.
        let is_for_class_or_image = |subject: &&Subject| match subject {
            Subject::NarrowAccess(_, text) => !text.starts_with('/'),
            _ => false,
        };
        let class_or_image_grantees: BTreeSet<Grantee> = grants
            .map(|(subject, _)| subject)
            .filter(is_for_class_or_image)
            .filter_map(Subject::grantee)
            .collect();
        let eviction_order = |(subject, fact): &(&Subject, &Fact)| {
            let group = match (subject, &fact.last_value) {
                (Subject::Access(Grantee::NoCredentials | Grantee::AnonymousToken), _) => 5,
                (_, None) => 1,
                (Subject::Access(Grantee::Token(_)), _) => 2,
                (Subject::NarrowAccess(_, text), _) if text.starts_with('/') => 2,
                _ if subject
                    .grantee()
                    .is_some_and(|grantee| class_or_image_grantees.contains(&grantee)) =>
                {
                    4
                }
                _ => 3,
            };
            (group, fact.confirmed_or_withdrawn_at())
        };
        if let Some(evicted) = counted
            .min_by_key(eviction_order)
            .map(|(subject, _)| subject.clone())
        {
            if let Subject::Access(grantee) = evicted {
                // A refusal at the latest possible time ends all of the grantee's narrow grants.
                self.end_narrow_grants(scope, grantee, WallTime::default().plus(Duration::MAX));
            }
            self.remove(scope, &evicted);
        }
    }

    pub(super) fn remove(&mut self, scope: &Scope, subject: &Subject) {
        let Some(facts) = self.scopes.get_mut(scope) else {
            return;
        };
        if let Some(fact) = facts.remove(subject) {
            self.bytes -= FACT_OVERHEAD_BYTES + text_bytes(scope, subject, &fact);
        }
        if facts.is_empty() {
            self.scopes.remove(scope);
        }
    }

    /// Keeps the facts for which `keep` is true, and recomputes the table's size.
    fn retain(&mut self, keep: impl Fn(&Scope, &Subject, &Fact) -> bool) {
        self.bytes = 0;
        self.scopes.retain(|scope, facts| {
            facts.retain(|subject, fact| keep(scope, subject, fact));
            let text_lengths = facts
                .iter()
                .map(|(subject, fact)| text_bytes(scope, subject, fact));
            self.bytes += text_lengths.sum::<usize>() + facts.len() * FACT_OVERHEAD_BYTES;
            !facts.is_empty()
        });
    }
}

/// Returns the size of the texts in a fact, its subject and its scope.
pub(super) fn text_bytes(scope: &Scope, subject: &Subject, fact: &Fact) -> usize {
    let subject_bytes = match subject {
        Subject::NarrowAccess(_, text)
        | Subject::Tag(text)
        | Subject::TagForNoIndexClients(text)
        | Subject::Revision(text)
        | Subject::File(text)
        | Subject::Document(text) => text.len(),
        Subject::Check(check) => check.to_string().len(),
        _ => 0,
    };
    let value_bytes = match &fact.last_value {
        Some(FactValue::Text(text)) => text.len(),
        Some(FactValue::Response(response)) => {
            let header = |(name, value): &(String, String)| {
                size_of::<(String, String)>() + name.len() + value.len()
            };
            response.headers.iter().map(header).sum()
        }
        _ => 0,
    };
    scope.server.len() + scope.repository.len() + subject_bytes + value_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = BuiltInLimits::DEFAULT.facts_bytes_max;
    const GRANTS_MAX: usize = BuiltInLimits::DEFAULT.grants_per_repository_max;

    const DAY: Duration = Duration::from_secs(24 * 3600);
    const UNSET_GRANT_TTL: Option<Duration> = None;

    /// An `is_in_use` for `evict`.
    fn none_in_use(_: &Scope, _: &Subject) -> bool {
        false
    }

    fn at(seconds: u64) -> WallTime {
        WallTime::default().plus(Duration::from_secs(seconds))
    }

    fn scope(repository: &str) -> Scope {
        Scope {
            server: "https://r:443".into(),
            repository: repository.into(),
        }
    }

    fn hash(number: usize) -> [u8; 32] {
        blake3::hash(&number.to_le_bytes()).into()
    }

    /// Returns the subject of a repository's grant to the credentials with this number.
    fn access(number: usize) -> Subject {
        Subject::Access(Grantee::Credentials(hash(number)))
    }

    fn put(table: &mut FactTable, repository: &str, subject: Subject, fact: Fact) {
        let now = fact.confirmed_or_withdrawn_at();
        table.merge(&scope(repository), subject, fact, now);
    }

    fn granted_at(seconds: u64) -> Fact {
        Fact::confirmed(FactValue::Yes, at(seconds))
    }

    #[test]
    fn wrong_passwords_and_tokens_displace_no_grant_to_credentials() {
        let mut table = FactTable::default();
        put(&mut table, "a", access(0), granted_at(1));
        for number in 1..2 * GRANTS_MAX {
            put(&mut table, "a", access(number), Fact::withdrawn(at(2)));
            put(
                &mut table,
                "a",
                Subject::Access(Grantee::Token(hash(number))),
                granted_at(2),
            );
            put(&mut table, "b", access(number), granted_at(2));
        }
        assert!(table.get(&scope("a"), &access(0)).is_some());
        assert!(
            table
                .scopes()
                .values()
                .all(|facts| facts.len() == GRANTS_MAX)
        );
    }

    #[test]
    fn grants_for_a_model_card_displace_no_grant_for_all_files() {
        let mut table = FactTable::default();
        let narrow_access = |number, text: &str| {
            Subject::NarrowAccess(Grantee::Credentials(hash(number)), text.into())
        };
        let full_access = [access(0), narrow_access(0, "files")];
        for subject in full_access.clone() {
            put(&mut table, "a", subject, granted_at(1));
        }
        for number in 1..GRANTS_MAX + 10 {
            put(&mut table, "a", access(number), granted_at(2));
            let model_card = narrow_access(number, "/README.md");
            put(&mut table, "a", model_card, granted_at(2));
        }
        assert!(
            full_access
                .iter()
                .all(|subject| table.get(&scope("a"), subject).is_some())
        );
    }

    #[test]
    fn a_flood_of_facts_displaces_none_whose_content_is_on_the_node() {
        let mut table = FactTable::default();
        let blob = |number| {
            let digest = Digest::Sha256(hash(number));
            (Subject::Blob(digest), FactValue::Blob(digest, 1))
        };
        let needed = [
            blob(0),
            (Subject::Access(Grantee::NoCredentials), FactValue::Yes),
        ];
        for (subject, value) in needed.clone() {
            put(&mut table, "a", subject, Fact::confirmed(value, at(1)));
        }
        let long_repository = "x".repeat(3000);
        for (subject, value) in (1..30_000).map(blob) {
            let fact = Fact::confirmed(value, at(2));
            put(&mut table, &long_repository, subject, fact);
        }
        // The last fact that was accepted may exceed twice the limit by its own size.
        assert!(table.is_over_limit() && table.bytes < 2 * BYTES_MAX + 4000);
        table.evict(|digest| *digest == Digest::Sha256(hash(0)), none_in_use);
        assert!(!table.is_over_limit());
        assert!(
            needed
                .iter()
                .all(|(subject, _)| table.get(&scope("a"), subject).is_some())
        );
    }

    #[test]
    fn a_grant_to_credentials_expires_and_an_anonymous_one_does_not() {
        let mut table = FactTable::default();
        for subject in [
            access(0),
            Subject::Access(Grantee::NoCredentials),
            // This subject is no grant, so its fact does not expire either.
            Subject::CanonicalRepositoryName,
        ] {
            put(&mut table, "a", subject, granted_at(1));
        }
        assert!(!table.expire_grants(UNSET_GRANT_TTL, at(0).plus(DAY)));
        assert!(table.expire_grants(UNSET_GRANT_TTL, at(1).plus(DAY)));
        assert_eq!(table.scopes()[&scope("a")].len(), 2);
    }

    /// Records that the credentials with this number have pulled the image with the same number.
    /// Returns the subject of the grant for that image. For simplicity, the credentials have the
    /// same grantee in every scope.
    fn pull(table: &mut FactTable, repository: &str, number: usize) -> Subject {
        let grantee = Grantee::Credentials(hash(number));
        let grant = Subject::image_access(grantee, Digest::Sha256(hash(number)));
        put(table, repository, access(number), granted_at(1));
        let fact = Fact::confirmed(grantee.as_image_grant_value().unwrap(), at(1));
        put(table, repository, grant.clone(), fact);
        grant
    }

    #[test]
    fn a_grant_lasts_as_long_as_its_image_unless_the_operator_bounds_it() {
        let mut table = FactTable::default();
        let image_on_node_grant = pull(&mut table, "a", 0);
        pull(&mut table, "b", 1);
        let later = at(1).plus(365 * DAY);
        table.expire_grants_of_absent_images(|digest| *digest == Digest::Sha256(hash(0)), later);
        table.expire_grants(UNSET_GRANT_TTL, later);
        let left: Vec<_> = table.scopes().values().flat_map(BTreeMap::keys).collect();
        assert_eq!(left, [&access(0), &image_on_node_grant]);
        table.expire_grants(Some(7 * DAY), later);
        assert!(table.scopes().is_empty());
    }

    #[test]
    fn a_rejected_password_ends_its_grants_in_all_repositories() {
        let mut table = FactTable::default();
        let rejected = ["a", "b"].map(|name| (scope(name), pull(&mut table, name, 0)));
        let other_passwords_grant = pull(&mut table, "a", 1);
        let whole_server = "";
        put(&mut table, whole_server, access(0), Fact::withdrawn(at(2)));
        for (scope, grant) in rejected {
            assert_eq!(table.get(&scope, &grant), None);
            assert_eq!(table.get(&scope, &access(0)).unwrap().value(), None);
        }
        assert!(table.get(&scope("a"), &other_passwords_grant).is_some());
    }

    #[test]
    fn a_flood_of_needed_facts_in_one_repository_displaces_no_image_of_another() {
        let digest = Digest::Sha256(hash(0));
        let blob_at = |seconds| Fact::confirmed(FactValue::Blob(digest, 1), at(seconds));
        // Repository `b` is flooded. It counts as a repository of images only if `first_subject` is
        // a manifest.
        for (flood_subject, first_subject) in [
            (Subject::File as fn(_) -> _, Subject::Witness),
            (Subject::Tag, Subject::Manifest(digest)),
        ] {
            let mut table = FactTable::default();
            pull(&mut table, "a", 0);
            put(&mut table, "a", Subject::Manifest(digest), blob_at(1));
            put(&mut table, "b", first_subject, blob_at(2));
            for number in 0..12_000 {
                let subject = flood_subject(format!("{number:3000}"));
                put(&mut table, "b", subject, blob_at(2));
            }
            assert!(table.is_over_limit());
            let is_on_node = |_: &Digest| true;
            table.evict(is_on_node, none_in_use);
            assert!(!table.is_over_limit());
            assert_eq!(table.scopes()[&scope("a")].len(), 3);
        }
    }

    #[test]
    fn evicting_a_tag_revives_no_older_digest() {
        let digest = |number| Digest::Sha256(hash(number));
        // The number is also the time of the fact, in seconds.
        let resolves_to =
            |number| Fact::confirmed(FactValue::Blob(digest(number), 1), at(number as u64));
        for older in [
            Subject::Tag("1".into()),
            Subject::TagForNoIndexClients("1".into()),
        ] {
            let mut table = FactTable::default();
            put(
                &mut table,
                "a",
                older.same_tag_for_other_clients().unwrap(),
                resolves_to(2),
            );
            put(&mut table, "a", older, resolves_to(1));
            table.built_in_limits.facts_bytes_max = table.bytes - 1;
            table.evict(|candidate| *candidate == digest(1), none_in_use);
            assert!(table.scopes().is_empty());
        }
    }

    #[test]
    fn a_block_outlasts_the_facts_of_images_on_the_node() {
        let mut table = FactTable::default();
        let block = Subject::manifest_get(Digest::Sha256(hash(0)));
        put(&mut table, "a", block.clone(), Fact::withdrawn(at(1)));
        for digest in (1..10).map(|number| Digest::Sha256(hash(number))) {
            let fact = Fact::confirmed(FactValue::Blob(digest, 1), at(2));
            put(&mut table, "a", Subject::Manifest(digest), fact);
        }
        table.built_in_limits.facts_bytes_max = table.bytes / 2;
        table.evict(|digest| *digest != Digest::Sha256(hash(0)), none_in_use);
        assert!(!table.is_over_limit());
        assert!(table.get(&scope("a"), &block).is_some());
    }

    #[test]
    fn a_fact_that_is_about_to_be_read_is_evicted_last() {
        let mut table = FactTable::default();
        for number in 0..10 {
            put(
                &mut table,
                "a",
                access(number),
                granted_at(1 + number as u64),
            );
        }
        table.built_in_limits.facts_bytes_max = table.bytes / 2;
        let is_on_node = |_: &Digest| false;
        table.evict(is_on_node, |_, subject| *subject == access(0));
        assert!(table.get(&scope("a"), &access(0)).is_some());
        assert!(table.get(&scope("a"), &access(1)).is_none());
    }

    #[test]
    fn a_refusal_ends_the_grants_for_files() {
        let mut table = FactTable::default();
        let grantee = Grantee::Credentials(hash(0));
        let files = |grantee| Subject::NarrowAccess(grantee, "files".into());
        put(&mut table, "a", files(grantee), granted_at(1));
        put(
            &mut table,
            "a",
            files(Grantee::NoCredentials),
            granted_at(1),
        );
        put(&mut table, "a", access(0), Fact::withdrawn(at(2)));
        assert!(table.get(&scope("a"), &files(grantee)).is_none());
        assert!(
            table
                .get(&scope("a"), &files(Grantee::NoCredentials))
                .is_some()
        );
    }

    #[test]
    fn a_value_that_is_too_long_withdraws_the_earlier_one() {
        let mut table = FactTable::default();
        let subject = Subject::Revision("main".into());
        for (length, seconds) in [(1, 1), (TEXT_BYTES_MAX, 2)] {
            let fact = Fact::confirmed(FactValue::Text("x".repeat(length)), at(seconds));
            put(&mut table, "a", subject.clone(), fact);
        }
        assert_eq!(table.get(&scope("a"), &subject).unwrap().value(), None);
    }
}
