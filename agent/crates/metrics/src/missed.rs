//! Records misses, by host and reason, for `darter status` and `darter why`. A miss is a request
//! that the swarm did not serve: it bypassed the swarm, or it failed.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::challenges::ChallengeLog;
use super::mirror_challenges::MirrorChallenges;
use darter_common::lock::lock;

/// Maximum number of [`MissRecord`]s. The number needs a bound because clients choose the hosts.
/// Beyond it, the least recently used record is evicted.
const RECORDS_MAX: usize = 128;

/// The number of recent image or file names stored per record.
const NAMES_MAX: usize = 16;

/// The reason the swarm did not serve a request. The variants' names are the values of a metric's
/// label, so they cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum MissReason {
    /// The configuration has `rules`, and none of them matches the URL.
    Unruled,
    /// The configuration sets `direct` on the matching rule or on `registry_mirror`. A
    /// configuration file of Dragonfly v1, whose format the agent also reads, has the same effect
    /// if it lacks `proxies`.
    Direct,
    /// The request is of a kind that only the upstream can answer, such as a conditional request or
    /// one with an unsupported `Range` header.
    Unusual,
    /// The upstream's response cannot be shared: it has no length or version, is compressed, or
    /// forbids caching. A version is a strong `ETag`, or a `Last-Modified` that is at least a
    /// second older than the response.
    Unsuited,
    /// The file or range is so short that downloading it costs no more than asking the upstream
    /// whether the client may have it. That applies to a file under 64 KiB. It also applies to a
    /// signed range of up to 4 MiB of an S3 object, if the upstream has answered that question with
    /// the range itself, and to any other range that the cluster cannot serve.
    Small,
    /// No pull could begin to serve the request: none could start, or it failed before the response
    /// began.
    Uncached,
    /// The upstream gave no usable response: it was unreachable, for example, or sent wrong bytes.
    Failed,
    /// The upstream answered with an error status.
    Denied,
    /// The agent refused the request.
    Refused,
    /// The client does not trust the agent's certificate.
    Distrusted,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct MissLabel {
    reason: MissReason,
}

impl MissReason {
    const ALL: [Self; 10] = [
        Self::Unruled,
        Self::Direct,
        Self::Unusual,
        Self::Unsuited,
        Self::Small,
        Self::Uncached,
        Self::Failed,
        Self::Denied,
        Self::Refused,
        Self::Distrusted,
    ];

    /// Returns whether the request bypassed the swarm, so that the client still received the
    /// content.
    #[must_use]
    pub fn is_bypass(self) -> bool {
        !matches!(
            self,
            Self::Failed | Self::Denied | Self::Refused | Self::Distrusted
        )
    }

    /// Returns the text for a miss. `detail` is the specific error, or empty. It replaces the
    /// general text of the reason, except that `Uncached` shows both.
    #[must_use]
    pub fn message_with_detail(self, detail: &str) -> String {
        match self {
            _ if detail.is_empty() => self.to_string(),
            Self::Uncached => format!("{self}: {detail}"),
            _ => detail.to_owned(),
        }
    }

    /// Returns whether the operator needs to fix something. An upstream's error response (`Denied`)
    /// is the client's concern instead, and a bypass by rule is the operator's choice.
    fn is_problem(self) -> bool {
        matches!(
            self,
            Self::Uncached | Self::Failed | Self::Refused | Self::Distrusted
        )
    }
}

impl fmt::Display for MissReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unruled => {
                "none of the `rules` matches: add `- {regex: /blobs/sha256}` for images, or one \
                 for the URLs of these files"
            }
            Self::Direct => {
                "the configuration says not to share it (`direct`, or a Dragonfly v1 file without \
                 `proxies`)"
            }
            Self::Unusual => "only its server can answer this kind of request",
            Self::Unsuited => {
                "its server reports no length or no version (an ETag, or a date over a second ago), \
                 compresses it, or forbids caching it"
            }
            Self::Small => "it is too small to be worth sharing",
            Self::Uncached => "the agent could not download it through the swarm",
            Self::Failed => "its server sent no usable response",
            Self::Denied => "its server refuses it",
            Self::Refused => "the agent refuses it",
            Self::Distrusted => {
                "the client does not trust darter's CA for this host. For docker, run `darter node \
                 configure --runtime docker`. Give any other client the CA of `hijack.cert`"
            }
        })
    }
}

/// What a request asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestedItem {
    /// The host, such as `registry.example.org` or `10.0.0.1:5000`.
    pub host: String,
    /// The name of the image or file, such as `registry.example.org/app:1`. It is empty if the
    /// request is for neither.
    pub name: String,
    /// Whether the request was for a registry's API or its token service. A client that has
    /// rejected the agent's certificate has sent no request, and is assumed to want an image.
    pub is_registry_request: bool,
    /// Whether the host is known to be missing from the configuration. A client may then have made
    /// the host up. This is `false` if the request has failed before the host was looked up in the
    /// configuration.
    pub is_unconfigured_host: bool,
}

/// The misses for one host and reason. Requests to registries and other requests have separate
/// records, and so have denials with different statuses.
#[derive(Clone, Debug)]
pub struct MissRecord {
    /// The latest request.
    pub item: RequestedItem,
    /// The reason.
    pub reason: MissReason,
    /// The reason as text, with details of the latest request.
    pub message: String,
    /// The number of requests.
    pub requests: u64,
    /// The time of the first request.
    pub first_at: SystemTime,
    /// The time of the latest request.
    pub last_at: SystemTime,
    /// Recent image or file names, oldest first.
    pub names: VecDeque<String>,
    /// The misses for each of `names`, and under the empty name those of requests that name no
    /// image or file.
    pub by_name: BTreeMap<String, MissesOfOneItem>,
    /// Whether a later success has shown that the cause is gone. [`MissLog::record_success`] says
    /// which successes count.
    pub is_resolved: bool,
    circumstance: Circumstance,
    /// Whether the failures are attributed to an outage of the host, which the operator of this
    /// node cannot fix. That is assumed under `Circumstance::StaleResponseWithheld`, unless the
    /// host turns out to work for other members.
    is_excused: bool,
    /// The bytes of the responses, which [`BypassCounter`] adds while they are streamed.
    bypassed_bytes: Arc<AtomicU64>,
}

/// A condition that may make misses harmless. Misses in different circumstances have separate
/// records.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Circumstance {
    Ordinary,
    /// The registry has responded with 401 or 404. A client also gets those when it looks for an
    /// image that it is about to push. The string is the repository. An accepted push removes the
    /// record.
    BeforePush(String),
    /// The host has sent no response, and the agent has *withheld* a stale response: it has served
    /// none, because the outage policy or an earlier refusal by the registry forbids that.
    StaleResponseWithheld,
}

/// The part of a [`MissRecord`] that is about one image or file.
#[derive(Clone, Debug)]
pub struct MissesOfOneItem {
    /// The reason as text, with details of the latest request.
    pub message: String,
    /// The number of requests.
    pub requests: u64,
    /// The time of the latest request.
    pub last_at: SystemTime,
    bypassed_bytes: Arc<AtomicU64>,
}

impl MissesOfOneItem {
    /// Returns the bytes that clients received from the upstream.
    #[must_use]
    pub fn bypassed_bytes(&self) -> u64 {
        self.bypassed_bytes.load(Ordering::Relaxed)
    }
}

impl MissRecord {
    /// Counts the latest request for the image or file `name`, and returns the counter of the
    /// bypassed bytes for that name.
    fn count_by_name(&mut self, name: &str) -> Arc<AtomicU64> {
        if !name.is_empty() {
            self.names.retain(|known| known != name);
            push_bounded(&mut self.names, name.to_owned(), NAMES_MAX);
        }
        let earlier = self.by_name.remove(name);
        self.by_name
            .retain(|known, _| known.is_empty() || self.names.contains(known));
        let misses = MissesOfOneItem {
            message: self.message.clone(),
            requests: earlier.as_ref().map_or(0, |earlier| earlier.requests) + 1,
            last_at: self.last_at,
            bypassed_bytes: earlier
                .map(|earlier| earlier.bypassed_bytes)
                .unwrap_or_default(),
        };
        let bytes = Arc::clone(&misses.bypassed_bytes);
        self.by_name.insert(name.to_owned(), misses);
        bytes
    }

    /// Returns the bytes that clients received from the upstream.
    #[must_use]
    pub fn bypassed_bytes(&self) -> u64 {
        self.bypassed_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the operator needs to fix something. Only requests to registries count. Many
    /// other files are not meant to be shared.
    ///
    /// `cache_fits_every_blob` says whether even the largest blob can pass through the cache, in
    /// parts if need be. If not, a bypass (`Uncached`) stays a problem even after the swarm has
    /// served another layer, because a larger layer may still not fit.
    #[must_use]
    pub fn is_problem(&self, cache_fits_every_blob: bool) -> bool {
        let is_over = self.is_resolved && (cache_fits_every_blob || !self.reason.is_bypass());
        self.reason.is_problem() && self.item.is_registry_request && !is_over && !self.is_excused
    }
}

/// The latest misses, and the totals since startup.
#[derive(Debug, Default)]
pub struct MissLog {
    records: Mutex<VecDeque<MissRecord>>,
    /// The total of the bytes that bypassed the swarm, including those of evicted records.
    bypassed_bytes: Arc<AtomicU64>,
    has_seen_client: AtomicBool,
    /// The requests for which a registry has demanded credentials, for `darter why`.
    pub challenges: ChallengeLog,
    counts_by_reason: Family<MissLabel, Counter>,
    /// The challenges that the agent has relayed as a mirror, and that no successful request has
    /// followed. They reveal clients that cannot sign in through a mirror, for `darter status`.
    pub mirror_challenges: MirrorChallenges,
}

/// Adds the bytes of one response that bypasses the swarm to three counters: that of its image or
/// file (`MissesOfOneItem`), that of its [`MissRecord`], and the total of the `MissLog`.
#[derive(Clone, Debug)]
pub struct BypassCounter([Arc<AtomicU64>; 3]);

impl BypassCounter {
    /// Adds `bytes` to all three counters.
    pub fn add(&self, bytes: u64) {
        for count in &self.0 {
            count.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

impl MissLog {
    pub(super) fn new(counts_by_reason: Family<MissLabel, Counter>) -> Self {
        // Create each series up front, so that its first increment shows as an increase.
        for reason in MissReason::ALL {
            drop(counts_by_reason.get_or_create(&MissLabel { reason }));
        }
        Self {
            counts_by_reason,
            ..Self::default()
        }
    }

    /// Records a miss, with any `detail` beyond the reason. A bypass is also logged, but only if it
    /// starts a new record. The caller adds the bytes of a bypass's response to the returned
    /// counter.
    pub fn record_miss(
        &self,
        item: &RequestedItem,
        reason: MissReason,
        detail: &str,
    ) -> BypassCounter {
        self.record(item, reason, detail, Circumstance::Ordinary)
    }

    /// Records a request that its host has not answered, and for which the agent has withheld a
    /// stale response on purpose. The operator cannot fix an outage of the host, so the miss is no
    /// problem unless [`Self::record_outage_extent`] says that the host is not down for other
    /// members.
    pub fn record_stale_response_withheld(
        &self,
        item: &RequestedItem,
        reason: MissReason,
        detail: &str,
    ) {
        self.record(item, reason, detail, Circumstance::StaleResponseWithheld);
    }

    /// Records whether `host` is down for other members too. If it is not, the misses from
    /// [`Self::record_stale_response_withheld`] for that host count as a problem of this node.
    pub fn record_outage_extent(&self, host: &str, is_down_for_others: bool) {
        for record in lock(&self.records).iter_mut() {
            if record.item.host == host
                && record.circumstance == Circumstance::StaleResponseWithheld
            {
                record.is_excused = is_down_for_others;
            }
        }
    }

    /// Records a denial that may be harmless, because a client also gets it while it prepares a
    /// push to `repository`.
    pub fn record_denial_that_may_precede_push(
        &self,
        item: &RequestedItem,
        repository: String,
        detail: &str,
    ) {
        self.record(
            item,
            MissReason::Denied,
            detail,
            Circumstance::BeforePush(repository),
        );
    }

    /// Forgets the denials that have led up to an accepted push.
    pub fn forget_denials_before_push(&self, repository: &str) {
        let before_push = Circumstance::BeforePush(repository.to_owned());
        lock(&self.records).retain(|record| record.circumstance != before_push);
    }

    /// Adds a request to the record for its host and reason, and makes that record the most recent
    /// one.
    fn record(
        &self,
        item: &RequestedItem,
        reason: MissReason,
        detail: &str,
        circumstance: Circumstance,
    ) -> BypassCounter {
        self.counts_by_reason
            .get_or_create(&MissLabel { reason })
            .inc();
        let message = reason.message_with_detail(detail);
        let mut records = lock(&self.records);
        let is_same = |record: &MissRecord| {
            // The detail of a denial names its status. A 403 and a 500 need different remedies.
            let is_other_status = reason == MissReason::Denied && record.message != message;
            record.reason == reason
                && !is_other_status
                && record.item.host == item.host
                && record.item.is_registry_request == item.is_registry_request
                && record.circumstance == circumstance
        };
        let existing = records
            .iter()
            .position(is_same)
            .and_then(|index| records.remove(index));
        let mut record = existing.unwrap_or_else(|| {
            if reason.is_bypass() {
                let what = if item.is_registry_request {
                    "blobs"
                } else {
                    "files"
                };
                tracing::info!("{what} of {} bypass the swarm: {message}", item.host);
            }
            MissRecord {
                item: item.clone(),
                reason,
                message: String::new(),
                requests: 0,
                first_at: SystemTime::now(),
                last_at: SystemTime::UNIX_EPOCH,
                names: VecDeque::new(),
                by_name: BTreeMap::new(),
                is_resolved: false,
                is_excused: circumstance == Circumstance::StaleResponseWithheld,
                circumstance,
                bypassed_bytes: Arc::default(),
            }
        });
        record.message = message;
        record.requests += 1;
        record.is_resolved = false;
        record.last_at = SystemTime::now();
        record.item = item.clone();
        let counter = BypassCounter([
            record.count_by_name(&item.name),
            Arc::clone(&record.bypassed_bytes),
            Arc::clone(&self.bypassed_bytes),
        ]);
        push_bounded(&mut records, record, RECORDS_MAX);
        counter
    }

    /// Records a successful request for an image of `host`, and marks the host's failures as
    /// resolved. If the swarm has served a layer for the request, the host's bypasses are marked as
    /// resolved too.
    pub fn record_success(&self, host: &str, is_layer_from_swarm: bool) {
        let mut records = lock(&self.records);
        // If the agent has refused a request that names no image or file, the record's host may be
        // a placeholder such as "a registry without a name". No request to such a host can succeed.
        // So a success at any host resolves that record.
        let is_affected = |record: &MissRecord| {
            let is_nameless_refusal =
                record.reason == MissReason::Refused && record.names.is_empty();
            record.item.host == host || is_nameless_refusal
        };
        for record in records.iter_mut().filter(|record| is_affected(record)) {
            record.is_resolved |= is_layer_from_swarm || !record.reason.is_bypass();
        }
    }

    /// Returns the registry or token service that has sent the latest challenge. Returns `None` if
    /// that host has accepted a client since, or if the challenge names no image and is older than
    /// `challenges::NO_IMAGE_TTL`.
    #[must_use]
    pub fn last_host_demanding_credentials(&self) -> Option<String> {
        self.challenges.last_host_demanding_credentials()
    }

    /// Returns all records, most recent first.
    #[must_use]
    pub fn records(&self) -> Vec<MissRecord> {
        lock(&self.records).iter().rev().cloned().collect()
    }

    /// Returns the bytes that bypassed the swarm, excluding those of blind tunnels.
    #[must_use]
    pub fn bypassed_bytes(&self) -> u64 {
        self.bypassed_bytes.load(Ordering::Relaxed)
    }

    /// Records that a client has sent this agent a request.
    pub fn record_client_seen(&self) {
        self.has_seen_client.store(true, Ordering::Relaxed);
    }

    /// Returns whether any client has sent a request.
    #[must_use]
    pub fn has_seen_client(&self) -> bool {
        self.has_seen_client.load(Ordering::Relaxed)
    }
}

/// Appends to a queue, and drops the oldest item if the queue already has `len_max` items.
pub(super) fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() >= len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn image(host: &str, name: &str) -> RequestedItem {
        RequestedItem {
            host: host.to_owned(),
            name: format!("{host}/{name}"),
            is_registry_request: true,
            is_unconfigured_host: false,
        }
    }

    #[test]
    fn requests_are_counted_by_host_and_reason_up_to_a_bound() {
        let misses = MissLog::default();
        misses
            .record_miss(&image("a", "x:1"), MissReason::Unruled, "")
            .add(5);
        misses.record_miss(
            &image("a", "y:1"),
            MissReason::Failed,
            "a cannot be reached",
        );
        misses
            .record_miss(&image("a", "x:2"), MissReason::Unruled, "")
            .add(7);
        let records = misses.records();
        let counts: Vec<_> = records
            .iter()
            .map(|record| {
                (
                    record.reason,
                    record.requests,
                    record.bypassed_bytes(),
                    record.names.len(),
                )
            })
            .collect();
        assert_eq!(
            counts,
            [
                (MissReason::Unruled, 2, 12, 2),
                (MissReason::Failed, 1, 0, 1)
            ]
        );
        assert_eq!(
            (
                &*records[1].message,
                &*records[0].item.name,
                misses.bypassed_bytes()
            ),
            ("a cannot be reached", "a/x:2", 12)
        );
        for index in 0..10 * RECORDS_MAX {
            misses
                .record_miss(&image(&index.to_string(), "x"), MissReason::Direct, "")
                .add(1);
            misses.record_miss(&image("a", &index.to_string()), MissReason::Unruled, "");
        }
        let records = misses.records();
        assert_eq!(
            (records.len(), records[0].requests, records[0].names.len()),
            (RECORDS_MAX, 2 + 10 * RECORDS_MAX as u64, NAMES_MAX)
        );
        assert_eq!(records[0].by_name.len(), NAMES_MAX);
        assert_eq!(misses.bypassed_bytes(), 12 + 10 * RECORDS_MAX as u64);
    }

    #[test]
    fn denials_with_different_statuses_are_kept_apart() {
        let misses = MissLog::default();
        for (name, status) in [("x:1", "403"), ("y:1", "500"), ("z:1", "403")] {
            misses.record_miss(&image("a", name), MissReason::Denied, status);
        }
        let records = misses.records();
        assert_eq!(records.len(), 2);
        assert_eq!(records[0].message, "403");
        assert_eq!(records[0].names, ["a/x:1", "a/z:1"]);
        assert_eq!(records[1].names, ["a/y:1"]);
    }

    #[test]
    fn a_problem_lasts_until_a_request_to_its_host_succeeds() {
        let misses = MissLog::default();
        let cache_fits_every_blob = true;
        let problems = || -> Vec<_> {
            let records = misses
                .records()
                .into_iter()
                .filter(|record| record.is_problem(cache_fits_every_blob));
            records.map(|record| record.reason).collect()
        };
        for reason in [MissReason::Failed, MissReason::Uncached] {
            misses.record_miss(&image("a", "x:1"), reason, "");
        }
        let is_layer_from_swarm = true;
        misses.record_success("b", is_layer_from_swarm);
        assert_eq!(problems(), [MissReason::Uncached, MissReason::Failed]);
        misses.record_success("a", !is_layer_from_swarm);
        assert_eq!(problems(), [MissReason::Uncached]);
        misses.record_success("a", is_layer_from_swarm);
        misses.record_miss(&image("a", "x:1"), MissReason::Failed, "");
        assert_eq!(problems(), [MissReason::Failed]);
    }
}
