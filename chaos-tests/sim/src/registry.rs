//! The registry's faults, and its decision on each request.

use std::time::Duration;

use darter_swarm::retry::ErrorClass;
use rand::RngExt as _;

use super::agenda::{MILLISECOND, Nanos, nanos};
use super::event::NodeNumber;
use super::world::SimWorld;

/// The backoff that a busy registry requests.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How far in advance the nodes know that their credentials expire.
pub const EXPIRY_WARNING: Nanos = 300 * MILLISECOND;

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
