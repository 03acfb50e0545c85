//! Download rate limits, for one invocation and for all invocations that share a state
//! directory (`--home`).
//!
//! An invocation limits its rate by delaying its reads. Unread data stays in the kernel's buffers,
//! which slows the sender down.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darter_common::rate::RateLimit;
use tokio::time::Instant;

/// How often the running invocations that share a state directory are counted.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The number of slots per state directory. A slot is a file that one running invocation locks, so
/// that the others can count it. An invocation that finds none free still counts itself.
const SLOTS: usize = 64;

/// The subdirectory with one lock file per slot.
const FOLDER: &str = "limits";

/// The rate limits of an invocation.
pub(super) struct GetLimits {
    /// The bytes per second that `limit` currently allows, or 0 for no limit.
    rate: Arc<AtomicU64>,
    limit: RateLimit,
    /// The limit of this invocation alone, in bytes per second, or 0 for none.
    local: u64,
    share: Option<RateShare>,
}

impl GetLimits {
    /// Limits an invocation to `local` bytes per second (0 for no limit) and to its `share`.
    pub(super) fn new(local: u64, share: Option<RateShare>) -> Self {
        let rate = Arc::new(AtomicU64::new(local));
        Self {
            limit: RateLimit::with_shared_rate(rate.clone()),
            rate,
            local,
            share,
        }
    }

    /// Accounts for received `bytes` and waits until they are within the limits.
    pub(super) async fn throttle(&mut self, bytes: usize) {
        let shared_rate = self.share.as_mut().map(RateShare::current_bytes_per_second);
        // The lower of the two limits applies, and 0 stands for no limit.
        let rate = [self.local, shared_rate.unwrap_or(0)]
            .into_iter()
            .filter(|rate| *rate > 0)
            .min();
        self.rate.store(rate.unwrap_or(0), Ordering::Relaxed);
        self.limit.record_bytes(bytes as u64);
        self.limit.wait_for_capacity().await;
    }
}

/// One invocation's share of a total rate. Each invocation holds a file lock, which the system
/// releases however the invocation ends.
pub(super) struct RateShare {
    folder: PathBuf,
    /// The slot that this invocation has locked, unless all were taken.
    own: Option<(usize, File)>,
    /// The bytes per second of all invocations together.
    total: u64,
    /// This invocation's part of `total`.
    rate: u64,
    counted_at: Instant,
}

impl RateShare {
    /// Takes a slot among the invocations with the state directory `home`, which share `total`
    /// bytes per second.
    pub(super) fn join(home: &Path, total: u64) -> io::Result<Self> {
        let folder = home.join(FOLDER);
        std::fs::create_dir_all(&folder)?;
        let mut own = None;
        for slot in 0..SLOTS {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(folder.join(slot.to_string()))?;
            match file.try_lock() {
                Ok(()) => {
                    own = Some((slot, file));
                    break;
                }
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        let mut share = Self {
            folder,
            own,
            total,
            rate: total,
            counted_at: Instant::now(),
        };
        share.recount();
        Ok(share)
    }

    /// Returns this invocation's rate, given the current number of invocations.
    pub(super) fn current_bytes_per_second(&mut self) -> u64 {
        if self.counted_at.elapsed() >= RECOUNT_INTERVAL {
            self.recount();
        }
        self.rate
    }

    /// Counts the other invocations by their locks, and divides the total rate equally.
    fn recount(&mut self) {
        let own = self.own.as_ref().map(|(slot, _)| *slot);
        let mut others = 0;
        for slot in (0..SLOTS).filter(|slot| Some(*slot) != own) {
            // Slots are taken in order and their files are never removed.
            let Ok(file) = File::open(self.folder.join(slot.to_string())) else {
                break;
            };
            // Use a shared lock, so that concurrent counts do not count each other.
            if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
                others += 1;
            }
        }
        self.rate = (self.total / (others + 1)).max(1);
        self.counted_at = Instant::now();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn invocations_share_the_rate_and_release_it_on_exit() {
        let home = tempfile::tempdir().unwrap();
        let mut first = RateShare::join(home.path(), 12).unwrap();
        assert_eq!(first.current_bytes_per_second(), 12);
        let mut second = RateShare::join(home.path(), 12).unwrap();
        let third = RateShare::join(home.path(), 12).unwrap();
        assert_eq!((third.rate, second.rate), (4, 6));
        tokio::time::advance(RECOUNT_INTERVAL).await;
        assert_eq!(
            (
                first.current_bytes_per_second(),
                second.current_bytes_per_second()
            ),
            (4, 4)
        );
        drop(first);
        tokio::time::advance(RECOUNT_INTERVAL).await;
        assert_eq!(second.current_bytes_per_second(), 6);
        drop((second, third));
        let elsewhere = tempfile::tempdir().unwrap();
        let _other = RateShare::join(elsewhere.path(), 12).unwrap();
        assert_eq!(
            RateShare::join(home.path(), 12)
                .unwrap()
                .current_bytes_per_second(),
            12
        );
    }
}
