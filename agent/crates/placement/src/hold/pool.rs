//! Has the nodes of an entry change their version together.
//!
//! The node that finds a new version tells all members, which then ask the source themselves. No node
//! shows the new version to pods until the others have it on their disks too.

use std::time::Duration;

use darter_exchange::questions::MemberClient;
use futures_util::future::join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::question::FollowSource;
use crate::progress::Progress;

/// How long a node that has all files waits for slower ones. `darter hold` then shows two versions.
const WAIT_MAX: Duration = Duration::from_secs(600);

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

    /// Call this when all files are staged.
    pub(super) async fn wait_for_other_nodes(&self, progress: &Progress) {
        progress.update(|report| report.is_staged = true);
        if let Some((have_answered, _)) = &self.0 {
            let _ = timeout(WAIT_MAX, have_answered.cancelled()).await;
        }
    }
}
