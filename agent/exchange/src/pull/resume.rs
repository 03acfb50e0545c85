//! Protects clients that resume a download with a range and check nothing.
//!
//! Such a client keeps the bytes of an aborted response, so the agent has to fail the resumption
//! too. It refuses one if `damage` knows of wrong bytes. Otherwise it withholds the last bytes
//! until the whole file has matched its digest.
//!
//! The refusal is an error. wget skips the first bytes of a 200, and takes a 416 for success.

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::CONTENT_BYTES_MAX;
use darter_common::sizes::Sizes;
use darter_swarm::holdings::{QUARTERS_ALL, quarters};
use darter_swarm::node::Finding;
use darter_swarm::rendezvous;
use darter_swarm::wire::DamageNotice;
use darter_tracker::{Geometry, TaskId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{RANGE, USER_AGENT};
use http::{HeaderMap, HeaderValue};

use super::error::PullError;
use super::handle::Pulls;
use super::parts::first_task;
use super::request::{BlobRequest, BlobStream};
use super::withhold::withhold_end;

/// The names of clients that verify what they download, or that seek in a file and keep nothing.
/// Some read a layer in several open-ended ranges.
const VERIFYING_CLIENTS: [&str; 10] = [
    "Debian APT-",
    "Lavf/",
    "containerd/",
    "docker/",
    "buildkit/",
    "containers/",
    "cri-o/",
    "skopeo/",
    "Buildah/",
    "ollama/",
];

/// Names the last byte when it resumes. Only its name tells that from a read of a table of contents.
const RESUMES_WITH_CLOSED_RANGE: &str = "aria2/";

/// Returns the offset up to which a download of an unverified blob can get.
pub(super) fn reach(geometry: &Geometry, sizes: &Sizes) -> u64 {
    let resumed = geometry.length().saturating_sub(sizes.withheld_bytes);
    resumed.max(geometry.offset(geometry.last()))
}

/// A request for the rest of a file, from a client that may not verify the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resumption {
    /// An open-ended range from this offset.
    Open(u64),
    /// A range that names the last byte, and does not read a table of contents.
    Closed,
}

impl Resumption {
    fn of(client: &HeaderMap, range: &Range<u64>, length: u64, sizes: &Sizes) -> Option<Self> {
        if range.start == 0 || range.end < length {
            return None;
        }
        let text = |name| client.get(name).and_then(|value| value.to_str().ok());
        let name = text(USER_AGENT).unwrap_or_default();
        let requested = text(RANGE).filter(|ranges| !ranges.contains(','))?;
        if VERIFYING_CLIENTS.iter().any(|it| name.starts_with(it)) {
            None
        } else if requested.trim_end().ends_with('-') {
            Some(Self::Open(range.start))
        } else {
            let is_long = length - range.start > sizes.tail_bytes_max;
            (is_long || name.starts_with(RESUMES_WITH_CLOSED_RANGE)).then_some(Self::Closed)
        }
    }
}

/// Returns whether a range counts as a request for the whole blob, which its digest then verifies.
/// It is a resumed download, or one of containerd's parallel requests for a layer.
pub(super) fn is_long_tail(request: &BlobRequest, sizes: &Sizes) -> bool {
    let BlobRequest {
        task,
        length,
        origin,
        range,
        ..
    } = request;
    let is_open = |it: &HeaderValue| it.as_bytes().trim_ascii_end().ends_with(b"-");
    task.content().is_some()
        && range.end == *length
        && range.end - range.start > sizes.tail_bytes_max
        && origin.headers.get(RANGE).is_some_and(is_open)
}

impl Pulls {
    /// Checks a client's request for `range` of a task that is `length` bytes long.
    ///
    /// # Errors
    /// [`PullError::Damaged`] if it resumes a download that may contain wrong bytes.
    pub async fn check_resumption(
        &self,
        task: TaskId,
        length: u64,
        client: &HeaderMap,
        range: &Range<u64>,
    ) -> Result<(), PullError> {
        let offset = match Resumption::of(client, range, length, self.sizes()) {
            Some(Resumption::Open(offset)) => Some(offset),
            Some(Resumption::Closed) => None,
            None => return Ok(()),
        };
        let notice = DamageNotice::Resumes { task, offset };
        if self.notify(&task, rendezvous::HOMES, notice).await {
            return Err(PullError::Damaged);
        }
        Ok(())
    }

    /// Opens a blob or file. Damage is reported before it ends the stream, and a resumption ends
    /// only after its check.
    pub(super) async fn open_checked(
        self: &Arc<Self>,
        request: BlobRequest,
        is_file: bool,
    ) -> Result<BlobStream, PullError> {
        if request.length > CONTENT_BYTES_MAX {
            return Err(PullError::Unsuited {
                reason: "it is too long".to_owned(),
            });
        }
        let resumption = Resumption::of(
            &request.origin.headers,
            &request.range,
            request.length,
            self.sizes(),
        );
        let Some(resumption) = resumption else {
            return self.open_ranges(request, is_file).await;
        };
        // The check vouches only for the blob, so no excerpt is used.
        let in_parts = is_file && self.shares_in_parts(&request).await;
        // The tail may complete a wrong copy, which is then discarded.
        let was_served = self.may_have_served(&request);
        let length = request.length - request.range.start;
        let bytes = self.open_reporting(request.clone(), in_parts).await?;
        let check = self
            .clone()
            .check(request, resumption, in_parts, was_served);
        let check = stream::once(check).map_ok(|()| Bytes::new());
        Ok(withhold_end(
            bytes.chain(check).boxed(),
            Some(length),
            self.sizes().withheld_bytes,
        ))
    }

    pub(super) async fn open_reporting(
        self: &Arc<Self>,
        request: BlobRequest,
        in_parts: bool,
    ) -> Result<BlobStream, PullError> {
        let (pulls, task) = (self.clone(), request.task);
        let may_split = in_parts || self.can_split(&request);
        let bytes = self.open_unchecked(request, in_parts).await?;
        let reach = match self.context.store.look(&task) {
            Some((geometry, _)) if !may_split => reach(&geometry, self.sizes()),
            _ => u64::MAX,
        };
        let report = move |error: PullError| {
            let pulls = pulls.clone();
            Box::pin(async move {
                if matches!(error, PullError::Poisoned | PullError::Damaged) {
                    pulls.report_damage(task, reach).await;
                }
                Err(error)
            })
        };
        Ok(bytes.or_else(report).boxed())
    }

    /// Reads the whole file, which verifies it. Another node may meanwhile have found damage.
    async fn check(
        self: Arc<Self>,
        request: BlobRequest,
        resumption: Resumption,
        in_parts: bool,
        was_served: bool,
    ) -> Result<(), PullError> {
        let (task, length) = (request.task, request.length);
        let is_download = async || match resumption {
            // This may be the last tensor of a large model.
            Resumption::Closed if in_parts => false,
            _ => {
                length - request.range.start > self.sizes().tail_bytes_max
                    || was_served
                    || self.finds_server(&request).await
            }
        };
        if task.content().is_some() && self.find_complete(&task).is_none() && is_download().await {
            let mut whole = request.clone();
            (whole.range, whole.holds_out) = (0..length, true);
            whole.origin.headers.remove(RANGE);
            let mut bytes = self.open_reporting(whole, in_parts).await?;
            while bytes.try_next().await?.is_some() {}
        }
        // The client may have its first bytes from the excerpt.
        if self.find_complete(&task).is_some() {
            self.audit(task).await;
        }
        self.check_resumption(task, length, &request.origin.headers, &request.range)
            .await
    }

    /// Returns whether a node is known to hold about as much of a file as lies before the range.
    fn may_have_served(&self, request: &BlobRequest) -> bool {
        let first = first_task(request.task, request.length, self.sizes());
        let stored = self.context.store.look(&first);
        let own = stored.map(|(_, held)| quarters(&held));
        let holders = self.context.gossip.iter().flat_map(|it| it.holders(&first));
        let mut held = holders.map(|(_, quarters)| quarters).chain(own);
        held.any(|quarters| reaches(quarters, request))
    }

    /// Like [`Self::may_have_served`], but asks the members, because gossip may have dropped that.
    async fn finds_server(&self, request: &BlobRequest) -> bool {
        let first = first_task(request.task, request.length, self.sizes());
        let is_server = |finding| {
            ready(matches!(finding, Finding::Holder(it) if reaches(quarters(&it.have), request)))
        };
        let findings = self.holder_search().find(first, self.context.node.id());
        let findings = findings.take_while(|it| ready(*it != Finding::Settled));
        self.may_have_served(request) || findings.any(is_server).await
    }
}

/// Returns whether so many quarters of a file are about as much as lies before the range.
fn reaches(quarters: u8, request: &BlobRequest) -> bool {
    let skipped = u128::from(request.range.start) * u128::from(QUARTERS_ALL);
    u128::from(quarters) + 1 >= skipped / u128::from(request.length)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_resumption_is_a_range_to_the_end_from_a_client_that_checks_nothing() {
        const LENGTH: u64 = 100 << 20;
        for (name, header, range, expected) in [
            ("curl/8", "bytes=5-", 5..LENGTH, Some(Resumption::Open(5))),
            ("", "bytes=5-104857599", 5..LENGTH, Some(Resumption::Closed)),
            ("curl/8", "bytes=0-", 0..LENGTH, None),
            ("curl/8", "bytes=5-9", 5..10, None),
            ("curl/8", "bytes=-8", LENGTH - 8..LENGTH, None),
            ("curl/8", "bytes=0-1,5-", 5..LENGTH, None),
            ("containerd/v2.2.1", "bytes=5-", 5..LENGTH, None),
        ] {
            let client = [(USER_AGENT, name), (RANGE, header)];
            let client = HeaderMap::from_iter(client.map(|(key, it)| (key, it.parse().unwrap())));
            assert_eq!(
                Resumption::of(&client, &range, LENGTH, &Sizes::DEFAULT),
                expected,
                "{header}"
            );
        }
    }
}
