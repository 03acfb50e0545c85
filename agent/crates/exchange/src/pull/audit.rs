//! An *audit* checks an [`excerpt`] against its blob's digest, once this node has every byte in
//! either the excerpt or the blob. An excerpt is a second task with the blob's bytes in small
//! pieces, through which short ranges are shared.
//!
//! The node has every byte after a client has downloaded the blob as a series of short ranges, and
//! after a whole download that follows some short ranges.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_store::Blob;
use darter_swarm::times;
use darter_tracker::{Digest, PieceRange, TaskId};
use futures_util::FutureExt as _;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::error::PullError;
use super::excerpt;
use super::file_digest::FileDigestVerifier;
use super::integrity::wrong_bytes::{self, Evidence, WrongCopy};
use super::piece_ranges::{bytes_of, has_range};
use super::pulls::Pulls;
use super::reads::{Audit, StoredPieceCounts};

/// Limit on the time for reading and hashing the bytes of one audit.
const AUDIT_TIMEOUT: Duration = times::LONGEST_WAIT;

/// Ranges of stored copies that together make up a blob.
type Slices = Vec<(Arc<Blob>, Range<u64>)>;

/// Starts an audit in the background after the pull of a blob or excerpt has ended.
pub(super) fn start_after_pull(pulls: &Arc<Pulls>, pulled: TaskId) {
    // The original is the excerpt's blob, or `pulled` itself if that is no excerpt.
    if let Some(task) = pulls.reads.resolve_excerpt_to_blob(pulled) {
        drop(latest_or_start(pulls, task));
    }
}

/// Returns a task's latest audit, if it has had one. A new audit starts if the task has an excerpt,
/// and the numbers of stored pieces have changed since the last audit. An audit runs in the
/// background, so that no client can cancel it.
pub(super) fn latest_or_start(pulls: &Arc<Pulls>, task: TaskId) -> Option<Audit> {
    // Without a digest there is nothing to compare with.
    task.content()?;
    let count = |task| {
        pulls
            .context
            .store
            .peek(&task)
            .map_or(0, |(_, held)| held.count())
    };
    let stored = StoredPieceCounts {
        of_blob: count(task),
        of_excerpt: count(excerpt::excerpt_id_of(&task)),
    };
    pulls.reads.latest_audit_or_start(task, stored, || {
        let job_pulls = pulls.clone();
        let audit = async move { run(&job_pulls, task).await };
        let audit = pulls
            .running
            .stopping()
            .clone()
            .run_until_cancelled_owned(audit);
        let job = pulls.running.spawn_uncancelled(audit.in_current_span());
        job.map(drop).boxed().shared()
    })
}

/// Audits the excerpt of `task`. Wrong bytes are reported to the other members, and discarded. If
/// the bytes are right and the blob is complete, removes the excerpt, because all ranges are then
/// read from the blob.
async fn run(pulls: &Pulls, task: TaskId) {
    let store = pulls.context.store.clone();
    let excerpt_task = excerpt::excerpt_id_of(&task);
    let (Some(digest), Some(excerpt)) = (task.content(), store.find(&excerpt_task)) else {
        return;
    };
    let blob = store.find(&task);
    let Some(slices) = assemble(&excerpt, blob.as_ref()) else {
        return;
    };
    let copies: Vec<_> = blob.into_iter().chain([excerpt.clone()]).collect();
    let mut open_files = Vec::new();
    for copy in &copies {
        open_files.push(copy.keep_files_open().await);
    }
    let matches = timeout(AUDIT_TIMEOUT, matches(digest, slices)).await;
    let is_complete = pulls.find_complete(&task).is_some();
    match matches {
        Ok(Ok(true)) if is_complete => {
            // The store removes no blob that is in use.
            drop((excerpt, copies, open_files));
            let _ = spawn_blocking(move || store.remove_unless_in_use(&excerpt_task)).await;
        }
        Ok(Ok(false)) => {
            // A client that has received wrong bytes may try to resume at any offset up to this.
            let resume_offset_max = Some(wrong_bytes::resume_offset_max(
                excerpt.geometry(),
                pulls.sizes(),
            ));
            // A complete blob has matched its digest, so only the excerpt can be wrong.
            let suspects = if is_complete { vec![excerpt] } else { copies };
            let copies = spawn_blocking(move || {
                suspects
                    .iter()
                    .map(|copy| WrongCopy::of_blob(copy))
                    .collect()
            });
            let copies = copies.await.unwrap_or_default();
            // The bytes that are fetched again need an audit, even if they are as many pieces.
            pulls.reads.require_new_audit(task);
            let evidence = Evidence {
                resume_offset_max,
                copies,
                is_discarded_by_pull: false,
            };
            wrong_bytes::report_wrong_bytes(pulls, task, evidence).await;
        }
        // The bytes are right but the blob is incomplete, or reading has failed or timed out.
        _ => {}
    }
}

/// Returns whether the concatenated `slices` hash to `digest`.
async fn matches(digest: Digest, slices: Slices) -> Result<bool, PullError> {
    let mut digest = FileDigestVerifier::new(digest, None);
    for (copy, range) in slices {
        let mut reader = copy.reader(range);
        while let Some(bytes) = reader.next().await? {
            digest.update(bytes).await?;
        }
    }
    // `FileDigestVerifier` is made for a file that is read part by part. Here all slices count as
    // one part, and ending that part finishes the hashing.
    digest.end_part().await?;
    Ok(digest.matches_expected())
}

/// Returns all of `excerpt` and the rest from `blob`, or `None` if bytes are missing.
fn assemble(excerpt: &Arc<Blob>, blob: Option<&Arc<Blob>>) -> Option<Slices> {
    let geometry = excerpt.geometry();
    let held = excerpt.stored_pieces();
    if held.is_empty() {
        return None;
    }
    let blob = blob.map(|blob| (blob, blob.stored_pieces()));
    let mut slices = Vec::new();
    let mut offset = 0;
    for gap in PieceRange::gather(held.missing()) {
        let gap = bytes_of(gap, geometry);
        let (blob, held) = blob.as_ref()?;
        if !has_range(blob.geometry(), held, geometry.length(), &gap) {
            return None;
        }
        slices.push((excerpt.clone(), offset..gap.start));
        offset = gap.end;
        slices.push((Arc::clone(blob), gap));
    }
    slices.push((excerpt.clone(), offset..geometry.length()));
    Some(slices)
}
