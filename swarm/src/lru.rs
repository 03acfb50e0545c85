//! A bounded map with least-recently-used eviction.
//!
//! The map is ordered, so iteration is deterministic. Recency is measured with a counter of uses,
//! and not with a clock.

use std::collections::BTreeMap;

/// An LRU map of at most `capacity` entries.
#[derive(Debug, Clone)]
pub(crate) struct LruMap<K, V> {
    entries: BTreeMap<K, LruEntry<V>>,
    /// The key of each entry, by its `last_use`.
    keys_by_last_use: BTreeMap<u64, K>,
    /// The number of uses of all entries so far.
    use_count: u64,
    capacity: usize,
}

#[derive(Debug, Clone)]
struct LruEntry<V> {
    /// The value of `use_count` at this entry's last use.
    last_use: u64,
    value: V,
}

impl<K: Ord + Clone, V> LruMap<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            keys_by_last_use: BTreeMap::new(),
            use_count: 0,
            capacity,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns an entry without marking it as used.
    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Returns an entry and marks it as used.
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let entry = self.entries.get_mut(key)?;
        self.use_count += 1;
        if let Some(key) = self.keys_by_last_use.remove(&entry.last_use) {
            self.keys_by_last_use.insert(self.use_count, key);
        }
        entry.last_use = self.use_count;
        Some(&mut entry.value)
    }

    /// Inserts or replaces an entry and returns the evicted one, if any.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<(K, V)> {
        self.use_count += 1;
        self.keys_by_last_use.insert(self.use_count, key.clone());
        if let Some(replaced) = self.entries.insert(
            key,
            LruEntry {
                last_use: self.use_count,
                value,
            },
        ) {
            self.keys_by_last_use.remove(&replaced.last_use);
        }
        if self.entries.len() <= self.capacity {
            return None;
        }
        let (_, oldest) = self.keys_by_last_use.pop_first()?;
        self.entries
            .remove_entry(&oldest)
            .map(|(key, entry)| (key, entry.value))
    }

    /// Returns or inserts an entry and marks it as used. An evicted entry is dropped.
    pub(crate) fn get_or_insert_with(&mut self, key: K, make_value: impl FnOnce() -> V) -> &mut V {
        if self.entries.len() >= self.capacity
            && !self.entries.contains_key(&key)
            && let Some((_, oldest)) = self.keys_by_last_use.pop_first()
        {
            self.entries.remove(&oldest);
        }
        self.use_count += 1;
        let last_use = self.use_count;
        self.keys_by_last_use.insert(last_use, key.clone());
        let entry = self.entries.entry(key).or_insert_with(|| LruEntry {
            last_use,
            value: make_value(),
        });
        if entry.last_use != last_use {
            self.keys_by_last_use.remove(&entry.last_use);
            entry.last_use = last_use;
        }
        &mut entry.value
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.keys_by_last_use.remove(&entry.last_use);
        Some(entry.value)
    }

    /// Every entry, ordered by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, entry)| (key, &entry.value))
    }

    /// Every entry, least recently used first.
    pub(crate) fn least_recently_used_first(&self) -> impl Iterator<Item = (&K, &V)> {
        self.keys_by_last_use
            .values()
            .filter_map(|key| self.entries.get_key_value(key))
            .map(|(key, entry)| (key, &entry.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_the_least_recently_used() {
        let mut map = LruMap::new(2);
        assert_eq!(map.insert("a", 1), None);
        assert_eq!(map.insert("b", 2), None);
        assert_eq!(map.get_mut(&"a"), Some(&mut 1));
        assert_eq!(map.insert("c", 3), Some(("b", 2)));
        assert_eq!(map.insert("a", 4), None);
        assert_eq!(map.insert("d", 5), Some(("c", 3)));
        assert_eq!(map.remove(&"a"), Some(4));
        assert_eq!(
            (map.len(), map.peek(&"d"), map.peek(&"a")),
            (1, Some(&5), None)
        );
        assert_eq!(map.keys_by_last_use.len(), 1);
    }
}
