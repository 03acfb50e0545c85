//! `/api/v1/outages`: the upstreams that are down, and the stale responses that this node has
//! served for them.

use std::fmt;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::readable::sanitized;
use darter_metrics::{DownUpstream, OutageLog, StaleReason, StaleResponseRecord};
use serde::{Deserialize, Serialize};

/// The outages that one node has seen. `merged` combines the views of several nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OutagesView {
    /// The upstreams that are down.
    pub sources_down: Vec<DownUpstreamView>,
    /// The stale responses, sorted by `last`, latest first.
    #[serde(rename = "stand_ins")]
    pub stale_responses: Vec<StaleResponseView>,
}

/// An upstream that is down.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DownUpstreamView {
    /// The upstream's host and port. For a token service, the service's path is appended.
    pub source: String,
    /// When the outage began (RFC 3339).
    pub since: String,
    /// The message of the latest failure.
    pub cause: String,
}

/// The stale responses with the same `host`, `name` and `reason`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StaleResponseView {
    /// The upstream in whose place the responses were served.
    pub host: String,
    /// The image or file that was requested. It is empty if the stale response was a challenge or a
    /// token.
    pub name: String,
    reason: StaleReason,
    /// The number of requests that got such a response.
    requests: u64,
    /// The time of the latest request (RFC 3339).
    last: String,
    /// The greatest age that any of these responses had when it was served. The age counts from the
    /// last time that the upstream confirmed the response. It is `None` for challenges and tokens.
    oldest_seconds: Option<u64>,
}

impl OutagesView {
    pub(super) fn from_log(log: &OutageLog) -> Self {
        let to_view = |record: StaleResponseRecord| StaleResponseView {
            host: record.host,
            name: record.name,
            reason: record.reason,
            requests: record.requests,
            last: timestamp(record.last_at),
            oldest_seconds: record.oldest_response_age.map(|age| age.as_secs()),
        };
        Self {
            sources_down: down_upstream_views(log.down_upstreams()),
            stale_responses: log
                .stale_response_records()
                .into_iter()
                .map(to_view)
                .collect(),
        }
    }

    /// Returns the views of several nodes as one. An upstream that several nodes find down is
    /// listed once, with the earliest start of its outage.
    pub fn merged<'a>(views: impl Iterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for view in views {
            all.sources_down.extend_from_slice(&view.sources_down);
            all.stale_responses.extend_from_slice(&view.stale_responses);
        }
        let upstreams = &mut all.sources_down;
        upstreams.sort_by_cached_key(|down| (down.source.clone(), down.since.clone()));
        upstreams.dedup_by(|one, other| one.source == other.source);
        all.stale_responses
            .sort_by(|one, other| other.last.cmp(&one.last));
        all
    }

    /// Returns a line for each upstream that is down, and one for the stale responses of each host
    /// and reason.
    pub fn lines(&self) -> Vec<String> {
        let mut sums: Vec<StaleResponseView> = Vec::new();
        for entry in &self.stale_responses {
            let is_alike =
                |sum: &&mut StaleResponseView| sum.host == entry.host && sum.reason == entry.reason;
            let Some(sum) = sums.iter_mut().find(is_alike) else {
                sums.push(entry.clone());
                continue;
            };
            sum.requests = sum.requests.saturating_add(entry.requests);
            if entry.oldest_seconds > sum.oldest_seconds {
                // The line names the item of the oldest response.
                sum.oldest_seconds = entry.oldest_seconds;
                sum.name.clone_from(&entry.name);
            }
        }
        // A response without an age is a challenge or a token, and so only a step of a sign-in. It
        // gets no line: a line would suggest that the client got its image, but the client's later
        // requests may have failed.
        sums.retain(|sum| sum.oldest_seconds.is_some());
        let down = self.sources_down.iter().map(ToString::to_string);
        down.chain(sums.iter().map(ToString::to_string)).collect()
    }
}

impl fmt::Display for DownUpstreamView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [source, since, cause] =
            [&self.source, &self.since, &self.cause].map(|text| sanitized(text));
        write!(f, "{source} is down, since {since}: {cause}")
    }
}

impl fmt::Display for StaleResponseView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [last, host, name] = [&self.last, &self.host, &self.name].map(|text| sanitized(text));
        let state = match self.reason {
            StaleReason::Down => "was down",
            StaleReason::Limiting => "was failing or rate-limiting a client",
        };
        let requests = self.requests;
        let plural = if requests == 1 { "" } else { "s" };
        write!(
            f,
            "{last} {host} {state}: the cluster answered {requests} request{plural} in its place"
        )?;
        if let Some(seconds) = self.oldest_seconds {
            let age = humantime::format_duration(Duration::from_secs(seconds));
            let subject = if name.is_empty() { host } else { name };
            write!(f, "; the oldest answer, for {subject}, was {age} old")?;
        }
        Ok(())
    }
}

pub(super) fn down_upstream_views(upstreams: Vec<DownUpstream>) -> Vec<DownUpstreamView> {
    let to_view = |down: DownUpstream| DownUpstreamView {
        source: down.source,
        since: timestamp(down.since),
        cause: down.cause,
    };
    upstreams.into_iter().map(to_view).collect()
}

/// Formats a time as in RFC 3339. A time in the future is replaced by the current time, because
/// `admin::cluster` passes other members' reports to `down_upstream_views`, and their times may be
/// too far in the future to be formatted.
fn timestamp(time: WallTime) -> String {
    humantime::format_rfc3339_seconds(time.min(WallTime::now()).into()).to_string()
}

#[cfg(test)]
mod tests {
    use darter_metrics::{Metrics, RequestedItem};

    use super::*;

    #[test]
    fn a_stale_challenge_or_token_gets_no_line() {
        let metrics = Metrics::default();
        let log = &metrics.outages;
        let age_of_challenge_or_token = None;
        let age_of_content = Some(Duration::ZERO);
        for (age, line_count) in [(age_of_challenge_or_token, 0), (age_of_content, 1)] {
            let is_upstream_down = true;
            log.record_stale_response(&RequestedItem::default(), is_upstream_down, age);
            assert_eq!(OutagesView::from_log(log).lines().len(), line_count);
        }
    }
}
