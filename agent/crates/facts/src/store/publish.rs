//! Replicates changed facts (see `Subject::is_replicated`).
//!
//! A node sends its changes to the scope's first home. That home copies them to the second, and
//! tells all members of those that invalidate an earlier fact. In a rollout, every node learns of
//! the same change, so only the home can tell the cluster once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_exchange::gossip::Member;
use darter_tracker::NodeId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::FactStore;
use super::exchange::MESSAGE_FACTS_MAX;
use crate::fact::{Fact, Facts, Grantee, Scope, SentFacts, Subject};
use crate::questions::PublishFacts;

/// The most scopes whose changes are published at one time.
const CONCURRENT_PUBLICATIONS_MAX: usize = 32;

/// How long each home in turn has to take the changes. A dead home should be left soon, but busy
/// ones must not make every node tell the cluster itself.
const HOME_TIMEOUTS: [Duration; 4] = [
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
    Duration::from_secs(16),
];

/// An unpublished change. It has its own copy of the fact, which the table may evict meanwhile.
#[derive(Default)]
pub(super) struct FactChange {
    fact: Fact,
    is_invalidating: bool,
}

impl FactStore {
    /// Replicates changed facts to the other members. Never returns.
    pub async fn run_publish_loop(&self) {
        let mut publications = FuturesUnordered::new();
        loop {
            while publications.len() < CONCURRENT_PUBLICATIONS_MAX
                && let Some((scope, changes)) = self.take_unpublished()
            {
                publications.push(self.publish(scope, changes));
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

    /// Merges a fact and queues it for publication. `is_invalidating_for_sender` is the verdict of
    /// the member that has sent it, which counts only if this node knew nothing of the subject.
    pub(super) fn merge_and_publish(
        &self,
        scope: &Scope,
        subject: Subject,
        fact: Fact,
        is_invalidating_for_sender: Option<bool>,
    ) {
        let before = self.get(scope, &subject);
        self.exchange.merge(scope, [(subject.clone(), fact)]);
        let after = self.get(scope, &subject);
        if after.is_empty() || !subject.is_replicated() || self.exchange.members.roster().is_none()
        {
            return;
        }
        let is_invalidating = is_invalidating_for_sender
            .filter(|_| before.is_empty())
            .unwrap_or_else(|| invalidates(&subject, &before, &after));
        let mut unpublished = lock(&self.unpublished);
        let changes = unpublished.entry(scope.clone()).or_default();
        let change = changes.entry(subject).or_default();
        change.fact.merge(after);
        change.is_invalidating |= is_invalidating;
        self.has_unpublished.notify_one();
    }

    /// Takes over the publication of a member's changes. If this node knows a better home, it
    /// passes them on.
    pub(super) async fn serve_publication(&self, sender: NodeId, request: PublishFacts) {
        let scope = &request.scope;
        let facts = self
            .exchange
            .convert_to_local_time(sender, scope, request.facts)
            .await;
        for (subject, fact) in facts.into_iter().take(MESSAGE_FACTS_MAX) {
            let is_invalidating = request.invalidating.contains(&subject);
            self.merge_and_publish(scope, subject, fact, Some(is_invalidating));
        }
    }

    async fn publish(&self, scope: Scope, changes: BTreeMap<Subject, FactChange>) {
        let mut facts = Facts::new();
        let mut invalidating = BTreeSet::new();
        for (subject, change) in changes {
            if change.is_invalidating {
                invalidating.insert(subject.clone());
            }
            facts.push((subject, change.fact));
        }
        let mut asked = BTreeSet::new();
        for wait_max in HOME_TIMEOUTS {
            let Some(home) = self.exchange.next_home(&scope, &mut asked) else {
                break;
            };
            let wait_max = wait_max + self.exchange.members.slack();
            let handed_over = self.hand_over(home, &scope, &facts, &invalidating, wait_max);
            if handed_over.await.is_some() {
                return;
            }
        }
        let mut others = self.exchange.ranked(&scope).into_iter().flatten();
        let second_home = others.find(|member| !asked.contains(&member.id));
        let copy = async {
            let exchange = &self.exchange;
            exchange
                .store_and_get_previous(second_home?, &scope, &facts)
                .await
        };
        let mut for_all = facts.clone();
        for_all.retain(|(subject, _)| invalidating.contains(subject));
        let tell_all = async {
            for facts in for_all.chunks(MESSAGE_FACTS_MAX) {
                self.exchange.compare_with_all(&scope, facts).await;
            }
        };
        tokio::join!(copy, tell_all);
    }

    /// Returns `None` unless `home` has taken each message within `wait_max`.
    async fn hand_over(
        &self,
        home: Member,
        scope: &Scope,
        facts: &[(Subject, Fact)],
        invalidating: &BTreeSet<Subject>,
        wait_max: Duration,
    ) -> Option<()> {
        for facts in facts.chunks(MESSAGE_FACTS_MAX) {
            let subjects = facts.iter().map(|(subject, _)| subject);
            let request = || PublishFacts {
                scope: scope.clone(),
                facts: SentFacts::new(facts.to_vec(), WallTime::now()),
                invalidating: subjects
                    .filter(|subject| invalidating.contains(subject))
                    .cloned()
                    .collect(),
            };
            let reply = self.exchange.members.ask_with(home, request);
            timeout(wait_max, reply).await.ok()?.ok()?;
        }
        Some(())
    }
}

/// Returns whether a member that still has `before` could give a client what the upstream no longer
/// would.
fn invalidates(subject: &Subject, before: &Fact, after: &Fact) -> bool {
    match (subject, before.value()) {
        // A witness is only a blob with which access is tested, and no client is served from it.
        (Subject::Witness, _) => false,
        // A hub's description of a model has counters that change with every request, so a new
        // value does not show that the model has changed. A description or a listing of files
        // belongs to a revision, such as a branch. If the branch moves, the fact about the
        // `Subject::Revision` goes to all members, and that is enough.
        _ if subject.is_hub_metadata() => false,
        (_, Some(value)) => after.value() != Some(value),
        // Every pull from a registry with tokens begins with a refusal of a request without
        // credentials, so that refusal is not sent to all members.
        (Subject::Access(Grantee::NoCredentials), None) => false,
        // If nothing is known of a client's access, the home may be new and lack an earlier grant
        // that other members have. So a refusal is assumed to end such a grant.
        (Subject::Access(_), None) => before.is_empty() && after.value().is_none(),
        // Likewise, if nothing is known of a tag or branch, other members may have an older value.
        // So the tag or branch is assumed to have moved.
        (Subject::Tag(_) | Subject::TagForNoIndexClients(_) | Subject::Revision(_), None) => {
            before.is_empty()
        }
        _ => false,
    }
}
