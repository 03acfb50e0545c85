//! Decides, without IO, whether the swarm serves a range, from which tasks, and with which check.
//!
//! A digest covers only a whole blob. So a range of a blob with a digest comes from a verified
//! copy, or is part of a download of the whole blob that verifies it. Any other range is forwarded
//! to the upstream, and never enters the cache.
//!
//! [`continuation`] decides where a read goes after an interruption.

pub(super) mod continuation;
#[cfg(test)]
mod tests;

use std::ops::Range;

use darter_common::sizes::BuiltInLimits;

use super::request::{BlobRequest, ReadIntent};

/// Only whole pieces are fetched. A short range of a file without a digest is worth that if the
/// extra bytes are at most its length divided by this constant.
const EXTRA_BYTES_DIVISOR: u64 = 4;

/// A form in which the cluster stores the bytes of a blob or file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// One task for the whole blob.
    Whole,
    /// A task for each *part*, a slice of a large file or layer. This form needs less cache space
    /// at a time.
    Parts,
}

/// What the planner needs to know about a client's request for one range.
#[derive(Clone, Debug)]
pub(super) struct RangeRead {
    /// The length of the whole blob or file.
    pub(super) length: u64,
    pub(super) range: Range<u64>,
    /// Whether the content is a file, as opposed to a layer.
    pub(super) is_file: bool,
    pub(super) has_digest: bool,
    /// Whether the task is itself a range of its upstream's file: a part, or the range of an S3
    /// request whose signature covers the `Range` header.
    pub(super) is_slice: bool,
    /// Whether the request has further ranges.
    pub(super) is_one_of_several: bool,
    /// What the client's request says about its purpose.
    pub(super) intent: ReadIntent,
}

/// What the node knows about the range.
#[derive(Clone, Debug, Default)]
pub(super) struct Knowledge {
    pub(super) has_whole_blob: bool,
    pub(super) is_pulling_whole_blob: bool,
    /// Whether this node is set to serve no byte of the blob before its digest has matched.
    pub(super) verifies_before_stream: bool,
    /// Whether this node has every byte before the range, in `Form::Whole`.
    pub(super) has_bytes_before_range: bool,
    /// Whether the range is the rest of a blob that this node stopped storing because of a slow
    /// disk.
    pub(super) is_rest_of_truncated_blob: bool,
    /// Whether the cache has had no room for the blob as one task.
    pub(super) lacks_room: bool,
    /// Whether a download of the whole blob would leave a verified copy for later ranges.
    pub(super) is_worth_downloading: bool,
    /// The length of the *scan* that the range continues, which is a series of requests for
    /// consecutive ranges.
    pub(super) scanned_bytes: u64,
    /// The length of the range, rounded out to whole pieces.
    pub(super) rounded_bytes: u64,
    pub(super) answers: Vec<(Question, bool)>,
}

/// What a node may have to ask the other members before it can plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Question {
    /// Does the cluster have the range's pieces?
    HasRange(Form),
    /// Does it have them in a copy that has matched its digest?
    HasVerifiedRange(Form),
    /// May a member have served the bytes before the range, to a client that now resumes?
    MayHaveServedEarlierBytes,
}

/// The check for which the end of a response is withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    None,
    /// No wrong bytes are known among those that the resuming client has received earlier.
    Resumption,
    /// Like `Resumption`, after a download of the whole blob has matched its digest.
    WholeDownload,
}

/// The next step of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Answer the question, and plan again.
    Ask(Question),
    Serve(Form, Check),
    /// The upstream must serve the range.
    Forward,
}

/// A request for the rest of a file, from a client that might not verify the whole file afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resumption {
    /// A range without an end, such as `bytes=100-`.
    OpenEnded,
    /// A range that explicitly ends at the file's last byte. Either it is longer than
    /// `short_range_bytes_max`, and so cannot be the table of contents at the end of an archive, or
    /// it comes from a program that is known to resume in this way.
    Closed,
    /// Any other range that explicitly ends at the file's last byte: an archive's table of
    /// contents, or the last request of a client that downloads the file in many short ranges.
    ShortFinal,
}

impl Resumption {
    /// Returns the kind of resumption that a range may be, if any.
    /// `BuiltInLimits::short_range_bytes_max` is the greatest length at which a range may still be
    /// an archive's table of contents.
    pub(super) fn classify(
        intent: ReadIntent,
        range: &Range<u64>,
        length: u64,
        built_in_limits: &BuiltInLimits,
    ) -> Option<Self> {
        // `may_resume` says that the client could append this range to bytes from an earlier
        // response, without verifying the result.
        if !intent.may_resume || range.start == 0 || range.end != length {
            return None;
        }
        let is_long = range.end - range.start > built_in_limits.short_range_bytes_max;
        Some(if intent.is_open_ended {
            Self::OpenEnded
        } else if is_long || intent.resumes_with_closed_range {
            Self::Closed
        } else {
            Self::ShortFinal
        })
    }
}

impl RangeRead {
    pub(super) fn new(request: &BlobRequest, range: Range<u64>) -> Self {
        let expected_digest = request.task.content();
        Self {
            length: request.length,
            range,
            is_file: request.is_file,
            has_digest: expected_digest.is_some(),
            is_slice: request.upstream_request.part.is_some(),
            is_one_of_several: !request.further_ranges.is_empty(),
            intent: request.intent,
        }
    }

    fn range_bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn is_long(&self, built_in_limits: &BuiltInLimits) -> bool {
        self.range_bytes() > built_in_limits.short_range_bytes_max
    }

    /// Returns whether the range is a resumed download of a blob with a digest, or one of
    /// containerd's parallel requests for a layer. Its pull fetches the whole blob from the start.
    pub(super) fn is_long_open_ended_with_digest(&self, built_in_limits: &BuiltInLimits) -> bool {
        self.has_digest
            && self.intent.is_open_ended
            && self.range.end == self.length
            && self.is_long(built_in_limits)
    }

    pub(super) fn resumption(&self, built_in_limits: &BuiltInLimits) -> Option<Resumption> {
        Resumption::classify(self.intent, &self.range, self.length, built_in_limits)
    }

    /// Returns whether the blob must be stored, and not only streamed, however slow the disk is.
    pub(super) fn needs_stored_copy(&self, built_in_limits: &BuiltInLimits) -> bool {
        let is_meant_to_fill_cache = self.intent.waits_for_slow_disk;
        // The bytes that a resuming client got earlier can only be checked by comparing the stored
        // blob with its digest.
        is_meant_to_fill_cache || (self.has_digest && self.resumption(built_in_limits).is_some())
    }
}

/// Returns the next step of a read.
pub(super) fn plan(read: &RangeRead, known: &Knowledge, built_in_limits: &BuiltInLimits) -> Next {
    let planner = Planner {
        read,
        known,
        built_in_limits,
    };
    planner.next().unwrap_or_else(Next::Ask)
}

/// Returns the form in which the range is read, if the swarm serves it.
pub(super) fn form(read: &RangeRead, known: &Knowledge, built_in_limits: &BuiltInLimits) -> Form {
    let is_large_file = read.is_file && built_in_limits.exceeds_split_threshold(read.length);
    let saves_space = (known.lacks_room || known.is_rest_of_truncated_blob)
        && built_in_limits.is_longer_than_two_parts(read.length);
    // The cache of an early release may have a large file as one task.
    if !known.has_whole_blob && (is_large_file || saves_space) {
        Form::Parts
    } else {
        Form::Whole
    }
}

/// A decision, or as `Err` the question that must be answered first.
type Decided<T> = Result<T, Question>;

struct Planner<'a> {
    read: &'a RangeRead,
    known: &'a Knowledge,
    built_in_limits: &'a BuiltInLimits,
}

impl Planner<'_> {
    fn next(&self) -> Decided<Next> {
        let Self { read, known, .. } = self;
        let form = form(read, known, self.built_in_limits);
        if known.lacks_room && (form == Form::Whole || known.verifies_before_stream) {
            return Ok(Next::Forward);
        }
        let check = match read.resumption(self.built_in_limits) {
            None | Some(Resumption::ShortFinal) => Check::None,
            Some(_) => Check::Resumption,
        };
        let serve = Next::Serve(form, check);
        if read.range_bytes() == read.length || read.is_slice || known.has_whole_blob {
            return Ok(serve);
        }
        if !read.has_digest {
            let is_shared = self.is_worth_fetching() || self.ask(Question::HasRange(form))?;
            return Ok(if is_shared { serve } else { Next::Forward });
        }
        // A runtime's open-ended range belongs to a whole download, which the runtime verifies.
        let is_rest_of_layer = !read.is_file && read.intent.is_open_ended;
        let is_verified_anyway = known.verifies_before_stream && form == Form::Whole
            || is_rest_of_layer && !read.intent.may_resume;
        if is_verified_anyway {
            return Ok(serve);
        }
        if self.resumes_unverified_download(form)? {
            return Ok(Next::Serve(form, Check::WholeDownload));
        }
        // This node would read the pieces of its own download, which is not verified yet.
        if !known.is_pulling_whole_blob && self.ask(Question::HasVerifiedRange(form))? {
            return Ok(serve);
        }
        // A long range is taken for a chunk of a download. The client of a short one cannot wait.
        let is_chunk = read.is_long(self.built_in_limits) && !read.is_one_of_several;
        Ok(if is_chunk && known.is_worth_downloading {
            Next::Serve(form, Check::WholeDownload)
        } else {
            Next::Forward
        })
    }

    fn ask(&self, question: Question) -> Decided<bool> {
        let mut answers = self.known.answers.iter();
        let answer = answers.find(|(asked, _)| *asked == question);
        answer.map(|(_, answer)| *answer).ok_or(question)
    }

    /// Returns whether the pieces of a file without a digest cost little more than the range.
    fn is_worth_fetching(&self) -> bool {
        let Self { read, known, .. } = self;
        // A client that scans is expected to read on, and so to use the extra bytes.
        let extra_bytes_max = read.range_bytes() / EXTRA_BYTES_DIVISOR + known.scanned_bytes;
        known.is_pulling_whole_blob
            || read.is_long(self.built_in_limits)
            || known.rounded_bytes <= read.range_bytes() + extra_bytes_max
    }

    /// Returns whether the client may complete a file whose start the cluster has served it.
    fn resumes_unverified_download(&self, form: Form) -> Decided<bool> {
        let Self { read, known, .. } = self;
        match read.resumption(self.built_in_limits) {
            None => Ok(false),
            Some(Resumption::ShortFinal) => Ok(known.has_bytes_before_range),
            Some(Resumption::OpenEnded) if read.is_long(self.built_in_limits) => Ok(true),
            // This is more likely the last tensor of a large model, or its last chunk.
            Some(Resumption::Closed)
                if form == Form::Parts && read.is_long(self.built_in_limits) =>
            {
                Ok(false)
            }
            Some(_) => self.ask(Question::MayHaveServedEarlierBytes),
        }
    }
}
