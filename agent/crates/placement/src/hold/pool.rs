//! Has the nodes of an entry change their version together.
//!
//! The node that finds a new version tells all members, which then ask the source themselves. No node
//! shows the new version to pods until the others have it on their disks too.

use std::time::Duration;

use darter_exchange::questions::MemberClient;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::question::FollowSource;
use crate::error::OrderError;
use crate::progress::Progress;

/// How long a node that has all files waits for slower ones. `darter hold` then shows two versions.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// How often a node looks whether it has caught up with a member, and so the most that it lags.
pub(super) const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

/// This node's part in a move to a version. The default waits for nobody.
#[derive(Default)]
pub(super) struct PoolMove(Option<(CancellationToken, AbortOnDropHandle<()>)>);

impl PoolMove {
    pub(super) fn begin(members: &MemberClient, question: FollowSource) -> Self {
        let have_answered = CancellationToken::new();
        let guard = have_answered.clone().drop_guard();
        let members = members.clone();
        // An answer takes as long as a download, so all members are asked at once.
        let asking = tokio::spawn(async move {
            let _guard = guard;
            let ask = |member| members.ask(member, &question);
            join_all(members.others().into_iter().map(ask)).await;
        });
        Self(Some((have_answered, AbortOnDropHandle::new(asking))))
    }

    /// Call this when all files are staged. Fails if a member has found another version meanwhile.
    pub(super) async fn wait_for_other_nodes(&self, progress: &Progress) -> Result<(), OrderError> {
        progress.update(|report| report.is_staged = true);
        let Some((have_answered, _)) = &self.0 else {
            return Ok(());
        };
        let deadline = Instant::now() + WAIT_MAX;
        while !progress.report().is_superseded {
            if have_answered.is_cancelled() || Instant::now() >= deadline {
                return Ok(());
            }
            let _ = timeout(FOLLOW_INTERVAL, have_answered.cancelled()).await;
        }
        Err(OrderError::Superseded)
    }
}
