//! Image names: `[REGISTRY/]PATH[:TAG][@DIGEST]`.
//!
//! A name is split and completed as in Docker's reference grammar. Paths and tags may have capital
//! letters and any sequence of `.`, `_` and `-`. Docker's grammar is stricter, but registries of
//! models serve names that it refuses.

use std::fmt;
use std::str::FromStr;

use darter_tracker::Digest;
use serde::{Deserialize, Serialize};

use crate::host::{DOCKER_HUB_HOSTS, HostPort};
use crate::registry::{RegistryPath, Resource};

/// The limit on the total length of a name's registry, path and digest. In a name without a digest,
/// the tag counts instead. The limit leaves room for a repository of 255 bytes (per the
/// distribution specification), a host and a SHA-512.
const NAME_BYTES_MAX: usize = 700;

/// `docker.io`, which stands for Docker Hub in image names.
const DOCKER_HUB_IN_NAMES: &str = DOCKER_HUB_HOSTS[0];

/// `registry-1.docker.io`, which serves Docker Hub's API.
const DOCKER_HUB_API_HOST: &str = DOCKER_HUB_HOSTS[1];

/// The namespace of Docker Hub's official images.
const OFFICIAL_NAMESPACE: &str = "library/";

const DEFAULT_TAG: &str = "latest";

/// The text is not an image name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an image name such as registry.example.org/team/app:1.2")]
pub struct NameError;

/// A name as a user writes it, such as `alpine` or `localhost:5000/team/app:1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReference {
    /// The registry, if the name has one.
    pub registry: Option<HostPort>,
    /// The repository within the registry.
    pub path: String,
    /// The tag, if the name has one.
    pub tag: Option<String>,
    /// The digest, if the name has one.
    pub digest: Option<Digest>,
}

impl ImageReference {
    /// Parses a name that always starts with its registry, even if the registry has no dot or port,
    /// as in `registry/app`.
    ///
    /// # Errors
    /// Fails if the name is malformed or has no registry.
    pub fn parse_qualified(text: &str) -> Result<Self, NameError> {
        let (registry, rest) = text.split_once('/').ok_or(NameError)?;
        Self::parse(Some(registry), rest)
    }

    /// Parses an artifact's name, such as `oci://registry.example.org/team/model:1`.
    ///
    /// # Errors
    /// Returns a message for the user.
    pub fn parse_artifact(text: &str) -> Result<Self, &'static str> {
        let name = text.strip_prefix(super::ARTIFACT_SCHEME);
        name.and_then(|name| Self::parse_qualified(name).ok())
            .ok_or("expected an artifact's name, such as oci://registry.example.org/team/model:1")
    }

    /// Parses `rest`, the part of a name after its registry.
    fn parse(registry: Option<&str>, rest: &str) -> Result<Self, NameError> {
        // The digest is split off first, because it contains a colon too.
        let (rest, digest) = split_suffix(rest, '@');
        let (path, tag) = split_suffix(rest, ':');
        let parts = [registry, Some(path), digest.or(tag)];
        let length: usize = parts.into_iter().flatten().map(str::len).sum();
        if length > NAME_BYTES_MAX || !path.split('/').chain(tag).all(is_valid_component) {
            return Err(NameError);
        }
        Ok(Self {
            registry: registry.map(parse_part).transpose()?,
            path: path.to_owned(),
            tag: tag.map(str::to_owned),
            digest: digest.map(parse_part).transpose()?,
        })
    }

    /// Returns the full name that docker would pull. Missing parts default to Docker Hub,
    /// `library/` and `latest`.
    #[must_use]
    pub fn full_name(&self) -> ImageName {
        let registry = match &self.registry {
            Some(registry) => registry.image_name_host(),
            None => DOCKER_HUB_IN_NAMES.to_owned(),
        };
        let is_official = registry == DOCKER_HUB_IN_NAMES && !self.path.contains('/');
        let namespace = if is_official { OFFICIAL_NAMESPACE } else { "" };
        ImageName {
            repository: format!("{registry}/{namespace}{}", self.path),
            reference: self.reference().unwrap_or_else(|| DEFAULT_TAG.to_owned()),
        }
    }

    /// Returns the digest, or else the tag.
    fn reference(&self) -> Option<String> {
        let digest = self.digest.as_ref().map(Digest::to_string);
        digest.or_else(|| self.tag.clone())
    }
}

impl FromStr for ImageReference {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        // Docker reads 64 hexadecimal digits as the ID of a local image, and never as a name.
        let is_image_id = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match text.split_once('/') {
            Some((first, rest)) if is_registry(first) => Self::parse(Some(first), rest),
            _ if is_image_id => Err(NameError),
            _ => Self::parse(None, text),
        }
    }
}

/// Returns whether the first segment of a name is a registry rather than a user of Docker Hub.
fn is_registry(segment: &str) -> bool {
    segment == "localhost" || segment.contains(|c: char| ".:".contains(c) || c.is_uppercase())
}

/// Returns whether a text is valid as a tag or as a segment of a path. A text of only dots is
/// invalid, because `.` and `..` would change the path of a URL.
fn is_valid_component(text: &str) -> bool {
    !text.trim_matches('.').is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Splits a text at the first `separator`, if it has one.
fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

fn parse_part<T: FromStr>(text: &str) -> Result<T, NameError> {
    text.parse().map_err(|_| NameError)
}

/// A full name as containerd writes it: `docker.io/library/alpine:3`, or with `@` and a digest in
/// place of the tag. Its parser adds neither `library/` nor `latest`, so that a member parses
/// exactly the name that another member has sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImageName {
    /// The registry and the path in it, such as `docker.io/library/alpine`.
    repository: String,
    /// A tag or a digest.
    reference: String,
}

impl ImageName {
    /// Returns the name of a tag or a digest in a registry's repository, or `None` if an argument
    /// is malformed.
    #[must_use]
    pub fn new(registry: &str, path: &str, reference: &str) -> Option<Self> {
        let separator = if reference.contains(':') { '@' } else { ':' };
        let text = format!("{registry}/{path}{separator}{reference}");
        let name: Self = text.parse().ok()?;
        // A `/`, `:` or `@` inside an argument could move the boundaries between the parts. For
        // example, the registry `r/a` and the path `b` would parse as `r` and `a/b`.
        (name.repository_path() == path && name.reference == reference).then_some(name)
    }

    /// Returns the name for a manifest or blob path under a registry's `/v2/`.
    #[must_use]
    pub fn from_registry_path(registry: &str, path: &RegistryPath) -> Option<Self> {
        let reference = match &path.resource {
            // An image name cannot express a prefix before `/v2/`, as in `/prefix/v2/app/...`.
            _ if !path.prefix.is_empty() => return None,
            Resource::Blob(digest) | Resource::ManifestByDigest(digest) => digest.to_string(),
            Resource::Tag(tag) => tag.clone(),
            _ => return None,
        };
        Self::new(registry, &path.name, &reference)
    }

    /// Returns the registry and repository, such as `docker.io/library/alpine`.
    #[must_use]
    pub fn qualified_repository(&self) -> &str {
        &self.repository
    }

    /// Returns the registry, such as `docker.io`.
    #[must_use]
    pub fn registry(&self) -> &str {
        let (registry, _) = split_suffix(&self.repository, '/');
        registry
    }

    /// Returns the repository within the registry, such as `library/alpine`.
    #[must_use]
    pub fn repository_path(&self) -> &str {
        let (_, path) = split_suffix(&self.repository, '/');
        path.unwrap_or_default()
    }

    /// Returns the tag, or `None` if the name has a digest.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.digest().is_none().then_some(&self.reference)
    }

    /// Returns the digest, or `None` if the name has a tag.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        self.reference.parse().ok()
    }

    /// Returns the name of `digest` in the same repository.
    #[must_use]
    pub fn with_digest(&self, digest: Digest) -> Self {
        Self {
            repository: self.repository.clone(),
            reference: digest.to_string(),
        }
    }

    /// Returns the URL at which docker requests the manifest.
    #[must_use]
    pub fn manifest_url(&self) -> String {
        let server = match self.registry() {
            registry if registry == DOCKER_HUB_IN_NAMES => DOCKER_HUB_API_HOST,
            registry => registry,
        };
        let path = self.repository_path();
        let reference = &self.reference;
        format!("https://{server}/v2/{path}/manifests/{reference}")
    }
}

impl FromStr for ImageName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let written = ImageReference::parse_qualified(text)?;
        let registry = written.registry.as_ref().ok_or(NameError)?;
        Ok(Self {
            repository: format!("{}/{}", registry.image_name_host(), written.path),
            reference: written.reference().ok_or(NameError)?,
        })
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.digest().is_some() { '@' } else { ':' };
        write!(f, "{}{separator}{}", self.repository, self.reference)
    }
}

impl TryFrom<String> for ImageName {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<ImageName> for String {
    fn from(name: ImageName) -> Self {
        name.to_string()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const DIGEST: Digest = Digest::Sha256([7; 32]);

    fn parse_and_complete(text: &str) -> Result<ImageName, NameError> {
        text.parse()
            .map(|reference: ImageReference| reference.full_name())
    }

    #[test]
    fn names_are_completed_as_docker_completes_them() {
        for (text, name) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:5000", "docker.io/library/nginx:5000"),
            ("docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("index.docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("registry-1.docker.io/a:1", "docker.io/library/a:1"),
            ("docker.io/library/a:1", "docker.io/library/a:1"),
            ("grafana/grafana:12", "docker.io/grafana/grafana:12"),
            ("docker.io:5000/a", "docker.io:5000/a:latest"),
            ("r.example", "docker.io/library/r.example:latest"),
            ("localhost", "docker.io/library/localhost:latest"),
            ("localhost/a", "localhost/a:latest"),
            ("r:5000/a/b", "r:5000/a/b:latest"),
            ("Registry/a", "registry/a:latest"),
            ("[fd00::1]:5000/a:1", "[fd00::1]:5000/a:1"),
            ("r.example/Org/Model:Q4_K", "r.example/Org/Model:Q4_K"),
            ("a@DIGEST", "docker.io/library/a@DIGEST"),
            ("r.example:5000/a:1@DIGEST", "r.example:5000/a@DIGEST"),
        ] {
            let [text, name] =
                [text, name].map(|template| template.replace("DIGEST", &DIGEST.to_string()));
            assert_eq!(parse_and_complete(&text).unwrap().to_string(), name);
            assert_eq!(parse_and_complete(&text), name.parse(), "{text}");
        }
        for wrong in [
            "",
            "a b",
            "a?b",
            "a:",
            "a:1:2",
            "a/../b",
            "/a",
            "r.example/",
            "r.example:port/a",
            "r.example/a@",
            "r.example/a@latest",
            "r.example/a@sha256:0123",
            "https://r.example/a",
            &DIGEST.hex(),
            &"a".repeat(NAME_BYTES_MAX + 1),
        ] {
            assert_eq!(parse_and_complete(wrong), Err(NameError), "{wrong}");
        }
    }

    #[test]
    fn a_manifest_is_requested_from_the_registrys_server() {
        for (text, url) in [
            ("a", "registry-1.docker.io/v2/library/a/manifests/latest"),
            ("r.example:5000/a/b:1", "r.example:5000/v2/a/b/manifests/1"),
            ("[fd00::1]/a:1", "[fd00::1]/v2/a/manifests/1"),
        ] {
            let name = parse_and_complete(text).unwrap();
            assert_eq!(name.manifest_url(), format!("https://{url}"));
            assert_eq!(name.tag(), url.rsplit('/').next());
            assert_eq!(name.with_digest(DIGEST).tag(), None);
        }
    }

    #[test]
    fn a_full_name_has_one_spelling_and_gets_no_defaults() {
        for (text, name) in [
            ("registry-1.docker.io/library/a:1", "docker.io/library/a:1"),
            ("docker.io/a:1", "docker.io/a:1"),
            ("r/a:1", "r/a:1"),
            ("R.example:443/a/b:1", "r.example/a/b:1"),
            ("[fd00::1]/a:1", "[fd00::1]/a:1"),
        ] {
            assert_eq!(text.parse::<ImageName>().unwrap().to_string(), name);
        }
        // Only the registry `r`, the path and the tag `1` count towards the limit, and not the
        // separators.
        let of_length = |bytes: usize| format!("r/{}:1", "a".repeat(bytes - "r1".len()));
        assert!(of_length(NAME_BYTES_MAX).parse::<ImageName>().is_ok());
        for wrong in [
            "",
            "a:1",
            "r/a",
            "r/a:",
            "r/a/../b:1",
            "r//a:1",
            "r/a:1\n",
            &DIGEST.to_string(),
            &of_length(NAME_BYTES_MAX + 1),
        ] {
            assert_eq!(wrong.parse::<ImageName>(), Err(NameError), "{wrong}");
        }
    }

    #[test]
    fn no_part_of_a_name_can_pose_as_another() {
        let digest = DIGEST.to_string();
        assert_eq!(
            ImageName::new("r", "a", &digest).unwrap().digest(),
            Some(DIGEST)
        );
        for (registry, path, reference) in [
            ("r/a", "b", "1"),
            ("r", "a:1", digest.as_str()),
            ("r", "a", &format!("1@{digest}")),
        ] {
            assert_eq!(ImageName::new(registry, path, reference), None);
        }
    }
}
