//! Matches the argument of `darter why` with the names under which an agent records images and
//! files.

use darter_common::host::DOCKER_HUB_HOSTS;
use darter_common::image::ImageReference;
use darter_common::model::{self, Model};

use crate::admin::health::LAYER_TRAFFIC_BYTES_MIN;

/// The fewest hex digits of a digest. A shorter prefix would list the pulls of other images.
const DIGEST_DIGITS_MIN: usize = 12;

/// What the user asks about.
#[derive(Debug)]
pub(crate) enum WhyQuery<'a> {
    /// An image, a repository, a file or a digest.
    Item(ItemName<'a>),
    /// A model. The agent knows its files by their URLs.
    Model(Model),
    /// The bucket and the key of an S3 object, or the start of a folder's keys.
    S3Object(&'a str, &'a str),
}

impl<'a> WhyQuery<'a> {
    /// Fails for a malformed name of a model, and for a digest that is too short.
    pub(crate) fn parse(text: &'a str) -> Result<Self, String> {
        if text.starts_with(model::SCHEME) {
            return text.parse().map(Self::Model);
        }
        if let Some(object) = text.strip_prefix("s3://") {
            let (bucket, key) = object.split_once('/').unwrap_or((object, ""));
            return Ok(Self::S3Object(bucket, key));
        }
        let item = ItemName::parse(text);
        if let Some((_, hex)) = item.digest.and_then(|digest| digest.split_once(':'))
            && hex.len() < DIGEST_DIGITS_MIN
        {
            return Err(format!(
                "give at least {DIGEST_DIGITS_MIN} hex digits of the digest"
            ));
        }
        Ok(Self::Item(item))
    }

    /// Returns whether the query is a digest without a name.
    pub(crate) fn is_digest(&self) -> bool {
        matches!(self, Self::Item(item) if item.path.is_empty())
    }

    /// Returns whether the query is the name of an image or a file.
    pub(crate) fn is_image_or_file_name(&self) -> bool {
        matches!(self, Self::Item(_)) && !self.is_digest()
    }

    /// Returns whether the query is a digest alone, or the name of an image or a file without its
    /// host.
    pub(crate) fn lacks_host(&self) -> bool {
        matches!(self, Self::Item(item) if item.host.is_none())
    }

    /// Returns whether a pull or a cached task matches, by the ID of its `task` or by the `name` of
    /// its image or file.
    pub(crate) fn matches_task_or_name(&self, task: &str, name: &str) -> bool {
        let is_task = matches!(
            self,
            Self::Item(ItemName { digest: Some(digest), .. }) if task.starts_with(digest)
        );
        is_task || self.matches_name(name)
    }

    /// Returns whether a record about `name` at `host` matches. A record without a name is about
    /// the whole host.
    pub(super) fn matches_request(&self, host: &str, name: &str) -> bool {
        if name.is_empty() {
            return self.names_host(host);
        }
        self.matches_name(name)
    }

    /// Returns whether one of the agent's names for an image or a file matches.
    pub(crate) fn matches_name(&self, name: &str) -> bool {
        match self {
            Self::Item(item) => item.matches_name(name),
            Self::Model(model) => model.includes_url(name) || model.is_api_url(name),
            Self::S3Object(bucket, key) => {
                let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
                let (host, path) = name.split_once('/').unwrap_or_default();
                // The bucket is either in the host name or the first segment of the path.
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

    /// Returns whether the query names `host`. An image without a registry is one of Docker Hub.
    pub(super) fn names_host(&self, host: &str) -> bool {
        match self {
            Self::Item(item) if item.host.is_some() => item.matches_host(host),
            Self::Item(_) => !self.is_digest() && DOCKER_HUB_HOSTS.contains(&host),
            Self::Model(_) | Self::S3Object(..) => false,
        }
    }

    /// Returns whether a tunnel to `host` that has carried `bytes` may have served what the query
    /// names. The agent relays such a `CONNECT` tunnel without seeing the requests in it. The name
    /// of a model or an object has no host, so any tunnel with a large download may have served it.
    pub(super) fn matches_tunnel(&self, host: &str, bytes: u64) -> bool {
        match self {
            Self::Item(_) => self.names_host(host),
            Self::Model(_) | Self::S3Object(..) => bytes >= LAYER_TRAFFIC_BYTES_MIN,
        }
    }
}

/// The name of an image or file, as written by a user or by the agent.
#[derive(Debug)]
pub(crate) struct ItemName<'a> {
    host: Option<String>,
    /// The name without host, tag and digest. It is empty if the name is only a digest.
    path: String,
    tag: Option<String>,
    /// The digest. An abbreviated one matches the ID of a task, but not the digest in a name.
    digest: Option<&'a str>,
}

impl<'a> ItemName<'a> {
    /// Splits a name into its parts. Any text is accepted, and a scheme and a query are dropped.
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

    /// Returns whether one of the agent's names matches. A part that either side omits matches
    /// anything.
    fn matches_name(&self, name: &str) -> bool {
        let other = ItemName::parse(name);
        let is_compatible = |one: Option<&str>, other: Option<&str>| {
            one.is_none() || other.is_none() || one == other
        };
        let is_official_image = || other.path.strip_prefix("library/") == Some(&self.path);
        !self.path.is_empty()
            && (self.path == other.path || is_official_image())
            && other
                .host
                .as_ref()
                .is_none_or(|host| self.matches_host(host))
            && is_compatible(self.tag.as_deref(), other.tag.as_deref())
            && is_compatible(self.digest, other.digest)
    }

    /// Returns whether `host` matches. Any host does if this name has none. Docker Hub has several
    /// names, and either side may omit the port.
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
        for (wanted, name, expected) in [
            ("s3://b/a c", "minio:9000/b/a%20c", true),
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
            (digest, "r.example/b:1", false),
            ("hf://org/m@v1", "hub.example/org/m/resolve/abc/w.bin", true),
            ("hf://org/m", "hub.example/api/models/org/m/refs", true),
            ("hf://org/m", "hub.example/api/models/org/m2", false),
            ("hf://org/m", "hub.example/org/n/resolve/abc/w.bin", false),
        ] {
            assert_eq!(
                query(wanted).matches_name(name),
                expected,
                "{wanted} {name}"
            );
        }
        assert!(query(digest).matches_task_or_name("sha256:0123456789abcdef", "b"));
    }

    #[test]
    fn no_query_lists_unrelated_pulls_or_tunnels() {
        for short in ["sha256:", "sha512:0123456789a", "a@sha256:"] {
            assert!(WhyQuery::parse(short).is_err(), "{short}");
        }
        for (wanted, bytes, expected) in [
            ("r.example/app", 1, true),
            ("app", u64::MAX, false),
            ("sha256:0123456789ab", u64::MAX, false),
            ("hf://org/m", 1, false),
            ("hf://org/m", u64::MAX, true),
        ] {
            let is_match = query(wanted).matches_tunnel("r.example", bytes);
            assert_eq!(is_match, expected, "{wanted}");
        }
    }

    #[test]
    fn a_host_is_named_explicitly_or_as_the_default_registry() {
        for (wanted, host, expected) in [
            ("r.example/app:1", "r.example", true),
            ("other.example/app:1", "r.example", false),
            ("app:1", "r.example", false),
            ("app:1", "registry-1.docker.io", true),
            ("sha256:0123456789ab", "registry-1.docker.io", false),
        ] {
            assert_eq!(query(wanted).names_host(host), expected, "{wanted} {host}");
        }
    }
}
