//! The bounded cache in which the adapters for registries, files and the hub store their grants.
//!
//! It reads no clock and takes no lock: its owner passes in the time.

use std::hash::Hash;
use std::num::NonZeroUsize;

use lru::LruCache;
use tokio::time::Instant;

/// An upstream's responses to authorization checks. A key names a client and some content. When the
/// cache is full, it evicts the least recently used entry, so that entry's client is checked again
/// at its next request for the content.
pub(crate) struct GrantCache<K: Hash + Eq, V>(LruCache<K, CachedCheck<V>>);

/// The upstream's response to one check, and the time until which it is valid. The response may be
/// a refusal.
pub(crate) struct CachedCheck<V> {
    pub(crate) value: V,
    /// For a registry, the time at which the agent sent the check. A grant is void if, after this
    /// time, the registry has refused the same client access to the repository or to the whole
    /// registry. The adapters for files and the hub do not read this field.
    pub(crate) asked_at: Instant,
    pub(crate) expires_at: Instant,
}

impl<K: Hash + Eq + Clone, V> GrantCache<K, V> {
    pub(crate) fn new(capacity: NonZeroUsize) -> Self {
        Self(LruCache::sparse(capacity))
    }

    /// Returns an entry, unless it has expired. Only an entry from this method may authorize a
    /// client.
    pub(crate) fn get(&mut self, key: &K, now: Instant) -> Option<&CachedCheck<V>> {
        self.0.get(key).filter(|entry| now < entry.expires_at)
    }

    /// Returns an entry even if it has expired, for a caller that does not authorize with it, and
    /// only needs what the response says about the content, such as its digest.
    pub(crate) fn get_even_if_expired(&mut self, key: &K) -> Option<&CachedCheck<V>> {
        self.0.get(key)
    }

    /// Like [`Self::get_even_if_expired`], but this does not delay the entry's eviction.
    pub(crate) fn peek(&self, key: &K) -> Option<&CachedCheck<V>> {
        self.0.peek(key)
    }

    pub(crate) fn value_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.peek_mut(key).map(|entry| &mut entry.value)
    }

    pub(crate) fn insert(&mut self, key: K, entry: CachedCheck<V>) {
        self.0.put(key, entry);
    }

    pub(crate) fn remove(&mut self, key: &K) {
        self.0.pop(key);
    }

    /// Removes every entry that `is_revoked` selects. This scans the whole cache, so it suits only
    /// the rare case that an upstream withdraws content or access.
    pub(crate) fn revoke(&mut self, is_revoked: impl Fn(&K, &V) -> bool) {
        let revoked = self
            .0
            .iter()
            .filter(|(key, entry)| is_revoked(key, &entry.value));
        let keys: Vec<K> = revoked.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.remove(key);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() == self.0.cap().get()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LIFETIME: Duration = Duration::from_secs(60);
    const CAPACITY: NonZeroUsize = NonZeroUsize::new(2).unwrap();

    /// Returns a cache into which each character of `keys` has been inserted as a key.
    fn cache_with(keys: &str, now: Instant) -> GrantCache<char, ()> {
        let mut cache = GrantCache::new(CAPACITY);
        for key in keys.chars() {
            let grant = CachedCheck {
                value: (),
                asked_at: now,
                expires_at: now + LIFETIME,
            };
            cache.insert(key, grant);
        }
        cache
    }

    #[test]
    fn an_expired_or_evicted_grant_authorizes_nobody() {
        let now = Instant::now();
        let mut cache = cache_with("abc", now);
        assert!(cache.is_full() && cache.peek(&'a').is_none());
        assert!(cache.get(&'b', now + LIFETIME / 2).is_some());
        assert!(cache.get(&'b', now + LIFETIME).is_none());
        assert!(cache.get_even_if_expired(&'b').is_some());
    }

    #[test]
    fn a_revoked_grant_leaves_nothing_behind() {
        let now = Instant::now();
        let mut cache = cache_with("ab", now);
        cache.revoke(|key, ()| *key == 'a');
        assert!(cache.get_even_if_expired(&'a').is_none());
        assert!(cache.get(&'b', now).is_some());
    }
}
