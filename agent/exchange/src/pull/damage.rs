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
use futures_util::{StreamExt as _, stream};

use super::handle::Pulls;
use crate::peer;

/// Wrong pieces in one notice. A member that holds only further ones keeps them.
const WRONG_PIECES_MAX: usize = 64;

/// Members that are sent a notice at the same time.
const CONCURRENT_NOTICES_MAX: usize = 128;

impl Pulls {
    /// Records that clients may have received wrong bytes of a task, and none from `reach` on. Abort
    /// their responses only afterwards, because they may resume at once on another node.
    pub async fn report_damage(&self, task: TaskId, reach: u64) {
        let notice = DamageNotice::Served { task, reach };
        self.notify(&task, rendezvous::HOMES, notice).await;
    }

    /// Makes all members, including this one, discard the copies that share one of `wrong` with `blob`.
    pub(super) async fn report_wrong(&self, blob: &Arc<Blob>, wrong: Vec<PieceIndex>) {
        let (task, mut pieces) = (*blob.task(), Vec::new());
        for piece in wrong.into_iter().take(WRONG_PIECES_MAX) {
            if let Ok((proof, _)) = blob.piece(piece).await {
                pieces.push((piece, proof.digest));
            }
        }
        // A client with an erratic source of its own must not flood the members.
        let _one_at_a_time = self.broadcast_lock.lock().await;
        let notice = DamageNotice::WrongPieces { task, pieces };
        self.notify(&task, usize::MAX, notice).await;
    }

    /// Handles a notice on this node and on the `count` other members that rank highest for `task`.
    /// Returns whether any of them replied with `true`.
    pub(super) async fn notify(&self, task: &TaskId, count: usize, notice: DamageNotice) -> bool {
        let here = self.handle_damage(&notice).await;
        let context = &self.context;
        let (Some(gossip), Some(transport)) = (&context.gossip, &context.transport) else {
            return here;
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
        here || replies.iter().any(|reply| matches!(reply, Ok(Ok(true))))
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
            DamageNotice::WrongPieces { task, pieces } => self.discard_wrong(*task, pieces).await,
        }
    }

    /// Discards this node's copy of a task if it has one of these pieces, and returns whether it
    /// did. A copy stays if it has matched its digest, or is being pulled whole and soon checked.
    async fn discard_wrong(&self, task: TaskId, pieces: &[(PieceIndex, PieceDigest)]) -> bool {
        let store = self.context.store.clone();
        let Some(blob) = store.find(&task) else {
            return false;
        };
        let mut is_wrong = false;
        for (piece, digest) in pieces.iter().take(WRONG_PIECES_MAX) {
            let held = blob.piece(*piece).await;
            is_wrong |= held.is_ok_and(|(proof, _)| proof.digest == *digest);
        }
        let is_checked = || self.is_read_whole(&task) || self.find_complete(&task).is_some();
        if !is_wrong || task.content().is_some() && is_checked() {
            return false;
        }
        let discarded = tokio::task::spawn_blocking(move || store.withdraw(&task));
        if discarded.await.is_err() {
            return false;
        }
        tracing::warn!(%task, "cached bytes differ from their source: discarded");
        true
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
