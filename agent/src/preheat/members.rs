//! Sends a preheat's commands to members. If a member restarts meanwhile, the command is repeated
//! for its *successor*, which is the new agent at the same gossip address.
//!
//! The parameter `reports` is the means to wait for successors. It is `None` without peers.

use darter_exchange::command::{CommandReport, Commander};
use darter_exchange::gossip::Member;
use darter_exchange::reports::MemberReports;
use darter_images::{ImageName, Images, KeepError, UnpackPlan, UnpackState};
use darter_tracker::TaskId;
use futures_util::future::join_all;

/// The most repetitions of a command. After them, its failure is final.
const REPEATS_MAX: usize = 8;

/// Has `members` fetch `tasks`, each given with its length in bytes, and replaces each member that
/// restarts meanwhile with its successor in `members`. `on_done` is called for each member that has
/// fetched them all.
pub(super) async fn command_to_fetch(
    commander: &Commander,
    reports: Option<&MemberReports>,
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
        let successors = successors(reports, failed.copied().collect()).await;
        if successors.is_empty() {
            break;
        }
        for member in members.iter_mut() {
            if let Some(successor) = successors
                .iter()
                .find(|successor| successor.gossip_address == member.gossip_address)
            {
                report.failed.retain(|peer| *peer != member.peer_address);
                report
                    .unsupported
                    .retain(|peer| *peer != member.peer_address);
                *member = *successor;
            }
        }
        let again = commander
            .make_members_fetch(successors, tasks, on_done)
            .await;
        report.done_count += again.done_count;
        report.failed.extend(again.failed);
        report.unsupported.extend(again.unsupported);
    }
    report
}

/// Has `copies` nodes keep an image pinned. A failure is retried if a new member, such as a
/// successor, has appeared meanwhile. It is not retried if a later request to keep or release the
/// image has superseded this one.
pub(super) async fn keep(
    images: &Images,
    reports: Option<&MemberReports>,
    name: &ImageName,
    copies: u8,
) -> Result<(), KeepError> {
    let Some(member_reports) = reports else {
        return images.keep(name, copies).await;
    };
    for _ in 0..REPEATS_MAX {
        // This waits until no restart is in progress, and returns all members, not only successors.
        let before = member_reports.wait_for_successors().await;
        let Err(error) = images.keep(name, copies).await else {
            return Ok(());
        };
        if let KeepError::Unanswered { silent, .. } = &error {
            // Members that did not answer may be restarting, so this waits for their successors.
            let silent = before
                .other_members
                .values()
                .filter(|member| silent.contains(&member.peer_address));
            successors(reports, silent.copied().collect()).await;
        }
        let after = member_reports.wait_for_successors().await;
        let has_newcomer = after
            .other_members
            .keys()
            .any(|id| !before.other_members.contains_key(id));
        if !has_newcomer || matches!(error, KeepError::Superseded(_)) {
            return Err(error);
        }
    }
    images.keep(name, copies).await
}

/// Has a node unpack the image that `plan` describes. `None` stands for this node.
pub(super) async fn unpack(
    images: &Images,
    reports: Option<&MemberReports>,
    mut node: Option<Member>,
    plan: &UnpackPlan,
    on_progress: impl Fn(UnpackState) + Copy,
) -> UnpackState {
    for _ in 0..REPEATS_MAX {
        let state = images.unpack(node, plan, on_progress).await;
        let failed = node.filter(|_| matches!(state, UnpackState::Failed(_)));
        node = successors(reports, Vec::from_iter(failed)).await.pop();
        // Here `None` means that no successor has appeared, so the state is final.
        if node.is_none() {
            return state;
        }
    }
    images.unpack(node, plan, on_progress).await
}

/// Waits for the successors of failed members, and returns those that appear.
async fn successors(reports: Option<&MemberReports>, failed: Vec<Member>) -> Vec<Member> {
    let waits = failed
        .into_iter()
        .filter_map(|member| Some(reports?.wait_for_successor(member)));
    join_all(waits).await.into_iter().flatten().collect()
}
