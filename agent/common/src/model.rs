//! Model names in Hugging Face's format, `hf://ORG/MODEL[@REVISION][/FILE]`, and the hub's file
//! listings.

use std::fmt;
use std::str::FromStr;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

/// The prefix of model names.
pub const SCHEME: &str = "hf://";

/// The public hub.
pub const HUB: &str = "https://huggingface.co";

/// The characters that are escaped in a path segment.
const SEGMENT_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Maximum size of a file listing. 100,000 files take 10 MiB.
pub const LIST_BYTES_MAX: usize = 32 << 20;

/// A repository of a hub, or one file of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    /// The kind of repository. `datasets` and `spaces` are also URL prefixes.
    kind: &'static str,
    /// `ORG/MODEL`.
    repository: String,
    revision: String,
    /// The path of one file, or `None` for all files.
    pub file: Option<String>,
}

/// The hub's description of a repository.
#[derive(Debug, Deserialize)]
pub struct ModelListing {
    /// The commit that the revision resolves to.
    pub sha: Option<String>,
    /// Its files.
    pub siblings: Vec<ModelFile>,
}

/// A file of a repository.
#[derive(Debug, Deserialize)]
pub struct ModelFile {
    /// Its path.
    #[serde(rename = "rfilename")]
    pub path: String,
    /// Its length.
    pub size: Option<u64>,
    /// Its LFS metadata, if it is large.
    pub lfs: Option<LfsObject>,
}

/// A large file in LFS storage.
#[derive(Debug, Deserialize)]
pub struct LfsObject {
    /// Its digest, in hexadecimal digits.
    pub sha256: String,
}

impl FromStr for Model {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || "expected a name like hf://ORG/MODEL or hf://ORG/MODEL@REVISION/FILE".to_owned();
        let rest = text.strip_prefix(SCHEME).ok_or_else(wrong)?;
        let (kind, rest) = match rest.split_once('/') {
            Some(("datasets", rest)) => ("datasets", rest),
            Some(("spaces", rest)) => ("spaces", rest),
            _ => ("models", rest),
        };
        let mut parts = rest.trim_end_matches('/').splitn(3, '/');
        let (organisation, name) = (
            parts.next().unwrap_or_default(),
            parts.next().ok_or_else(wrong)?,
        );
        let (name, revision) = name.split_once('@').unwrap_or((name, "main"));
        let plain = |part: &str| {
            !part.trim_matches('.').is_empty()
                && part
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        if !plain(organisation) || !plain(name) || revision.is_empty() {
            return Err(wrong());
        }
        Ok(Self {
            kind,
            repository: format!("{organisation}/{name}"),
            // Users write branch names both with and without escapes.
            revision: revision.replace("%2F", "/"),
            file: parts.next().map(str::to_owned),
        })
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repository)
    }
}

impl Model {
    /// Returns the URL of the listing of files, with their lengths and digests.
    #[must_use]
    pub fn list(&self, hub: &str) -> Option<Uri> {
        let Self {
            kind,
            repository,
            revision,
            ..
        } = self;
        let revision = utf8_percent_encode(revision, SEGMENT_ESCAPES);
        format!(
            "{}/api/{kind}/{repository}/revision/{revision}?blobs=true",
            hub.trim_end_matches('/')
        )
        .parse()
        .ok()
    }

    /// Returns the URL of a file, pinned to `commit` if that is known.
    #[must_use]
    pub fn url(&self, hub: &str, commit: Option<&str>, file: &str) -> Option<Uri> {
        let kind = if self.kind == "models" {
            String::new()
        } else {
            format!("{}/", self.kind)
        };
        let revision = utf8_percent_encode(commit.unwrap_or(&self.revision), SEGMENT_ESCAPES);
        let parts: Vec<String> = file
            .split('/')
            .map(|part| utf8_percent_encode(part, SEGMENT_ESCAPES).to_string())
            .collect();
        let (hub, repository) = (hub.trim_end_matches('/'), &self.repository);
        format!(
            "{hub}/{kind}{repository}/resolve/{revision}/{}",
            parts.join("/")
        )
        .parse()
        .ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn model_names_follow_the_hub_format() {
        for (name, url) in [
            (
                "hf://org/model/a/b c.bin",
                "https://h/x/org/model/resolve/main/a/b%20c.bin",
            ),
            (
                "hf://org/model@refs%2Fpr%2F1/a",
                "https://h/x/org/model/resolve/refs%2Fpr%2F1/a",
            ),
            (
                "hf://datasets/org/set@v1/a",
                "https://h/x/datasets/org/set/resolve/v1/a",
            ),
        ] {
            let model: Model = name.parse().unwrap();
            assert_eq!(
                model
                    .url("https://h/x/", None, model.file.as_ref().unwrap())
                    .unwrap(),
                url,
                "{name}"
            );
        }
        let whole: Model = "hf://org/model/".parse().unwrap();
        assert_eq!(
            (whole.file.as_ref(), whole.to_string().as_str()),
            (None, "org/model")
        );
        assert_eq!(
            whole.list(HUB).unwrap(),
            "https://huggingface.co/api/models/org/model/revision/main?blobs=true"
        );
        for wrong in [
            "hf://",
            "hf://model",
            "org/model",
            "hf://org/..",
            "hf://org/mo del",
            "hf://org/model@",
            "hf:///a",
        ] {
            assert!(wrong.parse::<Model>().is_err(), "{wrong}");
        }
    }
}
