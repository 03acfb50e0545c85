//! Polling with a deadline, instead of fixed sleeps.

use std::time::Duration;

use tokio::time::Instant;

/// The first polling interval. It grows with the wait, since checks take the agents' CPU time.
const ASK_EVERY: Duration = Duration::from_millis(20);

/// The default deadline. Most conditions take milliseconds, but a busy machine can be this slow.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Polls until `ask` returns a value. Panics after `within`, naming `what` did not happen.
pub(crate) async fn within<T>(
    within: Duration,
    what: &str,
    mut ask: impl AsyncFnMut() -> Option<T>,
) -> T {
    let began = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(began.elapsed() < within, "within {within:?}: {what}");
        let next = Instant::now() + ASK_EVERY + began.elapsed() / 20;
        tokio::time::sleep_until(next.min(began + within)).await;
    }
}

/// Waits until a condition holds.
pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    within(PATIENCE, what, async || holds().await.then_some(())).await;
}
