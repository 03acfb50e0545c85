//! The paused clock beside real sockets.

use std::time::Duration;

use tokio::time::sleep;

/// The longest jump, far below the shortest timeout between members.
const JUMP_MAX: Duration = Duration::from_millis(50);

/// Bounds each jump of the clock, because a busy kernel may deliver a packet late. Never returns.
pub async fn bound_jumps() {
    loop {
        sleep(JUMP_MAX).await;
    }
}
