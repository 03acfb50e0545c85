//! A registry that wants to be left alone.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A registry without its name: members need to know whether they ask the same one, not which.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RegistryTag(pub u64);

impl RegistryTag {
    /// The tag of the registry at `origin`, `scheme://host:port` in one spelling per registry.
    #[must_use]
    pub fn of(origin: &str) -> Self {
        let hash = blake3::hash(origin.as_bytes());
        let mut tag = [0; 8];
        tag.copy_from_slice(&hash.as_bytes()[..8]);
        Self(u64::from_le_bytes(tag))
    }
}

/// A registry has asked to be left alone (429 or 503 with `Retry-After`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// Which one.
    pub registry: RegistryTag,
    /// For how long from now.
    pub left: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_told_apart() {
        assert_eq!(
            RegistryTag::of("https://a:443"),
            RegistryTag::of("https://a:443")
        );
        assert_ne!(
            RegistryTag::of("https://a:443"),
            RegistryTag::of("http://a:443")
        );
    }
}
