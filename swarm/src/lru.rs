//! A bounded map with least-recently-used eviction.
//!
//! The map is ordered, so iteration is deterministic. Recency is measured in uses rather than time.

use std::collections::BTreeMap;

/// An LRU map of at most `max` entries.
#[derive(Debug, Clone)]
pub(crate) struct LruMap<K, V> {
    entries: BTreeMap<K, LruEntry<V>>,
    order: BTreeMap<u64, K>,
    uses: u64,
    max: usize,
}

#[derive(Debug, Clone)]
struct LruEntry<V> {
    last_use: u64,
    value: V,
}

impl<K: Ord + Clone, V> LruMap<K, V> {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            order: BTreeMap::new(),
            uses: 0,
            max,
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
        self.uses += 1;
        if let Some(key) = self.order.remove(&entry.last_use) {
            self.order.insert(self.uses, key);
        }
        entry.last_use = self.uses;
        Some(&mut entry.value)
    }

    /// Inserts or replaces an entry and returns the evicted one, if any.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<(K, V)> {
        self.uses += 1;
        self.order.insert(self.uses, key.clone());
        if let Some(before) = self.entries.insert(
            key,
            LruEntry {
                last_use: self.uses,
                value,
            },
        ) {
            self.order.remove(&before.last_use);
        }
        if self.entries.len() <= self.max {
            return None;
        }
        let (_, oldest) = self.order.pop_first()?;
        self.entries
            .remove_entry(&oldest)
            .map(|(key, entry)| (key, entry.value))
    }

    /// Returns or inserts an entry and marks it as used. An evicted entry is dropped.
    pub(crate) fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        if self.entries.len() >= self.max
            && !self.entries.contains_key(&key)
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.entries.remove(&oldest);
        }
        self.uses += 1;
        let last_use = self.uses;
        self.order.insert(last_use, key.clone());
        let entry = self.entries.entry(key).or_insert_with(|| LruEntry {
            last_use,
            value: make(),
        });
        if entry.last_use != last_use {
            self.order.remove(&entry.last_use);
            entry.last_use = last_use;
        }
        &mut entry.value
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.order.remove(&entry.last_use);
        Some(entry.value)
    }

    /// Every entry, ordered by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, entry)| (key, &entry.value))
    }

    /// Every entry, least recently used first.
    pub(crate) fn oldest_first(&self) -> impl Iterator<Item = (&K, &V)> {
        self.order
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
        let mut recent = LruMap::new(2);
        assert_eq!(recent.insert("a", 1), None);
        assert_eq!(recent.insert("b", 2), None);
        assert_eq!(recent.get_mut(&"a"), Some(&mut 1));
        assert_eq!(recent.insert("c", 3), Some(("b", 2)));
        assert_eq!(recent.insert("a", 4), None);
        assert_eq!(recent.insert("d", 5), Some(("c", 3)));
        assert_eq!(recent.remove(&"a"), Some(4));
        assert_eq!(
            (recent.len(), recent.peek(&"d"), recent.peek(&"a")),
            (1, Some(&5), None)
        );
        assert_eq!(recent.order.len(), 1);
    }
}
