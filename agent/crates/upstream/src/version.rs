//! Identifies a version of a file by its validators (RFC 9110, 8.8).

use http::HeaderMap;
use http::header::{DATE, ETAG, HeaderValue, LAST_MODIFIED};

/// A modification date is a strong validator only if it is this much older than the response,
/// because dates have a resolution of one second (RFC 9110, 8.8.2.2).
const SETTLED_SECONDS: u64 = 1;

/// A value that identifies exactly one version of a file.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum FileVersion {
    /// A strong entity tag.
    #[serde(rename = "Tag")]
    ETag(#[serde(with = "crate::serialized::value")] HeaderValue),
    /// The modification date, used if there is no strong entity tag.
    #[serde(rename = "Modified")]
    LastModified(#[serde(with = "crate::serialized::value")] HeaderValue),
    /// The entity tag of a file whose URL is immutable, such as a URL that names a commit. Every
    /// response for that URL has this version, whatever its own entity tag.
    #[serde(rename = "Fixed")]
    ImmutableUrl(#[serde(with = "crate::serialized::value")] HeaderValue),
}

impl FileVersion {
    /// Returns the response's version, or `None` if it has no strong validator.
    pub fn from_response(response: &HeaderMap) -> Option<Self> {
        let tag = response
            .get(ETAG)
            .filter(|tag| tag.as_bytes().starts_with(b"\""));
        let modified = || response.get(LAST_MODIFIED).filter(|_| is_settled(response));
        tag.cloned()
            .map(Self::ETag)
            .or_else(|| modified().cloned().map(Self::LastModified))
    }

    /// Returns whether a response has this version.
    pub fn matches(&self, response: &HeaderMap) -> bool {
        match self {
            Self::ETag(tag) => response.get(ETAG) == Some(tag),
            Self::LastModified(modified) => response.get(LAST_MODIFIED) == Some(modified),
            Self::ImmutableUrl(_) => true,
        }
    }

    /// Returns the validator's header value.
    pub fn value(&self) -> &HeaderValue {
        match self {
            Self::ETag(value) | Self::LastModified(value) | Self::ImmutableUrl(value) => value,
        }
    }
}

/// Returns whether `Last-Modified` is old enough to be a strong validator.
fn is_settled(response: &HeaderMap) -> bool {
    let time = |name| httpdate::parse_http_date(response.get(name)?.to_str().ok()?).ok();
    let age = time(DATE)
        .zip(time(LAST_MODIFIED))
        .and_then(|(now, then)| now.duration_since(then).ok());
    age.is_some_and(|age| age.as_secs() >= SETTLED_SECONDS)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const NOON: &str = "Mon, 21 Dec 2026 12:00:00 GMT";
    const LATER: &str = "Mon, 21 Dec 2026 12:00:01 GMT";

    fn response(headers: &[(&'static str, &str)]) -> HeaderMap {
        headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn only_strong_validators_identify_a_version() {
        let strong = response(&[("etag", "\"a\""), ("last-modified", NOON), ("date", NOON)]);
        assert_eq!(
            FileVersion::from_response(&strong),
            Some(FileVersion::ETag("\"a\"".parse().unwrap()))
        );
        let dated = response(&[
            ("etag", "W/\"a\""),
            ("last-modified", NOON),
            ("date", LATER),
        ]);
        assert_eq!(
            FileVersion::from_response(&dated),
            Some(FileVersion::LastModified(NOON.parse().unwrap()))
        );
        for vague in [
            &[("etag", "W/\"a\"")][..],
            &[("last-modified", NOON), ("date", NOON)],
            &[("last-modified", LATER), ("date", NOON)],
            &[("last-modified", NOON)],
            &[("last-modified", "yesterday"), ("date", LATER)],
            &[],
        ] {
            assert_eq!(
                FileVersion::from_response(&response(vague)),
                None,
                "{vague:?}"
            );
        }
        let version = FileVersion::from_response(&strong).unwrap();
        assert!(
            version.matches(&strong)
                && !version.matches(&dated)
                && !version.matches(&HeaderMap::new())
        );
    }
}
