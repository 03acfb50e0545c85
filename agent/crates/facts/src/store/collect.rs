//! Collects what all members know about many images, with one request to each member.
//!
//! The result is a separate store, with the facts that a new node would get from the cluster. This
//! node's own store does not change.
//!
//! Facts are grouped by *scope*: a repository, or a whole server if the scope's `repository` is
//! empty.

use std::sync::Mutex;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_exchange::gossip::Member;
use darter_exchange::questions::MemberClient;

use super::FactStore;
use super::exchange::MESSAGE_FACTS_MAX;
use super::table::FactTable;
use crate::fact::{Facts, Scope, SentFacts};
use crate::filter::FactFilter;
use crate::questions::{SelectFacts, SelectedFacts};

/// How long this node waits for the members' facts. Facts that have not arrived by then are missing
/// from the result.
pub(super) const COLLECT_TIMEOUT: Duration = Duration::from_secs(10);

impl FactStore {
    /// Returns the cluster's facts that pass the filter.
    pub async fn collect_from_cluster(&self, filter: &FactFilter) -> Self {
        let table_limits = lock(&self.exchange.table).built_in_limits;
        // This store has no directory and no peers, so its facts are neither saved nor replicated.
        let collected = Self::open(
            None,
            self.credentials_outage_ttl,
            MemberClient::new(None),
            table_limits,
        );
        // A server's rejection of a password is a fact in the scope of the whole server. Merging
        // that fact revokes only those of the password's grants that the table already has. So the
        // facts about whole servers wait in `server_facts`, and are merged last.
        let server_facts = Mutex::new(FactTable::default());
        let add = |scope: Scope, facts: Facts| {
            let mut table = if scope.repository.is_empty() {
                lock(&server_facts)
            } else {
                lock(&collected.exchange.table)
            };
            let now = WallTime::now();
            for (subject, fact) in facts {
                table.merge(&scope, subject, fact, now);
            }
        };
        for (scope, facts) in self.select(filter) {
            add(scope, facts);
        }
        let ask = |member| self.request_selected(member, filter, &add);
        self.exchange.members.query_all(COLLECT_TIMEOUT, ask).await;
        for (scope, facts) in lock(&server_facts).scopes() {
            collected.exchange.merge(scope, facts.clone());
        }
        collected
    }

    /// Requests a member's facts that pass the filter, and passes each group to `add`. Returns
    /// `None` unless all have arrived.
    pub(super) async fn request_selected(
        &self,
        member: Member,
        filter: &FactFilter,
        add: impl Fn(Scope, Facts),
    ) -> Option<()> {
        let question = SelectFacts(filter.clone());
        let asked_at = WallTime::now();
        let members = &self.exchange.members;
        let mut answers = members.ask_for_series(member, &question).await.ok()?;
        // All frames of this reply carry the same send time, by the member's clock. Later frames
        // may be delayed behind earlier ones, so only the arrival of the first frame shows the
        // offset between that clock and this node's.
        let mut first_arrived_at = None;
        while let Some(SelectedFacts { scope, facts }) = answers.next().await.ok()? {
            let first_arrived_at = *first_arrived_at.get_or_insert_with(WallTime::now);
            let clock_offset = facts.sender_clock_offset(asked_at, first_arrived_at);
            add(
                scope,
                facts.into_receiver_time(clock_offset, first_arrived_at),
            );
        }
        Some(())
    }

    /// Returns the answers to [`SelectFacts`].
    pub(super) fn select_to_send(&self, filter: &FactFilter) -> Vec<SelectedFacts> {
        let selected = self.select(filter);
        let sent_at = WallTime::now();
        let answer = |(scope, facts)| SelectedFacts {
            scope,
            facts: SentFacts::new(facts, sent_at),
        };
        selected.into_iter().map(answer).collect()
    }

    /// Returns this node's facts that pass the filter, in groups that fit into a frame. The scopes
    /// of whole servers are always searched, regardless of the repositories that the filter names.
    fn select(&self, filter: &FactFilter) -> Vec<(Scope, Facts)> {
        let mut selected = Vec::new();
        for (scope, facts) in lock(&self.exchange.table).scopes() {
            if scope.repository.is_empty() || filter.may_contain(&scope.repository) {
                let facts = facts
                    .iter()
                    .filter(|(subject, fact)| filter.selects(subject, fact));
                let facts: Facts = facts
                    .map(|(subject, fact)| (subject.clone(), fact.clone()))
                    .collect();
                let groups = facts.chunks(MESSAGE_FACTS_MAX);
                selected.extend(groups.map(|group| (scope.clone(), group.to_vec())));
            }
        }
        selected
    }
}
