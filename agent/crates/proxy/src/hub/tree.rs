//! Finds files and folders in a model hub's recursive listing of a commit, whose pages the agent
//! has saved in its cache. The listing is read one page at a time. During an outage, this one
//! listing answers requests for any path of the commit.

use std::collections::BTreeMap;

use darter_tracker::Digest;
use http::header::{CONTENT_LENGTH, ETAG, LINK};
use http::{HeaderMap, Uri};
use serde_json::{Value, json};

use super::file_url::COMMIT_HEADER;
use super::metadata::{HubFile, parse_file};
use super::resource::canonical_query;
use crate::documents::DOCUMENT_BYTES_MAX;

/// The URL query of the listing's first page.
pub(super) const FIRST_PAGE_QUERY: &str = "recursive=true";

/// What follows a page.
pub(super) enum NextPage {
    /// The page is the last one.
    End,
    /// The next page has this query.
    Query(String),
    /// There may be a next page, but the agent must not save that page for an outage. The link to
    /// that page is not ASCII, has no query, or has a query with an unknown parameter, which may be
    /// a credential.
    UnsafeToSave,
}

impl NextPage {
    /// Finds out from the `Link` headers of a page what follows it.
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let values = headers.get_all(LINK);
        if values.iter().any(|value| value.to_str().is_err()) {
            return Self::UnsafeToSave;
        }
        let values = values.iter();
        let links = values.flat_map(|value| value.to_str().unwrap_or_default().split('<'));
        let mut links = links.filter_map(|link| link.split_once('>'));
        let Some((url, _)) = links.find(|(_, relation)| relation.contains("next")) else {
            return Self::End;
        };
        let query = url
            .split_once('?')
            .and_then(|(_, query)| canonical_query(query));
        query.map_or(Self::UnsafeToSave, Self::Query)
    }
}

/// What a `TreeSearch` looks for at its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchKind {
    File,
    /// The entries directly in a folder.
    Children,
    /// All entries below a folder.
    Descendants,
}

/// The result of a search.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    Absent,
    File(ListedFile),
    /// The entries, as a JSON array.
    Folder(String),
}

/// A file as the listing describes it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListedFile {
    /// The hash that the hub sends as the entity tag.
    pub(super) etag: String,
    pub(super) length: u64,
    /// The content's SHA-256, which the listing has only for a file in Git LFS.
    pub(super) digest: Option<Digest>,
}

impl ListedFile {
    pub(super) fn parse(entry: &Value) -> Option<Self> {
        // `oid` is an object ID: the content's SHA-256 for a file in Git LFS, and otherwise the hash
        // of the Git blob.
        let sha256 = entry["lfs"]["oid"].as_str();
        Some(Self {
            etag: sha256.or(entry["oid"].as_str())?.to_owned(),
            length: entry["size"].as_u64()?,
            digest: sha256.and_then(|hex| format!("sha256:{hex}").parse().ok()),
        })
    }

    /// Returns what the hub would say about the file at `url`.
    pub(super) fn describe(&self, url: &Uri, commit: &str) -> Option<HubFile> {
        let headers = HeaderMap::from_iter([
            (COMMIT_HEADER, commit.try_into().ok()?),
            (ETAG, self.etag.as_str().try_into().ok()?),
            (CONTENT_LENGTH, self.length.into()),
        ]);
        Some(HubFile {
            digest: self.digest,
            ..parse_file(url, &headers)?
        })
    }
}

/// A search for one path.
pub(super) struct TreeSearch<'a> {
    path: &'a str,
    search_kind: SearchKind,
    file: Option<ListedFile>,
    /// The matching entries, as JSON.
    entries: Vec<String>,
    /// The approximate size of `entries` and `folders`. It is bounded by [`DOCUMENT_BYTES_MAX`],
    /// the limit on one saved response of the hub.
    memory_bytes: usize,
    /// The folders that matter to the search: those above `path`, those directly below it, and
    /// `path` itself if it is a folder.
    folders: BTreeMap<String, FolderEvidence>,
}

/// What the listing has shown about one folder.
#[derive(Default)]
struct FolderEvidence {
    has_own_entry: bool,
    has_entries_below: bool,
}

impl<'a> TreeSearch<'a> {
    /// `path` begins with a slash, or is empty for the root. Returns `None` if a component of the
    /// path is empty, `.` or `..`, because only the hub can interpret such a path.
    pub(super) fn new(path: &'a str, search_kind: SearchKind) -> Option<Self> {
        let path = match search_kind {
            SearchKind::File => path,
            _ => path.strip_suffix('/').unwrap_or(path),
        };
        let mut components = path.split('/').skip(1);
        let is_normalized = components.all(|component| !["", ".", ".."].contains(&component));
        is_normalized.then(|| Self {
            path: path.trim_start_matches('/'),
            search_kind,
            file: None,
            entries: Vec::new(),
            memory_bytes: 0,
            folders: BTreeMap::new(),
        })
    }

    /// Reads a page. Returns `None` if the page is malformed, or the search exceeds its memory
    /// limit.
    pub(super) fn scan_page(&mut self, page: &[u8]) -> Option<()> {
        for entry in serde_json::from_slice::<Vec<Value>>(page).ok()? {
            let path = entry["path"].as_str()?;
            for (end, _) in path.match_indices('/') {
                self.update_folder(&path[..end], |folder| folder.has_entries_below = true);
            }
            if entry["type"] == "directory" {
                self.update_folder(path, |folder| folder.has_own_entry = true);
            } else if self.search_kind == SearchKind::File && path == self.path {
                self.file = Some(ListedFile::parse(&entry)?);
            }
            let is_match = match self.search_kind {
                SearchKind::File => false,
                SearchKind::Children => is_child(self.path, path),
                SearchKind::Descendants => relative_to(self.path, path).is_some(),
            };
            if is_match {
                let text = entry.to_string();
                self.memory_bytes += text.len();
                self.entries.push(text);
            }
            if self.memory_bytes > DOCUMENT_BYTES_MAX {
                return None;
            }
        }
        Some(())
    }

    /// Returns the result after the last page, or `None` if the listing turns out not to be
    /// recursive.
    pub(super) fn finish(mut self) -> Option<SearchResult> {
        if let Some(file) = self.file {
            return Some(SearchResult::File(file));
        }
        for (path, folder) in &self.folders {
            // Git has no empty folders. So if nothing is listed below a folder, the listing is not
            // recursive, and may lack the path that is searched for.
            if !folder.has_entries_below {
                return None;
            }
            // Another server with the hub's API may list only files, so the entries for folders are
            // made up here, with zeros as their object ID.
            if self.search_kind == SearchKind::Children
                && !folder.has_own_entry
                && is_child(self.path, path)
            {
                let oid = "0".repeat(40);
                let entry = json!({"type": "directory", "oid": oid, "size": 0, "path": path});
                self.entries.push(entry.to_string());
            }
        }
        Some(if self.entries.is_empty() {
            SearchResult::Absent
        } else {
            SearchResult::Folder(format!("[{}]", self.entries.join(",")))
        })
    }

    /// Applies `edit` to the evidence about a folder, if the folder matters to this search.
    fn update_folder(&mut self, folder: &str, edit: impl FnOnce(&mut FolderEvidence)) {
        let is_path_or_ancestor = folder == self.path || relative_to(folder, self.path).is_some();
        if !is_path_or_ancestor && !is_child(self.path, folder) {
            return;
        }
        if !self.folders.contains_key(folder) {
            self.memory_bytes += size_of::<String>() + folder.len();
        }
        edit(self.folders.entry(folder.to_owned()).or_default());
    }
}

/// Returns whether `path` lies directly in `folder`.
fn is_child(folder: &str, path: &str) -> bool {
    relative_to(folder, path).is_some_and(|rest| !rest.contains('/'))
}

/// Returns `path` relative to `folder`, if it lies below `folder`. The root is the empty string.
fn relative_to<'a>(folder: &str, path: &'a str) -> Option<&'a str> {
    match folder {
        "" => Some(path),
        _ => path.strip_prefix(folder)?.strip_prefix('/'),
    }
}
