//! Checks an [`excerpt`] against its blob's digest, once this node has every byte in one of the two.
//!
//! That is the case after a download in chunks, and after a whole download that follows short ranges.

use std::ops::Range;
use std::sync::Arc;

use darter_common::lock::lock;
use darter_store::Blob;
use darter_swarm::times;
use darter_tracker::{Digest, PieceRange, TaskId};
use tokio::time::timeout;

use super::error::PullError;
use super::excerpt;
use super::execute::bytes_of;
use super::file_digest::FileDigest;
use super::handle::Pulls;
use super::resume::reach;
use super::spans::pieces_of;
use super::wrong_copies::WrongCopy;

/// Ranges of stored copies that together make up a blob.
type Patchwork = Vec<(Arc<Blob>, Range<u64>)>;

impl Pulls {
    /// Audits in the background, after the pull of a blob or excerpt has ended.
    pub(super) fn audit_after_pull(self: &Arc<Self>, pulled: TaskId) {
        let Some(task) = self.ranges.original_of(pulled) else {
            return;
        };
        let count = |task| self.context.store.look(&task).map_or(0, |it| it.1.count());
        let held = [task, excerpt::of(&task)].map(count);
        let is_new = || {
            let mut reads = lock(&self.ranges.reads);
            let audited = &mut reads.get_or_insert_mut(task, Default::default).audited;
            std::mem::replace(audited, held) != held
        };
        if task.content().is_some() && held[1] > 0 && is_new() {
            let pulls = self.clone();
            self.loops.spawn(async move {
                pulls.stopping.run_until_cancelled(pulls.audit(task)).await;
            });
        }
    }

    /// Reports and discards wrong bytes. Removes a right excerpt if the blob is complete.
    pub(super) async fn audit(&self, task: TaskId) {
        let (store, name) = (self.context.store.clone(), excerpt::of(&task));
        let (Some(digest), Some(excerpt)) = (task.content(), store.find(&name)) else {
            return;
        };
        let blob = store.find(&task);
        let Some(patchwork) = patchwork(&excerpt, blob.as_ref()) else {
            return;
        };
        let copies: Vec<_> = blob.into_iter().chain([excerpt.clone()]).collect();
        let mut open_files = Vec::new();
        for copy in &copies {
            open_files.push(copy.keep_open().await);
        }
        let matches = timeout(times::WORK_MAX, self.matches(digest, patchwork)).await;
        let is_complete = self.find_complete(&task).is_some();
        match matches {
            Ok(Ok(true)) if is_complete => {
                drop((excerpt, copies, open_files));
                let _ = tokio::task::spawn_blocking(move || store.remove(&name)).await;
            }
            Ok(Ok(false)) => {
                let suspects = if is_complete {
                    vec![excerpt.clone()]
                } else {
                    copies
                };
                let wrong = tokio::task::spawn_blocking(move || {
                    suspects.iter().map(|copy| all_pieces(copy)).collect()
                });
                let wrong: Vec<_> = wrong.await.unwrap_or_default();
                self.report_damage(task, reach(excerpt.geometry(), self.sizes()))
                    .await;
                self.discard_wrong(&wrong).await;
                lock(&self.ranges.reads).pop(&task);
                self.report_wrong(&wrong).await;
            }
            _ => {}
        }
    }

    async fn matches(&self, digest: Digest, patchwork: Patchwork) -> Result<bool, PullError> {
        let mut digest = FileDigest::new(digest, self.verified_parts.clone(), None);
        for (copy, range) in patchwork {
            let mut reader = copy.reader(range);
            while let Some(bytes) = reader.next().await? {
                digest.update(bytes).await?;
            }
        }
        digest.end_part().await?;
        Ok(digest.finish())
    }
}

/// A digest does not tell which piece is wrong, so all count as wrong. Blocking.
fn all_pieces(copy: &Blob) -> WrongCopy {
    let proofs = copy.proofs().into_iter();
    WrongCopy {
        task: *copy.task(),
        pieces: proofs.map(|(piece, it)| (piece, it.digest)).collect(),
    }
}

/// Returns all of `excerpt` and the rest from `blob`, or `None` if bytes are missing.
fn patchwork(excerpt: &Arc<Blob>, blob: Option<&Arc<Blob>>) -> Option<Patchwork> {
    let (geometry, held) = (excerpt.geometry(), excerpt.held());
    if held.is_empty() {
        return None;
    }
    let blob = blob.filter(|it| it.geometry().length() == geometry.length());
    let blob = blob.map(|it| (it, it.held()));
    let (mut patchwork, mut at) = (Vec::new(), 0);
    for gap in PieceRange::gather(held.missing()) {
        let (gap, (blob, held)) = (bytes_of(gap, geometry), blob.as_ref()?);
        if !pieces_of(blob.geometry(), &gap)
            .iter()
            .all(|it| held.contains(it))
        {
            return None;
        }
        patchwork.push((excerpt.clone(), at..gap.start));
        at = gap.end;
        patchwork.push((Arc::clone(blob), gap));
    }
    patchwork.push((excerpt.clone(), at..geometry.length()));
    Some(patchwork)
}
