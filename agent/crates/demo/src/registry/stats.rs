//! The counters of the demo's registry: the ranges requested and the bytes sent for each blob.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use darter_tracker::Digest;

use darter_common::lock::lock;

/// The limit on the GETs that are listed individually for one blob, far more than a test makes.
/// Further GETs count only towards the blob's sums of GETs and bytes.
const LISTED_GETS_MAX: usize = 65_536;

/// A snapshot of all counters since the registry started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryStats {
    /// The counters of every blob by digest, including blobs that were never requested.
    pub blobs: BTreeMap<Digest, BlobStats>,
    /// Successful GET and HEAD requests for manifests.
    pub manifest_requests: u64,
    /// Requests answered 401.
    pub unauthorized: u64,
    /// The peak number of blob responses that were being sent at the same time.
    pub peak_concurrent_blob_gets: u64,
}

impl RegistryStats {
    /// Returns the body bytes sent for all blobs.
    #[must_use]
    pub fn blob_bytes(&self) -> u64 {
        self.blobs.values().map(|blob| blob.body_bytes).sum()
    }

    /// Returns the sum of [`BlobStats::gets`] over all blobs.
    #[must_use]
    pub fn blob_gets(&self) -> u64 {
        self.blobs.values().map(|blob| blob.gets).sum()
    }

    /// Returns the number of GETs in [`BlobStats::served`], over all blobs, that were aborted or
    /// are still running.
    #[must_use]
    pub fn unfinished_blob_gets(&self) -> u64 {
        let served = self.blobs.values().flat_map(|blob| &blob.served);
        served
            .filter(|served| served.sent_range() != served.range)
            .count() as u64
    }

    /// Returns the sum of [`BlobStats::access_checks`] over all blobs.
    #[must_use]
    pub fn blob_access_checks(&self) -> u64 {
        self.blobs.values().map(|blob| blob.access_checks).sum()
    }
}

/// The counters of one blob.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlobStats {
    /// GETs answered 200 or 206, except those that count as `access_checks`.
    pub gets: u64,
    /// Successful checks of access: HEADs, and GETs of only the first byte. The other counters
    /// exclude these.
    pub access_checks: u64,
    /// The body bytes sent.
    pub body_bytes: u64,
    /// The first 65,536 GETs (`LISTED_GETS_MAX`), in the order in which their responses began.
    pub served: Vec<ServedGet>,
}

impl BlobStats {
    /// Returns the number of bytes that were sent more than once, counting each repetition. Only
    /// the GETs in `served` count.
    #[must_use]
    pub fn repeated_bytes(&self) -> u64 {
        let mut sent: Vec<Range<u64>> = self.served.iter().map(ServedGet::sent_range).collect();
        sent.sort_unstable_by_key(|range| range.start);
        let mut repeated = 0;
        let mut highest_end = 0;
        for range in sent {
            repeated += highest_end.min(range.end).saturating_sub(range.start);
            highest_end = highest_end.max(range.end);
        }
        repeated
    }

    /// Returns the number of GETs in `served` that sent at least one byte of `range`.
    #[must_use]
    pub fn times_sent(&self, range: &Range<u64>) -> usize {
        let overlaps = |sent: Range<u64>| sent.start.max(range.start) < sent.end.min(range.end);
        self.served
            .iter()
            .filter(|served| overlaps(served.sent_range()))
            .count()
    }
}

/// One blob GET.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedGet {
    /// The range of the response: the requested one, or the whole blob.
    pub range: Range<u64>,
    /// The bytes sent, counted from the start of the range.
    pub sent_bytes: u64,
}

impl ServedGet {
    /// Returns the range that was sent.
    #[must_use]
    pub fn sent_range(&self) -> Range<u64> {
        self.range.start..self.range.start + self.sent_bytes
    }
}

/// The live counters that belong to no single blob.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) manifest_requests: AtomicU64,
    pub(super) unauthorized: AtomicU64,
    open: Arc<OpenResponses>,
}

/// The current and peak numbers of open blob responses.
#[derive(Debug, Default)]
struct OpenResponses {
    /// The blob responses that are being sent now.
    current: AtomicU64,
    peak: AtomicU64,
}

/// A guard that counts one open response.
#[derive(Debug)]
pub(super) struct OpenResponseGuard(Arc<OpenResponses>);

impl Drop for OpenResponseGuard {
    fn drop(&mut self) {
        self.0.current.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Totals {
    /// Counts a response as open until the guard is dropped.
    pub(super) fn count_open_response(&self) -> OpenResponseGuard {
        let current = self.open.current.fetch_add(1, Ordering::Relaxed) + 1;
        self.open.peak.fetch_max(current, Ordering::Relaxed);
        OpenResponseGuard(Arc::clone(&self.open))
    }

    pub(super) fn snapshot(&self, blobs: BTreeMap<Digest, BlobStats>) -> RegistryStats {
        RegistryStats {
            blobs,
            manifest_requests: self.manifest_requests.load(Ordering::Relaxed),
            unauthorized: self.unauthorized.load(Ordering::Relaxed),
            peak_concurrent_blob_gets: self.open.peak.load(Ordering::Relaxed),
        }
    }
}

/// The live counters of one blob, of which [`BlobStats`] is a snapshot.
#[derive(Debug, Default)]
pub(super) struct LiveBlobCounters {
    access_checks: AtomicU64,
    gets: Mutex<GetLog>,
}

#[derive(Debug, Default)]
struct GetLog {
    count: u64,
    /// The bytes sent by responses that are not in `responses`.
    unlisted_bytes: Arc<AtomicU64>,
    /// The range of each response, and its counter of sent bytes.
    responses: Vec<(Range<u64>, Arc<AtomicU64>)>,
}

impl LiveBlobCounters {
    pub(super) fn record_access_check(&self) {
        self.access_checks.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a response, and returns the counter to which the caller adds the bytes that it
    /// sends. The responses beyond `LISTED_GETS_MAX` share one counter.
    pub(super) fn record_get(&self, range: Range<u64>) -> Arc<AtomicU64> {
        let mut gets = lock(&self.gets);
        gets.count += 1;
        if gets.responses.len() >= LISTED_GETS_MAX {
            return Arc::clone(&gets.unlisted_bytes);
        }
        let sent = Arc::new(AtomicU64::new(0));
        gets.responses.push((range, Arc::clone(&sent)));
        sent
    }

    pub(super) fn snapshot(&self) -> BlobStats {
        let gets = lock(&self.gets);
        let served = gets.responses.iter().map(|(range, sent)| ServedGet {
            range: range.clone(),
            sent_bytes: sent.load(Ordering::Relaxed),
        });
        let served: Vec<ServedGet> = served.collect();
        let listed_bytes: u64 = served.iter().map(|served| served.sent_bytes).sum();
        BlobStats {
            gets: gets.count,
            access_checks: self.access_checks.load(Ordering::Relaxed),
            body_bytes: listed_bytes + gets.unlisted_bytes.load(Ordering::Relaxed),
            served,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the counters after one GET for each range in `sent`. Each GET has requested the
    /// bytes from the start of its range up to offset 1000, but has received only that range.
    fn stats_after_sending(sent: &[Range<u64>]) -> BlobStats {
        let served = sent.iter().map(|sent| ServedGet {
            range: sent.start..1000,
            sent_bytes: sent.end - sent.start,
        });
        BlobStats {
            served: served.collect(),
            ..BlobStats::default()
        }
    }

    #[test]
    fn each_repetition_of_a_byte_is_counted() {
        assert_eq!(stats_after_sending(&[]).repeated_bytes(), 0);
        assert_eq!(stats_after_sending(&[0..10, 10..20]).repeated_bytes(), 0);
        assert_eq!(
            stats_after_sending(&[10..20, 0..10, 30..30]).repeated_bytes(),
            0
        );
        assert_eq!(stats_after_sending(&[0..10, 5..20]).repeated_bytes(), 5);
        assert_eq!(
            stats_after_sending(&[0..100, 10..20, 15..30]).repeated_bytes(),
            25
        );
        assert_eq!(
            stats_after_sending(&[0..100, 0..100, 0..100]).repeated_bytes(),
            200
        );
    }

    #[test]
    fn requested_but_unsent_bytes_are_not_counted() {
        let blob = stats_after_sending(&[0..10, 5..20]);
        assert_eq!(blob.times_sent(&(0..5)), 1);
        assert_eq!(blob.times_sent(&(5..6)), 2);
        assert_eq!(blob.times_sent(&(19..40)), 1);
        assert_eq!(blob.times_sent(&(20..40)), 0);
    }

    #[test]
    fn sums_include_the_gets_that_are_too_many_to_list() {
        let counters = LiveBlobCounters::default();
        for _ in 0..LISTED_GETS_MAX + 3 {
            counters.record_get(0..2).fetch_add(2, Ordering::Relaxed);
        }
        let stats = counters.snapshot();
        assert_eq!(stats.served.len(), LISTED_GETS_MAX);
        assert_eq!(
            (stats.gets, stats.body_bytes),
            (LISTED_GETS_MAX as u64 + 3, 2 * (LISTED_GETS_MAX as u64 + 3))
        );
    }
}
