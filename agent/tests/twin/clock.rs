//! Virtual time for agents that use real sockets.

use std::time::Duration;

use tokio::time::{self, sleep};

/// A pause in which every other task runs until it has to wait.
pub(crate) const TICK: Duration = Duration::from_millis(5);

/// Longer times are skipped rather than lived through, as on machines that were suspended.
const LIVED_MAX: Duration = Duration::from_secs(120);

/// The end of a skipped time is lived through, so that the agents catch up on their timers.
const WAKING: Duration = Duration::from_secs(20);

pub(crate) const DAY_S: u64 = 24 * 3600;

/// Runs `future` in virtual time on a new runtime, and ends every task that it leaves behind.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.spawn(darter_testing::bound_jumps());
    runtime.block_on(future)
}

/// Lets time pass.
pub(crate) async fn pass(duration: Duration) {
    let lived = if duration > LIVED_MAX {
        WAKING
    } else {
        duration
    };
    time::advance(duration - lived).await;
    sleep(lived).await;
}
