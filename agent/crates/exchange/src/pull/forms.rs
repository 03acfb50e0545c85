//! Gathers what `plan` needs to know about a requested range, and runs the planner.

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_swarm::holdings::{QUARTERS_ALL, quarters};
use darter_swarm::node::SearchProgress;
use darter_swarm::times;
use darter_tracker::{Bitmap, Geometry, TaskId};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::sleep;

use super::by_digest;
use super::error::PullError;
use super::integrity::wrong_bytes;
use super::parts::{TaskRange, part_at, split_range};
use super::piece_ranges::{bytes_of, has_range, pieces_of};
use super::plan::{self, Check, Form, Knowledge, Next, Question, RangeRead, plan};
use super::pulls::Pulls;
use super::reads::MembersPieces;
use super::request::BlobRequest;

/// How long a range that is read in parts waits for cache space for its first part.
const CACHE_SPACE_TIMEOUT: Duration = times::TIMEOUT;

/// One range of a client's request, with the form and the `Check` that the planner has chosen.
pub(super) struct PlannedRange {
    pub(super) blob: RequestedBlob,
    pub(super) read: RangeRead,
    pub(super) known: Knowledge,
    pub(super) form: Form,
    pub(super) check: Check,
    /// The greatest offset that the client can reach before the digest is checked. It matters if
    /// the digest then does not match. The response is aborted, but the client may keep the wrong
    /// bytes and ask for the rest. So the cluster then refuses to resume the download at any offset
    /// up to this one. In any form but `Form::Whole` it is `u64::MAX`, which covers every offset.
    pub(super) resume_offset_max: u64,
}

impl PlannedRange {
    /// Plans a range. For `scanned_bytes`, see [`Knowledge::scanned_bytes`].
    ///
    /// # Errors
    /// [`PullError::RangeNotShared`] if the upstream must serve the range.
    pub(super) async fn new(
        blob: RequestedBlob,
        range: Range<u64>,
        scanned_bytes: u64,
    ) -> Result<Self, PullError> {
        let read = RangeRead::new(&blob.request, range);
        let mut known = Knowledge {
            scanned_bytes,
            ..blob.local_knowledge(&read)
        };
        let decision = blob.decide(&read, &mut known).await;
        let (form, check) = decision.ok_or(PullError::RangeNotShared)?;
        Ok(Self {
            blob,
            read,
            known,
            form,
            check,
            resume_offset_max: u64::MAX,
        })
    }

    /// Switches to parts because the cache has no room for the whole blob. Returns `false` if the
    /// upstream must serve the range instead.
    pub(super) async fn switch_to_parts(&mut self) -> bool {
        self.known.lacks_room = true;
        let decision = self.blob.decide(&self.read, &mut self.known).await;
        // The response has been set up for its check, so the parts must need no other.
        if decision != Some((Form::Parts, self.check)) {
            return false;
        }
        self.form = Form::Parts;
        true
    }

    /// Returns how long the first part may wait for cache space.
    pub(super) fn cache_space_timeout(&self) -> Duration {
        // After a failure the client has waited already, and the upstream can serve it instead.
        if self.known.lacks_room {
            Duration::ZERO
        } else {
            CACHE_SPACE_TIMEOUT
        }
    }

    /// Lets operators find the parts by the blob's digest, if the range is read from parts.
    pub(super) fn record_read_in_current_form(&self) {
        let RequestedBlob { pulls, request } = &self.blob;
        if self.form == Form::Parts {
            by_digest::record_parts(pulls, request.task, request.length);
        }
    }

    /// Updates `resume_offset_max` once the current form is open.
    pub(super) fn update_resume_offset_max(&mut self) {
        let RequestedBlob { pulls, request } = &self.blob;
        self.resume_offset_max = match pulls.context.store.peek(&request.task) {
            Some((geometry, _)) if self.form == Form::Whole => {
                wrong_bytes::resume_offset_max(&geometry, pulls.built_in_limits())
            }
            _ => u64::MAX,
        };
    }
}

/// The blob or file that a client has requested, in whichever form it is stored.
#[derive(Clone)]
pub(super) struct RequestedBlob {
    pub(super) pulls: Arc<Pulls>,
    pub(super) request: Arc<BlobRequest>,
}

impl RequestedBlob {
    pub(super) fn new(pulls: Arc<Pulls>, request: BlobRequest) -> Self {
        Self {
            pulls,
            request: Arc::new(request),
        }
    }

    pub(super) fn built_in_limits(&self) -> &BuiltInLimits {
        self.pulls.built_in_limits()
    }

    /// Returns the request for one range of the blob.
    pub(super) fn request_for(&self, range: Range<u64>) -> BlobRequest {
        BlobRequest {
            range,
            further_ranges: Vec::new(),
            ..BlobRequest::clone(&self.request)
        }
    }

    /// Runs the planner, and asks the members whatever it needs to know.
    async fn decide(&self, read: &RangeRead, known: &mut Knowledge) -> Option<(Form, Check)> {
        loop {
            match plan(read, known, self.built_in_limits()) {
                Next::Ask(question) => {
                    let answer = self.answer(question, &read.range).boxed().await;
                    known.answers.push((question, answer));
                }
                Next::Serve(form, check) => return Some((form, check)),
                Next::Forward => return None,
            }
        }
    }

    async fn answer(&self, question: Question, range: &Range<u64>) -> bool {
        match question {
            Question::HasRange(form) => self.cluster_has(form, range).await,
            Question::HasVerifiedRange(form) => self.cluster_has_verified(form, range).await,
            Question::MayHaveServedEarlierBytes => self.finds_holder_of_earlier_bytes().await,
        }
    }

    /// Returns the ranges of the tasks that store `range` in the given form.
    pub(super) fn task_ranges(&self, form: Form, range: &Range<u64>) -> Vec<TaskRange> {
        let BlobRequest { task, length, .. } = *self.request;
        match form {
            Form::Parts => split_range(&task, length, range, self.built_in_limits()),
            Form::Whole => vec![TaskRange {
                task,
                task_length: length,
                range: range.clone(),
            }],
        }
    }

    /// Returns what this node knows about a read without sending a request.
    pub(super) fn local_knowledge(&self, read: &RangeRead) -> Knowledge {
        let pulls = &self.pulls;
        let task = &self.request.task;
        let store = &pulls.context.store;
        let mut known = Knowledge {
            has_whole_blob: pulls.find_complete(task).is_some(),
            verifies_before_stream: store.verifies_before_stream(),
            ..Knowledge::default()
        };
        if read.range == (0..read.length) {
            return known;
        }
        known.is_rest_of_truncated_blob = read.range.start > 0
            && read.intent.is_open_ended
            && pulls.reads.was_stream_only(*task)
            && (store.is_stream_only(task)
                || store.peek(task).is_none_or(|(_, pieces)| pieces.is_empty()));
        known.has_bytes_before_range = read.resumption(self.built_in_limits()).is_some()
            && self.is_cached(Form::Whole, &(0..read.range.start));
        known.is_pulling_whole_blob = pulls.running.is_pulling_whole_blob(task);
        known.is_worth_downloading = self.is_worth_downloading();
        let form = plan::form(read, &known, self.built_in_limits());
        known.rounded_bytes = self.rounded_bytes(form, &read.range).unwrap_or(u64::MAX);
        known
    }

    /// Returns whether a download of the whole blob is likely to leave a verified copy. If one has
    /// just ended and left none, each further range would only repeat it.
    pub(super) fn is_worth_downloading(&self) -> bool {
        let BlobRequest { task, length, .. } = *self.request;
        length <= self.pulls.context.store.max_bytes()
            && !self.pulls.reads.has_recent_whole_download(task)
    }

    /// Returns whether this node has all of a range in the given form.
    pub(super) fn is_cached(&self, form: Form, range: &Range<u64>) -> bool {
        self.task_ranges(form, range).iter().all(
            |TaskRange {
                 task,
                 task_length,
                 range,
             }| {
                let stored = self.pulls.context.store.peek(task);
                stored.is_some_and(|(geometry, stored_pieces)| {
                    has_range(&geometry, &stored_pieces, *task_length, range)
                })
            },
        )
    }

    /// Returns how many bytes the upstream would send for a range in the given form, once the range
    /// is rounded to whole pieces. Returns `None` if a task of that form has no valid geometry.
    fn rounded_bytes(&self, form: Form, range: &Range<u64>) -> Option<u64> {
        let mut bytes = 0;
        for TaskRange {
            task,
            task_length,
            range,
        } in self.task_ranges(form, range)
        {
            let geometry = self.pulls.known_or_new_geometry(&task, task_length).ok()?;
            let fetched = bytes_of(pieces_of(&geometry, &range), &geometry);
            bytes += fetched.end - fetched.start;
        }
        Some(bytes)
    }

    /// Returns how many quarters of a task each holder has, according to gossip.
    fn announced_quarters(&self, task: &TaskId) -> impl Iterator<Item = u8> + use<> {
        let holders = self.pulls.announced_holders(task);
        holders.into_iter().map(|(_, quarters)| quarters)
    }

    /// Returns whether this node, or else the other members together, have all of a range.
    pub(super) async fn cluster_has(&self, form: Form, range: &Range<u64>) -> bool {
        if self.is_cached(form, range) {
            return true;
        }
        for slice in self.task_ranges(form, range) {
            let found = self.members_pieces(slice.task, slice.task_length).await;
            if !found.is_some_and(|(geometry, found)| {
                has_range(&geometry, &found.of_any, slice.task_length, &slice.range)
            }) {
                return false;
            }
        }
        true
    }

    /// Returns whether each task of a range is complete on some member. A part has no digest, so
    /// the last part must be complete too: the download has then reached the file's check, which
    /// discards wrong parts.
    async fn cluster_has_verified(&self, form: Form, range: &Range<u64>) -> bool {
        let length = self.request.length;
        let mut slices = self.task_ranges(form, range);
        if form == Form::Parts {
            slices.extend(self.task_ranges(form, &(length - 1..length)));
        }
        for slice in slices {
            let mut announced = self.announced_quarters(&slice.task);
            if self.pulls.find_complete(&slice.task).is_some()
                || announced.any(|quarters| quarters == QUARTERS_ALL)
            {
                continue;
            }
            let found = self.members_pieces(slice.task, slice.task_length).await;
            if !found.is_some_and(|(_, found)| found.is_complete_on_one) {
                return false;
            }
        }
        true
    }

    /// Returns what the other members have of a task, or `None` if it has no valid geometry.
    async fn members_pieces(&self, task: TaskId, length: u64) -> Option<(Geometry, MembersPieces)> {
        let pulls = &self.pulls;
        let geometry = pulls.known_or_new_geometry(&task, length).ok()?;
        // A cached search is reused only while gossip names the same holders.
        let cached = pulls
            .reads
            .cached_search(task, pulls.announced_holders(&task));
        let found = cached.found.get_or_init(|| self.search(task, geometry));
        Some((geometry, found.await.clone()))
    }

    /// Asks all members for their pieces of a task, and waits at most [`times::SILENCE`].
    async fn search(&self, task: TaskId, geometry: Geometry) -> MembersPieces {
        let mut of_any = Bitmap::new(geometry.pieces());
        let deadline = Box::pin(sleep(times::SILENCE));
        let mut search = self.pulls.find_holders(task).take_until(deadline);
        while let Some(progress) = search.next().await {
            match progress {
                SearchProgress::Holder(holder) if holder.geometry != geometry => {}
                SearchProgress::Holder(holder) if !holder.have.is_full() => {
                    of_any.add_all(&holder.have)
                }
                // A member that verifies its container runtime's copy will then have all pieces.
                SearchProgress::Holder(_) | SearchProgress::VerifyingRuntimeBlob => {
                    return MembersPieces {
                        of_any: Bitmap::full(geometry.pieces()),
                        is_complete_on_one: true,
                    };
                }
                SearchProgress::ResponsiveMembersAnswered | SearchProgress::Over => break,
            }
        }
        MembersPieces {
            of_any,
            is_complete_on_one: false,
        }
    }

    /// Returns the tasks from which a whole download may have got its first byte. A large file is
    /// shared in parts. A large layer is one task, but is read in parts if the cache lacks room.
    fn first_tasks(&self) -> impl Iterator<Item = TaskId> {
        let BlobRequest {
            task,
            length,
            is_file,
            ..
        } = *self.request;
        let is_large = self.built_in_limits().exceeds_split_threshold(length);
        let whole = (!is_large || !is_file).then_some(task);
        let first_part = is_large.then(|| part_at(&task, 0, self.built_in_limits()));
        whole.into_iter().chain(first_part)
    }

    /// Returns whether the cache or gossip shows a member, possibly this node, that may have served
    /// the bytes before the requested range. The client may then be resuming a download whose
    /// earlier bytes no digest has checked.
    fn knows_holder_of_earlier_bytes(&self) -> bool {
        self.first_tasks().any(|first| {
            let stored = self.pulls.context.store.peek(&first);
            let own_quarters = stored.map(|(_, pieces)| quarters(&pieces));
            let mut quarters_per_holder = self.announced_quarters(&first).chain(own_quarters);
            quarters_per_holder.any(|quarters| self.may_have_earlier_bytes(quarters))
        })
    }

    /// Like [`Self::knows_holder_of_earlier_bytes`], but also asks the members, because gossip may
    /// have dropped a holder's announcement.
    async fn finds_holder_of_earlier_bytes(&self) -> bool {
        let is_possible_holder = |progress| match progress {
            SearchProgress::Holder(holder) => {
                ready(self.may_have_earlier_bytes(quarters(&holder.have)))
            }
            _ => ready(false),
        };
        if self.knows_holder_of_earlier_bytes() {
            return true;
        }
        for first in self.first_tasks() {
            let search = self.pulls.find_holders(first).take_while(|progress| {
                ready(*progress != SearchProgress::ResponsiveMembersAnswered)
            });
            if search.any(is_possible_holder).await {
                return true;
            }
        }
        false
    }

    /// Returns whether a holder of `quarters` quarters of one of [`Self::first_tasks`] may have all
    /// bytes before the requested range. The holder's quarters are rounded down, so it may have up
    /// to one quarter more. The bytes before the range are rounded down to quarters too, and
    /// quarters of a first part count as quarters of the whole file. Both can only err towards
    /// `true`.
    fn may_have_earlier_bytes(&self, quarters: u8) -> bool {
        let bytes_before = u128::from(self.request.range.start);
        let quarters_before =
            bytes_before * u128::from(QUARTERS_ALL) / u128::from(self.request.length);
        u128::from(quarters) + 1 >= quarters_before
    }
}
