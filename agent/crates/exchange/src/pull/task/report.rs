//! A pull's reports: its progress to the cluster, and its outcome to its clients and the node.

use darter_common::clock;
use darter_swarm::node::{Node, PullEnding};
use darter_swarm::times;
use darter_tracker::Geometry;
use tracing::Instrument as _;

use super::{NodeStep, PullIo};
use crate::pull::error::PullError;
use crate::pull::integrity::distrust;
use crate::pull::integrity::wrong_bytes::{self, Evidence};
use crate::pull::live::PullSnapshot;
use crate::pull::{audit, ended};

impl PullIo {
    /// Announces in gossip how many `quarters` of the blob this node has.
    pub(crate) fn announce(&self, geometry: Geometry, quarters: u8) {
        // The slices of a file (its parts or segments) are not announced, because a large file has
        // thousands.
        let gossip = self.context().gossip.as_ref();
        if let Some(gossip) = gossip
            && !self.pull_handle().is_slice_of_file
        {
            gossip.announce(self.id().task, geometry, quarters);
        }
    }

    /// Logs the pull's summary and adds it to the history.
    fn record_summary(&self, node: &Node, outcome: &Result<(), PullError>) {
        let blob = &self.pull_handle().blob;
        // A stream-only blob is either *transient*, which frees each piece once it has been read,
        // or its readers continue in parts (see `slow_disk`).
        let continues_in_parts = blob.is_stream_only() && !blob.is_transient();
        if self.pull_handle().is_slice_of_file || continues_in_parts {
            // The task is a slice of a file, or the download continues in parts because the disk is
            // too slow. The code that reads the segments or parts logs the summary of the whole.
            return;
        }
        let snapshot = self.snapshot(node, outcome.as_ref().err());
        let account = self.byte_account();
        let took = clock::since(self.status.started_at);
        let names = [snapshot.short_name.clone(), snapshot.name.clone()];
        let summary = account.summarize(names, snapshot.bytes, took);
        let pulls = &self.entry.pulls;
        ended::report(pulls, &self.id().task, summary, outcome, Some(snapshot));
    }

    /// Returns a snapshot of the pull, with the `error` that ended it, if any.
    pub(super) fn snapshot(&self, node: &Node, error: Option<&PullError>) -> PullSnapshot {
        let blob = &self.pull_handle().blob;
        let piece_log = &self.pull_handle().piece_log;
        // These are the repository's name without and with its registry. A pull has neither until a
        // client joins it.
        let names = self.status.short_and_full_repository.clone();
        let [short, full] = names.unwrap_or_else(|| ["background pull"; 2].map(str::to_owned));
        let image = self.entry.pulls.history.image_of(blob.task());
        let received = self.pull_handle().download.account.received();
        let me = piece_log.describe_holder(self.context().node_key.id(), &blob.stored_pieces());
        let others = node
            .pull_of(blob.task())
            .into_iter()
            .flat_map(|pull| pull.downloader.neighbours())
            .map(|(node, offers)| piece_log.describe_holder(node, offers));
        PullSnapshot {
            task: blob.task().to_string(),
            short_name: short,
            name: image.unwrap_or(full),
            bytes: blob.geometry().length(),
            pieces: blob.geometry().pieces(),
            ms: clock::since(self.status.started_at).as_millis() as u64,
            from_upstream: received.from_upstream,
            from_peers: received.from_peers,
            holders: std::iter::once(me).chain(others).collect(),
            error: error.map(ToString::to_string),
            waits: self.byte_account().waits(),
            is_slice_of_file: self.pull_handle().is_slice_of_file,
        }
    }

    /// Records the outcome and ends the node's pull. Discards a *poisoned* blob, which is one that
    /// has failed its digest.
    pub(crate) fn end_in_node(&self, outcome: &Result<(), PullError>, step: NodeStep<'_>) {
        let _entered = self.span.enter();
        self.record_summary(step.node, outcome);
        let ending = match outcome {
            Ok(()) => {
                // If an earlier pull of the blob was poisoned, later ones may now use peers again.
                distrust::record_verified(&self.entry.pulls, &self.pull_handle().blob);
                PullEnding::Complete
            }
            Err(_) => PullEnding::Incomplete,
        };
        if *outcome == Err(PullError::Poisoned) {
            let pulls = self.entry.pulls.clone();
            let task = self.id().task;
            let resume_offset_max =
                wrong_bytes::resume_offset_max(self.pull_handle().blob.geometry(), pulls.sizes());
            pulls
                .integrity
                .refuse_resume_up_to(task, resume_offset_max, step.now);
            distrust::discard_poisoned(&pulls, &self.pull_handle().blob);
            // A client whose connection broke earlier may have wrong bytes, and may resume its
            // download. The task's homes must know of the damage to refuse that. The client's
            // response has ended and cannot tell them, so the pull does.
            let report = async move {
                wrong_bytes::report_wrong_bytes(
                    &pulls,
                    task,
                    Evidence::wrong_bytes_sent_up_to(resume_offset_max),
                )
                .await
            };
            self.entry
                .pulls
                .running
                .spawn_uncancelled(report.in_current_span());
        }
        audit::start_after_pull(&self.entry.pulls, self.id().task);
        step.node
            .end_pull(&self.id().task, ending, &**step.view, step.now);
    }

    /// Notifies the clients, and gives the last messages to neighbours and homes time to leave.
    pub(crate) fn close(mut self, outcome: Result<(), PullError>) {
        self.error.send_replace(outcome.err());
        drop(self.error);
        self.turns.close();
        for open in self.runs.values() {
            open.job.abort();
        }
        self.calls.close();
        let entry = self.entry;
        let mut sessions = self.sessions;
        let calls = self.calls;
        let mut jobs = self.jobs;
        // The agent's stop waits for this tokio task, because the task owns the `PullEntry`.
        tokio::spawn(async move {
            let closing = async {
                sessions.close().await;
                calls.wait().await;
            };
            // `times::BACKOFF` serves only as a short timeout here. Peers that miss these messages
            // find out with their next request.
            let _ = tokio::time::timeout(times::BACKOFF, closing).await;
            jobs.shutdown().await;
            drop(entry);
        });
    }
}
