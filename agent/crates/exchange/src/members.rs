//! Ranks members, and bounds how many are asked at a time and how long they may be silent.

use std::collections::BTreeMap;

use darter_swarm::{rendezvous, times};
use darter_tracker::{NodeId, TaskId};
use darter_transport::NetError;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::timeout;

use crate::gossip::Member;

/// Limit on the members that one call of `ask_concurrently` asks at a time. The request to a
/// further member waits until one of the running requests has ended.
const CONCURRENT_MEMBERS_MAX: usize = 128;

/// Returns `members` in the order in which they rank as homes of a task, best first.
#[must_use]
pub fn in_rendezvous_order(members: &BTreeMap<NodeId, Member>, task: &TaskId) -> Vec<Member> {
    // A member's `role` says whether it is a seed. Seeds rank first.
    let ids = rendezvous::rank_as_homes(
        task,
        members.values().map(|member| (member.id, member.role)),
    );
    ids.iter()
        .filter_map(|id| members.get(id))
        .copied()
        .collect()
}

/// Runs `requests`, each of which asks one member, and yields the results as they come.
pub fn ask_concurrently<F: Future>(
    requests: impl IntoIterator<Item = F>,
) -> impl Stream<Item = F::Output> {
    // The futures are collected first, because `requests` may contain closures that borrow from the
    // caller. A stream that kept those closures would not be `Send`.
    stream::iter(Vec::from_iter(requests)).buffer_unordered(CONCURRENT_MEMBERS_MAX)
}

/// Runs an `operation` that waits for a member, and fails with [`NetError::Silent`] after
/// [`times::GONE`], the time after which a silent member counts as stalled or dead.
pub(crate) async fn with_member_timeout<T>(
    operation: impl Future<Output = Result<T, NetError>>,
) -> Result<T, NetError> {
    let result = timeout(times::GONE, operation).await;
    result.unwrap_or(Err(NetError::Silent))
}
