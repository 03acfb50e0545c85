//! The registry's faults, and its decision on each request.

use std::collections::BTreeSet;
use std::time::Duration;

use darter_swarm::retry::ErrorClass;
use darter_tracker::PieceIndex;
use rand::RngExt as _;

use super::agenda::{MILLISECOND, Nanos, nanos};
use super::event::NodeNumber;
use super::world::SimWorld;

/// The backoff that a busy registry requests.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How far in advance the nodes know that their credentials expire.
pub const EXPIRY_WARNING: Nanos = 300 * MILLISECOND;

/// The faults that a test can give the registry, in addition to those of the scenario.
#[derive(Default)]
pub struct RegistryFaults {
    /// The nodes whose credentials it refuses.
    pub refused: BTreeSet<NodeNumber>,
    /// When the credentials of all nodes expire.
    pub credentials_expire: Option<Nanos>,
    /// The backoff that it requests from the next request on.
    pub pause: Option<Duration>,
    /// How far into that pause each request has come.
    pub requests_in_pause: Vec<Duration>,
    pub(crate) paused_at: Option<Nanos>,
    /// Whether it serves only whole layers.
    pub ignores_ranges: bool,
    /// A piece before which each response halts, and for how long.
    pub halt: Option<(PieceIndex, Nanos)>,
    /// The rates of its next responses in bits per second, last first.
    pub next_rates: Vec<u64>,
    /// The time before which it begins no response.
    pub prepared_at: Nanos,
    /// The requests before that time.
    pub requests_while_preparing: u32,
}

impl SimWorld {
    /// Returns the reason for which the registry refuses a request, if it does.
    pub(crate) fn refusal(&mut self, node: NodeNumber, is_range: bool) -> Option<ErrorClass> {
        let faults = &mut self.registry_faults;
        let now = self.now;
        if faults.ignores_ranges && is_range {
            return Some(ErrorClass::IgnoresRanges);
        }
        if faults.refused.contains(&node) || faults.credentials_expire.is_some_and(|at| now >= at) {
            return Some(ErrorClass::Refused);
        }
        if let Some(pause) = faults.pause {
            let passed = now - *faults.paused_at.get_or_insert(now);
            if passed < nanos(pause) {
                let passed = Duration::from_nanos(passed);
                faults.requests_in_pause.push(passed);
                return Some(ErrorClass::Limited(pause.saturating_sub(passed)));
            }
        }
        let requests_max = self.scenario.registry_requests_max;
        if requests_max.is_some_and(|max| self.registry_open >= max) {
            return Some(ErrorClass::Limited(RETRY_AFTER));
        }
        let errors = self.scenario.registry_errors;
        (errors > 0.0 && self.rng.random_bool(errors)).then_some(ErrorClass::Down)
    }
}
