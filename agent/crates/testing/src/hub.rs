//! An in-memory model hub in the manner of Hugging Face, with the one model `org/model`.
//!
//! It admits every client and is never down. A test that needs a gated model or an outage answers
//! those requests itself, and passes the others to [`FakeHub::respond`].

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use serde_json::{Value, json};

use crate::answers::{digest, right};
use crate::server::{SeenRequest, reply};

/// Files from this length on are in Git LFS, so the hub knows their SHA-256.
const LFS_BYTES_MIN: usize = 256 << 10;

/// The hexadecimal digits of a commit.
const GIT_HASH_DIGITS: usize = 40;

const JSON: (&str, &str) = ("content-type", "application/json");

/// A model with a history of commits.
#[derive(Default)]
pub struct FakeHub {
    /// The files of each commit. The last commit is the branch `main` and the tag `v1`.
    commits: Vec<BTreeMap<String, ModelFile>>,
    /// The URL, with a final slash, of the server to which the hub redirects for LFS files. That
    /// server answers with [`Self::stored`]. With `None`, the hub sends them itself.
    pub storage: Option<String>,
    /// The entries on one page of a listing. With `None`, a listing has one page.
    pub page_entries: Option<usize>,
    /// The counter in a description, which changes at the public hub while the commit does not.
    pub downloads: u64,
}

struct ModelFile {
    bytes: Vec<u8>,
    sha256: String,
}

impl ModelFile {
    fn is_lfs(&self) -> bool {
        self.bytes.len() >= LFS_BYTES_MIN
    }

    /// Returns git's name of the file.
    fn git_hash(&self) -> String {
        FakeHub::git_hash(&self.bytes)
    }
}

impl FakeHub {
    /// Returns git's name for a file with these bytes.
    #[must_use]
    pub fn git_hash(bytes: &[u8]) -> String {
        let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hasher.update(format!("blob {}\0", bytes.len()).as_bytes());
        hasher.update(bytes);
        let hash = hasher.finish();
        String::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}")))
    }

    /// Returns the hash of the commit with this number. The first commit has the number 0.
    #[must_use]
    pub fn commit(number: usize) -> String {
        format!("{number:a<GIT_HASH_DIGITS$}")
    }

    /// Adds a commit with these paths and contents.
    pub fn push(&mut self, files: impl IntoIterator<Item = (impl Into<String>, Vec<u8>)>) {
        let files = files.into_iter().map(|(path, bytes)| {
            let sha256 = digest("sha256", &bytes).replace("sha256:", "");
            (path.into(), ModelFile { bytes, sha256 })
        });
        self.commits.push(files.collect());
    }

    /// Moves `main` back by one commit.
    pub fn pop(&mut self) {
        self.commits.pop();
    }

    /// Returns the content of the LFS file that a request to the storage server names.
    #[must_use]
    pub fn stored(&self, seen: &SeenRequest) -> Option<&[u8]> {
        let mut files = self.commits.iter().flat_map(BTreeMap::values);
        let file = files.find(|file| seen.path.contains(&file.sha256))?;
        Some(&file.bytes)
    }

    /// Returns the response to a request. Only a file's response to a HEAD lacks its body.
    #[must_use]
    pub fn respond(&self, seen: &SeenRequest) -> Vec<u8> {
        let path = seen.path.split('?').next().unwrap();
        let segments: Vec<_> = path.split('/').skip(1).collect();
        match segments[..] {
            ["api", "models", "org", "model", "refs"] => self.refs(),
            ["api", "models", "org", "model", "revision", revision] => self.describe(revision),
            ["api", "models", "org", "model", "tree", revision, ..] => self.list(seen, revision),
            [
                "api",
                "resolve-cache",
                "models",
                "org",
                "model",
                revision,
                ref file @ ..,
            ]
            | ["org", "model", "resolve", revision, ref file @ ..] => {
                self.download(seen, revision, &file.join("/"))
            }
            _ => reply(401, &[("x-error-code", "RepoNotFound")], b""),
        }
    }

    /// Returns the number of the commit that a revision names. Any branch or tag names the last.
    fn resolve(&self, revision: &str) -> usize {
        (0..self.commits.len())
            .find(|number| Self::commit(*number) == revision)
            .unwrap_or(self.commits.len() - 1)
    }

    fn refs(&self) -> Vec<u8> {
        let commit = Self::commit(self.resolve("main"));
        let named = |name| json!([{"name": name, "targetCommit": commit}]);
        let refs = json!({"branches": named("main"), "tags": named("v1")});
        reply(200, &[JSON], refs.to_string().as_bytes())
    }

    fn describe(&self, revision: &str) -> Vec<u8> {
        let number = self.resolve(revision);
        let siblings = self.commits[number].iter().map(|(path, file)| {
            let lfs = file.is_lfs().then(|| json!({"sha256": file.sha256}));
            json!({"rfilename": path, "size": file.bytes.len(), "lfs": lfs})
        });
        let siblings: Value = siblings.collect();
        let description =
            json!({"sha": Self::commit(number), "siblings": siblings, "downloads": self.downloads});
        reply(200, &[JSON], description.to_string().as_bytes())
    }

    /// Lists all files and top-level folders of a revision, from the entry at `cursor` on.
    fn list(&self, seen: &SeenRequest, revision: &str) -> Vec<u8> {
        let mut entries = BTreeMap::new();
        for (path, file) in &self.commits[self.resolve(revision)] {
            if let Some((folder, _)) = path.split_once('/') {
                let entry = json!({"type": "directory", "path": folder, "size": 0});
                entries.entry(folder).or_insert(entry);
            }
            let entry = json!({
                "type": "file",
                "path": path,
                "size": file.bytes.len(),
                "oid": file.git_hash(),
                "lfs": file.is_lfs().then(|| json!({"oid": file.sha256})),
                "xetHash": file.sha256,
            });
            entries.insert(path, entry);
        }
        let mut parameters = seen.path.split(['?', '&']);
        let cursor = parameters.find_map(|parameter| parameter.strip_prefix("cursor="));
        let start = cursor.map_or(0, |cursor| cursor.parse().unwrap());
        let length = self.page_entries.unwrap_or(entries.len());
        let end = start + length;

        let path = seen.path.split('?').next().unwrap();
        let next = format!("<{path}?recursive=true&cursor={end}>; rel=\"next\"");
        let mut headers = vec![JSON];
        if end < entries.len() {
            headers.push(("link", &next));
        }
        let page: Value = entries.into_values().skip(start).take(length).collect();
        reply(200, &headers, page.to_string().as_bytes())
    }

    fn download(&self, seen: &SeenRequest, revision: &str, path: &str) -> Vec<u8> {
        let number = self.resolve(revision);
        let commit = Self::commit(number);
        let commit = ("x-repo-commit", commit.as_str());
        let Some(file) = self.commits[number].get(path) else {
            return reply(404, &[commit, ("x-error-code", "EntryNotFound")], b"");
        };
        if !file.is_lfs() {
            let etag = format!("\"{}\"", file.git_hash());
            return right(seen, &file.bytes, &[commit, ("etag", &etag)]);
        }
        let etag = format!("\"{}\"", file.sha256);
        let length = file.bytes.len().to_string();
        let mut headers = vec![commit, ("x-linked-etag", &etag), ("x-linked-size", &length)];
        let Some(storage) = &self.storage else {
            return right(seen, &file.bytes, &headers);
        };
        // The public hub signs each link anew, and also offers its own protocol, Xet.
        let location = format!("{storage}{}?signature={}", file.sha256, seen.connection);
        headers.extend([
            ("location", location.as_str()),
            ("x-xet-hash", file.sha256.as_str()),
            ("link", "</api/token>; rel=\"xet-auth\""),
        ]);
        reply(302, &headers, b"")
    }
}
