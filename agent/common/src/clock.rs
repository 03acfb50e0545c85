//! The time as the runtime sees it, so that a test which advances the runtime's clock moves
//! deadlines and timers together.

use std::time::{Duration, Instant};

/// Returns the runtime's time, or the system's outside a runtime.
#[must_use]
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the time that has passed since `start`.
#[must_use]
pub fn since(start: Instant) -> Duration {
    now().saturating_duration_since(start)
}
