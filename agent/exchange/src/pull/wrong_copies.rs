//! Has all members discard the copies in which `refresh` or `audit` have found wrong bytes.

use std::collections::BTreeMap;
use std::future::ready;

use darter_swarm::node::Finding;
use darter_swarm::times;
use darter_swarm::wire::DamageNotice;
use darter_tracker::{Bitmap, NodeId, PieceDigest, PieceIndex, TaskId};
use futures_util::StreamExt as _;
use futures_util::future::join_all;

use super::handle::Pulls;

/// Pieces in one notice.
const WRONG_PIECES_MAX: usize = 64;

/// Stands for every copy of a task that has one of these pieces.
pub(super) struct WrongCopy {
    pub(super) task: TaskId,
    pub(super) pieces: Vec<(PieceIndex, PieceDigest)>,
}

impl WrongCopy {
    /// Returns the pieces to compare with a copy, of which `held` may be known.
    fn sample(&self, held: Option<&Bitmap>) -> Vec<(PieceIndex, PieceDigest)> {
        let pieces = self.pieces.iter().copied();
        let shared = pieces.filter(|(piece, _)| held.is_none_or(|it| it.contains(*piece)));
        shared.take(WRONG_PIECES_MAX).collect()
    }
}

impl Pulls {
    /// Makes all members discard their copies. A silent one delays this, so call
    /// [`Self::discard_wrong`] first.
    pub(super) async fn report_wrong(&self, copies: &[WrongCopy]) {
        // A client with an erratic source of its own must not flood the members.
        let _one_at_a_time = self.broadcast_lock.lock().await;
        let holders = join_all(copies.iter().map(|copy| self.holders_of(copy))).await;
        // This node may have fetched the pieces again in the meantime.
        self.discard_wrong(copies).await;
        let notices = copies.iter().zip(&holders).map(|(copy, holders)| {
            self.notify_others(&copy.task, usize::MAX, |member| DamageNotice::WrongPieces {
                task: copy.task,
                pieces: copy.sample(holders.get(&member)),
            })
        });
        join_all(notices).await;
    }

    /// Asks the members what they hold, unless one notice can name all pieces.
    async fn holders_of(&self, copy: &WrongCopy) -> BTreeMap<NodeId, Bitmap> {
        if copy.pieces.len() <= WRONG_PIECES_MAX {
            return BTreeMap::new();
        }
        let holder = |finding| match finding {
            Finding::Holder(it) => ready(Some((it.member, it.have))),
            _ => ready(None),
        };
        let findings = self.holder_search().find(copy.task, self.context.node.id());
        let findings = findings.take_until(tokio::time::sleep(times::SILENCE));
        findings.filter_map(holder).collect().await
    }

    /// Discards this node's copies, and returns whether there were any.
    pub(super) async fn discard_wrong(&self, copies: &[WrongCopy]) -> bool {
        let mut tasks = Vec::new();
        for copy in copies {
            if self.holds_wrong(copy).await {
                tasks.push(copy.task);
            }
        }
        let store = self.context.store.clone();
        let discarded = tokio::task::spawn_blocking(move || {
            for task in &tasks {
                store.withdraw(task);
            }
            for task in &tasks {
                tracing::warn!(%task, "cached bytes differ from their source: discarded");
            }
            !tasks.is_empty()
        });
        discarded.await.unwrap_or_default()
    }

    /// A copy does not count if it has matched its digest, or is being pulled whole and soon checked.
    async fn holds_wrong(&self, copy: &WrongCopy) -> bool {
        let task = &copy.task;
        let Some(blob) = self.context.store.find(task) else {
            return false;
        };
        let is_checked = || self.is_read_whole(task) || self.find_complete(task).is_some();
        for (piece, digest) in copy.sample(Some(&blob.held())) {
            let held = blob.piece(piece).await;
            if held.is_ok_and(|(proof, _)| proof.digest == digest) {
                return task.content().is_none() || !is_checked();
            }
        }
        false
    }
}
