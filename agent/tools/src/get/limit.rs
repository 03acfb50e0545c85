//! How fast bytes may come: for one file, and for all calls of one home together.
//!
//! What is not read stays in the kernel's buffers, and the sender slows down.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darter_common::rate::RateLimit;
use tokio::time::Instant;

/// How often the calls of one home are counted.
const COUNT_EVERY: Duration = Duration::from_secs(1);

/// Calls of one home that are told apart. Who finds no place counts as one more than these.
const PLACES: usize = 64;

/// The folder of a home that has a file for each place.
const FOLDER: &str = "limits";

/// The rates that a call keeps to.
pub(super) struct Limits {
    /// What the limit follows.
    rate: Arc<AtomicU64>,
    limit: RateLimit,
    local: u64,
    share: Option<Share>,
}

impl Limits {
    /// `local` bytes per second, or no limit where that is 0, and what `share` gives.
    pub(super) fn new(local: u64, share: Option<Share>) -> Self {
        let rate = Arc::new(AtomicU64::new(local));
        Self {
            limit: RateLimit::following(rate.clone()),
            rate,
            local,
            share,
        }
    }

    /// Waits until `bytes`, which have come, are within the limits.
    pub(super) async fn pass(&mut self, bytes: usize) {
        let all = self.share.as_mut().map(Share::rate);
        let rate = [self.local, all.unwrap_or(0)]
            .into_iter()
            .filter(|rate| *rate > 0)
            .min();
        self.rate.store(rate.unwrap_or(0), Ordering::Relaxed);
        self.limit.count(bytes as u64);
        self.limit.clear().await;
    }
}

/// The part that one call has of a rate for all. Each call holds a locked file; the system unlocks it however the call ends.
pub(super) struct Share {
    folder: PathBuf,
    own: Option<(usize, File)>,
    total: u64,
    rate: u64,
    counted: Instant,
}

impl Share {
    /// Takes a place among the calls of `home`, which may have `total` bytes per second together.
    pub(super) fn join(home: &Path, total: u64) -> io::Result<Self> {
        let folder = home.join(FOLDER);
        std::fs::create_dir_all(&folder)?;
        let mut own = None;
        for place in 0..PLACES {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(folder.join(place.to_string()))?;
            match file.try_lock() {
                Ok(()) => {
                    own = Some((place, file));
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
            counted: Instant::now(),
        };
        share.count();
        Ok(share)
    }

    /// Bytes per second for this call, as many calls as there are at present.
    pub(super) fn rate(&mut self) -> u64 {
        if self.counted.elapsed() >= COUNT_EVERY {
            self.count();
        }
        self.rate
    }

    fn count(&mut self) {
        let own = self.own.as_ref().map(|(place, _)| *place);
        let mut others = 0;
        for place in (0..PLACES).filter(|place| Some(*place) != own) {
            // Places are taken from the first on, and their files stay.
            let Ok(file) = File::open(self.folder.join(place.to_string())) else {
                break;
            };
            // Shared, so that those who count do not count each other.
            others += u64::from(matches!(
                file.try_lock_shared(),
                Err(TryLockError::WouldBlock)
            ));
        }
        self.rate = (self.total / (others + 1)).max(1);
        self.counted = Instant::now();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_of_one_home_share_and_whoever_ends_leaves_his_part() {
        let home = tempfile::tempdir().unwrap();
        let mut first = Share::join(home.path(), 12).unwrap();
        assert_eq!(first.rate(), 12);
        let mut second = Share::join(home.path(), 12).unwrap();
        let third = Share::join(home.path(), 12).unwrap();
        assert_eq!((third.rate, second.rate), (4, 6));
        tokio::time::advance(COUNT_EVERY).await;
        assert_eq!((first.rate(), second.rate()), (4, 4));
        drop(first);
        tokio::time::advance(COUNT_EVERY).await;
        assert_eq!(second.rate(), 6);
        drop((second, third));
        let elsewhere = tempfile::tempdir().unwrap();
        let _other = Share::join(elsewhere.path(), 12).unwrap();
        assert_eq!(Share::join(home.path(), 12).unwrap().rate(), 12);
    }
}
