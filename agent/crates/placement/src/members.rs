//! Passes an order on to members. If a member restarts meanwhile, the command is repeated
//! for its *successor*, which is the new agent at the same gossip address.
//!
//! `MemberQueries`, which collects the members' health reports, also tracks their restarts. The
//! functions here take `member_queries` only to wait for successors. That parameter is `None` if
//! the agent runs without peers.

use darter_exchange::command::{CommandReport, Commander};
use darter_exchange::gossip::Member;
use darter_exchange::reports::MemberQueries;
use darter_images::{ImageName, Images, UnpackPlan, UnpackState};
use darter_tracker::TaskId;
use futures_util::future::join_all;

use crate::keep::{KeepError, Keeper};

/// The most repetitions of a command. After them, its failure is final.
const REPEATS_MAX: usize = 8;

/// Commands `members` to fetch `tasks`, each given with its length in bytes. A member that restarts
/// meanwhile is replaced in `members` by its successor. `on_done` is called for each member that
/// has fetched all tasks.
pub(crate) async fn tell_to_fetch(
    commander: &Commander,
    member_queries: Option<&MemberQueries>,
    members: &mut [Member],
    tasks: &[(TaskId, u64)],
    on_done: impl Fn() + Copy,
) -> CommandReport {
    let mut report = commander
        .make_members_fetch(members.to_vec(), tasks, on_done)
        .await;
    for _ in 0..REPEATS_MAX {
        let failed = members
            .iter()
            .filter(|member| report.failed.contains(&member.peer_address));
        let successors = wait_for_successors_of(member_queries, failed.copied().collect()).await;
        if successors.is_empty() {
            break;
        }
        for member in members.iter_mut() {
            if let Some(successor) = successors
                .iter()
                .find(|successor| successor.gossip_address == member.gossip_address)
            {
                report.failed.retain(|peer| *peer != member.peer_address);
                *member = *successor;
            }
        }
        let successors_report = commander
            .make_members_fetch(successors, tasks, on_done)
            .await;
        report.done_count += successors_report.done_count;
        report.failed.extend(successors_report.failed);
    }
    report
}

/// Commands `copies` nodes to keep an image pinned. After a failure the command is repeated if a
/// new member, such as a successor, has appeared meanwhile. It is not repeated if a later command
/// to keep or release the image has superseded it.
pub(crate) async fn keep(
    keeper: &Keeper,
    member_queries: Option<&MemberQueries>,
    name: &ImageName,
    copies: u8,
) -> Result<(), KeepError> {
    let Some(member_queries) = member_queries else {
        return keeper.keep(name, copies).await;
    };
    for _ in 0..REPEATS_MAX {
        let members_before = member_queries.wait_for_roster_after_restarts().await;
        let Err(error) = keeper.keep(name, copies).await else {
            return Ok(());
        };
        if let KeepError::Unanswered { silent, .. } = &error {
            // Members that did not answer may be restarting, so this waits for their successors.
            let silent = members_before
                .other_members
                .values()
                .filter(|member| silent.contains(&member.peer_address));
            wait_for_successors_of(Some(member_queries), silent.copied().collect()).await;
        }
        let members_after = member_queries.wait_for_roster_after_restarts().await;
        let has_newcomer = members_after
            .other_members
            .keys()
            .any(|id| !members_before.other_members.contains_key(id));
        if !has_newcomer || matches!(error, KeepError::Superseded(_)) {
            return Err(error);
        }
    }
    keeper.keep(name, copies).await
}

/// Commands `node` to unpack the image that `plan` describes. A `node` of `None` stands for this
/// node.
pub(crate) async fn unpack(
    images: &Images,
    member_queries: Option<&MemberQueries>,
    mut node: Option<Member>,
    plan: &UnpackPlan,
    on_progress: impl Fn(UnpackState) + Copy,
) -> UnpackState {
    for _ in 0..REPEATS_MAX {
        let state = images.unpack(node, plan, on_progress).await;
        let failed = node.filter(|_| matches!(state, UnpackState::Failed(_)));
        node = wait_for_successors_of(member_queries, Vec::from_iter(failed))
            .await
            .pop();
        // Here `None` means that no successor has appeared, so the state is final.
        if node.is_none() {
            return state;
        }
    }
    images.unpack(node, plan, on_progress).await
}

/// Waits for the successors of failed members, and returns those that appear within
/// `SUCCESSOR_WAIT_MAX` (see `darter_exchange::reports`). A member that is still running has no
/// successor.
async fn wait_for_successors_of(
    member_queries: Option<&MemberQueries>,
    failed: Vec<Member>,
) -> Vec<Member> {
    let waits = failed
        .into_iter()
        .filter_map(|member| Some(member_queries?.wait_for_successor(member)));
    join_all(waits).await.into_iter().flatten().collect()
}
