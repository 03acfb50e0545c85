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

/// `state` is what this node has of the entry. The error says why the answer is unknown.
pub(super) async fn is_selected(
    context: &HoldContext,
    entry: &HoldEntry,
    state: &EntryState,
) -> Result<bool, String> {
    let nodes = entry.nodes()?;
    if !context.status.labels.is_eligible(&nodes).await? {
        return Ok(false);
    }
    let (Some(count), Some(member_queries)) = (nodes.count, &context.reconciler.member_queries)
    else {
        return Ok(true);
    };
    let count = usize::from(count);
    context.reconciler.agent_ready_signal.cancelled().await;
    let roster = member_queries.wait_for_roster_after_restarts().await;
    let members = roster.other_members.values().copied().chain([roster.me]);
    let mut above = ranking::rank(&entry.name, members);
    above.truncate(
        above
            .iter()
            .take_while(|member| **member != roster.me)
            .count(),
    );
    // This keeps a large cluster from asking its first members all the time.
    let is_far_down = nodes.labels.selects_every_node() && above.len() >= count + STAND_INS_MAX;
    if is_far_down && !state.is_ready {
        return Ok(false);
    }
    let mut holder_count = 0;
    for members in above.chunks(ASKED_AT_ONCE) {
        let asked = members
            .iter()
            .map(|member| ask(member_queries.members(), *member, entry));
        let states = join_all(asked).await.into_iter().flatten();
        holder_count += states.filter(|other| replaces(other, state)).count();
        if holder_count >= count {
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

/// Returns whether a higher member's state makes this node's own copy needless.
fn replaces(other: &HoldState, own: &EntryState) -> bool {
    match other {
        HoldState::Ready { .. } => true,
        // A spare member may not have decided yet, and a source that fails one node fails all.
        HoldState::Spare | HoldState::Queued | HoldState::Working { .. } | HoldState::Failed(_) => {
            !own.is_ready
        }
        HoldState::Unselected | HoldState::EntryNotConfigured | HoldState::Declined(_) => false,
    }
}
