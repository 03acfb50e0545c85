//! The rate limits of `darter get`, for one invocation and for all invocations that share a state
//! directory (`--home`).
//!
//! An invocation limits its rate by delaying its reads. Unread data stays in the kernel's buffers,
//! which slows the sender down.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::rate::BandwidthLimit;
use tokio::time::Instant;

/// How often the running invocations that share a state directory are counted.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The number of slots per state directory. A slot is a file that one running invocation locks, so
/// that the others can count it. An invocation that finds none free still counts itself, but the
/// others do not count it.
const SLOTS: usize = 64;

/// The subdirectory with one lock file per slot.
const SLOT_DIRECTORY: &str = "limits";

/// The rate limits of an invocation.
pub(super) struct GetLimits {
    /// The bytes per second that `limit` currently allows, or 0 for no limit.
    effective_rate: Arc<AtomicU64>,
    limit: BandwidthLimit,
    /// The limit of this invocation alone, in bytes per second, or 0 for none.
    own_rate: u64,
    /// The share of the limit for all invocations together, if there is such a limit.
    share: Option<Mutex<RateShare>>,
}

impl GetLimits {
    /// Limits an invocation to `own_rate` bytes per second (0 for no limit) and to its `share`.
    pub(super) fn new(own_rate: u64, share: Option<RateShare>) -> Self {
        let effective_rate = Arc::new(AtomicU64::new(own_rate));
        Self {
            limit: BandwidthLimit::with_adjustable_rate(effective_rate.clone()),
            effective_rate,
            own_rate,
            share: share.map(Mutex::new),
        }
    }

    /// Accounts for received `bytes` and waits until the rate is within the limits again.
    pub(super) async fn throttle(&self, bytes: usize) {
        let share_of_total = self
            .share
            .as_ref()
            .map(|share| lock(share).current_bytes_per_second());
        // The lower of the two limits applies, and 0 stands for no limit.
        let rate = [self.own_rate, share_of_total.unwrap_or(0)]
            .into_iter()
            .filter(|rate| *rate > 0)
            .min();
        self.effective_rate
            .store(rate.unwrap_or(0), Ordering::Relaxed);
        self.limit.record_bytes(bytes as u64);
        self.limit.wait_for_capacity().await;
    }
}

/// One invocation's share of a total rate. Each invocation locks a slot. The kernel releases that
/// lock even if the invocation crashes.
pub(super) struct RateShare {
    slot_directory: PathBuf,
    /// The number and the file of the slot that this invocation has locked, unless all were taken.
    own_slot: Option<(usize, File)>,
    /// The bytes per second of all invocations together.
    total_rate: u64,
    /// This invocation's share of `total_rate`.
    rate: u64,
    counted_at: Instant,
}

impl RateShare {
    /// Takes a slot among the invocations that use `state_directory`, which share `total_rate`
    /// bytes per second.
    pub(super) fn join(state_directory: &Path, total_rate: u64) -> io::Result<Self> {
        let slot_directory = state_directory.join(SLOT_DIRECTORY);
        std::fs::create_dir_all(&slot_directory)?;
        let mut own_slot = None;
        for slot in 0..SLOTS {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(slot_directory.join(slot.to_string()))?;
            match file.try_lock() {
                Ok(()) => {
                    own_slot = Some((slot, file));
                    break;
                }
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        let mut share = Self {
            slot_directory,
            own_slot,
            total_rate,
            rate: total_rate,
            counted_at: Instant::now(),
        };
        share.recount();
        Ok(share)
    }

    /// Returns this invocation's share of the total rate. It is based on a count of the invocations
    /// that is at most `RECOUNT_INTERVAL` old.
    pub(super) fn current_bytes_per_second(&mut self) -> u64 {
        if self.counted_at.elapsed() >= RECOUNT_INTERVAL {
            self.recount();
        }
        self.rate
    }

    /// Counts the other invocations by their locks, and divides the total rate equally.
    fn recount(&mut self) {
        let own_slot = self.own_slot.as_ref().map(|(slot, _)| *slot);
        let mut other_invocations = 0;
        for slot in (0..SLOTS).filter(|slot| Some(*slot) != own_slot) {
            // Slots are taken in order and their files are never removed, so no slot follows a
            // missing one.
            let Ok(file) = File::open(self.slot_directory.join(slot.to_string())) else {
                break;
            };
            // A slot is occupied if it cannot be locked. This attempt asks for a shared lock,
            // because an exclusive one would make a free slot look occupied to another invocation
            // that counts at the same time.
            if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
                other_invocations += 1;
            }
        }
        self.rate = (self.total_rate / (other_invocations + 1)).max(1);
        self.counted_at = Instant::now();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn invocations_share_the_rate_and_release_it_on_exit() {
        let state_directory = tempfile::tempdir().unwrap();
        let mut first = RateShare::join(state_directory.path(), 12).unwrap();
        assert_eq!(first.current_bytes_per_second(), 12);
        let mut second = RateShare::join(state_directory.path(), 12).unwrap();
        let third = RateShare::join(state_directory.path(), 12).unwrap();
        // `second` has not counted again since `third` joined.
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
        // An invocation with another state directory is not counted.
        let other_directory = tempfile::tempdir().unwrap();
        let _other = RateShare::join(other_directory.path(), 12).unwrap();
        assert_eq!(
            RateShare::join(state_directory.path(), 12)
                .unwrap()
                .current_bytes_per_second(),
            12
        );
    }
}
