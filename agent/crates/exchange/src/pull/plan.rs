//! Decides, without IO, where the bytes of one range come from and how they are checked.
//!
//! A range is read in the [`Form`] in which this node or another member has it. If nobody has it,
//! the whole blob's task is used, provided that rounding the range up to that task's pieces adds
//! little. Long reads and whole downloads then share their bytes. Otherwise the blob's *excerpt* is
//! used, which is a second task with the same bytes in small pieces. [`continuation`] decides where
//! a read goes after an interruption.

pub(super) mod continuation;
#[cfg(test)]
mod tests;

use std::ops::Range;

use darter_common::sizes::Sizes;

use super::request::{BlobRequest, Intent};

/// Rounding a range up to the whole blob's pieces fetches extra bytes from the upstream. That is
/// accepted if they are at most the range's length divided by this.
const SURPLUS_DIVISOR: u64 = 4;

/// A form in which the cluster stores the bytes of a blob or file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// One task.
    Whole,
    /// A task for each *part*, a slice of a large file or layer. That needs less space.
    Parts,
    /// A second task with small pieces. That fetches less for a short range.
    Excerpt,
}

/// What the planner needs to know about a client's request for one range.
#[derive(Clone, Debug)]
pub(super) struct RangeRead {
    /// The length of the whole blob or file.
    pub(super) length: u64,
    pub(super) range: Range<u64>,
    /// Whether it is a file, as opposed to a layer.
    pub(super) is_file: bool,
    pub(super) has_digest: bool,
    /// Whether the task is itself a range of its upstream's file: a part, or the range of an S3
    /// request whose signature covers the `Range` header.
    pub(super) is_slice: bool,
    /// What the client's headers say about its purpose. `has_sent_no_cache` means `no-cache`.
    /// `waits_for_slow_disk` means that the client reads in order to fill the cache.
    pub(super) intent: Intent,
}

/// What the node knows about the range. A field that the planner does not consult for this kind of
/// read may have its default value.
#[derive(Clone, Debug, Default)]
pub(super) struct Knowledge {
    /// Whether this node has the whole blob.
    pub(super) has_whole_blob: bool,
    /// Whether this node is pulling all of the blob.
    pub(super) is_pulling_whole_blob: bool,
    /// Whether gossip knows of another member's copy that has matched its digest.
    pub(super) is_verified_elsewhere: bool,
    /// Whether this node serves no byte before the digest has matched.
    pub(super) verifies_before_stream: bool,
    /// Whether the upstream ignores ranges, and so sends only the whole blob.
    pub(super) upstream_ignores_ranges: bool,
    /// Whether this node has every byte before the range.
    pub(super) has_bytes_before_range: bool,
    /// Whether any member has about as many bytes as lie before the range, and so may have served
    /// them to the client.
    pub(super) member_may_have_served_start: bool,
    /// Whether the range is the rest of a blob that this node stopped storing because of a slow
    /// disk.
    pub(super) is_rest_of_truncated_blob: bool,
    /// The length in bytes of the *scan* that the range continues. A scan is a series of requests
    /// for consecutive ranges. The length is `None` for a whole download, for one of several ranges
    /// of a request, and after a failure.
    pub(super) scanned_bytes: Option<u64>,
    /// The bytes that the upstream would have to send for the range: first if it is read in the
    /// form of a whole download ([`RangeRead::whole_download_form`]), and second if it is read from
    /// the excerpt. It is `None` if the range does not suit an excerpt, or if a form has no valid
    /// piece layout.
    pub(super) usual_and_excerpt_upstream_bytes: Option<(u64, u64)>,
    /// The forms in which this node has the range.
    pub(super) local_forms: Vec<Form>,
    /// The forms that the members have been asked for, and whether they have the range in each.
    pub(super) members_have_form: Vec<(Form, bool)>,
    /// The forms that have failed, oldest first.
    pub(super) failed: Vec<(Form, Failure)>,
}

/// A failure after which another form may do better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The upstream ignores ranges.
    UpstreamIgnoresRanges,
    /// The cache has no room, and the client has no byte yet.
    NoRoom,
    /// Neither the upstream nor a peer delivers, or the cache has filled up during the read.
    Unavailable,
}

/// The check that a range gets in addition to those of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    None,
    /// The client has sent `no-cache`, and a second copy of the range exists in this form. Other
    /// clients may read that copy, so it is compared with the bytes that this client gets.
    CompareWithOtherCopy(Form),
    /// The client resumes a download. The end is withheld until the agent has checked that no wrong
    /// bytes are known among those that the client received earlier.
    WithholdResumedEnd(Reread),
}

/// Whether the agent reads the whole file for a resumed download, to compare it with its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reread {
    Never,
    /// Only if a search finds a member that may have served the client the start of the file.
    IfMemberMayHaveServedStart,
    Always,
}

/// The next step of a read that is choosing its form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Find out whether the members have the range in this form, and plan again.
    AskMembers(Form),
    Serve(Form, Check),
    /// Every form that could serve the range has failed.
    Refuse,
}

/// A request for the rest of a file, from a client that may not verify the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resumption {
    /// An open-ended range.
    OpenEndedRange,
    /// A range that names the last byte, and is too long for an archive's table of contents or
    /// comes from a program that is known to resume in this way.
    ClosedRange,
    /// A short range that names the last byte: a table of contents, or the last request of a client
    /// that downloads the file in many short ranges.
    ShortFinalRange,
}

impl Resumption {
    /// Returns the kind of resumption that a range may be, if any. `Sizes::short_tail_bytes_max` is
    /// the greatest length at which a range may still be a table of contents.
    pub(super) fn classify(
        intent: Intent,
        range: &Range<u64>,
        length: u64,
        sizes: &Sizes,
    ) -> Option<Self> {
        if !intent.may_resume || range.start == 0 || range.end != length {
            return None;
        }
        let is_long = range.end - range.start > sizes.short_tail_bytes_max;
        Some(if intent.is_open_ended {
            Self::OpenEndedRange
        } else if is_long || intent.resumes_with_closed_range {
            Self::ClosedRange
        } else {
            Self::ShortFinalRange
        })
    }
}

impl RangeRead {
    pub(super) fn new(request: &BlobRequest, range: Range<u64>) -> Self {
        Self {
            length: request.length,
            range,
            is_file: request.is_file,
            has_digest: request.task.content().is_some(),
            is_slice: request.upstream_request.part.is_some(),
            intent: request.intent,
        }
    }

    fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the form of a whole download.
    pub(super) fn whole_download_form(&self, sizes: &Sizes) -> Form {
        if self.is_file && sizes.exceeds_split_threshold(self.length) {
            Form::Parts
        } else {
            Form::Whole
        }
    }

    /// Returns whether the range is long, open-ended and in a blob with a digest. The whole blob is
    /// then pulled, so that its digest can verify it. Such a range is a resumed download, or one of
    /// containerd's parallel requests for a layer.
    pub(super) fn is_long_open_ended_with_digest(&self, sizes: &Sizes) -> bool {
        self.has_digest
            && self.intent.is_open_ended
            && self.range.end == self.length
            && self.bytes() > sizes.short_tail_bytes_max
    }

    pub(super) fn resumption(&self, sizes: &Sizes) -> Option<Resumption> {
        Resumption::classify(self.intent, &self.range, self.length, sizes)
    }

    /// Returns whether the cache must keep its copy, however slow its disk is.
    pub(super) fn needs_stored_copy(&self, sizes: &Sizes) -> bool {
        // The bytes that a resuming client got earlier can only be checked by comparing the stored
        // blob with its digest.
        self.intent.waits_for_slow_disk || (self.has_digest && self.resumption(sizes).is_some())
    }

    /// Returns whether the range is of a kind that an excerpt can serve.
    pub(super) fn suits_excerpt(&self, sizes: &Sizes) -> bool {
        // A range from the start may begin a download that resumes later, so the digest must cover
        // its bytes. The module `audit` compares excerpts with digests, but not for a file in
        // parts.
        let needs_digest = self.range.start == 0
            && self.has_digest
            && self.whole_download_form(sizes) == Form::Parts;
        (1..=sizes.excerpt_range_bytes_max).contains(&self.bytes())
            && self.bytes() != self.length
            && !needs_digest
            && !self.is_slice
            && !self.is_long_open_ended_with_digest(sizes)
            && self
                .resumption(sizes)
                .is_none_or(|resumption| resumption == Resumption::ShortFinalRange)
    }
}

/// Returns the next step of a read.
pub(super) fn plan(read: &RangeRead, known: &Knowledge, sizes: &Sizes) -> Next {
    let planner = Planner { read, known, sizes };
    planner.next().unwrap_or_else(Next::AskMembers)
}

/// A decision, or the form that the members must be asked for first.
type Decided<T> = Result<T, Form>;

struct Planner<'a> {
    read: &'a RangeRead,
    known: &'a Knowledge,
    sizes: &'a Sizes,
}

impl Planner<'_> {
    fn next(&self) -> Decided<Next> {
        let form = match self.known.failed.last() {
            Some(failed) => self.form_after_failure(*failed)?,
            None if self.prefers_excerpt()? => Some(Form::Excerpt),
            None => Some(self.blob_form()?),
        };
        Ok(match form {
            Some(form) => Next::Serve(form, self.check(form)?),
            None => Next::Refuse,
        })
    }

    fn members_have(&self, form: Form) -> Decided<bool> {
        let entry = self
            .known
            .members_have_form
            .iter()
            .find(|(asked, _)| *asked == form);
        entry.map(|(_, has)| *has).ok_or(form)
    }

    /// Returns whether this node or another member has the range in this form.
    fn is_held(&self, form: Form) -> Decided<bool> {
        Ok(self.known.local_forms.contains(&form) || self.members_have(form)?)
    }

    fn may_use_excerpt(&self) -> bool {
        // An excerpt's bytes are served before any digest has checked them.
        self.read.suits_excerpt(self.sizes) && !self.known.verifies_before_stream
    }

    /// Returns the form to use if the excerpt is not used.
    fn blob_form(&self) -> Decided<Form> {
        Ok(match self.read.whole_download_form(self.sizes) {
            // A member of release 0.1.0 stores a file of any length whole. That release shares no
            // file under a digest, so the members are asked only about other files.
            Form::Parts if !self.read.has_digest && self.members_have(Form::Whole)? => Form::Whole,
            _ if self.known.is_rest_of_truncated_blob
                && self.sizes.is_longer_than_two_parts(self.read.length) =>
            {
                Form::Parts
            }
            usual => usual,
        })
    }

    fn prefers_excerpt(&self) -> Decided<bool> {
        let Self { read, known, sizes } = self;
        let usual = read.whole_download_form(sizes);
        let has_blob = known.has_whole_blob
            || known.is_pulling_whole_blob
            || known.local_forms.contains(&usual);
        if !self.may_use_excerpt() || has_blob {
            return Ok(false);
        }
        if known.local_forms.contains(&Form::Excerpt) {
            // A copy that has matched its digest is worth more than an unverified excerpt.
            return Ok(!known.is_verified_elsewhere);
        }
        let Some((in_blob, in_excerpt)) = known.usual_and_excerpt_upstream_bytes else {
            return Ok(false);
        };
        let affordable = read.bytes() + read.bytes() / SURPLUS_DIVISOR;
        // A client that scans is expected to read on, and so to use the extra bytes. The blob may
        // therefore cost as much more as the scan has read so far.
        let is_blob_cheap = known
            .scanned_bytes
            .is_some_and(|scanned| in_blob <= in_excerpt.max(affordable + scanned));
        // An excerpt that a member already has is used for a short range even if the blob is cheap.
        let is_worthwhile = (!is_blob_cheap && !known.upstream_ignores_ranges)
            || (read.bytes() <= sizes.short_tail_bytes_max && self.members_have(Form::Excerpt)?);
        Ok(is_worthwhile && !self.members_have(usual)?)
    }

    /// Returns the form to turn to after a failure. None is tried twice.
    fn form_after_failure(&self, failed: (Form, Failure)) -> Decided<Option<Form>> {
        let is_untried = |form: &Form| self.known.failed.iter().all(|(tried, _)| tried != form);
        // A blob counts as splittable if it is longer than two parts. Streaming it in parts then
        // needs less space than storing it whole.
        let can_split = self.sizes.is_longer_than_two_parts(self.read.length)
            && !self.known.verifies_before_stream;
        let parts = Some(Form::Parts).filter(|form| can_split && is_untried(form));
        match failed {
            (Form::Excerpt, Failure::UpstreamIgnoresRanges) => {
                Ok(Some(self.blob_form()?).filter(is_untried))
            }
            (Form::Whole, Failure::NoRoom) if parts.is_some() => Ok(parts),
            (_, Failure::NoRoom | Failure::Unavailable) if self.may_use_excerpt() => {
                // Members without room for all of a layer have it in parts.
                let forms = [self.read.whole_download_form(self.sizes), Form::Excerpt];
                for form in forms.into_iter().filter(is_untried).chain(parts) {
                    if self.is_held(form)? {
                        return Ok(Some(form));
                    }
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    fn check(&self, form: Form) -> Decided<Check> {
        let Self { read, known, sizes } = self;
        // Without a digest, a reread would have nothing to compare with.
        let has_unchecked_digest = read.has_digest && !known.has_whole_blob;
        if read.intent.has_sent_no_cache && self.may_use_excerpt() && known.failed.is_empty() {
            let other = match form {
                Form::Excerpt => read.whole_download_form(sizes),
                _ => Form::Excerpt,
            };
            if self.is_held(other)? {
                return Ok(Check::CompareWithOtherCopy(other));
            }
        }
        let reread = match read.resumption(sizes) {
            None => return Ok(Check::None),
            Some(Resumption::ShortFinalRange) if !has_unchecked_digest => return Ok(Check::None),
            // This node has all earlier bytes, so the reread fetches none of them.
            Some(Resumption::ShortFinalRange)
                if known.has_bytes_before_range && form == Form::Whole =>
            {
                Reread::Always
            }
            Some(Resumption::ShortFinalRange) => Reread::Never,
            // This may be a read of the last tensor of a large model, which must not fetch the rest
            // of the model.
            Some(Resumption::ClosedRange) if form == Form::Parts => Reread::Never,
            Some(_) if !has_unchecked_digest => Reread::Never,
            Some(_)
                if known.member_may_have_served_start
                    || read.is_long_open_ended_with_digest(sizes) =>
            {
                Reread::Always
            }
            Some(_) => Reread::IfMemberMayHaveServedStart,
        };
        Ok(Check::WithholdResumedEnd(reread))
    }
}
