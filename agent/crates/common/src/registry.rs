//! The paths of a registry's API.
//!
//! A path counts as a blob or a manifest only if it has the exact form of the OCI distribution
//! specification. The agent and the registry could disagree about percent-encoding, empty segments
//! and dot segments. If a path has any of these, the agent therefore forwards it unchanged, and the
//! registry interprets it (security rule S28).

use darter_tracker::{Digest, TaskId};
use http::Uri;

use crate::dot_segments::has_dot_segments;

/// `/v2` without a final slash. By itself it parses as `Resource::Other`, and only `/v2/` parses as
/// `Resource::Root`.
pub const API_ROOT_PATH: &str = "/v2";
const API_FOLDER: &str = "/v2/";
const UPLOADS_SEGMENT: &str = "uploads";

/// Longest repository name, as the specification advises clients to assume.
const NAME_BYTES_MAX: usize = 255;

/// Longest tag, by the specification's grammar.
const TAG_BYTES_MAX: usize = 128;

/// A path in a registry's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryPath {
    /// The path before `/v2/`, which is usually empty. Repository managers, such as Artifactory,
    /// use it to serve several registries on one host.
    pub prefix: String,
    /// The repository's name. It is empty if `resource` is `Root`, `Listing` or `Other`.
    pub name: String,
    /// What the path names.
    pub resource: Resource,
}

/// The subject of a path in a registry's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    /// `/v2/`.
    Root,
    /// `/v2/<name>/blobs/<digest>` with a supported digest.
    Blob(Digest),
    /// `/v2/<name>/blobs/<malformed digest>`.
    MalformedDigest,
    /// `/v2/<name>/manifests/<digest>`.
    ManifestByDigest(Digest),
    /// `/v2/<name>/manifests/<tag>`.
    Tag(String),
    /// `/v2/<name>/referrers/<digest>`.
    Referrers(Digest),
    /// A list of repositories or tags, or the state of an upload. A list of referrers is also a
    /// `Listing` if the repository's name or the digest in its path is invalid.
    Listing,
    /// Any other path under `/v2`, such as that of a blob whose digest has an unsupported
    /// algorithm.
    Other,
}

impl RegistryPath {
    /// Parses a path, or returns `None` if it is not in a registry's API.
    ///
    /// Other servers also have `/v2/` inside their paths. So a path with a prefix counts as a
    /// registry's only if it ends with `/v2/`, or names a blob or a manifest.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        // If the path has no `/v2/`, `rest` is the placeholder `?`, which matches no kind of
        // resource. An empty `rest` would mean the root.
        let (prefix, rest) = path.split_once(API_FOLDER).unwrap_or((path, "?"));
        // `blobs` may also be a component of a repository's name, so it marks a blob only as the
        // second-to-last segment.
        let blob = rest.rsplit_once("/blobs/");
        let blob = blob.filter(|(_, digest)| !digest.contains('/'));
        let (name, resource) = match (blob, rest.rsplit_once("/manifests/")) {
            _ if rest.is_empty() => ("", Resource::Root),
            (Some((name, digest)), _)
                if is_repository_name(name) && !digest.starts_with(UPLOADS_SEGMENT) =>
            {
                (name, parse_blob(digest))
            }
            (_, Some((name, reference))) if is_repository_name(name) => {
                (name, parse_manifest(reference))
            }
            _ if is_listing_or_upload(rest) => {
                parse_referrers(rest).unwrap_or(("", Resource::Listing))
            }
            _ => ("", Resource::Other),
        };
        let proves_registry = !matches!(
            resource,
            Resource::Referrers(_)
                | Resource::Listing
                | Resource::Other
                | Resource::MalformedDigest
        );
        // `/v2` has no slash at its end, so the split above has taken all of it for a prefix.
        let prefix = if path == API_ROOT_PATH { "" } else { prefix };
        let has_no_prefix = prefix.is_empty() && !path.is_empty();
        let is_registry_below_prefix = proves_registry && is_valid_prefix(prefix);
        if !has_no_prefix && !is_registry_below_prefix {
            return None;
        }
        let name = if resource == Resource::Other {
            ""
        } else {
            name
        };
        Some(Self {
            prefix: prefix.to_owned(),
            name: name.to_owned(),
            resource,
        })
    }

    /// Returns a name that is unique on the repository's host: `<name>`, or `<prefix>/v2/<name>`.
    #[must_use]
    pub fn repository_with_path_prefix(&self) -> String {
        if self.prefix.is_empty() {
            self.name.clone()
        } else {
            format!("{}{API_FOLDER}{}", self.prefix, self.name)
        }
    }

    /// Returns whether the path names a manifest, by its digest or by a tag.
    #[must_use]
    pub fn is_manifest(&self) -> bool {
        matches!(
            self.resource,
            Resource::ManifestByDigest(_) | Resource::Tag(_)
        )
    }

    /// Returns whether the path names a blob or a manifest.
    #[must_use]
    pub fn is_blob_or_manifest(&self) -> bool {
        self.is_manifest() || matches!(self.resource, Resource::Blob(_))
    }

    /// Returns the path as text, or `None` if `resource` does not say enough to rebuild the path.
    #[must_use]
    pub fn to_text(&self) -> Option<String> {
        let root = format!("{}{API_FOLDER}", self.prefix);
        let name = &self.name;
        match &self.resource {
            Resource::Root => Some(root),
            Resource::Blob(digest) => Some(format!("{root}{name}/blobs/{digest}")),
            Resource::ManifestByDigest(digest) => Some(format!("{root}{name}/manifests/{digest}")),
            Resource::Tag(tag) => Some(format!("{root}{name}/manifests/{tag}")),
            Resource::Referrers(digest) => Some(format!("{root}{name}/referrers/{digest}")),
            Resource::MalformedDigest | Resource::Listing | Resource::Other => None,
        }
    }
}

/// Returns the URL of another resource in the repository of `url`, without a query.
#[must_use]
pub fn sibling_url(url: &Uri, resource: Resource) -> Option<Uri> {
    let path = RegistryPath::parse(url.path()).filter(|path| !path.name.is_empty())?;
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(RegistryPath { resource, ..path }.to_text()?.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Returns whether `prefix` is an absolute path of at most `NAME_BYTES_MAX` bytes. Each segment
/// must consist of ASCII letters, digits, `-`, `_`, `.` and `~`, and must not be empty or only
/// dots.
fn is_valid_prefix(prefix: &str) -> bool {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    let is_segment =
        |segment: &str| !segment.trim_matches('.').is_empty() && segment.bytes().all(is_allowed);
    let segments = prefix.strip_prefix('/');
    prefix.len() <= NAME_BYTES_MAX
        && segments.is_some_and(|prefix| prefix.split('/').all(is_segment))
}

/// Returns whether the path after `/v2/` lists repositories, tags or referrers, or names an upload.
fn is_listing_or_upload(rest: &str) -> bool {
    // A server could resolve a path with `..` to one outside the registry's API.
    if has_dot_segments(rest) {
        return false;
    }
    // The patterns have the segments in reverse order, the last one first.
    let mut segments = rest.rsplit('/');
    matches!(
        [segments.next(), segments.next(), segments.next()],
        [Some("_catalog"), None, _]
            | [Some("list"), Some("tags"), _]
            | [_, Some("referrers"), _]
            | [Some(UPLOADS_SEGMENT), Some("blobs"), _]
            | [_, Some(UPLOADS_SEGMENT), Some("blobs")]
    )
}

fn parse_referrers(rest: &str) -> Option<(&str, Resource)> {
    let (name, digest) = rest.rsplit_once("/referrers/")?;
    is_repository_name(name).then_some((name, Resource::Referrers(digest.parse().ok()?)))
}

/// Classifies the text after `/blobs/`.
fn parse_blob(text: &str) -> Resource {
    // The registry could decode the percent-encoding into a valid digest.
    if text.contains('%') {
        return Resource::Other;
    }
    match text.parse() {
        Ok(digest) if is_content_digest(&digest) => Resource::Blob(digest),
        // A well-formed digest with an unsupported algorithm. The registry may support it.
        Err(_) if is_unsupported_digest(text) => Resource::Other,
        _ => Resource::MalformedDigest,
    }
}

/// Classifies the text after `/manifests/`.
fn parse_manifest(reference: &str) -> Resource {
    match reference.parse() {
        Ok(digest) if is_content_digest(&digest) => Resource::ManifestByDigest(digest),
        _ if is_tag(reference) => Resource::Tag(reference.to_owned()),
        _ => Resource::Other,
    }
}

/// Returns whether a digest can be a hash of content, and is not the ID of another kind of task.
/// The tasks of files, for example, have IDs in the form of a digest, with a marker that tells them
/// from real digests. Clients must not be able to request those tasks as blobs.
#[must_use]
pub fn is_content_digest(digest: &Digest) -> bool {
    TaskId::blob(*digest).content() == Some(*digest)
}

/// Returns whether `text` is `algorithm:encoded` by the image specification, with an algorithm
/// other than SHA-256 and SHA-512.
fn is_unsupported_digest(text: &str) -> bool {
    let Some((algorithm, encoded)) = text.split_once(':') else {
        return false;
    };
    let is_algorithm_component = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    let is_supported = algorithm == "sha256" || algorithm == "sha512";
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'=' | b'_' | b'-');
    !is_supported
        && algorithm
            .split(['+', '.', '_', '-'])
            .all(is_algorithm_component)
        && !encoded.is_empty()
        && encoded.bytes().all(is_allowed)
}

/// Returns whether a repository's name follows the specification's grammar. Its components are
/// separated by single slashes. Each component has lower-case letters and digits, joined by `.`,
/// `_`, `__` or any number of `-`.
fn is_repository_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.split('/').all(is_name_component)
}

fn is_name_component(component: &str) -> bool {
    let is_lowercase_or_digit = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let has_valid_ends = component.bytes().next().is_some_and(is_lowercase_or_digit)
        && component.bytes().last().is_some_and(is_lowercase_or_digit);
    let separators = component.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    has_valid_ends
        && separators
            .into_iter()
            .all(|s| matches!(s, "" | "." | "_" | "__") || s.bytes().all(|b| b == b'-'))
}

/// Returns whether a reference follows the specification's grammar for tags.
fn is_tag(reference: &str) -> bool {
    let is_word_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    reference.len() <= TAG_BYTES_MAX
        && reference.bytes().next().is_some_and(is_word_byte)
        && reference
            .bytes()
            .all(|byte| is_word_byte(byte) || matches!(byte, b'.' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn resource(path: &str) -> Resource {
        RegistryPath::parse(path).map_or(Resource::Other, |parsed| parsed.resource)
    }

    /// Returns the repository in `path`, if the path names a blob.
    fn blob_repository(path: &str) -> Option<String> {
        let path = RegistryPath::parse(path)?;
        matches!(path.resource, Resource::Blob(_)).then(|| path.repository_with_path_prefix())
    }

    #[test]
    fn an_unknown_resource_below_a_prefix_proves_no_registry() {
        for (path, expected) in [
            ("/v2", Some(Resource::Other)),
            ("/v2/", Some(Resource::Root)),
            ("/v2/_catalog", Some(Resource::Listing)),
            ("/v2/a/blobs/uploads", Some(Resource::Listing)),
            ("/v2/a/blobs/uploads/", Some(Resource::Listing)),
            ("/v2/a/blobs/uploads/0a1b", Some(Resource::Listing)),
            ("/v2/a/tags/list", Some(Resource::Listing)),
            ("/v2/../api/referrers/..", Some(Resource::Other)),
            ("/v2/a/%2E%2e/../x/tags/list", Some(Resource::Other)),
            ("/v2/a%2f..%2f../tags/list", Some(Resource::Other)),
            ("/v2/a/blobs/tags/list", Some(Resource::Listing)),
            ("/v2/a/blobs/manifests/v1", Some(Resource::Tag("v1".into()))),
            ("/api/docker/v2/", Some(Resource::Root)),
            ("/api/v2/files/a.bin", None),
            ("/v2x", None),
            ("", None),
        ] {
            let parsed = RegistryPath::parse(path).map(|parsed| parsed.resource);
            assert_eq!(parsed, expected, "{path}");
        }
    }

    /// HTTP servers disagree about case, percent-encoding, dots and doubled slashes in a path
    /// (security rule S28).
    #[test]
    fn only_the_exact_form_of_the_specification_is_a_blob() {
        let hex = "ab".repeat(32);
        let digest = format!("sha256:{hex}");
        for name in [
            "a",
            "library/busybox",
            "a/b/c",
            "a.b_c__d---e/f0",
            "blobs/blobs",
        ] {
            let path = format!("/v2/{name}/blobs/{digest}");
            assert!(blob_repository(&path).as_deref() == Some(name), "{path}");
            let path = format!("/api/docker/hub{path}");
            let prefixed_name = format!("/api/docker/hub/v2/{name}");
            assert!(blob_repository(&path) == Some(prefixed_name), "{path}");
        }
        for path in [
            format!("/v2//blobs/{digest}"),
            format!("/v2/a//b/blobs/{digest}"),
            format!("//v2/a/blobs/{digest}"),
            format!("/v2/../v2/a/blobs/{digest}"),
            format!("/a/../v2/a/blobs/{digest}"),
            format!("/a%2f/v2/a/blobs/{digest}"),
            format!("/a//v2/a/blobs/{digest}"),
            format!("a/v2/a/blobs/{digest}"),
            "/a/v2/a/blobs/x".into(),
            format!("/v2/a/../b/blobs/{digest}"),
            format!("/v2/./a/blobs/{digest}"),
            format!("/v2/a%2fb/blobs/{digest}"),
            format!("/v2/a/blobs/sha256%3A{hex}"),
            format!("/v2/a/%62lobs/{digest}"),
            format!("/V2/a/blobs/{digest}"),
            format!("/v2/A/blobs/{digest}"),
            format!("/v2/a.-b/blobs/{digest}"),
            format!("/v2/a___b/blobs/{digest}"),
            format!("/v2/-a/blobs/{digest}"),
            format!("/v2/{}/blobs/{digest}", "a".repeat(256)),
            format!("/v2/a/blobs/{digest}/"),
            format!("/v2/a/blobs/{digest}/x"),
            format!("/v1/a/blobs/{digest}"),
            format!("/v2/a/blobs/blake3:{hex}"),
            format!("/v2/a/blobs/sha256+b64:{hex}"),
            "/".into(),
        ] {
            assert_eq!(resource(&path), Resource::Other, "{path}");
        }
        let file_task_id = TaskId::file([7; 32]).digest().to_string();
        for text in [
            "",
            "x",
            "sha256:",
            &format!("sha256:{hex}0"),
            &format!("SHA256:{hex}"),
            "sha256:..",
            "a:b:c",
            &file_task_id,
        ] {
            assert_eq!(
                resource(&format!("/v2/a/blobs/{text}")),
                Resource::MalformedDigest,
                "{text}"
            );
        }
    }

    #[test]
    fn manifests_are_tags_and_digests() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for reference in ["latest", "v1.2-rc_3", &digest] {
            let tag = Resource::Tag(reference.to_owned());
            let expected = reference.parse().map_or(tag, Resource::ManifestByDigest);
            let path = format!("/v2/a/b/manifests/{reference}");
            assert_eq!(resource(&path), expected);
            assert_eq!(
                RegistryPath::parse(&path).and_then(|parsed| parsed.to_text()),
                Some(path)
            );
        }
        for reference in ["", ".x", "a/b", "sha256:ab", "a%2fb"] {
            let path = format!("/v2/a/b/manifests/{reference}");
            assert_eq!(resource(&path), Resource::Other, "{reference}");
        }
    }

    proptest! {
        #[test]
        fn no_blob_has_an_escape_or_an_empty_or_dot_segment(
            path in "/v2/[a-z/.%_-]{0,12}/blobs/sha256:[a-f0-9]{64}"
        ) {
            if let Some(name) = blob_repository(&path) {
                prop_assert!(!name.contains("//") && !name.contains("..") && !name.contains('%'));
                prop_assert!(!name.starts_with('/') && !name.ends_with('/'));
            }
        }
    }
}
