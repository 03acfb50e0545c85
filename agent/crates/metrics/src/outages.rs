//! Records the upstreams that are down and the stale responses that this agent has served, for
//! `darter status` and `darter why`. The proxy decides that an upstream is down, and what to serve.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use serde::{Deserialize, Serialize};

use super::missed::{RequestedItem, push_bounded};
use super::register;
use darter_common::clock::WallTime;
use darter_common::lock::lock;

/// The most upstreams that are recorded as down. A limit is needed because clients can name any
/// upstream. Beyond the limit, the least recently updated entry is evicted.
const UPSTREAMS_MAX: usize = 32;
/// The most [`StaleResponseRecord`]s. A limit is needed because clients can name any image or file.
/// Beyond the limit, the least recently updated record is evicted.
const STALE_RECORDS_MAX: usize = 1024;

/// The most characters of a recorded name or cause. A longer text is truncated, so that a member
/// can send its list of the upstreams that are down in one frame.
const TEXT_CHARS_MAX: usize = 400;

/// Upper bounds of the histogram of stale responses' ages: a minute, an hour, a day, a week and 30
/// days.
const AGE_BUCKET_SECONDS: [f64; 5] = [60.0, 3600.0, 86_400.0, 604_800.0, 2_592_000.0];

/// An upstream that is down. Members send this type to each other, so its fields must not change
/// between releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownUpstream {
    /// The upstream's host and port. For a token service, the service's path is appended.
    pub source: String,
    /// The start of the outage.
    pub since: WallTime,
    /// The message of the latest failure.
    pub cause: String,
}

/// The reason for a stale response. The variants' names are the values of a metric's label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue, Serialize, Deserialize)]
pub enum StaleReason {
    /// The upstream is down for all clients.
    Down,
    /// The upstream fails only for this client, as under a rate limit.
    Limiting,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StaleLabel {
    reason: StaleReason,
}

/// The stale responses for one image or file and one reason.
#[derive(Clone, Debug)]
pub struct StaleResponseRecord {
    /// The upstream's host and port.
    pub host: String,
    /// The name of the image or file, including its host. It is empty if the response was a
    /// registry's challenge (a 401) or a token.
    pub name: String,
    /// Why the responses were served.
    pub reason: StaleReason,
    /// The number of requests that got such a response.
    pub requests: u64,
    /// The time of the latest request.
    pub last_at: WallTime,
    /// The greatest age that one of these responses had when it was served. The age is the time
    /// since the upstream last confirmed the response. A challenge or a token has no age.
    pub oldest_response_age: Option<Duration>,
}

/// The current outages, and the stale responses since startup.
#[derive(Debug)]
pub struct OutageLog {
    down: Mutex<VecDeque<DownUpstream>>,
    down_count: Gauge,
    stale_records: Mutex<VecDeque<StaleResponseRecord>>,
    stale_counts: Family<StaleLabel, Counter>,
    stale_ages: Histogram,
}

impl OutageLog {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let log = Self {
            down: Mutex::default(),
            down_count: register(registry, "sources_down", "Sources that are down"),
            stale_records: Mutex::default(),
            stale_counts: register(
                registry,
                "stand_ins",
                "Requests that the cluster answered in the place of a source, by reason",
            ),
            stale_ages: Histogram::new(AGE_BUCKET_SECONDS),
        };
        let help = "Age of the answers that the cluster repeated in the place of a source";
        registry.register_with_unit("stand_in_age", help, Unit::Seconds, log.stale_ages.clone());
        // Create each series up front, so that its first increment shows as an increase.
        for reason in [StaleReason::Down, StaleReason::Limiting] {
            drop(log.stale_counts.get_or_create(&StaleLabel { reason }));
        }
        log
    }

    /// Records a stale response. Its reason is [`StaleReason::Down`] if `is_down`, and otherwise
    /// [`StaleReason::Limiting`]. `age` is the time since the upstream last confirmed the response.
    /// `age` is `None` for a challenge or a token.
    pub fn record_stale_response(
        &self,
        item: &RequestedItem,
        is_down: bool,
        age: Option<Duration>,
    ) {
        let reason = if is_down {
            StaleReason::Down
        } else {
            StaleReason::Limiting
        };
        self.stale_counts
            .get_or_create(&StaleLabel { reason })
            .inc();
        if let Some(age) = age {
            self.stale_ages.observe(age.as_secs_f64());
        }
        let mut record = StaleResponseRecord {
            host: truncate(&item.host),
            name: truncate(&item.name),
            reason,
            requests: 1,
            last_at: WallTime::now(),
            oldest_response_age: age,
        };
        let mut records = lock(&self.stale_records);
        let position = records.iter().rposition(|known| {
            known.name == record.name && known.host == record.host && known.reason == reason
        });
        if let Some(earlier) = position.and_then(|index| records.remove(index)) {
            record.requests += earlier.requests;
            record.oldest_response_age = age.max(earlier.oldest_response_age);
        }
        push_bounded(&mut records, record, STALE_RECORDS_MAX);
    }

    /// Records that an upstream is down. Repeated calls update the cause, but keep the first
    /// `since` until [`Self::record_up`].
    pub fn record_down(&self, upstream: &str, since: WallTime, cause: &str) {
        let upstream = truncate(upstream);
        let mut down = lock(&self.down);
        let position = down.iter().position(|known| known.source == upstream);
        let earlier = position.and_then(|index| down.remove(index));
        let entry = DownUpstream {
            source: upstream,
            since: earlier.map_or(since, |known| known.since),
            cause: truncate(cause),
        };
        push_bounded(&mut down, entry, UPSTREAMS_MAX);
        self.down_count.set(down.len() as i64);
    }

    /// Records that an upstream is not down.
    pub fn record_up(&self, upstream: &str) {
        let upstream = truncate(upstream);
        let mut down = lock(&self.down);
        down.retain(|known| known.source != upstream);
        self.down_count.set(down.len() as i64);
    }

    /// Returns the upstreams that are down, sorted by name.
    #[must_use]
    pub fn down_upstreams(&self) -> Vec<DownUpstream> {
        let mut down = Vec::from(lock(&self.down).clone());
        down.sort_by(|one, other| one.source.cmp(&other.source));
        down
    }

    /// Returns the records of stale responses, most recent first.
    #[must_use]
    pub fn stale_response_records(&self) -> Vec<StaleResponseRecord> {
        lock(&self.stale_records).iter().rev().cloned().collect()
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_keeps_its_start_time_until_it_ends() {
        let log = OutageLog::new(&mut Registry::default());
        log.record_down("a", WallTime::default(), "503");
        for other in 0..2 * UPSTREAMS_MAX {
            log.record_down(&format!("b{other}"), WallTime::now(), &"é".repeat(9000));
            log.record_down("a", WallTime::now(), "502");
        }
        let down = log.down_upstreams();
        assert_eq!(
            (down[0].since, &*down[0].cause),
            (WallTime::default(), "502")
        );
        assert_eq!(down[1].cause.chars().count(), TEXT_CHARS_MAX);
        log.record_up("a");
        assert_eq!(log.down_count.get(), UPSTREAMS_MAX as i64 - 1);
    }

    #[test]
    fn stale_responses_are_counted_by_name_up_to_a_bound() {
        let log = OutageLog::new(&mut Registry::default());
        let item = |name: &str| RequestedItem {
            name: name.to_owned(),
            ..RequestedItem::default()
        };
        let record_while_down = |name: &str, age: Option<Duration>| {
            let is_down = true;
            log.record_stale_response(&item(name), is_down, age);
        };
        let record_while_rate_limited = |name: &str| {
            let is_down = false;
            let age = None;
            log.record_stale_response(&item(name), is_down, age);
        };
        let oldest_age = Some(Duration::from_secs(9));
        record_while_down("a", oldest_age);
        for other in 0..STALE_RECORDS_MAX {
            record_while_rate_limited(&other.to_string());
            record_while_down("a", Some(Duration::ZERO));
        }
        let all = log.stale_response_records();
        assert_eq!(all.len(), STALE_RECORDS_MAX);
        assert_eq!(all[0].requests, STALE_RECORDS_MAX as u64 + 1);
        assert_eq!(all[0].oldest_response_age, oldest_age);
    }
}
