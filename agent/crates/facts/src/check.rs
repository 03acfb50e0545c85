//! The requests whose outcome is a fact of its own.

use std::fmt;

use darter_tracker::Digest;
use serde::{Deserialize, Serialize};

const MANIFEST_GET_PREFIX: &str = "GET ";

/// A request to an upstream. It is stored as a text, whose start tells the variants apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Check {
    /// A probe of this path, which begins with a slash. The fact is the response while the server
    /// is up.
    Baseline(String),
    /// A GET of this manifest. A vulnerability scanner may refuse it while a HEAD still succeeds.
    ManifestGet(Digest),
    /// A request to the token service at `scheme://host:port`. The fact says that an agent has
    /// reached it.
    Realm(String),
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Baseline(text) | Self::Realm(text) => f.write_str(text),
            Self::ManifestGet(digest) => write!(f, "{MANIFEST_GET_PREFIX}{digest}"),
        }
    }
}

impl From<Check> for String {
    fn from(check: Check) -> Self {
        check.to_string()
    }
}

impl From<String> for Check {
    fn from(text: String) -> Self {
        match text.strip_prefix(MANIFEST_GET_PREFIX).map(str::parse) {
            Some(Ok(digest)) => Self::ManifestGet(digest),
            _ if text.starts_with('/') => Self::Baseline(text),
            _ => Self::Realm(text),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::fact::Subject;

    #[test]
    fn each_check_keeps_its_stored_form() {
        const STORED_VARIANT: u8 = 12;
        let digest = Digest::Sha256([7; 32]);
        let manifest_get = format!("GET {digest}");
        let realm = "https://auth.example:443";
        for (check, text) in [
            (Check::Baseline("/v2/".to_owned()), "/v2/"),
            (Check::ManifestGet(digest), manifest_get.as_str()),
            (Check::Realm(realm.to_owned()), realm),
        ] {
            let subject = Subject::Check(check);
            let stored = postcard::to_vec(&(STORED_VARIANT, text)).unwrap();
            assert_eq!(postcard::to_vec(&subject).unwrap(), stored);
            assert_eq!(postcard::from_bytes::<Subject>(&stored).unwrap(), subject);
        }
    }
}
