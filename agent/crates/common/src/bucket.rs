//! The names of objects in S3, Google Cloud Storage and Azure Blob Storage.

use std::fmt;
use std::str::FromStr;

use http::Uri;

use crate::file_name::is_file_name;

/// The longest key in all three clouds.
const PATH_BYTES_MAX: usize = 1024;

/// The longest name of a bucket, which is Google's limit.
const BUCKET_BYTES_MAX: usize = 222;

/// The API of an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    S3,
    Google,
    Azure,
}

impl Cloud {
    /// Returns the cloud whose scheme `text` begins with.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        let mut all = [Self::S3, Self::Google, Self::Azure].into_iter();
        all.find(|cloud| text.starts_with(cloud.scheme()))
    }

    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Google => "gs://",
            Self::Azure => "az://",
        }
    }
}

/// A prefix or one object, such as `s3://models/llama/v1/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketName {
    pub cloud: Cloud,
    /// The bucket, or Azure's container.
    pub bucket: String,
    /// The key or prefix as the clouds' own commands take it, which is not percent-encoded.
    pub path: String,
}

impl BucketName {
    /// Returns whether the name may be that of one object. Otherwise it is a prefix.
    #[must_use]
    pub fn may_be_object(&self) -> bool {
        !self.path.is_empty() && !self.path.ends_with('/')
    }

    /// Returns the last part of the name.
    #[must_use]
    pub fn base_name(&self) -> &str {
        let mut parts = self.path.rsplit('/');
        parts.find(|part| !part.is_empty()).unwrap_or(&self.bucket)
    }
}

impl FromStr for BucketName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let cloud = Cloud::of(text).ok_or("expected s3://, gs:// or az://")?;
        let rest = &text[cloud.scheme().len()..];
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !is_file_name(bucket) || !bucket.bytes().all(is_allowed) {
            return Err("expected a bucket and a prefix, as in s3://BUCKET/PREFIX/");
        }
        if bucket.len() > BUCKET_BYTES_MAX || path.len() > PATH_BYTES_MAX {
            return Err("the bucket's name or the prefix is too long");
        }
        // A signature after `?` would otherwise be shown as part of the name.
        if path.contains(['?', '*']) {
            return Err("a prefix has no query or wildcard: select files with include and exclude");
        }
        if !path.split_terminator('/').all(is_file_name) {
            return Err("a prefix may have no `.`, `..`, `//` or control character");
        }
        Ok(Self {
            cloud,
            bucket: bucket.to_owned(),
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}/{}", self.cloud.scheme(), self.bucket, self.path)
    }
}

/// Parses the URL of a store that is not the cloud's own, such as MinIO's.
///
/// # Errors
/// Returns a message that does not quote `text`.
pub fn parse_endpoint(text: &str) -> Result<Uri, String> {
    let is_plain = |url: &Uri| {
        matches!(url.scheme_str(), Some("http" | "https")) && !text.contains(['@', '?', '#'])
    };
    let url = text.parse().ok().filter(is_plain);
    url.ok_or_else(|| {
        "expected a URL without a password or a query, such as https://minio:9000".into()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_prefix_or_may_be_an_object() {
        for (text, may_be_object, base_name) in [
            ("s3://models", false, "models"),
            ("gs://models/a b/v1/", false, "v1"),
            ("az://models/v1/100%.bin", true, "100%.bin"),
        ] {
            let name: BucketName = text.parse().unwrap();
            assert_eq!(name.may_be_object(), may_be_object, "{text}");
            assert_eq!(name.base_name(), base_name);
        }
    }

    #[test]
    fn a_name_with_a_secret_or_an_odd_path_is_refused() {
        for text in [
            "s3://",
            "s3://../a",
            "s3://key:secret@models/a",
            "az://models/a?sig=secret",
            "s3://models/a/*",
            "s3://models/a/../b",
            "s3://models//a",
        ] {
            assert!(text.parse::<BucketName>().is_err(), "{text}");
        }
    }
}
