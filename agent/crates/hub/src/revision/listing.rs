//! Reads a revision from the API of a model hub. A *revision* is one version of a model, with its
//! files. Its *description* is the response of the API's `/revision` path, which names the commit.
//! In URLs, and in `Model::revision`, a revision is given as a branch, a tag or a commit.
//!
//! The files come from the paged listing (`/tree`), as in huggingface_hub 2.9.0. A revision's
//! description has a list of files too, but the hub truncates a long list without saying so.
//! <https://github.com/huggingface/huggingface_hub/blob/v2.9.0/src/huggingface_hub/_snapshot_download.py>

use bytes::Bytes;
use darter_common::model::{FilePatterns, Model};
use darter_common::server::Server;
use darter_common::url::redact;
use darter_upstream::resolve_location;
use http::header::LINK;
use http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::formats::{SkippedByPatterns, is_weights};
use super::{FILES_MAX, FormatAdvice, Revision, RevisionError, RevisionFile};

/// The longest response of the API. A description with 100,000 files takes 10 MiB.
pub const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The most bytes in all pages of a listing together. It allows 1 KiB for each of [`FILES_MAX`]
/// files.
const LISTING_BYTES_MAX: usize = FILES_MAX << 10;

/// The most pages of a listing. huggingface.co has 1,000 entries on a page, and another hub may
/// have as few as 50.
const PAGES_MAX: usize = 4000;

/// A description with up to this many files counts as complete. huggingface.co truncates only much
/// longer lists.
const DESCRIBED_FILES_MAX: usize = 1000;

/// Sends requests to the hub's API.
pub trait HubApi {
    /// The reason that a request has failed.
    type Error: From<RevisionError>;

    /// Sends a GET, and returns a successful response of up to [`RESPONSE_BYTES_MAX`].
    fn get(&self, url: &Uri) -> impl Future<Output = Result<ApiResponse, Self::Error>>;

    /// Returns whether the hub was down or rate-limited, so that a later request may succeed.
    fn is_outage_or_rate_limit(error: &Self::Error) -> bool;
}

/// A successful response of the hub's API.
pub struct ApiResponse {
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Bytes,
}

/// A model on a hub, and the client for that hub's API.
pub struct HubRepository<'a, Api> {
    /// Sends the requests.
    pub api: &'a Api,
    /// The hub's URL.
    pub hub: &'a str,
    /// An `hf://` name. It names a repository, which may also be a dataset, or one file or folder
    /// of that repository.
    pub model: &'a Model,
}

/// The part of a revision's description that names its commit.
#[derive(Deserialize)]
struct DescribedCommit {
    /// The commit's ID.
    sha: Option<String>,
}

/// The part of a revision's description that lists files, which the API calls siblings.
#[derive(Deserialize)]
struct DescribedFiles {
    /// The commit's ID.
    sha: Option<String>,
    siblings: Vec<ListedEntry>,
}

/// A file or folder in a listing. The aliases are the names that a description uses.
#[derive(Deserialize)]
struct ListedEntry {
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(alias = "rfilename")]
    path: String,
    size: Option<u64>,
    #[serde(alias = "blobId")]
    oid: Option<String>,
    lfs: Option<LfsObject>,
}

/// A large file in Git LFS. Its SHA-256 may be in either field, and some hubs send both.
#[derive(Deserialize)]
struct LfsObject {
    oid: Option<String>,
    sha256: Option<String>,
}

/// The result of asking the hub for a listing.
enum Listing<E> {
    Files(Vec<ListedEntry>),
    /// The request for the first page has failed, but not because of an outage.
    FirstPageFailed(E),
}

impl<Api: HubApi> HubRepository<'_, Api> {
    /// Returns the commit that the model's branch or tag has now, if the hub names one.
    ///
    /// # Errors
    /// Fails if the request does, or if the response is not a revision's description.
    pub async fn resolve_commit(&self) -> Result<Option<String>, Api::Error> {
        let with_sizes = false;
        let url = self
            .model
            .revision_info_url(self.hub, self.model.revision(), with_sizes);
        let url = url.ok_or(RevisionError::InvalidUrl)?;
        let described: DescribedCommit = parse(&url, &self.api.get(&url).await?)?;
        Ok(described.sha)
    }

    /// Returns the files of `commit` that lie at the path in the model's `hf://` name, and that the
    /// `patterns` select. Without a commit, it lists the model's branch or tag.
    ///
    /// # Errors
    /// Fails if a request does, if the listing is invalid or too long, or if no file is selected.
    pub async fn list_revision(
        &self,
        commit: Option<String>,
        patterns: &FilePatterns,
    ) -> Result<Revision, Api::Error> {
        let model = self.model;
        let commit_or_ref = commit.as_deref().unwrap_or(model.revision());
        let mut entries = match self.list_path(commit_or_ref).await? {
            Listing::Files(entries) => entries,
            // Some hubs have no paged listing.
            Listing::FirstPageFailed(error) => {
                self.described_files(commit.as_deref()).await.ok_or(error)?
            }
        };
        entries.retain(|entry| model.includes(&entry.path));
        let count_before_patterns = entries.len();
        let has_weights = |entries: &[ListedEntry]| {
            entries
                .iter()
                .any(|entry| is_weights(&entry.path, entry.size))
        };
        let had_weights = has_weights(&entries);
        entries.retain(|entry| patterns.selects(&entry.path));
        let skipped = if entries.len() == count_before_patterns {
            SkippedByPatterns::Nothing
        } else if had_weights && !has_weights(&entries) {
            SkippedByPatterns::AllWeights
        } else {
            SkippedByPatterns::SomeFiles
        };
        if entries.is_empty() {
            let model = model.to_string();
            return Err(match count_before_patterns {
                0 => RevisionError::NoFiles { model },
                files => RevisionError::NothingSelected { model, files },
            }
            .into());
        }
        let files = entries
            .into_iter()
            .map(|entry| self.revision_file(commit_or_ref, entry));
        let files = files.collect::<Result<_, _>>()?;
        Ok(Revision {
            skipped,
            ..Revision::new(commit, files)?
        })
    }

    /// Returns advice if the user's patterns leave out all weights, or if they leave out nothing
    /// and the revision has the weights in several formats.
    #[must_use]
    pub fn weight_format_advice(&self, revision: &Revision) -> Option<FormatAdvice> {
        // The files of a dataset can have the same extensions as weights, but are not weights.
        self.model
            .is_model_repository()
            .then(|| revision.weight_format_advice())?
    }

    /// Lists the folder or file that the model names. The rest of the repository is not listed,
    /// because a dataset may have millions of files.
    async fn list_path(&self, revision: &str) -> Result<Listing<Api::Error>, Api::Error> {
        let path = self.model.path();
        // The hub lists only folders, so a path that may be a file is looked up in its parent. The
        // parent is listed first, because listing a file's own path would give a 404. Agents share
        // a listing with each other, but not a 404. If the requests go through agents, the request
        // for the file's own path would thus reach the hub once for each agent.
        if self.model.possible_file_path().is_some() {
            let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            let is_recursive = false;
            let listing = self.list_folder(revision, parent, is_recursive).await?;
            if let Listing::Files(files) = &listing
                && files.iter().any(|file| file.path == path)
            {
                return Ok(listing);
            }
        }
        let is_recursive = true;
        self.list_folder(revision, path, is_recursive).await
    }

    /// Reads all pages of a folder's listing.
    async fn list_folder(
        &self,
        revision: &str,
        folder: &str,
        is_recursive: bool,
    ) -> Result<Listing<Api::Error>, Api::Error> {
        let first_url = self
            .model
            .tree_url(self.hub, revision, folder, is_recursive);
        let mut url = first_url.ok_or(RevisionError::InvalidUrl)?;
        let mut files = Vec::new();
        let mut listing_bytes = 0;
        for page in 0..PAGES_MAX {
            let (entries, response) = match self.read_page(&url).await {
                // The hub may lack the paged listing altogether, so the caller can try the
                // description instead.
                Err(error) if page == 0 && !Api::is_outage_or_rate_limit(&error) => {
                    return Ok(Listing::FirstPageFailed(error));
                }
                read => read?,
            };
            let is_file = |entry: &ListedEntry| entry.kind.as_deref() != Some("directory");
            files.extend(entries.into_iter().filter(is_file));
            listing_bytes += response.body.len();
            if files.len() > FILES_MAX || listing_bytes > LISTING_BYTES_MAX {
                break;
            }
            match next_page(&url, &response.headers)? {
                Some(next) => url = next,
                None => return Ok(Listing::Files(files)),
            }
        }
        let model = self.model.to_string();
        Err(RevisionError::TooLarge { model }.into())
    }

    async fn read_page(&self, url: &Uri) -> Result<(Vec<ListedEntry>, ApiResponse), Api::Error> {
        let response = self.api.get(url).await?;
        Ok((parse(url, &response)?, response))
    }

    /// Returns the files in the description of the model's branch or tag, if the description names
    /// `commit` and is too short to have been truncated. A description that names no commit is
    /// taken to describe `commit`, and is the only kind accepted if `commit` is `None`.
    async fn described_files(&self, commit: Option<&str>) -> Option<Vec<ListedEntry>> {
        let with_sizes = true;
        let url = self
            .model
            .revision_info_url(self.hub, self.model.revision(), with_sizes)?;
        let response = self.api.get(&url).await.ok()?;
        let DescribedFiles { sha, siblings } = parse(&url, &response).ok()?;
        let is_same_commit = sha.is_none() || sha.as_deref() == commit;
        (is_same_commit && siblings.len() <= DESCRIBED_FILES_MAX).then_some(siblings)
    }

    fn revision_file(
        &self,
        revision: &str,
        entry: ListedEntry,
    ) -> Result<RevisionFile, RevisionError> {
        let url = self.model.file_url(self.hub, Some(revision), &entry.path);
        // The ID of a file in LFS is that of its pointer, and some mirrors list the commit.
        let is_git_hash = |oid: &String| entry.lfs.is_none() && oid.len() == 40 && oid != revision;
        let tag = entry.oid.filter(is_git_hash);
        let sha256 = entry.lfs.and_then(|lfs| lfs.sha256.or(lfs.oid));
        // For a gated model, the hub shows asterisks in place of the SHA-256 to a user without
        // access, and later refuses the download.
        let sha256 = sha256.filter(|hex| !hex.starts_with('*'));
        let digest = sha256.map(|hex| format!("sha256:{hex}").parse());
        let Ok(digest) = digest.transpose() else {
            return Err(RevisionError::InvalidFile {
                path: entry.path,
                reason: "has an invalid SHA-256",
            });
        };
        Ok(RevisionFile {
            size: entry.size,
            digest,
            tag,
            ..RevisionFile::new(entry.path, url.ok_or(RevisionError::InvalidUrl)?)
        })
    }
}

/// Returns whether a status says that a server is down or rate-limited. A 501 does not count,
/// because it only says that the server lacks this part of the API.
#[must_use]
pub fn is_outage_or_rate_limit(status: StatusCode) -> bool {
    let is_down = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
    is_down || status == StatusCode::TOO_MANY_REQUESTS
}

fn parse<T: DeserializeOwned>(url: &Uri, response: &ApiResponse) -> Result<T, RevisionError> {
    serde_json::from_slice(&response.body)
        .map_err(|_| RevisionError::Malformed { url: redact(url) })
}

/// Returns the URL of the page after `url`, if there is one. If the link names another server, only
/// its query is taken, and replaces the query of `url`. A hub that proxies another hub may pass on
/// that hub's links, and that other hub must not get the credentials.
///
/// # Errors
/// Fails if there is a further page, but its link cannot be used.
pub fn next_page(url: &Uri, headers: &HeaderMap) -> Result<Option<Uri>, RevisionError> {
    // A header that is not ASCII must not be skipped, or its page would count as the last.
    let values = headers.get_all(LINK).iter();
    let values: Vec<_> = values
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
        .collect();
    let links = values.iter().flat_map(|value| value.split('<'));
    let mut links = links.filter_map(|link| link.split_once('>'));
    let Some((link, _)) = links.find(|(_, parameters)| parameters.contains("next")) else {
        return Ok(None);
    };
    let url_with_link_query = |(_, query)| {
        let mut parts = url.clone().into_parts();
        parts.path_and_query = Some(format!("{}?{query}", url.path()).parse().ok()?);
        Uri::from_parts(parts).ok()
    };
    let is_same_server = |next: &Uri| Server::from_url(next) == Server::from_url(url);
    let same_server_url = resolve_location(url, link).ok().filter(is_same_server);
    match same_server_url.or_else(|| link.split_once('?').and_then(url_with_link_query)) {
        Some(next) if next != *url => Ok(Some(next)),
        _ => Err(RevisionError::Malformed { url: redact(url) }),
    }
}
