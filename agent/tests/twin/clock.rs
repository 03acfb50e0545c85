//! Virtual time for agents that use real sockets.
//!
//! A paused runtime jumps to its next timer whenever no task, socket or blocking thread has work.
//! So the network and the disk take no time, and a minute passes in milliseconds. A busy kernel may
//! deliver a packet late, so a ticker bounds each jump.

use std::time::Duration;

use tokio::time::{self, sleep};

/// The longest jump, far below the shortest timeout between members.
const JUMP_MAX: Duration = Duration::from_millis(50);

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
    runtime.spawn(async {
        loop {
            sleep(JUMP_MAX).await;
        }
    });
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

/// Runs `future` in real time, which another process needs.
pub(crate) async fn in_real_time<T>(future: impl Future<Output = T>) -> T {
    time::resume();
    let output = future.await;
    time::pause();
    output
}
