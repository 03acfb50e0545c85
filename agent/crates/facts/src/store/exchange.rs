//! Exchanges facts with the other members.
//!
//! A fact stays with the node that has learnt it, and belongs to a *scope*, which is a repository
//! or a server. The scope's two homes get a copy of most facts (see the module `publish`).
//!
//! Finding a fact does not depend on those copies. In an outage, the scope's first home runs a
//! *survey*: it compares facts with all members, and shares the result among concurrent requests.
//! To *compare* is to send a member this node's facts about some subjects, and get that member's
//! facts about them back.
//!
//! An *empty* fact says that nothing is known about its subject. Any other fact without a value is
//! a withdrawal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_exchange::gossip::{Member, Roster};
use darter_exchange::questions::MemberClient;
use darter_tracker::{Digest, NodeId};
use futures_util::future::join_all;
use lru::LruCache;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::busy_home::ask_home;
use super::table::{FactTable, TEXT_BYTES_MAX, text_bytes};
use crate::fact::{CLOCK_TOLERANCE, ClockOffset, Scope, SentFacts, Subject};
use crate::fact::{Fact, FactPurpose, FactReply, FactRequest, Facts};

/// The most facts in one message. The limit makes a message fit into one frame of a stream between
/// members.
pub(super) const MESSAGE_FACTS_MAX: usize = 32;

/// The number of homes of a scope.
const HOME_COUNT: usize = 2;

/// How long a member has to reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a home has for a survey, which may have to wait for an earlier survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a survey's result is reused while the members stay the same. Reuse is safe: a fact that
/// invalidates the result reaches the home without a survey, because it goes to all members.
const SURVEY_LIFETIME: Duration = Duration::from_secs(5);

/// For this long after its start, a home might not know all members yet.
const JOINING_PERIOD: Duration = Duration::from_secs(10);

/// A home in its `JOINING_PERIOD` delays a survey until it knows as many members as the requester
/// does, but for at most this long.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit on the entries of `recent_fetches`. Beyond it, the oldest entry is dropped. Each entry
/// *protects* the facts about its subjects for [`SURVEY_TIMEOUT`], which means that they are
/// evicted after all other facts.
const PROTECTED_FETCHES_MAX: usize = 256;

/// The number of scopes whose surveys are remembered. Any other scope is surveyed again.
const SURVEYED_SCOPES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The surveys of one scope.
#[derive(Default)]
struct ScopeSurveys {
    /// The subjects that requests wait for. The next survey covers as many of them as fit into its
    /// message.
    wanted: Mutex<BTreeSet<Subject>>,
    /// Locked while the members are asked.
    recent: tokio::sync::Mutex<RecentSurveys>,
}

#[derive(Default)]
struct RecentSurveys {
    /// The members at the time of these surveys. Any change of the members discards the results.
    roster: Option<Arc<Roster>>,
    /// When the survey of each subject ended.
    subjects: BTreeMap<Subject, Instant>,
}

/// This node's facts, and the client for the members that have further facts.
pub(super) struct FactExchange {
    pub(super) table: Mutex<FactTable>,
    /// Notified when the table changes.
    pub(super) table_changed: Notify,
    /// Notified when the table is over its limit.
    pub(super) table_over_limit: Notify,
    pub(super) members: MemberClient,
    surveys: Mutex<LruCache<Scope, Arc<ScopeSurveys>>>,
    /// The time, scope and subjects of the latest fetches and surveys, oldest first. Their facts
    /// are protected.
    recent_fetches: Mutex<VecDeque<(Instant, Scope, Vec<Subject>)>>,
    started_at: Instant,
}

impl FactExchange {
    pub(super) fn new(table: FactTable, members: MemberClient) -> Self {
        Self {
            table: Mutex::new(table),
            table_changed: Notify::new(),
            table_over_limit: Notify::new(),
            members,
            surveys: Mutex::new(LruCache::new(SURVEYED_SCOPES_MAX)),
            recent_fetches: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Merges facts into the table, and wakes the loops that save and trim the table.
    pub(super) fn merge(&self, scope: &Scope, facts: impl IntoIterator<Item = (Subject, Fact)>) {
        let mut table = lock(&self.table);
        let now = WallTime::now();
        for (subject, fact) in facts {
            if table.merge(scope, subject, fact, now) {
                self.table_changed.notify_one();
            }
        }
        if table.is_over_limit() {
            self.table_over_limit.notify_one();
        }
    }

    /// Evicts facts if the table is over its limit. `is_on_node` says whether this node has the
    /// blob or manifest with the given digest.
    ///
    /// Facts that were fetched within `SURVEY_TIMEOUT` are evicted last, because the request that
    /// has fetched them is about to read them from the table.
    pub(super) fn evict_if_over_limit(&self, is_on_node: impl Fn(&Digest) -> bool) {
        let mut table = lock(&self.table);
        if !table.is_over_limit() {
            return;
        }
        let fetches = lock(&self.recent_fetches);
        let mut protected = BTreeSet::new();
        for (at, scope, subjects) in fetches.iter() {
            if at.elapsed() < SURVEY_TIMEOUT {
                protected.extend(subjects.iter().map(|subject| (scope, subject)));
            }
        }
        table.evict(is_on_node, |scope, subject| {
            protected.contains(&(scope, subject))
        });
        // A survey can be reused only while its facts are in the table, and some may just have been
        // evicted.
        lock(&self.surveys).clear();
    }

    fn protect_from_eviction(&self, scope: &Scope, subjects: &[Subject]) {
        let mut fetches = lock(&self.recent_fetches);
        // Repeated fetches of the same facts must not displace the others.
        fetches.retain(|(_, listed_scope, listed)| listed_scope != scope || listed != subjects);
        if fetches.len() == PROTECTED_FETCHES_MAX {
            fetches.pop_front();
        }
        fetches.push_back((Instant::now(), scope.clone(), subjects.to_vec()));
    }

    pub(super) fn local_facts(&self, scope: &Scope, subjects: Vec<Subject>) -> Facts {
        lock(&self.table).facts(scope, subjects)
    }

    /// Fetches the cluster's newest facts about `subjects`, which must fit into one message.
    pub(super) async fn fetch(&self, scope: &Scope, mut subjects: Vec<Subject>) {
        // No member stores a fact with more text than `TEXT_BYTES_MAX`, so an overlong subject is
        // not worth asking about.
        subjects.retain(|subject| text_bytes(scope, subject, &Fact::default()) <= TEXT_BYTES_MAX);
        if let Some(Some(home)) = self.homes(scope).first() {
            let local_facts = self.local_facts(scope, subjects.clone());
            let request = || self.send(*home, FactPurpose::Survey, scope, &local_facts);
            if let Some(facts) = ask_home(&self.members, *home, SURVEY_TIMEOUT, request).await {
                self.protect_from_eviction(scope, &subjects);
                self.merge(scope, facts);
                return;
            }
        }
        // This node is the home, or the home has not replied.
        self.survey(scope, &subjects).await;
    }

    /// Sends this node's fact about `subject` to the scope's homes, and merges their facts as each
    /// replies.
    pub(super) async fn compare_with_homes(&self, scope: &Scope, subject: Subject) {
        let local_facts = &self.local_facts(scope, vec![subject]);
        let compare = |home| async move {
            let reply = self.send(home, FactPurpose::Compare, scope, local_facts);
            let facts = reply.await.unwrap_or_default();
            // The caller reads the table only after the slowest home has replied, so a withdrawal
            // must not be evicted before that. Facts with a value are not protected here. They
            // arrive so often that they would push all other entries out of `recent_fetches`.
            for (subject, _) in facts.iter().filter(|(_, fact)| fact.is_withdrawn()) {
                self.protect_from_eviction(scope, std::slice::from_ref(subject));
            }
            self.merge(scope, facts);
        };
        join_all(self.homes(scope).into_iter().flatten().map(compare)).await;
    }

    /// Has a member store facts. Returns the facts that the member had before.
    pub(super) async fn store_and_get_previous(
        &self,
        member: Member,
        scope: &Scope,
        facts: &[(Subject, Fact)],
    ) -> Option<Facts> {
        let mut previous = Vec::new();
        for facts in facts.chunks(MESSAGE_FACTS_MAX) {
            let request = || self.send(member, FactPurpose::Store, scope, facts);
            previous.extend(ask_home(&self.members, member, REPLY_TIMEOUT, request).await?);
        }
        Some(previous)
    }

    /// Handles a member's request.
    pub(super) async fn serve(&self, sender: NodeId, request: FactRequest) -> FactReply {
        let scope = &request.scope;
        let mut facts = self
            .convert_to_local_time(sender, scope, request.facts)
            .await;
        facts.truncate(MESSAGE_FACTS_MAX);
        let subjects: Vec<Subject> = facts.iter().map(|(subject, _)| subject.clone()).collect();
        let mut reply_facts = self.local_facts(scope, subjects.clone());
        // In a comparison, this node stores a received fact only if that is a refusal, or if it has
        // a fact that the received one may overrule. Otherwise every survey would copy its facts to
        // all members.
        if request.purpose == FactPurpose::Compare {
            let has_fact = |subject: &Subject| lock(&self.table).get(scope, subject).is_some();
            facts.retain(|(subject, fact)| {
                // Until a client has shown that it may read blobs, it has a grant that covers only
                // manifests. A refusal of access to the repository ends that grant too.
                //
                // A tag has two subjects: `TagForNoIndexClients` is for clients that accept no
                // image index, and `Tag` for the others. A fact about either may overrule the
                // other.
                let overruled_subject = match subject {
                    Subject::Access(grantee) => Some(Subject::manifests_only_access(*grantee)),
                    _ => subject.same_tag_for_other_clients(),
                };
                fact.is_refusal_about(subject)
                    || has_fact(subject)
                    || overruled_subject.as_ref().is_some_and(has_fact)
            });
        }
        self.merge(scope, facts);
        if request.purpose == FactPurpose::Survey {
            if self.started_at.elapsed() < JOINING_PERIOD {
                let _ = timeout(
                    JOIN_TIMEOUT,
                    self.members.wait_for_peer_count(request.known_peer_count),
                )
                .await;
            }
            self.survey(scope, &subjects).await;
            reply_facts = self.local_facts(scope, subjects);
        }
        reply_facts.retain(|(_, fact)| !fact.is_empty());
        FactReply {
            facts: SentFacts::new(reply_facts, WallTime::now()),
        }
    }

    /// Converts the times of a request's facts to this node's clock.
    ///
    /// If the request seems to have been sent more than `CLOCK_TOLERANCE` ago, either the sender's
    /// clock is behind or the request was delayed. Only a round trip to the sender tells which. If
    /// the round trip fails, the times are chosen so that they grant no extra access: no value is
    /// made newer, and no withdrawal older.
    async fn convert_to_local_time(
        &self,
        sender: NodeId,
        scope: &Scope,
        mut facts: SentFacts,
    ) -> Facts {
        let now = WallTime::now();
        // `sender_clock_offset` takes the earliest and the latest time, on this node's clock, at
        // which the facts may have been sent. Passing `now` for both assumes that they have taken
        // no time to arrive. The default `ClockOffset` means that the clocks agree.
        if facts.has_times() && facts.sender_clock_offset(now, now) != ClockOffset::default() {
            // An empty comparison serves as the round trip. If it took longer than
            // `CLOCK_TOLERANCE`, it would measure the offset too roughly.
            if let Some(roster) = self.members.roster()
                && let Some(sender) = roster.other_members.get(&sender)
                && let reply = self.send_and_get_offset(*sender, FactPurpose::Compare, scope, &[])
                && let Ok(Some((_, offset))) = timeout(CLOCK_TOLERANCE, reply).await
            {
                return facts.into_receiver_time(offset, now);
            }
            // The sender's clock is assumed to be behind by the request's whole apparent delay.
            facts.shift_withdrawals_later(now);
        }
        // The facts may have been sent at any time from the Unix epoch (the default `WallTime`) up
        // to now, so this corrects only for a clock that is ahead.
        let certain_offset = facts.sender_clock_offset(WallTime::default(), now);
        facts.into_receiver_time(certain_offset, now)
    }

    /// Asks all members about the subjects that no survey with the same members has covered within
    /// `SURVEY_LIFETIME`.
    async fn survey(&self, scope: &Scope, subjects: &[Subject]) {
        self.protect_from_eviction(scope, subjects);
        let surveys = lock(&self.surveys)
            .get_or_insert_ref(scope, Arc::default)
            .clone();
        lock(&surveys.wanted).extend(subjects.iter().cloned());
        let mut recent = surveys.recent.lock().await;
        let roster = self.members.roster();
        let has_same_members = std::mem::replace(&mut recent.roster, roster) == recent.roster;
        recent
            .subjects
            .retain(|_, ended_at| has_same_members && ended_at.elapsed() < SURVEY_LIFETIME);
        let is_due = |subject: &Subject| !recent.subjects.contains_key(subject);
        let mut due: Vec<Subject> = subjects
            .iter()
            .filter(|subject| is_due(subject))
            .cloned()
            .collect();
        {
            // Any room in the message goes to the subjects of requests that wait for the lock. If
            // `due` is empty, no message is sent.
            let mut wanted = lock(&surveys.wanted);
            wanted.retain(|subject| is_due(subject) && !subjects.contains(subject));
            while (1..MESSAGE_FACTS_MAX).contains(&due.len())
                && let Some(subject) = wanted.pop_first()
            {
                due.push(subject);
            }
        }
        if !due.is_empty() {
            let local_facts = self.local_facts(scope, due.clone());
            self.compare_with_all(scope, &local_facts).await;
            let ended_at = Instant::now();
            recent
                .subjects
                .extend(due.into_iter().map(|subject| (subject, ended_at)));
        }
    }

    /// Sends facts to all members, and merges theirs.
    pub(super) async fn compare_with_all(&self, scope: &Scope, facts: &[(Subject, Fact)]) {
        let compare = |member| self.send(member, FactPurpose::Compare, scope, facts);
        let replies = self.members.query_all(REPLY_TIMEOUT, compare).await;
        self.merge(scope, replies.into_iter().flatten());
    }

    /// Sends facts to a member, and returns its facts about the same subjects.
    async fn send(
        &self,
        member: Member,
        purpose: FactPurpose,
        scope: &Scope,
        facts: &[(Subject, Fact)],
    ) -> Option<Facts> {
        let (reply, offset) = self
            .send_and_get_offset(member, purpose, scope, facts)
            .await?;
        let mut reply_facts = reply.into_receiver_time(offset, WallTime::now());
        reply_facts.retain(|(subject, _)| facts.iter().any(|(sent, _)| sent == subject));
        Some(reply_facts)
    }

    /// Like [`Self::send`], but returns the reply's facts with their times on the member's clock,
    /// and the offset of that clock.
    async fn send_and_get_offset(
        &self,
        member: Member,
        purpose: FactPurpose,
        scope: &Scope,
        facts: &[(Subject, Fact)],
    ) -> Option<(SentFacts, ClockOffset)> {
        let asked_at = WallTime::now();
        let request = || FactRequest {
            purpose,
            scope: scope.clone(),
            facts: SentFacts::new(facts.to_vec(), WallTime::now()),
            known_peer_count: self.members.peer_count(),
        };
        let reply = self.members.ask_with(member, request).await.ok()?;
        let offset = reply.facts.sender_clock_offset(asked_at, WallTime::now());
        Some((reply.facts, offset))
    }

    /// Returns the scope's homes in rank order. `None` is this node.
    pub(super) fn homes(&self, scope: &Scope) -> Vec<Option<Member>> {
        let name = format!("{} {}", scope.server, scope.repository);
        self.members
            .ranked_as_home_of(&name)
            .into_iter()
            .take(HOME_COUNT)
            .collect()
    }
}
