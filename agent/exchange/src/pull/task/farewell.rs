//! A pull's reports: its progress to the cluster, and its outcome to its clients and its home.

use darter_store::BlobStatus;
use darter_swarm::pull::Advertisement;
use darter_swarm::times;
use darter_tracker::{
    Added, ClientErrorRequest, ErrorKind, EventBody, PieceIndex, PieceRange, RegisterRequest,
    ReportPieceRequest, ServiceDownRequest, Tracker as _,
};
use tokio::task::JoinSet;

use super::PullLoop;
use crate::pull::PullError;
use crate::pull::account::{ReceivedBytes, RegistryReason};
use crate::pull::live::PullSnapshot;

impl PullLoop {
    /// Announces this node's progress to the cluster, if the home has nominated it to do so.
    pub(super) fn announce(&mut self) {
        if self.handle.is_segment {
            // A large file has thousands of segments.
            return;
        }
        let whole = self.handle.blob.state().borrow().outcome == BlobStatus::Complete;
        let Some(Advertisement { first, quarters }) = self.pull.poll_progress(whole) else {
            return;
        };
        let Some(gossip) = &self.context().gossip else {
            return;
        };
        let (task, geometry) = (*self.handle.blob.task(), self.pull.task.geometry());
        if first {
            gossip.publish(EventBody::Length { task, geometry });
            gossip.publish(EventBody::Start { task });
        }
        if quarters > 0 {
            gossip.publish(EventBody::Progress { task, quarters });
        }
    }

    /// Reports completion to the home. If the blob failed verification earlier, also reports the
    /// members that signed the wrong bytes.
    fn report_complete(&self) -> impl Future<Output = ()> + Send + 'static {
        let (task, geometry) = (*self.handle.blob.task(), *self.handle.blob.geometry());
        let tracker = self.context().tracker.clone();
        let have = self.handle.blob.held();
        let bad_proofs = self.pulls.clear_distrust(&self.handle.blob);
        let home = self.pull.task.home();
        async move {
            let reported = if let Some(home) = home {
                let pieces = PieceRange::gather(have.iter());
                let request = ReportPieceRequest {
                    task,
                    lease: None,
                    pieces,
                    release: false,
                    pause: Added::default(),
                };
                tracker.report_piece(home, request).await.map(|_| home)
            } else {
                // The pull used only the registry, so the home does not know this node yet. An
                // isolated node also tries to register.
                let Some(home) = tracker.homes_ignoring_isolation(&task).first().copied() else {
                    return;
                };
                let request = RegisterRequest::new(task, Some(geometry), Some(have));
                tracker.register(home, request).await.map(|_| home)
            };
            let home = match reported {
                Ok(home) => home,
                Err(error) => {
                    return tracing::debug!(
                        %task,
                        %error,
                        "reporting the complete blob to the home failed"
                    );
                }
            };
            for (piece, proof) in bad_proofs {
                let (peer, pieces) = (
                    proof.signer.node(),
                    vec![PieceRange {
                        first: piece,
                        count: 1,
                    }],
                );
                let request = ClientErrorRequest {
                    task,
                    peer,
                    pieces,
                    kind: ErrorKind::Mismatch,
                };
                if let Err(error) = tracker.report_error(home, request).await {
                    tracing::debug!(
                        %task,
                        %peer,
                        %error,
                        "reporting a peer's failure to the home failed"
                    );
                }
            }
        }
    }

    /// Logs the pull's summary and adds it to the history.
    fn record_summary(&mut self, outcome: &Result<(), PullError>) {
        if self.handle.is_segment {
            // The file's summary includes this segment.
            return;
        }
        let has_members = self
            .context()
            .tracker
            .roster()
            .is_some_and(|roster| !roster.borrow().members.is_empty());
        let reason = self
            .status
            .reason
            .or((!has_members).then_some(RegistryReason::Alone));
        let blob = &self.handle.blob;
        let summary = self.handle.inflow.account.summarize(
            self.status.repository_name(),
            blob.geometry().length(),
            self.status.started_at.elapsed(),
            reason,
        );
        summary.log(blob.task(), outcome);
        let context = self.context();
        context
            .traces
            .record_pull(blob.task(), context.node.id(), || summary.to_span(outcome));
        let ended = summary.to_record(blob.task(), self.name(), outcome);
        self.pulls
            .past
            .record(ended, Some(self.snapshot(outcome.as_ref().err())));
    }

    /// Returns the readable name of the image or file.
    fn name(&self) -> String {
        let named = self
            .handle
            .blob
            .task()
            .content()
            .and_then(|digest| self.pulls.names().of(&digest));
        let repository_names = || {
            self.status
                .repository_names
                .as_ref()
                .map(|[_, whole]| whole.clone())
        };
        named
            .or_else(repository_names)
            .unwrap_or_else(|| self.status.repository_name())
    }

    /// Returns a snapshot of the pull, with the `error` that ended it, if any.
    pub(super) fn snapshot(&self, error: Option<&PullError>) -> PullSnapshot {
        let (blob, piece_log) = (&self.handle.blob, &self.handle.piece_log);
        let ReceivedBytes {
            from_peers,
            from_source,
        } = self.handle.inflow.account.received();
        let me = piece_log.holder(self.context().node.id(), &blob.held());
        let others = self
            .pull
            .task
            .neighbours()
            .map(|(node, offers)| piece_log.holder(node, offers));
        PullSnapshot {
            task: blob.task().to_string(),
            what: self.status.repository_name(),
            name: self.name(),
            bytes: blob.geometry().length(),
            pieces: blob.geometry().pieces(),
            ms: self.status.started_at.elapsed().as_millis() as u64,
            from_source,
            from_peers,
            holders: std::iter::once(me).chain(others).collect(),
            error: error.map(ToString::to_string),
        }
    }

    /// Ends the pull. Notifies the clients and the home, and discards a poisoned blob.
    pub(super) async fn finish(mut self, outcome: Result<(), PullError>) {
        let task = *self.handle.blob.task();
        self.context().metrics.active_tasks.dec();
        // Hand any unused permit to the next pull.
        self.waiter.leave();
        self.waiter.pass_on();
        self.record_summary(&outcome);
        if outcome == Err(PullError::Poisoned) {
            self.pulls.distrust(&self.handle.blob);
        }
        let mut final_calls = JoinSet::new();
        if outcome.is_ok() {
            // The last pieces may not have reached the core before the digest matched.
            let all = vec![PieceRange {
                first: PieceIndex(0),
                count: self.pull.task.geometry().pieces(),
            }];
            self.sessions.announce(&all, |_| true);
            final_calls.spawn(self.report_complete());
        } else if let Some(home) = self.pull.task.home() {
            let tracker = self.context().tracker.clone();
            final_calls.spawn(async move {
                // If the call fails, the home finds out when it refers a member to this node.
                let _ = tracker
                    .service_down(home, ServiceDownRequest { task })
                    .await;
            });
        }
        // A rejection does not apply to later clients, so close the pull to them first.
        self.events.close();
        if let Err(error) = outcome {
            self.failed.send_replace(Some(error));
        } else {
            self.announce();
        }
        self.runs.values().for_each(|open| open.job.abort());
        self.turns.close();
        let closing = async {
            self.sessions.close().await;
            while final_calls.join_next().await.is_some() {}
        };
        // Peers that miss these messages find out with their next request.
        let _ = tokio::time::timeout(times::PAUSE, closing).await;
        self.jobs.shutdown().await;
    }
}
