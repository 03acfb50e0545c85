//! Finds the passwords for a repository, in the order in which the kubelet tries them. A password's
//! *key* is the pattern for the repositories that it covers, such as `registry.example.org/team`.

use std::cmp::Reverse;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;

use crate::pattern::ImagePattern;

/// The start of the names of Docker Hub's repositories.
const DOCKER_HUB_PREFIX: &str = "docker.io/";

/// The key that docker writes for Docker Hub, without its scheme and `/v1/`. Its password is the
/// fallback for those repositories on Docker Hub that no other key matches.
const DOCKER_HUB_KEY: &str = "index.docker.io";

/// A set of passwords, each as the value of a Basic `Authorization` header that is marked as
/// sensitive.
#[derive(Debug, Default)]
pub(crate) struct Keyring {
    entries: Vec<(ImagePattern, HeaderValue)>,
}

impl Keyring {
    /// Adds the `USER:PASSWORD` for a key. A malformed key is ignored. So is an empty user with an
    /// empty password, which stands for anonymous access.
    pub(crate) fn add(&mut self, key: &str, user_and_password: &[u8]) {
        let basic = format!("Basic {}", STANDARD.encode(user_and_password));
        if user_and_password != b":"
            && let Some(pattern) = ImagePattern::parse_key(key)
            && let Ok(mut password) = HeaderValue::try_from(basic)
        {
            password.set_sensitive(true);
            self.entries.push((pattern, password));
        }
    }

    /// Adds the passwords of `other`. If both keyrings have the same key, `lookup` returns the
    /// password of `self` first.
    pub(crate) fn extend(&mut self, other: &Self) {
        self.entries.extend_from_slice(&other.entries);
    }

    /// Returns all passwords.
    pub(crate) fn passwords(&self) -> impl Iterator<Item = &HeaderValue> {
        self.entries.iter().map(|(_, password)| password)
    }

    /// Returns the passwords for `repository`, which includes its registry. The password with the
    /// most specific key comes first.
    pub(crate) fn lookup(&self, repository: &str) -> impl Iterator<Item = &HeaderValue> {
        let entries = self.entries.iter();
        let mut found: Vec<_> = entries
            .clone()
            .filter(|(key, _)| key.matches(repository))
            .collect();
        // A pattern's `sort_key` is its host, port and path as text.
        if found.is_empty() && repository.starts_with(DOCKER_HUB_PREFIX) {
            found.extend(entries.filter(|(key, _)| key.sort_key() == DOCKER_HUB_KEY));
        }
        // In descending order, a longer path comes before a shorter one, and a literal label before
        // a wildcard.
        found.sort_by_cached_key(|(key, _)| Reverse(key.sort_key()));
        found.into_iter().map(|(_, password)| password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_key_comes_first() {
        let docker_hub_key = "https://index.docker.io/v1/";
        let keys = [
            "r.example/a",
            "*.example",
            "https://r.example/v2/a/b",
            "r.example",
            "docker.io/team",
            docker_hub_key,
        ];
        let mut keyring = Keyring::default();
        // Each key serves as its own `USER:PASSWORD`, so a result shows which key has matched.
        for key in keys {
            keyring.add(key, key.as_bytes());
        }
        keyring.add("r.example/a/b/c", b":");
        for (repository, expected) in [
            ("r.example/a/b/c", &[keys[2], keys[0], keys[3], keys[1]][..]),
            ("s.example/a", &[keys[1]]),
            ("docker.io/team/a", &[keys[4]]),
            ("docker.io/library/a", &[docker_hub_key]),
            ("other.test/a", &[]),
        ] {
            let basic = |key| format!("Basic {}", STANDARD.encode(key));
            let expected: Vec<_> = expected.iter().map(basic).collect();
            let found: Vec<_> = keyring.lookup(repository).cloned().collect();
            assert_eq!(found, expected, "{repository}");
        }
    }
}
