//! [`RangeReader`], which tracks the position of a read and continues it after an interruption.
//!
//! The reader decides nothing: [`continuation`] names each step to try, such as reading the rest
//! from another supplier, and the reader carries it out. The *supplier* is whoever delivers the
//! bytes at the moment: this agent's cache, the agent's successor after a hot restart, or the
//! upstream. The upstream sends either the rest of one task or, in a *takeover*, the rest of the
//! whole response. Takeovers are for signed requests, such as those to S3.
//!
//! A large file is shared in *parts*, which are slices with tasks of their own. A range's *form*
//! says which tasks it is read from: the whole blob or its parts.
//!
//! For a file in parts, three readers are nested. The `RangeReader` of the client's range reads
//! from a `PartsReader`, which opens a further `RangeReader` for each part. The `PartsReader`
//! computes the file's digest. The hashing therefore goes on when a part's reader turns to the
//! successor or to the upstream.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_metrics::FallbackReason;
use darter_swarm::retry::HEADERS_DELAY_MAX;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep_until, timeout};

use super::download_stats::Download;
use super::error::PullError;
use super::forms::PlannedRange;
use super::integrity::wrong_bytes::{self, CorruptionEvidence};
use super::no_cache::{NoCacheRequest, UpstreamComparison};
use super::open::{self, TruncationWatch};
use super::parts::reader::PartsReader;
use super::plan::continuation::{
    Cause, Continuation, Interruption, Progress, ReadScope, Stage, Supplier, continuation,
};
use super::plan::{Form, RangeRead};
use super::pulls::Pulls;
use super::request::{BlobRequest, BlobStream, ReadIntent, UpstreamTakeover};
use super::task_read::{Delivered, TaskRead};
use super::{remainder, segments, uncached};

/// Who receives the bytes of a [`RangeReader`].
pub(super) enum Consumer {
    /// A client. The reader may switch to another form.
    Client(Box<PlannedRange>),
    /// A `PartsReader`, which needs one part of its file. The `Download` has the byte counts and
    /// the bandwidth limit that all parts of that file share.
    FileInParts(Arc<Download>),
    /// A caller that needs exactly this task, so that no other form is tried. That caller reads
    /// from peers only, or reads a file of unknown length. In both cases, `rest_from_upstream`
    /// fails, because there is no request with which to fetch a range.
    ExactTaskReader,
    /// The agent that this one has replaced in a hot restart. The client is still connected to that
    /// agent.
    Predecessor,
}

/// Reads one range, from as many suppliers as it takes.
pub(super) struct RangeReader {
    pulls: Arc<Pulls>,
    consumer: Consumer,
    /// The task and the range that are read.
    read: TaskRead,
    opened_at: Instant,
    /// The bytes of `read` that have been returned. This is the reader's position.
    delivered_bytes: u64,
    /// The CRC of the bytes that the suppliers have delivered, if they are the start of a whole
    /// blob that is not verified yet. A new supplier compares this CRC with that of the start of
    /// its own copy (see `remainder`).
    checksum: Option<crc32fast::Hasher>,
    /// The value of `delivered_bytes` at the last [`Continuation::Repair`].
    repaired_at_bytes: Option<u64>,
    supplier: Supplier,
    /// The supplier's bytes from the position on.
    bytes: BlobStream,
    /// Set while `bytes` come from a cached blob that the cache may *truncate*: if the disk is too
    /// slow, the stream ends early, and the rest is read in parts.
    truncation: Option<TruncationWatch>,
    /// Set if the client has sent `no-cache`, and so wants the cached bytes compared with the
    /// upstream's.
    upstream_comparison: Option<UpstreamComparison>,
    /// The time at which the rest of the response is requested from the upstream, because the
    /// signature of the client's request is about to expire (see `UpstreamTakeover`).
    takeover_deadline: Option<Instant>,
}

/// The result of a successful [`RangeReader::recover`].
#[derive(PartialEq, Eq)]
enum Recovery {
    /// The reader has a stream to read from.
    Ready,
    /// The reader has chosen another form, which it has yet to open.
    OtherForm,
}

impl RangeReader {
    /// Opens a client's range in its planned form.
    pub(super) fn open_range(
        range: PlannedRange,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>> {
        let pulls = range.blob.pulls.clone();
        let requested_bytes = range.read.range.clone();
        let read = TaskRead::from(range.blob.request_for(requested_bytes));
        Self::open(pulls, read, Consumer::Client(Box::new(range)))
    }

    /// Opens `read`. The future is boxed because the reader of a file opens readers for its parts.
    pub(super) fn open(
        pulls: Arc<Pulls>,
        read: TaskRead,
        consumer: Consumer,
    ) -> BoxFuture<'static, Result<BlobStream, PullError>> {
        let mut reader = Self {
            pulls,
            consumer,
            read,
            opened_at: Instant::now(),
            delivered_bytes: 0,
            checksum: None,
            repaired_at_bytes: None,
            supplier: Supplier::Cache,
            bytes: stream::empty().boxed(),
            truncation: None,
            upstream_comparison: None,
            takeover_deadline: None,
        };
        reader.takeover_deadline = reader.takeover().and_then(UpstreamTakeover::deadline);
        Box::pin(async move {
            reader.open_read().await?;
            let chunks = stream::try_unfold(reader, async |mut reader| {
                Ok(reader.next().await?.map(|chunk| (chunk, reader)))
            });
            Ok(chunks.boxed())
        })
    }

    /// Returns the next chunk, or `None` at the end of the range.
    async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        loop {
            if self.upstream_comparison.is_some() && self.rest().is_empty() {
                // The cache's stream could still end with an error, if the cached blob does not
                // match its digest. That does not concern this client, because `deliver` has sent
                // it the upstream's bytes.
                return Ok(None);
            }
            let (cause, stage, error) = match self.next_before_deadline().await {
                Some(Ok(Some(chunk))) => match self.deliver(chunk).await {
                    Ok(chunk) => return Ok(Some(chunk)),
                    Err(error) => (
                        Cause::from(&error),
                        Stage::ComparingWithUpstream,
                        Some(error),
                    ),
                },
                Some(Ok(None)) if self.is_truncated() => (Cause::Truncated, Stage::Reading, None),
                Some(Ok(None)) => return Ok(None),
                Some(Err(error)) => (Cause::from(&error), Stage::Reading, Some(error)),
                None => (Cause::SignatureExpiring, Stage::Reading, None),
            };
            // Boxing keeps these rare and large futures out of every reader's state.
            if self.recover(cause, stage, error).boxed().await? == Recovery::OtherForm {
                self.open_read().boxed().await?;
            }
        }
    }

    /// Waits for the supplier's next chunk. If `takeover_deadline` comes first, clears that
    /// deadline and returns `None`. The end of the supplier's stream is `Some(Ok(None))`.
    async fn next_before_deadline(&mut self) -> Option<Result<Option<Bytes>, PullError>> {
        let Some(deadline) = self.takeover_deadline else {
            return Some(self.bytes.try_next().await);
        };
        // A supplier that always has a chunk ready must not hide the deadline.
        if Instant::now() < deadline {
            tokio::select! {
                next = self.bytes.try_next() => return Some(next),
                () = sleep_until(deadline) => {}
            }
        }
        self.takeover_deadline = None;
        None
    }

    /// Advances the position past a supplier's chunk, and returns the bytes to send for it. Those
    /// are the chunk itself or, for `no-cache`, what the comparison with the upstream returns.
    async fn deliver(&mut self, chunk: Bytes) -> Result<Bytes, PullError> {
        let rest = self.rest();
        let upstream_chunk = match &mut self.upstream_comparison {
            Some(comparison) => Some(
                comparison
                    .compare_and_replace(rest, chunk.clone())
                    .boxed()
                    .await?,
            ),
            None => None,
        };
        self.delivered_bytes += chunk.len() as u64;
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&chunk);
        }
        // The comparison may have found cached pieces that differ from the upstream's bytes. The
        // client's next request must not find those pieces, so the members are told to discard them
        // before the client gets the last chunk.
        if self.rest().is_empty()
            && let Some(comparison) = &mut self.upstream_comparison
            && comparison.has_wrong_pieces()
        {
            // The message to the members names each wrong piece by its digest. The last piece's
            // digest is known only once that piece is stored, which is when the stream ends.
            let _ = self.bytes.next().await;
            comparison.report_wrong_pieces().boxed().await;
        }
        Ok(upstream_chunk.unwrap_or(chunk))
    }

    /// Opens `self.read` in the cache, or else wherever [`continuation`] says.
    async fn open_read(&mut self) -> Result<(), PullError> {
        loop {
            // `prepare` records which pieces are cached already. It comes first, because the
            // opening may start a pull that adds more.
            let no_cache_request = self
                .request_if_responsible()
                .and_then(|request| NoCacheRequest::prepare(&self.pulls, request));
            if let Err(error) = self.open_in_cache().await {
                let recovery = self.recover(Cause::from(&error), Stage::Opening, Some(error));
                if recovery.boxed().await? == Recovery::OtherForm {
                    continue;
                }
            }
            // Some reads must not become stream-only on a slow disk: one that is meant to fill the
            // cache, and a resumed download, whose digest can be checked only on the stored blob.
            if let Some(request) = self.request_if_responsible()
                && RangeRead::new(request, request.range.clone())
                    .needs_stored_copy(self.pulls.built_in_limits())
            {
                self.pulls.context.store.forbid_stream_only(&request.task);
            }
            self.upstream_comparison =
                no_cache_request.and_then(NoCacheRequest::start_upstream_comparison);
            if let Consumer::Client(range) = &mut self.consumer {
                // This records the greatest offset that the client can reach while the digest is
                // still unchecked.
                range.update_resume_offset_max();
            }
            return Ok(());
        }
    }

    async fn open_in_cache(&mut self) -> Result<(), PullError> {
        let pulls = self.pulls.clone();
        let task = self.read.task();
        if let Consumer::Client(range) = &self.consumer {
            range.record_read_in_current_form();
        }
        self.opened_at = Instant::now();
        self.supplier = Supplier::Cache;
        // The stream of an earlier form must not keep its pull running.
        self.bytes = stream::empty().boxed();
        self.truncation = None;
        let needs_checksum = self.may_change_supplier()
            && self.read.is_whole()
            && pulls.find_complete(&task).is_none();
        self.checksum = needs_checksum.then(crc32fast::Hasher::new);
        if self
            .request_if_responsible()
            .is_some_and(|request| request.intent.waits_for_slow_disk)
        {
            // This client reads in order to fill the cache. A transient blob frees each piece once
            // it has been read, so the pull of such a blob has to end first.
            pulls.wait_while_transient(&task).await;
        }
        self.bytes = match (self.read.clone(), &self.consumer) {
            (TaskRead::Blob(request), Consumer::Client(range)) if range.form == Form::Parts => {
                let wait_for_space_max = range.cache_space_timeout();
                PartsReader::open(pulls, *request, wait_for_space_max)
                    .boxed()
                    .await?
            }
            (TaskRead::Blob(request), _) => {
                let file_download = self.file_download().cloned();
                let (bytes, truncation) = open::find_or_pull(&pulls, *request, file_download)
                    .boxed()
                    .await?;
                self.truncation = truncation;
                bytes
            }
            (TaskRead::FromPeers(task, length, range), _) => {
                open::find_or_pull_from_peers(&pulls, task, length, range)
                    .boxed()
                    .await?
            }
            (TaskRead::UnknownLength(task, request), _) => segments::open(pulls, task, *request),
        };
        Ok(())
    }

    /// Carries out the steps of [`continuation`] until one succeeds. `error` is the failure behind
    /// `cause`, or `None` if the cause is a truncation or `takeover_deadline`.
    async fn recover(
        &mut self,
        cause: Cause,
        stage: Stage,
        mut error: Option<PullError>,
    ) -> Result<Recovery, PullError> {
        let mut interruption = self.describe_interruption(cause, stage);
        loop {
            // A takeover becomes allowed once the response's headers have gone out. That may have
            // happened during the previous step, which can take seconds.
            interruption.allows_upstream_takeover = self.allows_takeover();
            let step = continuation(&interruption);
            interruption.tried.push(step);
            let opened = match step {
                Continuation::Parts => self.rest_in_parts(),
                Continuation::Repair => self.rest_from_repaired_cache().await.ok(),
                // Unlike `Continuation::Upstream`, this also reports that the cache has failed.
                // `FallbackReason::NoCache` stands for that failure, not for the header `no-cache`.
                Continuation::BypassCache(time_limit) => {
                    let task = self.read.task();
                    let error = error.as_ref().map(tracing::field::display);
                    tracing::warn!(
                        %task,
                        error,
                        "the read from the cache has stopped; the upstream sends the rest"
                    );
                    self.pulls
                        .context
                        .metrics
                        .record_fallback(FallbackReason::NoCache);
                    open_within(Some(time_limit), self.rest_from_upstream()).await
                }
                Continuation::Upstream(time_limit) => {
                    open_within(time_limit, self.rest_from_upstream()).await
                }
                Continuation::Successor(time_limit @ Some(_)) => {
                    open_within(time_limit, self.rest_from_successor()).await
                }
                // Waiting for the successor without a time limit is the last resort.
                Continuation::Successor(None) => match self.rest_from_successor().await {
                    Ok(bytes) => Some(bytes),
                    // The successor's error replaces the earlier error, which only says that this
                    // agent is stopping.
                    Err(successor_error) => {
                        interruption.cause = Cause::from(&successor_error);
                        error = Some(successor_error);
                        None
                    }
                },
                Continuation::OtherForm => {
                    if let Consumer::Client(range) = &mut self.consumer
                        && range.switch_to_parts().await
                    {
                        return Ok(Recovery::OtherForm);
                    }
                    None
                }
                Continuation::ReportWrongBytes => {
                    if let Consumer::Client(range) = &self.consumer {
                        // `resume_offset_max` is the furthest offset that the client can have
                        // reached before the digest was checked. The cluster refuses to resume the
                        // download at any offset up to that one.
                        let evidence =
                            CorruptionEvidence::wrong_bytes_sent_up_to(range.resume_offset_max);
                        let task = range.blob.request.task;
                        wrong_bytes::report_wrong_bytes(&self.pulls, task, evidence).await;
                    }
                    None
                }
                Continuation::UpstreamTakeover => {
                    let rest = self.start_upstream_takeover(error.is_some()).await?;
                    if let (Some(_), Some(error)) = (&rest, &error) {
                        let task = self.read.task();
                        tracing::warn!(
                            %task,
                            %error,
                            "the read from the cache has failed; the upstream sends the rest"
                        );
                    }
                    rest
                }
                // Without a failure, as at `takeover_deadline`, the current stream is still usable.
                Continuation::GiveUp => return error.map_or(Ok(Recovery::Ready), Err),
            };
            if let Some(bytes) = opened {
                self.bytes = bytes;
                self.truncation = None;
                return Ok(Recovery::Ready);
            }
        }
    }

    fn describe_interruption(&self, cause: Cause, stage: Stage) -> Interruption {
        let progress = if self.delivered_bytes > 0 {
            Progress::Delivering
        } else if self.opened_at.elapsed() >= HEADERS_DELAY_MAX {
            // The proxy has stopped waiting for the first bytes, and has sent the headers.
            Progress::HeadersOnly
        } else if self.read.is_response_committed() {
            // This read continues a response that has begun, as for a later part of a file.
            Progress::BegunByEarlierRead
        } else {
            Progress::NotBegun
        };
        let rest = self.rest();
        let has_sent_nothing = match &self.consumer {
            Consumer::Client(range) => rest.start == range.read.range.start,
            // Only a takeover depends on `has_sent_nothing`, and only a client's range can have
            // one.
            _ => false,
        };
        let blob = self.pulls.context.store.find(&self.read.task());
        let has_lost_piece =
            blob.is_some_and(|blob| blob.subscribe().borrow().lost_piece_count > 0);
        Interruption {
            cause,
            stage,
            scope: self.scope(),
            supplier: self.supplier,
            progress,
            is_finished: rest.is_empty(),
            has_sent_nothing,
            has_successor: self.pulls.successor.is_set(),
            allows_upstream_takeover: self.allows_takeover(),
            is_stream_only: self.pulls.context.store.is_stream_only(&self.read.task()),
            is_repairable: has_lost_piece && self.repaired_at_bytes != Some(self.delivered_bytes),
            tried: Vec::new(),
        }
    }

    /// Returns whether the upstream may send the rest of the response after a failure. That needs a
    /// request with an [`UpstreamTakeover`], and a response that has begun.
    fn allows_takeover(&self) -> bool {
        self.takeover()
            .is_some_and(UpstreamTakeover::is_allowed_after_failure)
    }

    /// Returns a stream that reads the rest of a truncated blob in parts. If the parts cannot be
    /// opened, that error is the first item of the stream.
    fn rest_in_parts(&mut self) -> Option<BlobStream> {
        let TaskRead::Blob(request) = self.read.clone() else {
            return None;
        };
        let rest = PartsReader::open_after_truncation(
            self.pulls.clone(),
            *request,
            self.truncation.take()?,
        );
        Some(rest.try_flatten_stream().boxed())
    }

    async fn rest_from_repaired_cache(&mut self) -> Result<BlobStream, PullError> {
        self.repaired_at_bytes = Some(self.delivered_bytes);
        // The new pieces may differ from the old ones, like those of another supplier.
        self.leave_cache(Supplier::Cache);
        let download = self.file_download().cloned();
        let delivered = self.delivered();
        remainder::from_cache(&self.pulls, self.read.clone(), delivered, download).await
    }

    async fn rest_from_successor(&mut self) -> Result<BlobStream, PullError> {
        self.leave_cache(Supplier::Successor);
        let delivered = self.delivered();
        self.pulls
            .successor
            .open_rest(self.read.clone(), delivered)
            .await
    }

    async fn rest_from_upstream(&mut self) -> Result<BlobStream, PullError> {
        self.leave_cache(Supplier::Upstream);
        let delivered = self.delivered();
        remainder::from_upstream(&self.pulls, self.read.clone(), delivered).await
    }

    fn leave_cache(&mut self, supplier: Supplier) {
        self.supplier = supplier;
        if let Some(download) = self.file_download() {
            download
                .has_used_other_supplier
                .store(true, Ordering::SeqCst);
        }
    }

    /// Requests the rest of the response from the upstream. Returns `None` if that fails, and an
    /// error if the client may already have wrong bytes.
    async fn start_upstream_takeover(
        &mut self,
        is_after_failure: bool,
    ) -> Result<Option<BlobStream>, PullError> {
        let rest = self.rest();
        let Consumer::Client(range) = &self.consumer else {
            return Ok(None);
        };
        let request = &range.blob.request;
        self.takeover_deadline = None;
        if is_after_failure {
            // The failure may be due to wrong bytes that another member has found. So the takeover
            // gets the same check as a client that resumes a download.
            let intent = ReadIntent {
                is_open_ended: true,
                may_resume: true,
                ..ReadIntent::default()
            };
            wrong_bytes::check_resumption(&self.pulls, request.task, request.length, intent, &rest)
                .await?;
        }
        let Ok(bytes) = uncached::open_without_bandwidth_limit(&self.pulls, request, rest).await
        else {
            return Ok(None);
        };
        if let Some(takeover) = &request.upstream_takeover {
            takeover.record_start();
        }
        self.supplier = Supplier::UpstreamTakeover;
        self.upstream_comparison = None;
        Ok(Some(bytes))
    }

    /// Returns the range that the consumer has yet to get.
    fn rest(&self) -> Range<u64> {
        self.read.rest_after(self.delivered_bytes)
    }

    fn delivered(&self) -> Delivered {
        Delivered {
            length: self.delivered_bytes,
            checksum: self.checksum.clone().map(crc32fast::Hasher::finalize),
        }
    }

    fn is_truncated(&self) -> bool {
        self.truncation
            .as_ref()
            .is_some_and(TruncationWatch::has_ended_early)
    }

    fn scope(&self) -> ReadScope {
        match &self.consumer {
            Consumer::Client(range) => ReadScope::Range(range.form),
            Consumer::FileInParts(_) | Consumer::ExactTaskReader => ReadScope::Task,
            Consumer::Predecessor => ReadScope::Predecessor,
        }
    }

    /// Returns whether this reader itself turns to the successor or the upstream for the rest of a
    /// task. A client's reader in `Form::Parts` leaves that to the reader of each part. A reader
    /// for the predecessor leaves that to the predecessor.
    fn may_change_supplier(&self) -> bool {
        self.scope().may_change_supplier()
    }

    /// Returns the request, if this reader is the one that acts on its [`ReadIntent`], such as
    /// `no-cache`. Otherwise the readers of the parts act on it, or the agent that this one has
    /// replaced does.
    fn request_if_responsible(&self) -> Option<&BlobRequest> {
        match &self.read {
            TaskRead::Blob(request) if self.may_change_supplier() => Some(request),
            _ => None,
        }
    }

    fn file_download(&self) -> Option<&Arc<Download>> {
        match &self.consumer {
            Consumer::FileInParts(download) => Some(download),
            _ => None,
        }
    }

    fn takeover(&self) -> Option<&UpstreamTakeover> {
        match &self.consumer {
            Consumer::Client(range) => range.blob.request.upstream_takeover.as_deref(),
            _ => None,
        }
    }
}

impl Drop for RangeReader {
    fn drop(&mut self) {
        let is_client = matches!(self.consumer, Consumer::Client(_));
        let is_midway = self.delivered_bytes > 0 && !self.rest().is_empty();
        if is_client && is_midway && self.checksum.is_some() {
            let reads = &self.pulls.reads;
            reads.record_unverified_start(self.read.task(), self.delivered());
        }
    }
}

/// Returns the stream if it opens within `time_limit`. An error of `opening` is dropped, because
/// the client gets the earlier error, which has interrupted its read.
async fn open_within(
    time_limit: Option<Duration>,
    opening: impl Future<Output = Result<BlobStream, PullError>>,
) -> Option<BlobStream> {
    match time_limit {
        Some(time_limit) => timeout(time_limit, opening).await.ok()?.ok(),
        None => opening.await.ok(),
    }
}
