//! Serves each range of a request from its blob or from the blob's [`excerpt`].
//!
//! A range is read where this node or another member has it. Otherwise the blob is used if its
//! pieces add little to the range, so that long reads and whole downloads share their bytes.

use std::iter::once;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock;
use darter_common::lock::lock;
use darter_common::sizes::Sizes;
use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::node::Finding;
use darter_swarm::times;
use darter_tracker::{Bitmap, Geometry, TaskId};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::error::PullError;
use super::excerpt;
use super::execute::bytes_of;
use super::handle::{PULLS_MAX, Pulls};
use super::origins::PullClient;
use super::parts::split_range;
use super::range_memory::{RecentReads, Survey};
use super::refresh::wants_fresh_range;
use super::request::{BlobRequest, BlobStream};
use super::resume::is_long_tail;
use super::spans::pieces_of;

/// A range may cost its source this part of its length more, if that lets it use the blob.
const SURPLUS_DIVISOR: u64 = 4;

/// Consecutive ranges after which a client is expected to read on.
const SCAN_READS_MIN: u32 = 3;

/// Ranges of one request that are located at a time. Each part of a large file needs a search.
const LOOKUPS_MAX: usize = 32;

/// Where to look for a range.
#[derive(Clone, Copy)]
enum Scope {
    Node,
    Cluster,
}

impl Pulls {
    /// Opens the ranges of a request, one after the other. All of them are fetched from the start.
    pub(super) async fn open_ranges(
        self: &Arc<Self>,
        mut request: BlobRequest,
        is_file: bool,
    ) -> Result<BlobStream, PullError> {
        let further = std::mem::take(&mut request.further);
        let read = RangeRead {
            pulls: self.clone(),
            request: Arc::new(request),
            is_file,
        };
        let first = read.request.range.clone();
        if further.is_empty() {
            let scanned_bytes = read.record_scan();
            let has_excerpt = read.uses_excerpt(&first, Some(scanned_bytes)).await;
            return read.open(first, has_excerpt).await;
        }
        let locate = |range: Range<u64>| {
            let read = read.clone();
            async move {
                let has_excerpt = read.uses_excerpt(&range, None).await;
                (range, has_excerpt)
            }
        };
        let lookups: Vec<_> = once(first).chain(further).map(locate).collect();
        let mut ranges: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).collect().await;
        let wishes = (
            read.wish(&ranges, true).await,
            read.wish(&ranges, false).await,
        );
        let (first, has_excerpt) = ranges.remove(0);
        let first = read.clone().open(first, has_excerpt).await?;
        let request = Arc::new(BlobRequest {
            holds_out: true,
            ..BlobRequest::clone(&read.request)
        });
        let read = RangeRead { request, ..read };
        let further = async move {
            // One response of a source without ranges must bring them all.
            let mut late_wish = None;
            if read.is_whole_only() {
                let all: Vec<_> = ranges.iter().map(|it| (it.0.clone(), false)).collect();
                late_wish = read.wish(&all, false).await;
            }
            stream::iter(ranges).flat_map(move |(range, has_excerpt)| {
                let _until_the_end = (&wishes, &late_wish);
                read.clone().open(range, has_excerpt).try_flatten_stream()
            })
        };
        Ok(first.chain(further.flatten_stream()).boxed())
    }

    /// Returns whether all of `range` of a task is within `scope`.
    async fn holds(&self, scope: Scope, (task, length): (TaskId, u64), range: &Range<u64>) -> bool {
        let covers = |geometry: Geometry, held: &Bitmap| {
            geometry.length() == length
                && pieces_of(&geometry, range)
                    .iter()
                    .all(|it| held.contains(it))
        };
        let Scope::Cluster = scope else {
            let stored = self.context.store.look(&task);
            return stored.is_some_and(|(geometry, held)| covers(geometry, &held));
        };
        let Ok(geometry) = self.geometry(&task, length) else {
            return false;
        };
        let survey = self.survey(task);
        covers(
            geometry,
            survey
                .held
                .get_or_init(|| self.search(task, geometry))
                .await,
        )
    }

    async fn holds_all(&self, scope: Scope, places: Vec<((TaskId, u64), Range<u64>)>) -> bool {
        for (task, range) in places {
            if !self.holds(scope, task, &range).await {
                return false;
            }
        }
        true
    }

    fn survey(&self, task: TaskId) -> Arc<Survey> {
        let gossiped = self
            .context
            .gossip
            .iter()
            .flat_map(|it| it.holders(&task))
            .collect();
        let mut surveys = lock(&self.ranges.surveys);
        let is_valid =
            |it: &&Arc<Survey>| clock::since(it.at) < times::STALE && it.gossiped == gossiped;
        if let Some(survey) = surveys.get(&task).filter(is_valid) {
            return survey.clone();
        }
        let survey = Arc::new(Survey {
            at: clock::now(),
            gossiped,
            held: OnceCell::new(),
        });
        surveys.put(task, survey.clone());
        survey
    }

    /// Asks all members for their pieces of a task.
    async fn search(&self, task: TaskId, geometry: Geometry) -> Bitmap {
        let mut held = Bitmap::new(geometry.pieces());
        let findings = self.holder_search().find(task, self.context.node.id());
        let mut findings = findings.take_until(Box::pin(tokio::time::sleep(times::SILENCE)));
        while let Some(finding) = findings.next().await {
            match finding {
                Finding::Holder(it) if it.geometry == geometry => held.add_all(&it.have),
                Finding::Holder(_) => {}
                Finding::Reading => held = Bitmap::full(geometry.pieces()),
                Finding::Settled | Finding::Over => break,
            }
            if held.is_full() {
                break;
            }
        }
        held
    }
}

/// One request for ranges.
#[derive(Clone)]
struct RangeRead {
    pulls: Arc<Pulls>,
    request: Arc<BlobRequest>,
    is_file: bool,
}

impl RangeRead {
    fn sizes(&self) -> &Sizes {
        self.pulls.sizes()
    }

    fn with_reads<T>(&self, f: impl FnOnce(&mut RecentReads) -> T) -> T {
        let mut reads = lock(&self.pulls.ranges.reads);
        f(reads.get_or_insert_mut(self.request.task, RecentReads::default))
    }

    /// Returns the length of the scan that the request continues, or 0.
    fn record_scan(&self) -> u64 {
        let range = &self.request.range;
        if *range == (0..self.request.length) {
            return 0;
        }
        self.with_reads(|reads| {
            let (scan, count) = &mut reads.scan;
            if scan.end != range.start {
                (scan.start, *count) = (range.start, 0);
            }
            (scan.end, *count) = (range.end, count.saturating_add(1));
            if *count > SCAN_READS_MIN {
                range.start - scan.start
            } else {
                0
            }
        })
    }

    /// Returns the tasks of the blob that `range` lies in, each with its length and its share.
    fn places(&self, range: &Range<u64>) -> Vec<((TaskId, u64), Range<u64>)> {
        let BlobRequest { task, length, .. } = *self.request;
        match self.is_file && self.sizes().is_large(length) {
            true => split_range(&task, length, range, self.sizes()),
            false => vec![((task, length), range.clone())],
        }
    }

    async fn is_in_blob(&self, scope: Scope, range: &Range<u64>) -> bool {
        self.pulls.holds_all(scope, self.places(range)).await
    }

    /// Returns whether any member has `range` in the excerpt, or else in the blob.
    async fn is_held(&self, range: &Range<u64>, in_excerpt: bool) -> bool {
        let BlobRequest { task, length, .. } = *self.request;
        let places = match in_excerpt {
            true => vec![((excerpt::of(&task), length), range.clone())],
            false => self.places(range),
        };
        self.pulls.holds_all(Scope::Node, places.clone()).await
            || self.pulls.holds_all(Scope::Cluster, places).await
    }

    /// Returns whether gossip knows of a copy that has matched its digest.
    fn is_verified_elsewhere(&self) -> bool {
        let (task, gossip) = (&self.request.task, &self.pulls.context.gossip);
        let mut holders = gossip.iter().flat_map(|it| it.holders(task));
        task.content().is_some() && holders.any(|(_, quarters)| quarters == QUARTERS_ALL)
    }

    fn is_whole_only(&self) -> bool {
        self.with_reads(|it| it.whole_only_until) > Some(clock::now())
    }

    fn can_use_excerpt(&self, range: &Range<u64>) -> bool {
        let bytes = range.end - range.start;
        let BlobRequest { task, length, .. } = *self.request;
        // This may begin a download that resumes, and no audit covers a file in parts.
        let needs_digest = range.start == 0
            && self.is_file
            && self.sizes().is_large(length)
            && task.content().is_some();
        (1..=self.sizes().excerpt_bytes_max).contains(&bytes)
            && bytes != length
            && !needs_digest
            && !is_long_tail(&self.request, self.sizes())
            && self.request.origin.part.is_none()
            && !self.pulls.context.store.verifies_before_stream()
    }

    /// Decides whether `range` is read from the excerpt. `scanned_bytes` is `None` for one of several.
    async fn uses_excerpt(&self, range: &Range<u64>, scanned_bytes: Option<u64>) -> bool {
        let (pulls, BlobRequest { task, length, .. }) = (&self.pulls, &*self.request);
        let (excerpt, bytes) = ((excerpt::of(task), *length), range.end - range.start);
        if !self.can_use_excerpt(range)
            || pulls.find_complete(task).is_some()
            || pulls.is_read_whole(task)
            || self.is_in_blob(Scope::Node, range).await
        {
            return false;
        }
        if pulls.holds(Scope::Node, excerpt, range).await {
            return !self.is_verified_elsewhere();
        }
        let cost = |((task, length), range): ((TaskId, u64), Range<u64>)| {
            let geometry = pulls.geometry(&task, length).ok()?;
            let fetched = bytes_of(pieces_of(&geometry, &range), &geometry);
            Some(fetched.end - fetched.start)
        };
        let in_blob: Option<u64> = self.places(range).into_iter().map(cost).sum();
        let Some((in_blob, in_excerpt)) = in_blob.zip(cost((excerpt, range.clone()))) else {
            return false;
        };
        let prefers_blob = scanned_bytes.is_some_and(|scanned| {
            in_blob <= in_excerpt.max(bytes + bytes / SURPLUS_DIVISOR + scanned)
        });
        let may_use_excerpt = !prefers_blob && !self.is_whole_only()
            || bytes <= self.sizes().tail_bytes_max
                && pulls.holds(Scope::Cluster, excerpt, range).await;
        may_use_excerpt && !self.is_in_blob(Scope::Cluster, range).await
    }

    /// Has those of `ranges` fetched that use the excerpt, or else the blob, until the result is
    /// dropped. Opening a range reports any failure.
    async fn wish(
        &self,
        ranges: &[(Range<u64>, bool)],
        of_excerpt: bool,
    ) -> Option<impl Send + use<>> {
        let (
            pulls,
            BlobRequest {
                task,
                length,
                origin,
                ..
            },
        ) = (&self.pulls, &*self.request);
        let task = if of_excerpt { excerpt::of(task) } else { *task };
        let is_split = !of_excerpt && self.is_file && self.sizes().is_large(*length);
        if is_split || wants_fresh_range(&origin.headers) {
            return None;
        }
        let mut missing = Vec::new();
        for (range, _) in ranges.iter().filter(|(_, it)| *it == of_excerpt) {
            if !pulls.holds(Scope::Node, (task, *length), range).await {
                missing.push(range.clone());
            }
        }
        let first = missing.first()?.clone();
        let client = Some(PullClient::from_request(&self.request));
        let joined = pulls.join(task, *length, &missing, client, None, PULLS_MAX);
        let handle = joined.await.ok()?;
        let wish = pulls.reader(handle.clone(), first, &missing).into_wish();
        Some((wish, handle.blob.keep_open().await))
    }

    fn request_for(&self, task: TaskId, range: Range<u64>) -> BlobRequest {
        BlobRequest {
            task,
            range,
            ..BlobRequest::clone(&self.request)
        }
    }

    async fn open(self, range: Range<u64>, has_excerpt: bool) -> Result<BlobStream, PullError> {
        if !self.can_use_excerpt(&range) {
            return self.open_copy(range, false).await;
        }
        let has_excerpt =
            has_excerpt && (!self.is_whole_only() || self.is_held(&range, true).await);
        if wants_fresh_range(&self.request.origin.headers)
            && self.is_held(&range, !has_excerpt).await
        {
            self.check_copy(range.clone(), !has_excerpt).await;
        }
        let bytes = match self.open_copy(range.clone(), has_excerpt).await {
            Ok(bytes) => bytes,
            Err(error) => return self.instead(range, has_excerpt, error).boxed().await,
        };
        let next = move |(read, mut bytes, mut rest): (Option<Self>, BlobStream, Range<u64>)| async move {
            let (read, next) = match (read, bytes.next().await) {
                (Some(read), Some(Err(error))) if !rest.is_empty() => {
                    bytes = read
                        .instead(rest.clone(), has_excerpt, error)
                        .boxed()
                        .await?;
                    (None, bytes.next().await)
                }
                unchanged => unchanged,
            };
            let next = next.transpose()?;
            rest.start += next.as_ref().map_or(0, |it| it.len() as u64);
            Ok(next.map(|it| (it, (read, bytes, rest))))
        };
        Ok(stream::try_unfold((Some(self), bytes, range), next).boxed())
    }

    /// Checks the copy that this client does not read, because others may. Beside a verified blob that
    /// needs no source: the pull of the excerpt ends in an audit.
    async fn check_copy(&self, range: Range<u64>, of_excerpt: bool) {
        let (pulls, task, length) = (self.pulls.clone(), self.request.task, self.request.length);
        if task.content().is_some() && pulls.find_complete(&task).is_some() {
            let read = async move {
                let bytes = pulls.open_from_peers(excerpt::of(&task), length, range);
                bytes.try_flatten_stream().count().await
            };
            self.pulls.loops.spawn(timeout(times::TIMEOUT, read));
        } else if let Ok(mut other) = self.open_copy(range, of_excerpt).await {
            while let Some(Ok(_)) = other.next().await {}
        }
    }

    /// Opens `range` of the excerpt, or else of the blob.
    async fn open_copy(
        &self,
        range: Range<u64>,
        of_excerpt: bool,
    ) -> Result<BlobStream, PullError> {
        if of_excerpt {
            self.pulls
                .record_excerpt(self.request.task, self.request.length);
            drop(self.pulls.record_request(&self.request));
            let request = self.request_for(excerpt::of(&self.request.task), range);
            return self.pulls.open_for(request, None).boxed().await;
        }
        let request = self.request_for(self.request.task, range);
        let in_parts = self.is_file && self.pulls.shares_in_parts(&request).await;
        self.pulls.open_reporting(request, in_parts).boxed().await
    }

    /// Turns to another copy after one has failed, if that can do better.
    async fn instead(
        self,
        rest: Range<u64>,
        had_excerpt: bool,
        error: PullError,
    ) -> Result<BlobStream, PullError> {
        let (pulls, BlobRequest { task, length, .. }) = (&self.pulls, &*self.request);
        match error {
            PullError::NoRange if had_excerpt => {
                self.with_reads(|it| it.whole_only_until = Some(clock::now() + times::MEMORY));
                return self.open_copy(rest, false).await;
            }
            PullError::Unavailable { .. } | PullError::Full { .. } => {}
            _ => return Err(error),
        }
        let parts = split_range(task, *length, &rest, self.sizes());
        for task in parts
            .iter()
            .map(|it| it.0.0)
            .chain([*task, excerpt::of(task)])
        {
            lock(&pulls.ranges.surveys).pop(&task);
        }
        if self.is_held(&rest, !had_excerpt).await {
            return self.open_copy(rest, !had_excerpt).await;
        }
        // Members without room for all of a layer have it in parts.
        let request = self.request_for(*task, rest);
        if had_excerpt && pulls.can_split(&request) && pulls.holds_all(Scope::Cluster, parts).await
        {
            return pulls.open_parts(request, Duration::ZERO).await;
        }
        Err(error)
    }
}
