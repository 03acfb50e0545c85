//! Identifies a version of a file by its validators (RFC 9110, 8.8).

use http::HeaderMap;
use http::header::{DATE, ETAG, HeaderValue, LAST_MODIFIED};

/// A modification date is a strong validator only if it is at least this much older than the
/// response's `Date`. Dates have a resolution of one second, so the file could otherwise change
/// again without getting a new date (RFC 9110, 8.8.2.2).
const STRONG_DATE_AGE_MIN_SECS: u64 = 1;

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
    /// response for that URL counts as this version, even if the response has another entity tag.
    #[serde(rename = "Fixed")]
    ImmutableUrl(#[serde(with = "crate::serialized::value")] HeaderValue),
}

impl FileVersion {
    /// Returns the response's version, or `None` if it has no strong validator.
    pub fn from_response(headers: &HeaderMap) -> Option<Self> {
        // A weak entity tag begins with `W/`, and a strong one with a quotation mark.
        let strong_tag = headers
            .get(ETAG)
            .filter(|tag| tag.as_bytes().starts_with(b"\""));
        let modified = || {
            headers
                .get(LAST_MODIFIED)
                .filter(|_| is_last_modified_strong(headers))
        };
        strong_tag
            .cloned()
            .map(Self::ETag)
            .or_else(|| modified().cloned().map(Self::LastModified))
    }

    /// Returns whether a response has this version.
    pub fn matches(&self, headers: &HeaderMap) -> bool {
        match self {
            Self::ETag(tag) => headers.get(ETAG) == Some(tag),
            Self::LastModified(modified) => headers.get(LAST_MODIFIED) == Some(modified),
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
fn is_last_modified_strong(headers: &HeaderMap) -> bool {
    let parse_date = |name| httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok();
    let age = parse_date(DATE)
        .zip(parse_date(LAST_MODIFIED))
        .and_then(|(sent, modified)| sent.duration_since(modified).ok());
    age.is_some_and(|age| age.as_secs() >= STRONG_DATE_AGE_MIN_SECS)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const NOON: &str = "Mon, 21 Dec 2026 12:00:00 GMT";
    const ONE_SECOND_LATER: &str = "Mon, 21 Dec 2026 12:00:01 GMT";

    fn header_map(headers: &[(&'static str, &str)]) -> HeaderMap {
        headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn only_strong_validators_identify_a_version() {
        let with_strong_etag =
            header_map(&[("etag", "\"a\""), ("last-modified", NOON), ("date", NOON)]);
        assert_eq!(
            FileVersion::from_response(&with_strong_etag),
            Some(FileVersion::ETag("\"a\"".parse().unwrap()))
        );
        let with_strong_date = header_map(&[
            ("etag", "W/\"a\""),
            ("last-modified", NOON),
            ("date", ONE_SECOND_LATER),
        ]);
        assert_eq!(
            FileVersion::from_response(&with_strong_date),
            Some(FileVersion::LastModified(NOON.parse().unwrap()))
        );
        for without_strong_validator in [
            &[("etag", "W/\"a\"")][..],
            &[("last-modified", NOON), ("date", NOON)],
            &[("last-modified", ONE_SECOND_LATER), ("date", NOON)],
            &[("last-modified", NOON)],
            &[("last-modified", "yesterday"), ("date", ONE_SECOND_LATER)],
            &[],
        ] {
            assert_eq!(
                FileVersion::from_response(&header_map(without_strong_validator)),
                None,
                "{without_strong_validator:?}"
            );
        }
        let version = FileVersion::from_response(&with_strong_etag).unwrap();
        assert!(
            version.matches(&with_strong_etag)
                && !version.matches(&with_strong_date)
                && !version.matches(&HeaderMap::new())
        );
    }
}
