//! Model names in Hugging Face's format, `hf://[KIND/]ORG/MODEL[@REVISION][/PATH]`, and their URLs
//! on a hub. `patterns` selects a model's files by their paths.

mod patterns;

use std::fmt;
use std::str::FromStr;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

pub use self::patterns::{FilePattern, FilePatterns};

/// The prefix of model names.
pub const SCHEME: &str = "hf://";

/// The end of the message about patterns for an image or a file.
pub const FOR_SOURCES_WITH_FILES: &str =
    "for models, which begin with hf://, s3://, gs://, az:// or oci://";

/// The public hub.
pub const PUBLIC_HUB_URL: &str = "https://huggingface.co";

/// The characters that are escaped in a path segment.
const SEGMENT_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The kinds of repository. The first, `models`, is the default. The URL of a file names the kind
/// of its repository, unless that is `models`.
pub(crate) const KINDS: [&str; 4] = ["models", "datasets", "spaces", "kernels"];

/// The hub's limit for the name of an organisation or a repository.
const NAME_BYTES_MAX: usize = 96;

/// A parsed `hf://` name: a repository of a hub, or one file or folder of it. The repository can be
/// of any kind, such as a dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    /// One of [`KINDS`].
    kind: &'static str,
    /// `ORG/MODEL`.
    repository: String,
    /// A branch, a tag or a commit.
    revision: String,
    /// The path of a file or a folder. It keeps any final slash, and is not percent-decoded. It is
    /// empty for the whole repository.
    path: String,
}

impl FromStr for Model {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let syntax_error =
            || "expected a name like hf://ORG/MODEL or hf://ORG/MODEL@REVISION/PATH".to_owned();
        let rest = text.strip_prefix(SCHEME).ok_or_else(syntax_error)?;
        let (first, after_first) = rest.split_once('/').ok_or_else(syntax_error)?;
        // The first segment is a kind of repository, or else already the organisation.
        let (kind, rest) = match KINDS.into_iter().find(|kind| kind.starts_with(first)) {
            Some(kind) if kind == first => (kind, after_first),
            Some(kind) if kind.strip_suffix('s') == Some(first) => {
                return Err(format!("write {SCHEME}{kind}/ instead of {SCHEME}{first}/"));
            }
            _ if first == "buckets" => return Err("buckets are not supported".to_owned()),
            _ => (KINDS[0], rest),
        };
        let (organisation, rest) = rest.split_once('/').ok_or_else(syntax_error)?;
        let (name, rest) = rest.split_at(rest.find(['@', '/']).unwrap_or(rest.len()));
        let (revision, path) = match rest.strip_prefix('@') {
            Some(after_at_sign) => split_revision(after_at_sign),
            None => ("main", rest),
        };
        let revision = percent_decode_str(revision).decode_utf8_lossy();
        let path = path.strip_prefix('/').unwrap_or(path);
        let is_valid_segment = |segment: &str| !matches!(segment, "" | "." | "..");
        let is_valid_name = |segment: &str| {
            is_valid_segment(segment)
                && segment.len() <= NAME_BYTES_MAX
                && segment
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        let is_valid = is_valid_name(organisation)
            && is_valid_name(name)
            && is_valid_segment(&revision)
            && path.split_terminator('/').all(is_valid_segment);
        if !is_valid {
            return Err(syntax_error());
        }
        Ok(Self {
            kind,
            repository: format!("{organisation}/{name}"),
            revision: revision.into_owned(),
            path: path.to_owned(),
        })
    }
}

/// Splits the text after a name's `@` into the revision and the path. A revision may have unescaped
/// slashes only if it is one of the Git refs that the hub itself creates, for pull requests and for
/// converted files. For example, `refs/pr/1/a` gives `refs/pr/1` and `/a`.
fn split_revision(text: &str) -> (&str, &str) {
    let hub_refs = ["refs/pr/", "refs/convert/"];
    let prefix = hub_refs.into_iter().find(|prefix| text.starts_with(prefix));
    let start = prefix.map_or(0, str::len);
    let end = match text[start..].find('/') {
        Some(offset) => start + offset,
        None => text.len(),
    };
    text.split_at(end)
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repository)
    }
}

impl Model {
    /// Returns the kind, the repository and the path as one name, which all revisions share.
    #[must_use]
    pub fn name_without_revision(&self) -> String {
        format!("{}/{}/{}", self.kind, self.repository, self.path)
    }

    /// Returns the branch, tag or commit.
    #[must_use]
    pub fn revision(&self) -> &str {
        &self.revision
    }

    /// Returns the path of the file or folder, without a final slash. It is empty for the whole
    /// repository.
    #[must_use]
    pub fn path(&self) -> &str {
        self.path.trim_end_matches('/')
    }

    /// Returns whether the repository is a model, and not one of the hub's other `KINDS`, such as a
    /// dataset.
    #[must_use]
    pub fn is_model_repository(&self) -> bool {
        self.kind == KINDS[0]
    }

    /// Returns the path if it may name a file. A path that is empty or ends in a slash surely names
    /// a folder, and gives `None`. Any other path can name either.
    #[must_use]
    pub fn possible_file_path(&self) -> Option<&str> {
        let is_folder = self.path.is_empty() || self.path.ends_with('/');
        (!is_folder).then_some(&self.path)
    }

    /// Returns whether `file`, a path within the repository, equals this model's path or lies in
    /// the folder that this model's path names.
    #[must_use]
    pub fn includes(&self, file: &str) -> bool {
        file.strip_prefix(&self.path).is_some_and(|rest| {
            self.possible_file_path().is_none() || rest.is_empty() || rest.starts_with('/')
        })
    }

    /// Returns whether a URL leads to a file that this model `includes`, on any hub and at any
    /// revision.
    #[must_use]
    pub fn includes_url(&self, url: &str) -> bool {
        let segments: Vec<&str> = url.split('/').collect();
        // A hub may have a path prefix, so the two patterns below are tried at every segment.
        (0..segments.len()).any(|start| {
            let (kind, organisation, name, file) = match segments[start..] {
                // The hub redirects requests for small files to a path with `resolve-cache`. In
                // both patterns, `_` is the revision.
                ["resolve-cache", kind, organisation, name, _, ref file @ ..] => {
                    (kind, organisation, name, file)
                }
                [maybe_kind, organisation, name, "resolve", _, ref file @ ..] => {
                    let kind = KINDS.contains(&maybe_kind).then_some(maybe_kind);
                    (kind.unwrap_or(KINDS[0]), organisation, name, file)
                }
                _ => return false,
            };
            kind == self.kind
                && format!("{organisation}/{name}").eq_ignore_ascii_case(&self.repository)
                && self.includes(&percent_decode_str(&file.join("/")).decode_utf8_lossy())
        })
    }

    /// Returns whether a URL without a query belongs to the hub's API for this repository.
    #[must_use]
    pub fn is_api_url(&self, url: &str) -> bool {
        let path = format!("/api/{}/{}/", self.kind, self.repository).to_ascii_lowercase();
        format!("{url}/").to_ascii_lowercase().contains(&path)
    }

    /// Returns the URL of a revision's description, which names its commit. `with_sizes` adds the
    /// sizes and digests of the files.
    #[must_use]
    pub fn revision_info_url(&self, hub: &str, revision: &str, with_sizes: bool) -> Option<Uri> {
        let revision = utf8_percent_encode(revision, SEGMENT_ESCAPES);
        let query = if with_sizes { "?blobs=true" } else { "" };
        self.api_url(hub, &format!("revision/{revision}{query}"))
    }

    /// Returns the URL of the first page of a folder's listing, which the hub calls a tree. An
    /// empty `folder` is the root.
    #[must_use]
    pub fn tree_url(
        &self,
        hub: &str,
        revision: &str,
        folder: &str,
        is_recursive: bool,
    ) -> Option<Uri> {
        let revision = utf8_percent_encode(revision, SEGMENT_ESCAPES);
        let separator = if folder.is_empty() { "" } else { "/" };
        let folder = escaped_path(folder);
        let query = if is_recursive { "?recursive=true" } else { "" };
        self.api_url(hub, &format!("tree/{revision}{separator}{folder}{query}"))
    }

    /// Returns the URL of the list of branches and tags.
    #[must_use]
    pub fn refs_url(&self, hub: &str) -> Option<Uri> {
        self.api_url(hub, "refs")
    }

    fn api_url(&self, hub: &str, path_and_query: &str) -> Option<Uri> {
        let hub = hub.trim_end_matches('/');
        let url = format!(
            "{hub}/api/{}/{}/{path_and_query}",
            self.kind, self.repository
        );
        url.parse().ok()
    }

    /// Returns the URL of a file, at `commit` if that is known, and else at this model's revision.
    #[must_use]
    pub fn file_url(&self, hub: &str, commit: Option<&str>, file: &str) -> Option<Uri> {
        let kind = if self.is_model_repository() {
            String::new()
        } else {
            format!("{}/", self.kind)
        };
        let revision = utf8_percent_encode(commit.unwrap_or(&self.revision), SEGMENT_ESCAPES);
        let hub = hub.trim_end_matches('/');
        let repository = &self.repository;
        let file = escaped_path(file);
        let url = format!("{hub}/{kind}{repository}/resolve/{revision}/{file}");
        url.parse().ok()
    }
}

/// Escapes each segment of a path for use in a URL.
fn escaped_path(path: &str) -> String {
    let escape = |segment| utf8_percent_encode(segment, SEGMENT_ESCAPES).to_string();
    Vec::from_iter(path.split('/').map(escape)).join("/")
}

/// Returns whether a revision is a full commit hash, as opposed to a branch or a tag.
#[must_use]
pub fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn model(name: &str) -> Model {
        format!("{SCHEME}{name}").parse().unwrap()
    }

    #[test]
    fn model_names_follow_the_hub_format() {
        // In these tests, `o` is an organisation and `m` is a repository.
        for (name, url_path) in [
            ("o/m/a/b c.bin", "o/m/resolve/main/a/b%20c.bin"),
            ("models/o/m/a", "o/m/resolve/main/a"),
            ("data/m/a", "data/m/resolve/main/a"),
            ("kernels/o/k/a", "kernels/o/k/resolve/main/a"),
            ("datasets/o/set@v1/a", "datasets/o/set/resolve/v1/a"),
            ("o/m/a@b", "o/m/resolve/main/a%40b"),
            ("o/m@refs%2Fpr%2F1/a", "o/m/resolve/refs%2Fpr%2F1/a"),
            ("o/m@refs/pr/1/a", "o/m/resolve/refs%2Fpr%2F1/a"),
            ("o/m@refs/convert/x/a", "o/m/resolve/refs%2Fconvert%2Fx/a"),
            ("o/m@fix%2fa%2Bb/c/d", "o/m/resolve/fix%2Fa%2Bb/c/d"),
        ] {
            let model = model(name);
            let unknown_commit = None;
            let url = model.file_url(
                "https://h/x/",
                unknown_commit,
                model.possible_file_path().unwrap(),
            );
            assert_eq!(url.unwrap().to_string(), format!("https://h/x/{url_path}"));
        }
        let with_sizes = true;
        for (name, revision) in [
            ("o/m", "main"),
            ("models/o/m/", "main"),
            ("o/m/folder/", "main"),
            ("o/m@refs/pr/12", "refs%2Fpr%2F12"),
        ] {
            let model = model(name);
            assert_eq!(
                (model.possible_file_path(), model.to_string().as_str()),
                (None, "o/m")
            );
            assert_eq!(
                model
                    .revision_info_url(PUBLIC_HUB_URL, model.revision(), with_sizes)
                    .unwrap()
                    .to_string(),
                format!("{PUBLIC_HUB_URL}/api/models/o/m/revision/{revision}?blobs=true")
            );
        }
        for invalid_name in [
            "hf://",
            "hf://model",
            "org/model",
            "hf://org/..",
            "hf://org/mo del",
            "hf://org/model@",
            "hf://org/model@%2e%2e/a",
            "hf://org/model/a//b",
            "hf://org/model/../b",
            "hf:///a",
            "hf://datasets/set",
            "hf://dataset/org/set",
            "hf://buckets/org/bucket",
            &format!("hf://org/{}", "m".repeat(NAME_BYTES_MAX + 1)),
        ] {
            assert!(invalid_name.parse::<Model>().is_err(), "{invalid_name}");
        }
    }

    #[test]
    fn a_path_selects_a_file_or_a_folder() {
        let files = ["Q4/a", "Q4/ab", "Q4_K/a"];
        for (name, expected) in [
            ("o/m", [true, true, true]),
            ("o/m/Q4/", [true, true, false]),
            ("o/m/Q4", [true, true, false]),
            ("o/m/Q4/a", [true, false, false]),
            ("o/m/Q4/a/", [false, false, false]),
        ] {
            let included = files.map(|file| model(name).includes(file));
            assert_eq!(included, expected, "{name}");
        }
    }

    #[test]
    fn the_urls_of_included_files_are_recognised() {
        for (name, url, expected) in [
            ("o/m", "hub/o/m/resolve/abc/a", true),
            ("O/m@v1/a b/", "hub/base/o/M/resolve/abc/a%20b/c", true),
            (
                "o/m/a/b",
                "hub/api/resolve-cache/models/o/m/abc/a%2Fb",
                true,
            ),
            ("datasets/o/m", "hub/datasets/o/m/resolve/abc/a", true),
            ("o/m", "hub/datasets/o/m/resolve/abc/a", false),
            ("o/m", "hub/api/resolve-cache/spaces/o/m/abc/a", false),
            ("o/m", "hub/o/m2/resolve/abc/a", false),
            ("o/m/b", "hub/o/m/resolve/abc/a", false),
            ("o/m", "r.example/o/m:1", false),
        ] {
            assert_eq!(model(name).includes_url(url), expected, "{name} {url}");
        }
    }
}
