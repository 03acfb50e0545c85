//! Parses the URLs with which a client loads a model from a model hub, such as Hugging Face. They
//! ask for the model's branches and tags, the description of a revision, a listing, or a file.

use std::time::Duration;

use darter_common::dot_segments::has_dot_segments;
use darter_facts::access::RequiredGrant;
use darter_facts::fact::Subject;
use http::Uri;

use super::{file_url, paths};
use crate::documents::KNOWN_PARAMETERS;
use crate::endpoint::{Endpoint, unescape};
use crate::outage::{SHORT_SILENCE_TIMEOUT, SILENCE_TIMEOUT};

/// The endings of the file names of weights, data and their configuration. A *gated* repository
/// restricts such files to approved users, but shows some others to everybody, such as its model
/// card and licence. So a client's successful read of one file proves its access to all files only
/// if that file has one of these endings.
const GATED_ENDINGS: [&str; 19] = [
    "/config.json",
    ".arrow",
    ".bin",
    ".ckpt",
    ".csv",
    ".gguf",
    ".gz",
    ".h5",
    ".jsonl",
    ".msgpack",
    ".npz",
    ".onnx",
    ".parquet",
    ".pt",
    ".pth",
    ".safetensors",
    ".tar",
    ".zip",
    ".zst",
];

/// A grant's *class* says which items of a repository it covers. This class covers all items. The
/// class of a grant for a single file is that file's path.
pub(super) const ALL_FILES_CLASS: &str = "files";

/// The class of a grant for the list of branches and tags. A gated repository may hide that list
/// from a client that sees its model card. No file has the path `/`, so this class differs from
/// that of every single file.
const REFS_CLASS: &str = "/";

/// The default branch.
pub(super) const DEFAULT_BRANCH: &str = "main";

/// The query strings for which the hub responds with all fields of a revision's description. The
/// second adds each file's size and hash.
pub(super) const DESCRIPTION_QUERIES: [&str; 2] = ["", "blobs=true"];

/// What a URL asks for: an item of a repository, at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HubResource {
    /// The path that the hub's URLs of the repository's files begin with, including the hub's base
    /// path.
    pub(super) repository_url_path: String,
    /// A branch, a tag or a commit.
    pub(super) revision: String,
    pub(super) item: HubItem,
    /// The URL's query as `canonical_query` rewrites it, or `None` if the query has a parameter
    /// that is not among `KNOWN_PARAMETERS`.
    pub(super) query: Option<String>,
}

/// The kinds of item in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HubItem {
    /// The description of the revision, which names its commit.
    RevisionDescription,
    /// The listing of the folder with this path, which is empty or begins with a slash.
    Tree(String),
    /// The file with this path, which begins with a slash.
    File(String),
    /// The list of branches and tags.
    Refs,
}

impl HubItem {
    /// The listing of the whole repository.
    pub(super) const ROOT_LISTING: Self = Self::Tree(String::new());

    /// Returns the subject of the fact about this item at a revision. `query` is the result of
    /// `canonical_query`. The subject's fields are separated by spaces, which is unambiguous
    /// because no revision's name has a space.
    pub(super) fn subject(&self, query: &str, revision: &str) -> Subject {
        match self {
            Self::File(path) => Subject::File(format!("{revision} {path}")),
            Self::RevisionDescription => Subject::hub_description(query, revision),
            Self::Tree(path) => Subject::hub_listing(query, revision, path),
            // A *document* is a small response whose body is stored as a blob in the cache.
            Self::Refs => Subject::Document(format!("refs {query}")),
        }
    }
}

impl HubResource {
    /// Returns `None` if the URL is not one with which clients load a model.
    pub(crate) fn parse(hub: &Endpoint, url: &Uri) -> Option<Self> {
        let (repository_url_path, revision, item) = if paths::is_file_url(hub, url) {
            let (repository_url_path, revision, path) = file_url::split_file_path(url.path())?;
            let item = HubItem::File(unescape(&format!("/{path}"))?);
            (repository_url_path.to_owned(), revision, item)
        } else {
            parse_api_url(hub, url)?
        };
        Some(Self {
            repository_url_path,
            revision: unescape(revision)?,
            item,
            query: canonical_query(url.query().unwrap_or_default()),
        })
    }

    /// Returns the repository's name, such as `org/model`, without a kind such as `datasets`.
    pub(super) fn repository_name(&self, hub: &Endpoint) -> &str {
        let path = self.repository_url_path.strip_prefix(hub.base_path());
        let path = path.unwrap_or(&self.repository_url_path);
        let mut kinds = ["/datasets/", "/spaces/", "/kernels/", "/"].into_iter();
        kinds
            .find_map(|kind| path.strip_prefix(kind))
            .unwrap_or(path)
    }

    /// Returns how long the hub may be silent before the agent turns to a stale response.
    /// huggingface_hub gives up on a file after 10 s, so the timeout is normally 8 s. That client
    /// waits longer for an API request that resolves a branch to its commit. The agent then waits
    /// 20 s, because a stale response may name a commit from which the branch has since moved on.
    pub(super) fn silence_timeout(&self) -> Duration {
        let response_names_commit =
            matches!(self.item, HubItem::RevisionDescription | HubItem::Refs);
        if response_names_commit && !file_url::is_commit(&self.revision) {
            SILENCE_TIMEOUT
        } else {
            SHORT_SILENCE_TIMEOUT
        }
    }

    /// Returns the grant that a client needs for this read in an outage.
    pub(super) fn required_grant(&self) -> RequiredGrant {
        RequiredGrant::FileClasses(self.grant_classes())
    }

    /// Returns the grant classes, any one of which covers this read. A successful read earns a
    /// grant of the first class in the list.
    pub(super) fn grant_classes(&self) -> Vec<String> {
        let query = self.query.as_deref().unwrap_or_default();
        match &self.item {
            HubItem::File(path) if GATED_ENDINGS.iter().any(|ending| path.ends_with(ending)) => {
                vec![ALL_FILES_CLASS.into()]
            }
            HubItem::File(path) => vec![path.clone(), ALL_FILES_CLASS.into()],
            HubItem::Refs => vec![REFS_CLASS.into(), ALL_FILES_CLASS.into()],
            // A gated repository masks the hashes in these two for clients that may not read its
            // files. A masked response earns no grant.
            HubItem::RevisionDescription => {
                vec![format!("description {query}"), ALL_FILES_CLASS.into()]
            }
            HubItem::Tree(path) => vec![format!("listing {query} {path}"), ALL_FILES_CLASS.into()],
        }
    }
}

/// Parses a path such as `/api/models/org/name`, which may continue with `/refs`,
/// `/revision/REVISION` or `/tree/REVISION/PATH`. The segment after `/api` is the repository's
/// *kind*. Returns the `repository_url_path`, the revision and the item of a `HubResource`.
fn parse_api_url<'a>(hub: &Endpoint, url: &'a Uri) -> Option<(String, &'a str, HubItem)> {
    let path = hub
        .relative_path(url)
        .filter(|path| paths::is_repository_api_url(hub, url) && !has_dot_segments(path))?;
    let segments: Vec<&str> = path.strip_prefix("/api/")?.split('/').collect();
    let (kind, segments) = segments.split_first()?;
    // A repository's name has two segments (`org/name`) or one (`gpt2`). After it, either the path
    // ends or the name of an API operation follows.
    let may_name_end_at = |index: usize| {
        segments
            .get(index)
            .is_none_or(|segment| ["refs", "revision", "tree"].contains(segment))
    };
    let name_segment_count = [2, 1]
        .into_iter()
        .find(|count| *count <= segments.len() && may_name_end_at(*count))?;
    let (name, rest) = segments.split_at(name_segment_count);
    // A URL without a revision means the default branch. The list of branches and tags has no
    // revision, and gets the default branch too.
    let (revision, item) = match rest {
        [] => (DEFAULT_BRANCH, HubItem::RevisionDescription),
        ["refs"] => (DEFAULT_BRANCH, HubItem::Refs),
        ["revision", revision] => (*revision, HubItem::RevisionDescription),
        ["tree", revision, folder @ ..] => {
            let folder: String = folder.iter().map(|segment| format!("/{segment}")).collect();
            (*revision, HubItem::Tree(unescape(&folder)?))
        }
        _ => return None,
    };
    // The URLs of a dataset's files begin with `/datasets/org/name`, but those of a model's files
    // begin with just `/org/name`.
    let kind = if *kind == "models" {
        String::new()
    } else {
        format!("/{kind}")
    };
    Some((
        format!("{}{kind}/{}", hub.base_path(), name.join("/")),
        revision,
        item,
    ))
}

/// Sorts the parameters, and drops those that do not change the response's content: `download`, and
/// any whose value is false. Converts booleans to lower case, because clients spell them both ways.
/// Returns `None` if a parameter is not among `KNOWN_PARAMETERS`.
pub(super) fn canonical_query(query: &str) -> Option<String> {
    let mut parameters = Vec::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, &*value.to_lowercase()) {
            (name, _) if !KNOWN_PARAMETERS.contains(&name) => return None,
            ("download", _) | (_, "false") => {}
            (name, "true") => parameters.push((name.to_owned(), "true".to_owned())),
            (name, _) => parameters.push((name.to_owned(), value.to_string())),
        }
    }
    parameters.sort();
    Some(
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(parameters)
            .finish(),
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::endpoint::EndpointSettings;

    fn parse(path: &str) -> Option<HubResource> {
        let settings = EndpointSettings {
            url: "https://hub.example/base".parse().unwrap(),
            is_url_configured: true,
        };
        let hub = Endpoint::new(paths::PREFIX, &settings).unwrap();
        HubResource::parse(
            &hub,
            &format!("https://hub.example/base{path}").parse().unwrap(),
        )
    }

    #[test]
    fn an_api_url_and_a_file_url_give_the_same_repository_and_revision() {
        for (api_path, file_path) in [
            ("/api/models/org/name", "/org/name/resolve/main/a"),
            ("/api/models/gpt2/revision/v1", "/gpt2/resolve/v1/a"),
            (
                "/api/models/org/tree/tree/main/b",
                "/org/tree/resolve/main/a",
            ),
            (
                "/api/datasets/org/name/tree/refs%2Fpr%2F1",
                "/datasets/org/name/resolve/refs/pr/1/a",
            ),
        ] {
            let [api, file] = [api_path, file_path].map(|path| parse(path).unwrap());
            assert_eq!(
                (api.repository_url_path, api.revision),
                (file.repository_url_path, file.revision)
            );
        }
        for unsupported_path in [
            "/api/models/org/name/commits/main",
            "/api/models/a/b/tree/main/../..",
            "/api/whoami",
        ] {
            assert_eq!(parse(unsupported_path), None, "{unsupported_path}");
        }
    }

    #[test]
    fn a_query_has_one_canonical_form_unless_a_parameter_is_unknown() {
        let query = |query| {
            parse(&format!("/api/models/a/b/tree/main?{query}"))
                .unwrap()
                .query
        };
        assert_eq!(
            query("recursive=True&expand=False"),
            query("recursive=true")
        );
        assert_ne!(query("recursive=true"), query(""));
        assert_eq!(query("recursive=true&token=secret"), None);
    }
}
