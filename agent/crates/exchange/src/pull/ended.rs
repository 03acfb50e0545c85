//! Reports the pulls that have ended to the log and to a trace collector, and answers questions
//! about their outcomes.

use std::collections::BTreeSet;

use darter_tracker::TaskId;

use super::download_stats::{DownloadSummary, ReceivedBytes};
use super::error::PullError;
use super::live::PullSnapshot;
use super::names::ImageNames;
use super::parts::whole_or_part_tasks;
use super::pulls::{PullContext, Pulls};

/// Logs and traces the end of a pull, and adds it to the history of recent pulls. `snapshot` is the
/// pull's final state, with the map of pieces that the status page shows.
///
/// A file in parts or segments has one pull for each of them, but those pulls do not call this. The
/// code that reads the file calls it once for the whole download, without a snapshot.
pub(super) fn report(
    pulls: &Pulls,
    task: &TaskId,
    mut summary: DownloadSummary,
    outcome: &Result<(), PullError>,
    snapshot: Option<PullSnapshot>,
) {
    summary.task = task.to_string();
    if let Some(image) = pulls.history.image_of(task) {
        summary.name = image;
    }
    summary.error = outcome.as_ref().err().map(ToString::to_string);
    let PullContext {
        gossip,
        traces,
        node_key,
        ..
    } = &pulls.context;
    let is_alone = gossip
        .as_ref()
        .is_none_or(|gossip| gossip.current_roster().other_members.is_empty());
    // `upstream_reason` explains why the pull has used the upstream instead of peers.
    if is_alone && summary.from_upstream > 0 && summary.upstream_reason.is_none() {
        summary.upstream_reason = Some("no other member is known".to_owned());
    }
    summary.log(task, outcome);
    traces.record_root_span(task, node_key.id(), || summary.to_span());
    pulls.history.record(summary, snapshot);
}

impl Pulls {
    /// Returns the map from the digests of blobs to the names of their images.
    #[must_use]
    pub fn image_names(&self) -> &ImageNames {
        self.history.names()
    }

    /// Returns a task's readable name: that of its image, or else the repository or file name from
    /// its latest pull in the history.
    #[must_use]
    pub fn readable_task_name(&self, task: &TaskId) -> Option<String> {
        self.history
            .image_of(task)
            .or_else(|| self.history.latest_name_of(task))
    }

    /// Returns the last 4 final snapshots, newest first. Pulls of a single piece, and files in parts
    /// or segments leave none.
    #[must_use]
    pub fn ended_snapshots(&self) -> Vec<PullSnapshot> {
        self.history.snapshots()
    }

    /// Returns the summaries of the last 256 pulls that have ended, newest first.
    #[must_use]
    pub fn ended_summaries(&self) -> Vec<DownloadSummary> {
        self.history.summaries()
    }

    /// Returns the summaries that the running pulls would have if they ended now, except that the
    /// blob's length (`bytes`) is left at 0. Pulls of a single piece are left out, and at most 50
    /// of the others are examined. A pull may also be missing because the node's loop is busy.
    pub async fn summaries_of_running(&self) -> Vec<DownloadSummary> {
        let mut snapshots = self.running.snapshots().await;
        // The snapshot of a part or segment has the byte counts of the whole file, so one snapshot
        // per file is enough.
        let mut seen_files = BTreeSet::new();
        snapshots.retain(|snapshot| {
            !snapshot.is_slice_of_file || seen_files.insert(snapshot.name.clone())
        });
        let to_summary = |snapshot: PullSnapshot| DownloadSummary {
            task: snapshot.task,
            short_name: snapshot.short_name,
            name: snapshot.name,
            // `snapshot.ms` is the pull's elapsed time, which for a file in parts covers only the
            // current part. `snapshot.waits` has the waiting times of all its parts, by cause, and
            // their total may be longer.
            duration_ms: snapshot.ms.max(snapshot.waits.total_ms()),
            from_peers: snapshot.from_peers,
            from_upstream: snapshot.from_upstream,
            waited_ms: snapshot.waits,
            ..DownloadSummary::ending_now()
        };
        snapshots.into_iter().map(to_summary).collect()
    }

    /// Returns the bytes that a task's current or last pull has received.
    #[must_use]
    pub fn received_bytes(&self, task: &TaskId) -> Option<ReceivedBytes> {
        match self.running.get(task) {
            Some(handle) => Some(handle.download.stats.received()),
            None => self.history.received(task),
        }
    }

    /// Returns the length and the received bytes of a file, if it is among the last 64 files that
    /// were read in parts.
    #[must_use]
    pub fn recent_read_in_parts(&self, task: &TaskId) -> Option<(u64, ReceivedBytes)> {
        self.reads.recent_read_in_parts(task)
    }

    /// Returns whether the cache has all of a blob or file. First waits for any running pull of
    /// `task` or of its parts to end.
    pub async fn is_cached_after_pulls_end(&self, task: TaskId, length: u64) -> bool {
        if self.is_complete_after_pull(&task).await {
            return true;
        }
        for (whole_or_part, _length) in whole_or_part_tasks(task, length, self.built_in_limits()) {
            if !self.is_complete_after_pull(&whole_or_part).await {
                return false;
            }
        }
        true
    }

    /// Returns whether a task is complete in the cache. A client may get the task's last bytes
    /// before they are stored, so this waits for a pull that is running.
    async fn is_complete_after_pull(&self, task: &TaskId) -> bool {
        if let Some(handle) = self.running.get(task) {
            handle.wait_for_end().await;
        }
        self.find_complete(task).is_some()
    }
}
