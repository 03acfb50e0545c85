//! Replicates changed facts (see `Subject::is_replicated`).
//!
//! The scope's two homes get each change, and all members get one that invalidates an earlier
//! fact. In a rollout, every node learns of the same change, and only one should tell the cluster.
//! That is the node which reaches the first home first, since only it finds a difference there.

use std::collections::BTreeMap;

use darter_exchange::gossip::Member;
use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout_at};

use super::exchange::{FactExchange, MESSAGE_FACTS_MAX, REPLY_TIMEOUT};
use crate::fact::{Fact, Facts, Grantee, Scope, Subject};

/// A change that has not been sent to the homes yet. It has its own copy of the fact, which the
/// table may evict meanwhile.
pub(super) struct FactChange {
    pub(super) before: Fact,
    pub(super) after: Fact,
}

type Changes = BTreeMap<Subject, FactChange>;

impl FactExchange {
    pub(super) async fn publish(&self, scope: Scope, changes: Changes) {
        let [first_home, second_home] = self.homes(&scope)[..] else {
            return;
        };
        let first_reply_due_at = Instant::now() + REPLY_TIMEOUT;
        let first_reply = self.store_at(first_home, &scope, &changes).shared();
        let tell_by_first = async {
            let known = first_reply.clone().await?;
            self.tell_all_unless_known(&scope, &changes, known).await;
            Some(())
        };
        // The second home decides too if the first is late, because that one may be dead.
        let tell_by_second = async {
            let known = self.store_at(second_home, &scope, &changes).await?;
            let first_reply = timeout_at(first_reply_due_at, first_reply.clone()).await;
            if !matches!(first_reply, Ok(Some(_))) {
                self.tell_all_unless_known(&scope, &changes, known).await;
            }
            Some(())
        };
        if let (None, None) = tokio::join!(tell_by_first, tell_by_second) {
            self.tell_all_unless_known(&scope, &changes, Facts::new())
                .await;
        }
    }

    /// Has a home store the changes, and returns what it knew before. `None` as `home` is this
    /// node, whose earlier facts are in `changes`.
    async fn store_at(
        &self,
        home: Option<Member>,
        scope: &Scope,
        changes: &Changes,
    ) -> Option<Facts> {
        let Some(home) = home else {
            return Some(Facts::new());
        };
        let facts: Facts = changes
            .iter()
            .map(|(subject, change)| (subject.clone(), change.after.clone()))
            .collect();
        self.store_and_get_previous(home, scope, &facts).await
    }

    /// Sends all members the changes that invalidate what a home has `known`, or else what this
    /// node has.
    async fn tell_all_unless_known(&self, scope: &Scope, changes: &Changes, known: Facts) {
        let known: BTreeMap<Subject, Fact> = known.into_iter().collect();
        let mut invalidating = Facts::new();
        for (subject, change) in changes {
            let known_to_home = known.get(subject).filter(|fact| !fact.is_empty());
            let before = known_to_home.unwrap_or(&change.before);
            if invalidates(subject, before, &change.after) {
                invalidating.push((subject.clone(), change.after.clone()));
            }
        }
        for facts in invalidating.chunks(MESSAGE_FACTS_MAX) {
            self.compare_with_all(scope, facts).await;
        }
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
