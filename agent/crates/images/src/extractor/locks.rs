//! A lock for each digest, so that one job does what several need.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use darter_common::lock::lock;
use darter_tracker::Digest;
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Default)]
pub(super) struct DigestLocks(std::sync::Mutex<BTreeMap<Digest, Weak<Mutex<()>>>>);

impl DigestLocks {
    pub(super) async fn lock(&self, digest: Digest) -> OwnedMutexGuard<()> {
        self.mutex(digest).lock_owned().await
    }

    fn mutex(&self, digest: Digest) -> Arc<Mutex<()>> {
        let mut mutexes = lock(&self.0);
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = mutexes.get(&digest).and_then(Weak::upgrade);
        let mutex = mutex.unwrap_or_default();
        mutexes.insert(digest, Arc::downgrade(&mutex));
        mutex
    }
}
