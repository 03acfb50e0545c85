//! Decides whether an entry selects this node.
//!
//! For a number of nodes, all members rank themselves alike. A node takes the entry unless enough
//! members have it, or rank higher and will get it. A holder gives it up only if enough higher
//! members have it. So nodes that join move no copy, and none is dropped before its replacement is
//! complete.

use darter_config::hold::HoldEntry;
use darter_exchange::gossip::Member;
use darter_exchange::questions::MemberClient;
use futures_util::future::join_all;

use super::context::HoldContext;
use super::ids::entry_id;
use super::question::{HoldQuery, HoldState, ReportHold};
use super::status::EntryState;
use crate::ranking::{self, STAND_INS_MAX};

/// The number of members that are asked at once.
const ASKED_AT_ONCE: usize = 16;

/// The number of failing members that others replace. Beyond it, the cause is likely to fail all of
/// them: a source that is down, a wrong password, or a list that is still spreading.
const REPLACED_FAILURES_MAX: usize = 4;

/// `state` is what this node has of the entry. The error says why the answer is unknown.
pub(super) async fn is_selected(
    context: &HoldContext,
    entry: &HoldEntry,
    state: &EntryState,
) -> Result<bool, String> {
    let nodes = entry.nodes()?;
    let is_eligible = context.status.labels.is_eligible(&nodes).await?;
    let (Some(count), Some(member_queries)) = (nodes.count, &context.reconciler.member_queries)
    else {
        return Ok(is_eligible);
    };
    if !is_eligible && !state.is_ready {
        return Ok(false);
    }
    let count = usize::from(count);
    context.reconciler.agent_ready_signal.cancelled().await;
    let roster = member_queries.wait_for_roster_after_restarts().await;
    let members = roster.other_members.values().copied().chain([roster.me]);
    // Gossip has no labels, so the members that lack them would decide each zone's turn.
    let has_conditions = !nodes.labels.selects_every_node();
    let mut others = if has_conditions {
        ranking::rank_in_any_zone(&entry.name, members)
    } else {
        ranking::rank(&entry.name, members)
    };
    let own_rank = others
        .iter()
        .take_while(|member| **member != roster.me)
        .count();
    others.remove(own_rank);
    // This keeps a large cluster from asking its first members all the time.
    if !has_conditions && !state.is_ready && own_rank >= count + STAND_INS_MAX {
        return Ok(false);
    }
    // A holder that has lost its labels waits for its replacement, as the last in rank.
    let above_count = if is_eligible { own_rank } else { others.len() };
    if state.is_ready {
        others.truncate(above_count);
    }
    let mut states = Vec::new();
    for members in others.chunks(ASKED_AT_ONCE) {
        let asked = members
            .iter()
            .map(|member| ask(member_queries.members(), *member, entry));
        states.extend(join_all(asked).await);
        if holder_count(&states, above_count, state) >= count {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn ask(members: &MemberClient, member: Member, entry: &HoldEntry) -> Option<HoldState> {
    let question = ReportHold(vec![HoldQuery {
        entry_id: entry_id(entry),
        node_selector: entry.node_selector.clone(),
        upstream_check_age_max: None,
    }]);
    members.ask(member, &question).await.ok()?.states.pop()
}

/// Returns how many members count as holders. `others` has their answers in rank order, of which
/// `above_count` rank above this node.
fn holder_count(others: &[Option<HoldState>], above_count: usize, own: &EntryState) -> usize {
    let is_ready = |state: &&HoldState| matches!(state, HoldState::Ready { .. });
    let ready = others.iter().flatten().filter(is_ready).count();
    if own.is_ready {
        return ready;
    }
    let mut willing = 0;
    let mut failing = 0_usize;
    for state in others.iter().take(above_count).flatten() {
        match state {
            // A spare member may not have decided yet.
            HoldState::Spare
            | HoldState::Queued
            | HoldState::Working { .. }
            | HoldState::Staged => willing += 1,
            HoldState::Failed(_) | HoldState::EntryNotConfigured => failing += 1,
            HoldState::Ready { .. } | HoldState::Unselected | HoldState::Declined(_) => {}
        }
    }
    ready + willing + failing.saturating_sub(REPLACED_FAILURES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_counts_at_any_rank_and_a_promise_only_from_above() {
        let ready = HoldState::Ready {
            commit: None,
            bytes: 0,
            problem: None,
        };
        let others = [
            Some(HoldState::Queued),
            None,
            Some(HoldState::Spare),
            Some(ready),
        ];
        let holder = EntryState {
            is_ready: true,
            ..EntryState::default()
        };
        assert_eq!(holder_count(&others, 0, &EntryState::default()), 1);
        assert_eq!(holder_count(&others, 4, &EntryState::default()), 3);
        assert_eq!(holder_count(&others, 4, &holder), 1);
    }

    #[test]
    fn all_members_that_decline_are_replaced_but_only_a_few_that_fail() {
        let declined = vec![Some(HoldState::Declined(String::new())); 10];
        let failed = vec![Some(HoldState::Failed(String::new())); 10];
        let newcomer = EntryState::default();
        assert_eq!(holder_count(&declined, 10, &newcomer), 0);
        assert_eq!(
            holder_count(&failed, 10, &newcomer),
            10 - REPLACED_FAILURES_MAX
        );
    }
}
