//! Images, their names and their parts. Members send these types to each other, so their fields
//! never change.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use darter_common::host::HostPort;
use darter_swarm::tags::ManifestType;
use darter_tracker::{Digest, TaskId};
use serde::{Deserialize, Serialize};

/// Maximum length of a name: a repository of 255 bytes (per the distribution specification), a host
/// and a SHA-512.
const NAME_BYTES_MAX: usize = 700;

/// Maximum number of manifests and blobs in an image, across all platforms on a node. A larger
/// image is not listed.
pub(crate) const PARTS_MAX: usize = 1024;

/// A full name as containerd writes it: `docker.io/library/alpine:3`, or the same with `@` and a
/// digest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImageName {
    repository: String,
    /// A tag or a digest.
    reference: String,
}

/// The text is not a full image name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an image name such as registry.example.org/team/app:1.2")]
pub struct NameError;

impl ImageName {
    /// Returns the name for a manifest or blob path under a registry's `/v2/`.
    #[must_use]
    pub fn of_path(registry: &str, path: &str) -> Option<Self> {
        let (rest, reference) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
        let repository = rest
            .strip_suffix("/manifests")
            .or_else(|| rest.strip_suffix("/blobs"))?;
        Self::new(registry, repository, reference)
    }

    fn new(registry: &str, repository: &str, reference: &str) -> Option<Self> {
        let is_word = |word: &str| {
            !word.trim_matches('.').is_empty()
                && word
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        let is_valid = registry.len() + repository.len() + reference.len() <= NAME_BYTES_MAX
            && repository.split('/').all(is_word)
            && (is_word(reference) || reference.parse::<Digest>().is_ok());
        let registry = registry.parse::<HostPort>().ok()?.in_image_names();
        is_valid.then(|| Self {
            repository: format!("{registry}/{repository}"),
            reference: reference.to_owned(),
        })
    }

    /// Returns the registry and repository, such as `docker.io/library/alpine`.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns the digest, or `None` if the name has a tag.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        self.reference.parse().ok()
    }

    /// Returns the name of `digest` in the same repository.
    pub(crate) fn with_digest(&self, digest: Digest) -> Self {
        Self {
            repository: self.repository.clone(),
            reference: digest.to_string(),
        }
    }
}

impl FromStr for ImageName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (registry, rest) = text.split_once('/').ok_or(NameError)?;
        let (repository, reference) = rest
            .split_once('@')
            .or_else(|| rest.split_once(':'))
            .ok_or(NameError)?;
        // A tag before a digest is ignored.
        let repository = repository.split(':').next().unwrap_or(repository);
        Self::new(registry, repository, reference).ok_or(NameError)
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.digest().is_some() { '@' } else { ':' };
        write!(f, "{}{mark}{}", self.repository, self.reference)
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

/// A manifest or a blob of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePart {
    /// Its digest.
    pub digest: Digest,
    /// Its length in bytes.
    pub length: u64,
    /// Its type, if it is a manifest.
    pub manifest: Option<ManifestType>,
}

impl ImagePart {
    /// Returns the part's task in the swarm.
    #[must_use]
    pub fn task(&self) -> TaskId {
        TaskId::blob(self.digest)
    }
}

/// An image with at least one complete platform on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Image {
    pub(crate) name: ImageName,
    /// When the name was assigned. Of two images with the same name, the later one wins.
    pub(crate) named_at: SystemTime,
    /// The parts, starting with the root manifest.
    pub(crate) parts: Vec<ImagePart>,
}

impl Image {
    pub(crate) fn root(&self) -> Option<ImagePart> {
        self.parts.first().copied()
    }

    /// Returns the part that `name` refers to. A digest matches only within the image's repository.
    pub(crate) fn part(&self, name: &ImageName) -> Option<ImagePart> {
        match name.digest() {
            _ if name.repository != self.name.repository => None,
            Some(digest) => self
                .parts
                .iter()
                .find(|part| part.digest == digest)
                .copied(),
            None => self.root().filter(|_| *name == self.name),
        }
    }
}

/// An order to keep an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeepOrder {
    /// The image. It has no parts in an order that releases it.
    pub(crate) image: Image,
    /// The number of nodes; 0 releases the image.
    pub(crate) copies: u8,
    /// Whether the order comes from `repositories` rather than a command.
    pub(crate) is_by_rule: bool,
}

/// One line of a node's list of images.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ImageSummary {
    pub(crate) name: ImageName,
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    pub(crate) is_kept: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_spelling() {
        let digest = Digest::Sha256([7; 32]);
        for (text, name) in [
            (
                "registry-1.docker.io/library/a:1".to_owned(),
                "docker.io/library/a:1".to_owned(),
            ),
            (
                "R.example:443/a/b:1".to_owned(),
                "r.example/a/b:1".to_owned(),
            ),
            ("[fd00::1]/a:1".to_owned(), "[fd00::1]/a:1".to_owned()),
            (
                format!("r.example:5000/a:1@{digest}"),
                format!("r.example:5000/a@{digest}"),
            ),
        ] {
            assert_eq!(text.parse::<ImageName>().unwrap().to_string(), name);
        }
        let long = format!("r/{}:1", "a".repeat(NAME_BYTES_MAX));
        for wrong in [
            "",
            "a:1",
            "r/a",
            "r/a:",
            "r/a/../b:1",
            "r//a:1",
            "r/a:1\n",
            &digest.to_string(),
            &long,
        ] {
            assert_eq!(wrong.parse::<ImageName>(), Err(NameError), "{wrong}");
        }
    }

    #[test]
    fn a_digest_matches_only_in_its_repository() {
        let parts = [1, 2].map(|byte| ImagePart {
            digest: Digest::Sha256([byte; 32]),
            length: 1,
            manifest: None,
        });
        let image = Image {
            name: "r/a:1".parse().unwrap(),
            named_at: SystemTime::UNIX_EPOCH,
            parts: parts.into(),
        };
        let part = |path: &str| image.part(&ImageName::of_path("r", path).unwrap());
        assert_eq!(part("/v2/a/manifests/1"), Some(parts[0]));
        assert_eq!(part("/v2/a/manifests/2"), None);
        assert_eq!(
            part(&format!("/v2/a/blobs/{}", parts[1].digest)),
            Some(parts[1])
        );
        assert_eq!(part(&format!("/v2/b/blobs/{}", parts[1].digest)), None);
    }
}
