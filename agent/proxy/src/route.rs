//! Classifies a request by its path.
//!
//! A path is a blob or manifest only in the exact form of the OCI distribution specification. The
//! agent and the registry could disagree about escapes, empty segments and dot segments. Paths with
//! these pass through unchanged, and the registry interprets them (S28).

use darter_tracker::{Digest, TaskId};

/// Longest repository name, as the specification advises clients to assume.
const NAME_BYTES_MAX: usize = 255;

/// Longest tag, by the specification's grammar.
const TAG_BYTES_MAX: usize = 128;

/// The kind of resource that a path names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// `/v2/<name>/blobs/<digest>` with a supported digest.
    Blob {
        /// The repository's name, including the registry's path prefix if it has one.
        name: String,
        /// The blob's digest.
        digest: Digest,
    },
    /// `/v2/<name>/blobs/<malformed digest>`.
    MalformedDigest,
    /// `/v2/<name>/manifests/<tag or digest>`.
    Manifest {
        /// The repository's name.
        name: String,
        /// The reference, if it is a digest.
        digest: Option<Digest>,
    },
    /// Everything else.
    Other,
}

/// Classifies a request path.
pub(super) fn route(path: &str) -> Route {
    let Some((prefix, rest)) = path
        .split_once("/v2/")
        .filter(|(prefix, _)| is_path_prefix(prefix))
    else {
        return Route::Other;
    };
    // Different prefixes on one host are different registries.
    let full_name = |name: &str| {
        if prefix.is_empty() {
            name.to_owned()
        } else {
            format!("{prefix}/v2/{name}")
        }
    };
    if let Some((name, digest)) = rest
        .rsplit_once("/blobs/")
        .filter(|(name, _)| is_name(name))
    {
        return match blob(digest) {
            BlobSegment::Is(digest) => Route::Blob {
                name: full_name(name),
                digest,
            },
            // A path under a prefix need not belong to a registry.
            BlobSegment::Malformed if prefix.is_empty() => Route::MalformedDigest,
            BlobSegment::Malformed | BlobSegment::Other => Route::Other,
        };
    }
    match rest.rsplit_once("/manifests/") {
        Some((name, reference)) if is_name(name) && is_reference(reference) => Route::Manifest {
            name: full_name(name),
            digest: reference.parse().ok(),
        },
        _ => Route::Other,
    }
}

/// Returns whether `prefix` is empty or a plain path prefix, such as repository managers use for
/// their registries.
fn is_path_prefix(prefix: &str) -> bool {
    let character =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    let segment =
        |segment: &str| !segment.trim_matches('.').is_empty() && segment.bytes().all(character);
    prefix.is_empty()
        || prefix
            .strip_prefix('/')
            .is_some_and(|prefix| prefix.split('/').all(segment))
}

/// Returns the tag that a path names, if any.
pub(super) fn tag(path: &str) -> Option<&str> {
    let is_tag = matches!(route(path), Route::Manifest { digest: None, .. });
    path.rsplit_once("/manifests/")
        .map(|(_, tag)| tag)
        .filter(|_| is_tag)
}

/// Returns whether a path is in the registry API. Apart from blobs and manifests, its resources are
/// small or mutable.
pub(super) fn is_api(path: &str) -> bool {
    path == "/v2" || path.starts_with("/v2/")
}

/// The part of a path after `/blobs/`.
enum BlobSegment {
    Is(Digest),
    Malformed,
    Other,
}

fn blob(text: &str) -> BlobSegment {
    // An upload's status, or a path that the registry could parse differently.
    if text == "uploads" || text.contains(['/', '%']) {
        return BlobSegment::Other;
    }
    match text.parse() {
        Ok(digest) if is_content(&digest) => BlobSegment::Is(digest),
        // A well-formed digest with an unsupported algorithm. The registry may support it.
        Err(_) if is_foreign_digest(text) => BlobSegment::Other,
        _ => BlobSegment::Malformed,
    }
}

/// Returns whether a digest names content. Other task IDs have the same form, and clients must not
/// request them.
pub(super) fn is_content(digest: &Digest) -> bool {
    TaskId::blob(*digest).content() == Some(*digest)
}

/// Returns whether `text` is `algorithm:encoded` by the image specification, with an algorithm
/// other than the two supported here.
fn is_foreign_digest(text: &str) -> bool {
    let Some((algorithm, encoded)) = text.split_once(':') else {
        return false;
    };
    let component = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    let known = algorithm == "sha256" || algorithm == "sha512";
    let character = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'=' | b'_' | b'-');
    !known
        && algorithm.split(['+', '.', '_', '-']).all(component)
        && !encoded.is_empty()
        && encoded.bytes().all(character)
}

/// The specification's grammar for names: components of lower-case letters and digits, joined by
/// `.`, `_`, `__` or any number of `-`, separated by single slashes.
fn is_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.split('/').all(is_component)
}

fn is_component(component: &str) -> bool {
    let alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let ends = component.bytes().next().is_some_and(alphanumeric)
        && component.bytes().last().is_some_and(alphanumeric);
    let separators = component.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    ends && separators
        .into_iter()
        .all(|s| matches!(s, "" | "." | "_" | "__") || s.bytes().all(|b| b == b'-'))
}

fn is_reference(reference: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let tag = reference.len() <= TAG_BYTES_MAX
        && reference.bytes().next().is_some_and(word)
        && reference
            .bytes()
            .all(|byte| word(byte) || matches!(byte, b'.' | b'-'));
    tag || reference.parse().is_ok_and(|digest| is_content(&digest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Routers and registries disagree about case, escapes, dots and doubled slashes (S28).
    #[test]
    fn only_the_plain_form_is_a_blob() {
        let hex = "ab".repeat(32);
        let good = format!("sha256:{hex}");
        for name in [
            "a",
            "library/busybox",
            "a/b/c",
            "a.b_c__d---e/f0",
            "blobs/blobs",
        ] {
            let path = format!("/v2/{name}/blobs/{good}");
            assert!(
                matches!(route(&path), Route::Blob { name: n, .. } if n == name),
                "{path}"
            );
            let path = format!("/api/docker/hub{path}");
            let below = format!("/api/docker/hub/v2/{name}");
            assert!(
                matches!(route(&path), Route::Blob { name: n, .. } if n == below),
                "{path}"
            );
        }
        for path in [
            format!("/v2//blobs/{good}"),
            format!("/v2/a//b/blobs/{good}"),
            format!("//v2/a/blobs/{good}"),
            format!("/v2/../v2/a/blobs/{good}"),
            format!("/a/../v2/a/blobs/{good}"),
            format!("/a%2f/v2/a/blobs/{good}"),
            format!("/a//v2/a/blobs/{good}"),
            format!("a/v2/a/blobs/{good}"),
            "/a/v2/a/blobs/x".into(),
            format!("/v2/a/../b/blobs/{good}"),
            format!("/v2/./a/blobs/{good}"),
            format!("/v2/a%2fb/blobs/{good}"),
            format!("/v2/a/blobs/sha256%3A{hex}"),
            format!("/v2/a/%62lobs/{good}"),
            format!("/V2/a/blobs/{good}"),
            format!("/v2/A/blobs/{good}"),
            format!("/v2/a.-b/blobs/{good}"),
            format!("/v2/a___b/blobs/{good}"),
            format!("/v2/-a/blobs/{good}"),
            format!("/v2/{}/blobs/{good}", "a".repeat(256)),
            format!("/v2/a/blobs/{good}/"),
            format!("/v2/a/blobs/{good}/x"),
            format!("/v1/a/blobs/{good}"),
            format!("/v2/a/blobs/blake3:{hex}"),
            format!("/v2/a/blobs/sha256+b64:{hex}"),
            "/v2/a/blobs/uploads".into(),
            "/v2/a/blobs/uploads/".into(),
            "/v2/a/blobs/uploads/0a1b".into(),
            "/v2/a/tags/list".into(),
            "/v2/".into(),
            "/".into(),
        ] {
            assert_eq!(route(&path), Route::Other, "{path}");
        }
        let file = TaskId::file([7; 32]).digest().to_string();
        for text in [
            "",
            "x",
            "sha256:",
            &format!("sha256:{hex}0"),
            &format!("SHA256:{hex}"),
            "sha256:..",
            "a:b:c",
            &file,
        ] {
            assert_eq!(
                route(&format!("/v2/a/blobs/{text}")),
                Route::MalformedDigest,
                "{text}"
            );
        }
    }

    #[test]
    fn manifests_are_tags_and_digests() {
        let good = format!("sha256:{}", "ab".repeat(32));
        for reference in ["latest", "v1.2-rc_3", &good] {
            let expected = Route::Manifest {
                name: "a/b".into(),
                digest: reference.parse().ok(),
            };
            let path = format!("/v2/a/b/manifests/{reference}");
            assert_eq!(route(&path), expected);
            assert_eq!(tag(&path), (reference != good).then_some(reference));
        }
        for reference in ["", ".x", "a/b", "sha256:ab", "a%2fb"] {
            let path = format!("/v2/a/b/manifests/{reference}");
            assert_eq!(
                (route(&path), tag(&path)),
                (Route::Other, None),
                "{reference}"
            );
        }
    }

    proptest! {
        #[test]
        fn nothing_odd_is_ever_a_blob(path in "/v2/[a-z/.%_-]{0,12}/blobs/sha256:[a-f0-9]{64}") {
            if let Route::Blob { name, .. } = route(&path) {
                prop_assert!(!name.contains("//") && !name.contains("..") && !name.contains('%'));
                prop_assert!(!name.starts_with('/') && !name.ends_with('/'));
            }
        }
    }
}
