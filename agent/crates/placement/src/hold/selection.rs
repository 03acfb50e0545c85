//! Decides whether an entry selects this node.
//!
//! For a number of nodes, all members rank themselves alike. Each asks those above it, and holds
//! the entry unless enough of them do. That needs no coordinator, and a node drops its copy only
//! after the replacement is complete.

use darter_config::hold::HoldEntry;
use darter_exchange::gossip::Member;
use darter_exchange::questions::MemberClient;
use futures_util::future::join_all;

use super::context::HoldContext;
use super::question::{HoldQuery, HoldState, ReportHold};
use super::status::{EntryState, entry_id};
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
    let mut above = if has_conditions {
        ranking::rank_in_any_zone(&entry.name, members)
    } else {
        ranking::rank(&entry.name, members)
    };
    if is_eligible {
        above.truncate(
            above
                .iter()
                .take_while(|member| **member != roster.me)
                .count(),
        );
    } else {
        // A holder that has lost its labels waits for its replacement, as the last in rank.
        above.retain(|member| *member != roster.me);
    }
    // This keeps a large cluster from asking its first members all the time.
    if !has_conditions && !state.is_ready && above.len() >= count + STAND_INS_MAX {
        return Ok(false);
    }
    let mut others = Vec::new();
    for members in above.chunks(ASKED_AT_ONCE) {
        let asked = members
            .iter()
            .map(|member| ask(member_queries.members(), *member, entry));
        others.extend(join_all(asked).await.into_iter().flatten());
        if holder_count(&others, state) >= count {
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

/// Returns how many of the higher members count as holders. A node that has a copy counts only
/// those that have one too.
fn holder_count(others: &[HoldState], own: &EntryState) -> usize {
    let mut ready = 0;
    let mut willing = 0;
    let mut failing = 0_usize;
    for state in others {
        match state {
            HoldState::Ready { .. } => ready += 1,
            // A spare member may not have decided yet.
            HoldState::Spare | HoldState::Queued | HoldState::Working { .. } => willing += 1,
            HoldState::Failed(_) | HoldState::EntryNotConfigured => failing += 1,
            HoldState::Unselected | HoldState::Declined(_) => {}
        }
    }
    if own.is_ready {
        return ready;
    }
    ready + willing + failing.saturating_sub(REPLACED_FAILURES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_failing_members_are_replaced_and_only_a_copy_replaces_a_copy() {
        let ready = HoldState::Ready {
            commit: None,
            problem: None,
        };
        let failed = HoldState::Failed(String::new());
        let declined = HoldState::Declined(String::new());
        let holder = EntryState {
            is_ready: true,
            ..EntryState::default()
        };
        for (others, for_newcomer, for_holder) in [
            (vec![ready, HoldState::Queued, HoldState::Unselected], 2, 1),
            (vec![failed.clone(); REPLACED_FAILURES_MAX], 0, 0),
            (vec![failed; REPLACED_FAILURES_MAX + 2], 2, 0),
            (vec![declined; 10], 0, 0),
        ] {
            assert_eq!(holder_count(&others, &EntryState::default()), for_newcomer);
            assert_eq!(holder_count(&others, &holder), for_holder);
        }
    }
}
