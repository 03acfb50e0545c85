//! Remembers the tasks of which clients may have received wrong bytes.
//!
//! A client can resume on any node, so a task's homes keep the record too. `resume` consults it.
//! The wrong pieces that `refresh` and `audit` find are reported to all members.

use std::sync::Arc;

use darter_common::clock;
use darter_store::Blob;
use darter_swarm::wire::DamageNotice;
use darter_swarm::{rendezvous, times};
use darter_tracker::{PieceDigest, PieceIndex, TaskId};
use darter_transport::Peer;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use super::handle::Pulls;
use crate::peer;

/// Wrong pieces in one notice. A member that holds only further ones keeps them.
const WRONG_PIECES_MAX: usize = 64;

/// Members that are sent a notice at the same time.
const CONCURRENT_NOTICES_MAX: usize = 128;

/// Pieces that mark a copy as wrong.
type WrongPieces = Vec<(PieceIndex, PieceDigest)>;

impl Pulls {
    /// Records that clients may have received wrong bytes of a task, and none from `reach` on. Abort
    /// their responses only afterwards, because they may resume at once on another node.
    pub async fn report_damage(&self, task: TaskId, reach: u64) {
        let notice = DamageNotice::Served { task, reach };
        self.notify(&task, rendezvous::HOMES, notice).await;
    }

    /// Makes all members discard the copies that share one of the given pieces with ours. This node
    /// discards all of its own first, so that it serves none while it waits for a silent member.
    pub(super) async fn report_wrong(&self, copies: &[(Arc<Blob>, Vec<PieceIndex>)]) {
        // A client with an erratic source of its own must not flood the members.
        let _one_at_a_time = self.broadcast_lock.lock().await;
        let mut wrong = Vec::new();
        for (copy, indices) in copies {
            let mut pieces = Vec::new();
            for piece in indices.iter().take(WRONG_PIECES_MAX) {
                if let Ok((proof, _)) = copy.piece(*piece).await {
                    pieces.push((*piece, proof.digest));
                }
            }
            // An earlier report may have discarded the copy.
            if !pieces.is_empty() {
                wrong.push((*copy.task(), pieces));
            }
        }
        self.discard_wrong(&wrong).await;
        let tell = |(task, pieces)| async move {
            let notice = DamageNotice::WrongPieces { task, pieces };
            self.notify_others(&task, usize::MAX, notice).await
        };
        join_all(wrong.into_iter().map(tell)).await;
    }

    /// Handles a notice on this node and on the `count` other members that rank highest for `task`.
    /// Returns whether any of them replied with `true`.
    pub(super) async fn notify(&self, task: &TaskId, count: usize, notice: DamageNotice) -> bool {
        let here = self.handle_damage(&notice).await;
        self.notify_others(task, count, notice).await || here
    }

    async fn notify_others(&self, task: &TaskId, count: usize, notice: DamageNotice) -> bool {
        let context = &self.context;
        let (Some(gossip), Some(transport)) = (&context.gossip, &context.transport) else {
            return false;
        };
        let members = &gossip.current_roster().members;
        let ranked = rendezvous::order(task, members.values().map(|it| (it.id, it.role)));
        let send = |id| {
            let addr = members.get(&id)?.peer;
            let sent = peer::notify(transport, Peer { id, addr }, notice.clone());
            // A silent member must not hold up the client.
            Some(async { tokio::time::timeout(times::PAUSE, sent).await })
        };
        let replies: Vec<_> = ranked.into_iter().take(count).filter_map(send).collect();
        let replies = stream::iter(replies).buffer_unordered(CONCURRENT_NOTICES_MAX);
        let replies: Vec<_> = replies.collect().await;
        replies.iter().any(|reply| matches!(reply, Ok(Ok(true))))
    }

    /// Handles a notice, and returns the reply.
    pub(crate) async fn handle_damage(&self, notice: &DamageNotice) -> bool {
        match notice {
            DamageNotice::Served { task, reach } => {
                let (damage, now) = (self.damage.clone(), clock::now());
                damage.record(*task, *reach, now);
                let saved = tokio::task::spawn_blocking(move || damage.save(now));
                if let Ok(Ok(Err(error))) = tokio::time::timeout(times::SILENCE, saved).await {
                    tracing::warn!(%task, %error, "the record of wrong bytes cannot be saved");
                }
                true
            }
            DamageNotice::Resumes { task, offset } => {
                self.damage.refuses(*task, *offset, clock::now())
            }
            DamageNotice::WrongPieces { task, pieces } => {
                self.discard_wrong(&[(*task, pieces.clone())]).await
            }
        }
    }

    /// Discards this node's copies that have one of these pieces, and returns whether there were any.
    async fn discard_wrong(&self, wrong: &[(TaskId, WrongPieces)]) -> bool {
        let mut tasks = Vec::new();
        for (task, pieces) in wrong {
            if self.holds_wrong(task, pieces).await {
                tasks.push(*task);
            }
        }
        let store = self.context.store.clone();
        let discarded = tokio::task::spawn_blocking(move || {
            for task in &tasks {
                store.withdraw(task);
            }
            tasks
        });
        let tasks = discarded.await.unwrap_or_default();
        for task in &tasks {
            tracing::warn!(%task, "cached bytes differ from their source: discarded");
        }
        !tasks.is_empty()
    }

    /// A copy does not count if it has matched its digest, or is being pulled whole and soon checked.
    async fn holds_wrong(&self, task: &TaskId, pieces: &WrongPieces) -> bool {
        let Some(blob) = self.context.store.find(task) else {
            return false;
        };
        let mut is_wrong = false;
        for (piece, digest) in pieces.iter().take(WRONG_PIECES_MAX) {
            let held = blob.piece(*piece).await;
            is_wrong |= held.is_ok_and(|(proof, _)| proof.digest == *digest);
        }
        let is_checked = || self.is_read_whole(task) || self.find_complete(task).is_some();
        is_wrong && !(task.content().is_some() && is_checked())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pull::damage_log::DamageLog;
    use crate::pull::damage_log::REFUSAL_TTL;
    use std::path::Path;
    use std::time::Instant;

    #[test]
    fn a_refusal_ends_unless_its_client_keeps_trying() {
        let (log, now) = (DamageLog::open(Path::new("/nonexistent")), Instant::now());
        let [task, other] = [1, 2].map(|byte| TaskId::file([byte; 32]));
        log.record(task, 9, now);
        assert!(!log.refuses(task, Some(10), now));
        assert!(!log.refuses(other, Some(5), now));
        assert!(log.refuses(task, None, now));
        assert!(!log.refuses(task, None, now + times::MEMORY));
        assert!(log.refuses(task, Some(5), now + REFUSAL_TTL / 2));
        assert!(log.refuses(task, Some(5), now + REFUSAL_TTL));
        assert!(!log.refuses(task, Some(6), now + REFUSAL_TTL));
        assert!(!log.refuses(task, Some(5), now + 2 * REFUSAL_TTL));
    }
}
