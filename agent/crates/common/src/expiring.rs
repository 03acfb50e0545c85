//! A bounded cache whose entries expire, by tokio's clock.

use std::borrow::Borrow;
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use lru::LruCache;
use tokio::time::Instant;

use crate::lock::lock;

/// A map that forgets an entry a fixed time after it was inserted. When it is full, it evicts the
/// least recently used entry.
#[derive(Debug)]
pub struct Expiring<K: Hash + Eq, V = ()> {
    /// Each value with the time of its insertion. An expired entry stays until it is evicted or
    /// replaced.
    entries: Mutex<LruCache<K, (V, Instant)>>,
    lifetime: Duration,
}

impl<K: Hash + Eq, V: Clone> Expiring<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub fn new(capacity: NonZeroUsize, lifetime: Duration) -> Self {
        let entries = Mutex::new(LruCache::new(capacity));
        Self { entries, lifetime }
    }

    /// Returns the value of a key, unless it has expired. Reading does not extend its life.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.get_with_age(key).map(|(value, _)| value)
    }

    /// Like [`Self::get`], with the time since the value was inserted.
    pub fn get_with_age<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<(V, Duration)>
    where
        K: Borrow<Q>,
    {
        let mut entries = lock(&self.entries);
        let (value, inserted) = entries.get(key)?;
        let age = inserted.elapsed();
        (age < self.lifetime).then(|| (value.clone(), age))
    }

    /// Returns the first result of `pick` among the values that have not expired.
    pub fn find_map<T>(&self, pick: impl FnMut(&V) -> Option<T>) -> Option<T> {
        let entries = lock(&self.entries);
        let alive = entries
            .iter()
            .filter(|(_, (_, inserted))| inserted.elapsed() < self.lifetime);
        alive.map(|(_, (value, _))| value).find_map(pick)
    }

    /// Sets the value of a key for a full lifetime.
    pub fn insert(&self, key: K, value: V) {
        lock(&self.entries).put(key, (value, Instant::now()));
    }

    /// Forgets a key.
    pub fn remove(&self, key: &K) {
        lock(&self.entries).pop(key);
    }
}

impl<K: Hash + Eq> Expiring<K> {
    /// Returns whether a key was inserted within the lifetime.
    pub fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Inserts a key unless it is present, and returns whether it was inserted. For one key, that
    /// happens at most once per lifetime, unless the key is evicted or removed.
    pub fn insert_if_absent(&self, key: K) -> bool {
        let mut entries = lock(&self.entries);
        let is_new = entries
            .get(&key)
            .is_none_or(|((), inserted)| inserted.elapsed() >= self.lifetime);
        if is_new {
            entries.put(key, ((), Instant::now()));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TWO: NonZeroUsize = NonZeroUsize::new(2).unwrap();
    const LIFETIME: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn only_an_insertion_extends_a_life() {
        let keys = Expiring::new(TWO, LIFETIME);
        assert!(keys.insert_if_absent('a') && keys.insert_if_absent('b'));
        advance(LIFETIME / 2).await;
        assert!(keys.contains(&'a') && !keys.insert_if_absent('a'));
        keys.insert('b', ());
        advance(LIFETIME / 2).await;
        assert!(!keys.contains(&'a') && keys.contains(&'b'));
        assert!(keys.insert_if_absent('a'));
        assert_eq!(keys.find_map(|()| Some(1)), Some(1));
        advance(LIFETIME).await;
        assert_eq!(keys.find_map(|()| Some(1)), None);
    }

    #[test]
    fn a_full_map_evicts_the_least_recently_used() {
        let map = Expiring::new(TWO, LIFETIME);
        map.insert('a', 1);
        map.insert('b', 2);
        assert_eq!(map.get(&'a'), Some(1));
        map.insert('c', 3);
        let values = || ['a', 'b', 'c'].map(|key| map.get(&key));
        assert_eq!(values(), [Some(1), None, Some(3)]);
        map.remove(&'a');
        assert_eq!(values(), [None, None, Some(3)]);
    }
}
