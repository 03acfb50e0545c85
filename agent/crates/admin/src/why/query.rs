//! Matches the argument of `darter why` with the *recorded names*, under which an agent records its
//! requests and pulls of images and files, such as `r.example/app:1`.

use darter_common::bucket::Cloud;
use darter_common::host::DOCKER_HUB_HOSTS;
use darter_common::image::ARTIFACT_SCHEME;
use darter_common::image::ImageReference;
use darter_common::model::{self, Model};
use darter_common::url::shown_path;

use crate::health::LARGE_DOWNLOAD_BYTES_MIN;

/// The fewest hex digits that a digest in a query may have. A shorter prefix might also match the
/// pulls of other images.
const DIGEST_DIGITS_MIN: usize = 12;

/// What the user asks about.
#[derive(Debug)]
pub enum WhyQuery<'a> {
    /// An image, a repository, a file or a digest.
    ImageOrFile(ItemName<'a>),
    /// A model. The recorded names of a model's files are their URLs.
    Model(Model),
    /// An S3 bucket, and an object's key. A key that is empty or ends with a slash names a folder,
    /// which is all keys that start with it.
    S3Object(&'a str, &'a str),
}

impl<'a> WhyQuery<'a> {
    /// Fails for a malformed name of a model, and for a digest that is too short.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        if text.starts_with(model::SCHEME) {
            return text.parse().map(Self::Model);
        }
        if let (Some(_), Some((_, object))) = (Cloud::of(text), text.split_once("://")) {
            let (bucket, key) = object.split_once('/').unwrap_or((object, ""));
            return Ok(Self::S3Object(bucket, key));
        }
        let item = ItemName::parse(text.trim_start_matches(ARTIFACT_SCHEME));
        if let Some((_, hex)) = item.digest.and_then(|digest| digest.split_once(':'))
            && hex.len() < DIGEST_DIGITS_MIN
        {
            return Err(format!(
                "give at least {DIGEST_DIGITS_MIN} hex digits of the digest"
            ));
        }
        Ok(Self::ImageOrFile(item))
    }

    /// Returns whether the query is a digest without a name.
    pub fn is_digest(&self) -> bool {
        matches!(self, Self::ImageOrFile(item) if item.path.is_empty())
    }

    /// Returns whether the query is the name of an image or a file.
    pub fn is_image_or_file_name(&self) -> bool {
        matches!(self, Self::ImageOrFile(_)) && !self.is_digest()
    }

    /// Returns whether the query is a digest alone, or the name of an image or a file without its
    /// host.
    pub fn lacks_host(&self) -> bool {
        matches!(self, Self::ImageOrFile(item) if item.host.is_none())
    }

    /// Returns whether a pull or a cached task matches, by its task ID or by the recorded `name` of
    /// its image or file.
    pub fn matches_task_or_name(&self, task_id: &str, name: &str) -> bool {
        let matches_task_id = matches!(
            self,
            Self::ImageOrFile(ItemName { digest: Some(digest), .. }) if task_id.starts_with(digest)
        );
        matches_task_id || self.matches_name(name)
    }

    /// Returns whether the agent's record of a request to `host` matches. `name` is the recorded
    /// name. If it is empty, the record is about the whole host.
    pub(super) fn matches_request(&self, host: &str, name: &str) -> bool {
        if name.is_empty() {
            return self.names_host(host);
        }
        self.matches_name(name)
    }

    /// Returns whether the recorded `name` of an image or a file matches the query.
    pub fn matches_name(&self, name: &str) -> bool {
        match self {
            Self::ImageOrFile(item) => item.matches_name(name),
            Self::Model(model) => model.includes_url(name) || model.is_api_url(name),
            Self::S3Object(bucket, key) => {
                let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
                let (host, path) = name.split_once('/').unwrap_or_default();
                // The bucket's name is at the start of either the host or the path.
                let requested_key = if host.starts_with(&format!("{bucket}.")) {
                    Some(path)
                } else {
                    path.strip_prefix(&format!("{bucket}/"))
                };
                let is_folder = key.is_empty() || key.ends_with('/');
                requested_key.is_some_and(|requested| {
                    requested == *key || is_folder && requested.starts_with(key)
                })
            }
        }
    }

    /// Returns whether the query names `host`. An image name without a registry names Docker Hub.
    pub(super) fn names_host(&self, host: &str) -> bool {
        match self {
            Self::ImageOrFile(item) if item.host.is_some() => item.matches_host(host),
            Self::ImageOrFile(_) => !self.is_digest() && DOCKER_HUB_HOSTS.contains(&host),
            Self::Model(_) | Self::S3Object(..) => false,
        }
    }

    /// Returns whether a tunnel to `host` that has carried `tunnelled_bytes` may have served what
    /// the query names. The agent relays such a `CONNECT` tunnel without seeing the requests in it.
    /// A query for a model or an S3 object names no host, so any tunnel that has carried at least
    /// `LARGE_DOWNLOAD_BYTES_MIN` may have served that model or object.
    pub(super) fn matches_tunnel(&self, host: &str, tunnelled_bytes: u64) -> bool {
        match self {
            Self::ImageOrFile(_) => self.names_host(host),
            Self::Model(_) | Self::S3Object(..) => tunnelled_bytes >= LARGE_DOWNLOAD_BYTES_MIN,
        }
    }
}

/// The parsed name of an image or file: either the user's argument or a recorded name.
#[derive(Debug)]
pub struct ItemName<'a> {
    host: Option<String>,
    /// The name without host, tag and digest. It is empty if the name is only a digest.
    path: String,
    tag: Option<String>,
    /// The digest, which may be abbreviated. It is compared with a task ID as a prefix, but with
    /// the digest in a recorded name for equality.
    digest: Option<&'a str>,
}

impl<'a> ItemName<'a> {
    /// Splits a name into its fields. Any text is accepted. A URL's scheme and query string are
    /// dropped.
    fn parse(text: &'a str) -> Self {
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        let text = text.split_once('?').map_or(text, |(file, _)| file);
        let (name, digest) = match text.rsplit_once('@').unwrap_or(("", text)) {
            (name, last) if last.starts_with("sha256:") || last.starts_with("sha512:") => {
                (name, Some(last))
            }
            _ => (text, None),
        };
        let (host, path, tag) = match (name.parse::<ImageReference>(), name.split_once('/')) {
            (Ok(image), _) => (
                image.registry.map(|registry| registry.to_string()),
                image.path,
                image.tag,
            ),
            (Err(_), Some((host, file))) => (Some(host.to_owned()), file.to_owned(), None),
            (Err(_), None) => (None, name.to_owned(), None),
        };
        Self {
            host,
            path,
            tag,
            digest,
        }
    }

    /// Returns whether the recorded `name` matches this one. A host, tag or digest that either name
    /// omits matches anything.
    fn matches_name(&self, name: &str) -> bool {
        let recorded = ItemName::parse(name);
        let is_compatible = |one: Option<&str>, other: Option<&str>| {
            one.is_none() || other.is_none() || one == other
        };
        // Docker Hub's official images are in `library/`, which users leave out. A query may leave
        // out that prefix for any other registry too.
        let is_official_image = || recorded.path.strip_prefix("library/") == Some(&self.path);
        // Only one of the two paths may be redacted, as in a URL that names an S3 object.
        let is_redacted_form =
            |short: &str, long: &str| format!("/{short}") == shown_path(&format!("/{long}"));
        let is_same_path = self.path == recorded.path
            || is_redacted_form(&self.path, &recorded.path)
            || is_redacted_form(&recorded.path, &self.path);
        !self.path.is_empty()
            && (is_same_path || is_official_image())
            && recorded
                .host
                .as_ref()
                .is_none_or(|host| self.matches_host(host))
            && is_compatible(self.tag.as_deref(), recorded.tag.as_deref())
            && is_compatible(self.digest, recorded.digest)
    }

    /// Returns whether `host` matches. Any host does if this name has none. All of Docker Hub's
    /// host names match each other, and either host may omit its port.
    fn matches_host(&self, host: &str) -> bool {
        let Some(queried) = self.host.as_deref() else {
            return true;
        };
        let adds_port_to = |host: &str, other: &str| {
            host.strip_prefix(other)
                .is_some_and(|rest| rest.starts_with(':'))
        };
        queried == host
            || DOCKER_HUB_HOSTS.contains(&queried) && DOCKER_HUB_HOSTS.contains(&host)
            || adds_port_to(queried, host)
            || adds_port_to(host, queried)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn query(text: &str) -> WhyQuery<'_> {
        WhyQuery::parse(text).unwrap()
    }

    #[test]
    fn a_name_matches_only_its_image() {
        let digest = "sha256:0123456789ab";
        for (argument, name, expected) in [
            ("s3://b/a c", "minio:9000/b/a%20c", true),
            ("gs://b/set/", "storage.example/b/set/1", true),
            ("s3://b/set/", "b.s3.example/set/1", true),
            ("s3://b/set", "minio:9000/b/set/1", false),
            ("s3://b/a", "minio:9000/other/a", false),
            ("app/b", "r.example:5000/app/b:1.2", true),
            ("r.example:5000/app/b:1.2", "r.example:5000/app/b:1.2", true),
            ("r.example/app/b", "r.example:5000/app/b", true),
            ("r.example/app/b:1.2", "r.example/app/b", true),
            ("api", "r.example/team/api:1", false),
            ("r.example/api", "other.example/api", false),
            ("r.example:1/api", "r.example:2/api", false),
            ("api:1", "r.example/api:2", false),
            ("nginx", "registry-1.docker.io/library/nginx:1", true),
            (
                "docker.io/library/nginx:1",
                "registry-1.docker.io/library/nginx:1",
                true,
            ),
            ("docker.io/nginx", "index.docker.io/library/nginx:1", true),
            ("https://f.example:8/a@b/c+d", "f.example/a@b/c+d", true),
            ("https://f.example/a@b/c+d", "f.example/a@e/c+d", false),
            (
                "r.example/b@sha256:0123456789ab",
                "r.example/b@sha256:0123456789ab",
                true,
            ),
            (
                "r.example/b@sha256:0123456789ab",
                "r.example/b@sha256:4567",
                false,
            ),
            (
                "https://models.example/a/weights?key=1",
                "models.example/a/weights",
                true,
            ),
            (
                "https://models.example/weights",
                "models.example/a/weights",
                false,
            ),
            ("f.example/t/s3cret/a.tgz", "f.example/...1003/a.tgz", true),
            ("f.example/...1003/a.tgz", "f.example/t/s3cret/a.tgz", true),
            ("f.example/t/other/a.tgz", "f.example/...1003/a.tgz", false),
            (digest, "r.example/b:1", false),
            ("hf://org/m@v1", "hub.example/org/m/resolve/abc/w.bin", true),
            ("hf://org/m", "hub.example/api/models/org/m/refs", true),
            ("hf://org/m", "hub.example/api/models/org/m2", false),
            ("hf://org/m", "hub.example/org/n/resolve/abc/w.bin", false),
        ] {
            assert_eq!(
                query(argument).matches_name(name),
                expected,
                "{argument} {name}"
            );
        }
        assert!(query(digest).matches_task_or_name("sha256:0123456789abcdef", "b"));
    }

    #[test]
    fn short_digests_are_rejected_and_unrelated_tunnels_do_not_match() {
        for short in ["sha256:", "sha512:0123456789a", "a@sha256:"] {
            assert!(WhyQuery::parse(short).is_err(), "{short}");
        }
        for (argument, tunnelled_bytes, expected) in [
            ("r.example/app", 1, true),
            ("app", u64::MAX, false),
            ("sha256:0123456789ab", u64::MAX, false),
            ("hf://org/m", 1, false),
            ("hf://org/m", u64::MAX, true),
        ] {
            let is_match = query(argument).matches_tunnel("r.example", tunnelled_bytes);
            assert_eq!(is_match, expected, "{argument}");
        }
    }

    #[test]
    fn a_host_is_named_explicitly_or_as_the_default_registry() {
        for (argument, host, expected) in [
            ("r.example/app:1", "r.example", true),
            ("other.example/app:1", "r.example", false),
            ("app:1", "r.example", false),
            ("app:1", "registry-1.docker.io", true),
            ("sha256:0123456789ab", "registry-1.docker.io", false),
        ] {
            assert_eq!(
                query(argument).names_host(host),
                expected,
                "{argument} {host}"
            );
        }
    }
}
