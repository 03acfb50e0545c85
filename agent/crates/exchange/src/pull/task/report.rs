//! A pull's reports: its progress to the cluster, and its outcome to its clients and the node.

use darter_common::clock;
use darter_swarm::node::{Node, PullEnding};
use darter_swarm::times;
use darter_tracker::Geometry;
use tracing::Instrument as _;

use super::{EventContext, PullIo};
use crate::pull::ended;
use crate::pull::error::PullError;
use crate::pull::integrity::distrust;
use crate::pull::integrity::wrong_bytes::{self, CorruptionEvidence};
use crate::pull::live::PullSnapshot;

impl PullIo {
    /// Announces in gossip how many quarters of the blob this node has, from 0 to 4.
    pub(crate) fn gossip_progress(&self, geometry: Geometry, quarters: u8) {
        // The tasks that are slices of a file (its parts or segments) are not announced, because a
        // large file has thousands.
        let gossip = self.context().gossip.as_ref();
        if let Some(gossip) = gossip
            && !self.pull_handle().is_slice_of_file
        {
            gossip.announce(self.id().task, geometry, quarters);
        }
    }

    /// Logs the pull's summary, and adds it to this node's history of ended pulls. Does nothing for
    /// a part or a segment, or for a blob whose readers continue in parts.
    fn record_summary(&self, node: &Node, outcome: &Result<(), PullError>) {
        let blob = &self.pull_handle().blob;
        // A stream-only blob that is not transient is truncated. Its readers continue in parts (see
        // `slow_disk`).
        let continues_in_parts = blob.is_stream_only() && !blob.is_transient();
        if self.pull_handle().is_slice_of_file || continues_in_parts {
            // The code that reads the segments or parts logs one summary for the whole download.
            return;
        }
        let snapshot = self.snapshot(node, outcome.as_ref().err());
        let stats = self.download_stats();
        let duration = clock::since(self.status.started_at);
        let names = [snapshot.short_name.clone(), snapshot.name.clone()];
        let summary = stats.summarize(names, snapshot.bytes, duration);
        // `entry` is this pull's entry in the table of running pulls. Its field `pulls` has the
        // state that all pulls of this node share.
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
        let [short_name, full_repository] =
            names.unwrap_or_else(|| ["background pull"; 2].map(str::to_owned));
        let image = self.entry.pulls.history.image_of(blob.task());
        let received = self.pull_handle().download.stats.received();
        let this_node =
            piece_log.describe_holder(self.context().node_key.id(), &blob.stored_pieces());
        let neighbours = node
            .pull_of(blob.task())
            .into_iter()
            .flat_map(|pull| pull.downloader.neighbours())
            .map(|(peer, offers)| piece_log.describe_holder(peer, offers));
        PullSnapshot {
            task: blob.task().to_string(),
            short_name,
            name: image.unwrap_or(full_repository),
            bytes: blob.geometry().length(),
            pieces: blob.geometry().pieces(),
            ms: clock::since(self.status.started_at).as_millis() as u64,
            from_upstream: received.from_upstream,
            from_peers: received.from_peers,
            holders: std::iter::once(this_node).chain(neighbours).collect(),
            error: error.map(ToString::to_string),
            waits: self.download_stats().waits(),
            is_slice_of_file: self.pull_handle().is_slice_of_file,
        }
    }

    /// Records the outcome, and ends the pull in `event_context.node`, the swarm's state machine.
    /// Discards the blob if it is poisoned.
    pub(crate) fn end_in_node(
        &self,
        outcome: &Result<(), PullError>,
        event_context: EventContext<'_>,
    ) {
        let _entered = self.span.enter();
        self.record_summary(event_context.node, outcome);
        let ending = match outcome {
            Ok(()) => {
                // If an earlier pull of the blob was poisoned, the blob's pulls have used only the
                // upstream since. They may now use peers again.
                distrust::record_verified(&self.entry.pulls, &self.pull_handle().blob);
                PullEnding::Complete
            }
            Err(_) => PullEnding::Incomplete,
        };
        if *outcome == Err(PullError::Poisoned) {
            let pulls = self.entry.pulls.clone();
            let task = self.id().task;
            // This is the greatest offset that a client can have reached in the unverified blob.
            let resume_offset_max = wrong_bytes::resume_offset_max(
                self.pull_handle().blob.geometry(),
                pulls.built_in_limits(),
            );
            pulls
                .integrity
                .refuse_resume_up_to(task, resume_offset_max, event_context.now);
            distrust::discard_poisoned(&pulls, &self.pull_handle().blob);
            // A client whose connection broke earlier may have wrong bytes, and may resume its
            // download. The task's homes must know of the wrong bytes, so that such a resumption
            // can be refused. A reader normally reports wrong bytes to the homes. That client's
            // reader has already ended, so the pull reports them.
            let report = async move {
                wrong_bytes::report_wrong_bytes(
                    &pulls,
                    task,
                    CorruptionEvidence::wrong_bytes_sent_up_to(resume_offset_max),
                )
                .await
            };
            self.entry
                .pulls
                .running
                .spawn_awaited_on_stop(report.in_current_span());
        }
        event_context.node.end_pull(
            &self.id().task,
            ending,
            &**event_context.node_view,
            event_context.now,
        );
    }

    /// Tells the clients the outcome, and stops the tokio tasks that do the pull's IO. The last
    /// messages for neighbours and homes get one second to be sent.
    pub(crate) fn close(mut self, outcome: Result<(), PullError>) {
        // `error_sender` is the channel on which the clients wait. Dropping it tells them that the
        // pull has ended.
        self.error_sender.send_replace(outcome.err());
        drop(self.error_sender);
        self.peer_requests.close();
        for run in self.runs.values() {
            run.job.abort();
        }
        self.calls.close();
        let entry = self.entry;
        let mut sessions = self.sessions;
        let calls = self.calls;
        let mut jobs = self.jobs;
        // The agent's stop waits for this tokio task, because the pull counts as running until
        // `entry` is dropped.
        tokio::spawn(async move {
            let closing = async {
                sessions.close().await;
                calls.wait().await;
            };
            // `times::BACKOFF` serves only as a short timeout here. Peers that miss the last
            // messages learn at their next request that the pull has ended.
            let _ = tokio::time::timeout(times::BACKOFF, closing).await;
            jobs.shutdown().await;
            drop(entry);
        });
    }
}
