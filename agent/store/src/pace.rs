//! Notices a disk that makes clients wait.
//!
//! - A disk is *behind* while writes to it take most of a blob's time. New pieces then stay in
//!   memory.
//! - A disk *hangs* while an operation that a pull waits for is overdue. The cache then fails at
//!   once, and its clients continue at their sources.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::clock;
use darter_common::lock::lock;
use tokio::time::timeout;

/// How long an operation may take. huggingface_hub gives up after ten seconds.
const HANG_TIME: Duration = Duration::from_secs(7);

/// The time that it has left once it is found overdue. The whole process may have been stopped.
const GRACE: Duration = Duration::from_secs(1);

/// The time over which a blob's writes are judged.
const WINDOW: Duration = Duration::from_secs(1);

/// How long a disk counts as behind. It writes its backlog meanwhile.
const BEHIND_TIME: Duration = Duration::from_secs(10);

/// The state of the cache's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskPace {
    behind_until: Mutex<Option<Instant>>,
    operations: Operations,
}

/// The deadline of each operation in progress, oldest first, and whether it includes the grace.
type Operations = Arc<Mutex<BTreeMap<u64, (Instant, bool)>>>;

/// The recent writes of one blob: the start of the window, and their time within it.
#[derive(Debug, Default)]
pub(crate) struct WriteTimes(Option<(Instant, Duration)>);

/// An operation in progress. Dropping it ends the operation.
pub(crate) struct Operation(Operations, u64);

impl DiskPace {
    pub(crate) fn is_behind(&self, now: Instant) -> bool {
        lock(&self.behind_until).is_some_and(|until| now < until)
    }

    /// Records a write to the disk that has lasted from `began` until `now`.
    pub(crate) fn record_write(&self, times: &mut WriteTimes, began: Instant, now: Instant) {
        let (since, busy) = times.0.get_or_insert((began, Duration::ZERO));
        *busy += now.saturating_duration_since(began);
        let elapsed = now.saturating_duration_since(*since);
        if *busy >= WINDOW / 2 && *busy >= elapsed * 3 / 4 {
            *lock(&self.behind_until) = Some(now + BEHIND_TIME);
        }
        if elapsed >= WINDOW {
            times.0 = None;
        }
    }

    /// Returns whether the disk hangs.
    pub(crate) fn hangs(&self) -> bool {
        self.patience().is_zero()
    }

    /// Begins an operation, unless the disk hangs.
    pub(crate) fn begin(&self) -> Option<Operation> {
        if self.hangs() {
            return None;
        }
        let mut operations = lock(&self.operations);
        let number = operations.last_key_value().map_or(0, |(last, _)| last + 1);
        operations.insert(number, (clock::now() + HANG_TIME, false));
        Some(Operation(Arc::clone(&self.operations), number))
    }

    /// Waits for `result`, or until the disk hangs.
    pub(crate) async fn unless_hanging<T>(&self, result: impl Future<Output = T>) -> Option<T> {
        let mut result = std::pin::pin!(result);
        loop {
            match timeout(self.patience(), &mut result).await {
                Ok(result) => return Some(result),
                Err(_) if self.hangs() => return None,
                Err(_) => {}
            }
        }
    }

    /// Returns the time until the oldest operation is overdue.
    fn patience(&self) -> Duration {
        let (mut operations, now) = (lock(&self.operations), clock::now());
        let Some((deadline, has_grace)) = operations.values_mut().next() else {
            return HANG_TIME;
        };
        if now >= *deadline && !*has_grace {
            (*deadline, *has_grace) = (now + GRACE, true);
        }
        deadline.saturating_duration_since(now)
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        lock(&self.0).remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_behind_while_it_takes_most_of_the_time() {
        for (write_millis, gap_millis, is_behind) in [
            (1, 4, false),
            (100, 100, false),
            (50, 5, true),
            (900, 0, true),
        ] {
            let (pace, mut times, mut now) =
                (DiskPace::default(), WriteTimes::default(), clock::now());
            for _ in 0..1000 {
                let began = now + Duration::from_millis(gap_millis);
                now = began + Duration::from_millis(write_millis);
                pace.record_write(&mut times, began, now);
            }
            assert_eq!(pace.is_behind(now), is_behind, "{write_millis}");
            assert!(!pace.is_behind(now + BEHIND_TIME));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_process_does_not_take_its_disk_for_hanging() {
        let pace = DiskPace::default();
        let _interrupted = pace.begin();
        tokio::time::advance(10 * HANG_TIME).await;
        assert!(!pace.hangs());
        let finish = tokio::time::sleep(GRACE / 2);
        assert_eq!(pace.unless_hanging(finish).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_hangs_until_its_overdue_operation_ends() {
        let (pace, began) = (DiskPace::default(), clock::now());
        let stuck = pace.begin();
        tokio::time::advance(HANG_TIME / 2).await;
        let later = pace.begin();
        assert_eq!(
            pace.unless_hanging(std::future::pending::<()>()).await,
            None
        );
        assert_eq!(clock::since(began), HANG_TIME + GRACE);
        assert!(later.is_some() && pace.begin().is_none());
        drop(stuck);
        assert!(pace.begin().is_some());
    }
}
