//! A bounded map that several async tasks can share.

use std::borrow::Borrow;
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard};

use lru::LruCache;

use crate::lock::lock;

/// A map of at most `MAX` entries. When it is full, it evicts the least recently used entry.
#[derive(Debug)]
pub struct LruTable<K: Hash + Eq, V, const MAX: usize>(Mutex<LruCache<K, V>>);

impl<K: Hash + Eq, V, const MAX: usize> Default for LruTable<K, V, MAX> {
    fn default() -> Self {
        let capacity = const { NonZeroUsize::new(MAX).unwrap() };
        Self(Mutex::new(LruCache::sparse(capacity)))
    }
}

impl<K: Hash + Eq, V, const MAX: usize> LruTable<K, V, MAX> {
    /// Locks the entries, so that the caller can take several steps atomically.
    pub fn lock(&self) -> MutexGuard<'_, LruCache<K, V>> {
        lock(&self.0)
    }

    /// Sets the value of a key.
    pub fn insert(&self, key: K, value: V) {
        self.lock().put(key, value);
    }
}

impl<K: Hash + Eq, V: Clone, const MAX: usize> LruTable<K, V, MAX> {
    /// Returns the value of a key, and marks the entry as used.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.lock().get(key).cloned()
    }

    /// Returns the value of a key. If there is none, it first inserts the result of `new_value`.
    pub fn get_or_insert(&self, key: K, new_value: impl FnOnce() -> V) -> V {
        self.lock().get_or_insert(key, new_value).clone()
    }
}
