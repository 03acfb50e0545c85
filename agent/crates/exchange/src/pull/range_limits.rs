//! Remembers how many ranges each upstream accepts in one `Range` header (see `scattered`).

use std::num::NonZeroUsize;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_swarm::scatter;
use darter_upstream::UpstreamRequest;

use super::clients::authority;

/// The number of servers whose limit is remembered. A server whose limit is forgotten may again get
/// all ranges of a lease in one request, which are at most `scatter::RUNS_MAX`.
const SERVERS_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// How long a limit is remembered.
const LIMIT_TTL: Duration = Duration::from_secs(600);

/// The limits of the servers that have rejected a request for having too many ranges, or have sent
/// a malformed multipart response.
pub(super) struct RangeCountLimits {
    by_server: Expiring<String, usize>,
}

impl Default for RangeCountLimits {
    fn default() -> Self {
        Self {
            by_server: Expiring::new(SERVERS_MAX, LIMIT_TTL),
        }
    }
}

impl RangeCountLimits {
    pub(super) fn ranges_per_request_max(&self, request: &UpstreamRequest) -> usize {
        self.by_server
            .get(authority(request))
            .unwrap_or(scatter::RUNS_MAX)
    }

    pub(super) fn reduce_limit_to(&self, request: &UpstreamRequest, limit: usize) {
        if limit < self.ranges_per_request_max(request) {
            self.by_server.insert(authority(request).to_owned(), limit);
        }
    }
}
