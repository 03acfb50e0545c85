//! Detects blobs that the container runtime has downloaded without this agent. In this module, a
//! *bypass* is such a download, and not a request that the agent forwards.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use darter_tracker::Digest;
use lru::LruCache;
use prometheus_client::metrics::counter::Counter;

use darter_common::lock::lock;

/// The number of digests to remember. The digest of a served blob is needed until the agent finds
/// that blob in the runtime's store, which it scans every few seconds. Beyond this number, the
/// least recently seen digest is evicted.
const DIGESTS_MAX: usize = 8192;

/// Smaller blobs never count as a bypass, because they may be manifests or other records that the
/// runtime has written itself.
const BLOB_BYTES_MIN: u64 = 1 << 20;

/// If two image pulls bypass the agent within this time, the cause is probably a lasting one. A
/// single bypass may only be an image that was loaded from an archive.
const RECURRENCE_WINDOW: Duration = Duration::from_secs(3600);

/// Blobs that the runtime stores within this time of each other count as one image pull.
const SAME_PULL_GAP_MAX: Duration = Duration::from_secs(30);

/// Compares the blobs that clients have received with those that the runtime stores.
#[derive(Debug)]
pub struct RuntimeBypassLog {
    seen: Mutex<SeenBlobs>,
    bypassed_bytes: Counter,
}

#[derive(Debug)]
struct SeenBlobs {
    /// The blobs that this agent has served, or has already counted as a bypass.
    digests: LruCache<Digest, ()>,
    /// When this agent last served a blob.
    last_served_at: Option<SystemTime>,
    /// When the runtime last stored a blob that this agent had not served.
    last_bypass_at: Option<SystemTime>,
    /// Whether several image pulls have bypassed the agent, each within [`RECURRENCE_WINDOW`] of
    /// the one before.
    is_recurring: bool,
}

impl RuntimeBypassLog {
    pub(super) fn new(bypassed_bytes: Counter) -> Self {
        let seen = Mutex::new(SeenBlobs {
            digests: LruCache::unbounded(),
            last_served_at: None,
            last_bypass_at: None,
            is_recurring: false,
        });
        Self {
            seen,
            bypassed_bytes,
        }
    }

    /// Records that a client receives a blob from this agent.
    pub fn record_served(&self, digest: Digest) {
        let mut seen = lock(&self.seen);
        seen.insert(digest);
        seen.last_served_at = Some(SystemTime::now());
    }

    /// Records a blob in the runtime's content store whose download began after this agent started.
    /// The blob counts as a bypass unless this agent has served or already counted it, or it is
    /// smaller than `BLOB_BYTES_MIN`.
    pub fn count_if_bypassed(&self, digest: Digest, length: u64, stored_at: SystemTime) {
        let mut seen = lock(&self.seen);
        if length >= BLOB_BYTES_MIN && seen.insert(digest) {
            let is_recent = |time: &SystemTime| *time + RECURRENCE_WINDOW > stored_at;
            let recent_bypass_at = seen.last_bypass_at.filter(is_recent);
            let is_other_pull =
                recent_bypass_at.is_some_and(|time| time + SAME_PULL_GAP_MAX < stored_at);
            seen.is_recurring = recent_bypass_at.is_some() && (seen.is_recurring || is_other_pull);
            seen.last_bypass_at = seen.last_bypass_at.max(Some(stored_at));
            self.bypassed_bytes.inc_by(length);
        }
    }

    /// Returns the bytes that the runtime has downloaded without this agent.
    #[must_use]
    pub fn bypassed_bytes(&self) -> u64 {
        self.bypassed_bytes.get()
    }

    /// Returns the time of the latest bypass. If the agent has served a blob since then, the
    /// runtime evidently uses the agent, so this returns `None` unless several image pulls have
    /// bypassed the agent, each within `RECURRENCE_WINDOW` of the one before.
    #[must_use]
    pub fn latest_bypass(&self) -> Option<SystemTime> {
        let seen = lock(&self.seen);
        let last_bypass_at = seen.last_bypass_at?;
        let has_served_since = seen.last_served_at >= Some(last_bypass_at);
        if has_served_since && !seen.is_recurring {
            return None;
        }
        Some(last_bypass_at)
    }
}

impl SeenBlobs {
    /// Remembers a digest, and returns whether it is new.
    fn insert(&mut self, digest: Digest) -> bool {
        let is_new = self.digests.put(digest, ()).is_none();
        if self.digests.len() > DIGESTS_MAX {
            self.digests.pop_lru();
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bypass_counts_once_and_is_reported_until_a_blob_is_served() {
        let log = RuntimeBypassLog::new(Counter::default());
        let [served, small, bypassed] =
            [1, 2, 3].map(|digest_byte| Digest::Sha256([digest_byte; 32]));
        let at = SystemTime::now() - Duration::from_secs(1);
        log.count_if_bypassed(small, BLOB_BYTES_MIN - 1, at);
        assert_eq!(log.latest_bypass(), None);
        for _ in 0..2 {
            log.count_if_bypassed(bypassed, BLOB_BYTES_MIN, at);
        }
        assert_eq!(
            (log.latest_bypass(), log.bypassed_bytes()),
            (Some(at), BLOB_BYTES_MIN)
        );
        log.record_served(served);
        let later = at + Duration::from_secs(3600);
        log.count_if_bypassed(served, BLOB_BYTES_MIN, later);
        assert_eq!(
            (log.latest_bypass(), log.bypassed_bytes()),
            (None, BLOB_BYTES_MIN)
        );
    }

    #[test]
    fn recurring_bypasses_are_reported_although_blobs_are_served() {
        let log = RuntimeBypassLog::new(Counter::default());
        let start = SystemTime::now() - 3 * RECURRENCE_WINDOW;
        // The seconds from the start to each bypass, and whether a bypass is reported after the
        // agent has then served a blob. The steps are three image pulls, and the third comes more
        // than `RECURRENCE_WINDOW` after the second.
        let steps = [
            (0, false),
            (5, false),
            (600, true),
            (605, true),
            (5000, false),
        ];
        for (digest_byte, (seconds, is_reported)) in (1..).zip(steps) {
            let at = start + Duration::from_secs(seconds);
            log.count_if_bypassed(Digest::Sha256([digest_byte; 32]), BLOB_BYTES_MIN, at);
            log.record_served(Digest::Sha256([0; 32]));
            assert_eq!(log.latest_bypass().is_some(), is_reported, "{seconds}");
        }
    }
}
