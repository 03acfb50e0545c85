//! The pauses in which members leave an upstream alone, and the keys that say which upstream is
//! meant.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An identifier of an upstream. It is opaque, because members only need to know whether they use
/// the same upstream. A key may also stand for less than a whole upstream: the key that the agent
/// sends to homes is a hash of the blob's URL and the user name in the client's credentials, since
/// a rate limit may apply to that user alone. The agent sends a random key instead if the URL
/// contains a secret, or if the credentials have no readable user name. The default key is a
/// placeholder, for code that does not know the upstream.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct UpstreamKey(pub u64);

impl UpstreamKey {
    /// Returns the key for a text that names the upstream, such as `scheme://host:port`. The text
    /// must be canonical, since different spellings give different keys.
    #[must_use]
    pub fn of(upstream_name: &str) -> Self {
        let hash = blake3::hash(upstream_name.as_bytes());
        let mut key = [0; 8];
        key.copy_from_slice(&hash.as_bytes()[..8]);
        Self(u64::from_le_bytes(key))
    }
}

/// A time for which members should not contact an upstream. Either the upstream has asked for the
/// pause (429 or 503 with `Retry-After`), or the upstream is still preparing its response to one
/// member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The upstream, or the URL and user, that the pause applies to.
    pub registry: UpstreamKey,
    /// The remaining time.
    pub left: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_equal_only_for_the_same_upstream_name() {
        assert_eq!(
            UpstreamKey::of("https://a:443"),
            UpstreamKey::of("https://a:443")
        );
        assert_ne!(
            UpstreamKey::of("https://a:443"),
            UpstreamKey::of("http://a:443")
        );
    }
}
