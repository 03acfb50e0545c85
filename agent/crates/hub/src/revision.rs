//! One revision of a model: the list of all files that the user's `include` and `exclude` patterns
//! select, with their sizes and digests.
//!
//! `darter get` and `darter preheat` download a [`Revision`], and so does the agent for each model
//! in its configuration's `hold` list. The three differ only in how they send a request, and in
//! where they put the bytes.
//!
//! - `listing` reads a revision from a model hub's list of files, its *listing*. No other part of
//!   this module depends on the kind of upstream.
//! - `formats` notices if a revision has the model's weights in several file formats.
//! - `rate_limit` waits for the end of a rate limit.

mod formats;
mod listing;
mod rate_limit;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use darter_common::model::{FOR_SOURCES_WITH_FILES, FilePattern, FilePatterns};
use darter_extract::Compression;
use darter_tracker::Digest;
use http::Uri;

pub use self::formats::FormatAdvice;
use self::formats::SkippedByPatterns;
pub use self::listing::{
    ApiResponse, HubApi, HubRepository, RESPONSE_BYTES_MAX, is_outage_or_rate_limit, next_page,
};
pub use self::rate_limit::{RATE_LIMIT_WAITS_MAX, RateLimitWaits, RateLimited};
use darter_common::file_name;

/// The most files that a listing may have, before patterns select from it.
pub const FILES_MAX: usize = 100_000;

/// The number of a folder's files that are downloaded at once. Small ones are bound by round trips.
pub const CONCURRENT_FILES: usize = 32;

/// How many of those may be large. Each gets several connections, so more would only compete.
pub const CONCURRENT_LARGE_FILES: usize = 4;

const LARGE_FILE_BYTES_MIN: u64 = 4 << 20;

/// The most components that a file's path may have. A revision with a deeper path is rejected.
const PATH_COMPONENTS_MAX: usize = 64;

/// The longest name of a file or folder in Linux.
const NAME_BYTES_MAX: usize = 255;

/// The files of one version of a model, which are downloaded together.
#[derive(Clone, Debug)]
pub struct Revision {
    /// The commit or other version, if the upstream names one.
    pub commit: Option<String>,
    /// The files, in the order of their paths. There is at least one.
    files: Vec<RevisionFile>,
    /// What the user's `include` and `exclude` patterns have left out of `files`.
    skipped: SkippedByPatterns,
}

/// A file of a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionFile {
    /// Its path in the revision. It is relative, and cannot lead out of the folder into which the
    /// revision is downloaded.
    pub path: String,
    /// Its URL, which names the revision's commit if there is one.
    pub url: Uri,
    /// Its length in bytes, if the upstream lists it.
    pub size: Option<u64>,
    /// Its SHA-256. A hub lists that only for the large files that it stores in Git LFS.
    pub digest: Option<Digest>,
    /// Changes with its bytes: git's SHA-1 at a hub, or an object's entity tag without its quotes.
    pub tag: Option<String>,
    /// Set if it is a tar archive, whose files take its place in a folder.
    pub archive: Option<Compression>,
}

/// The reason that no revision can be built from an upstream's responses. A retry does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RevisionError {
    /// No valid URL can be built from the hub's URL, the model's name and a file's path.
    #[error("the hub's URL or the path of a file is invalid, or too long")]
    InvalidUrl,
    /// A response is not what the hub's API sends.
    #[error("{url} did not return a list of files")]
    Malformed {
        /// The URL, without its secrets.
        url: String,
    },
    /// The listing exceeds `FILES_MAX`, `LISTING_BYTES_MAX` or `PAGES_MAX`.
    #[error(
        "{model} has more than {FILES_MAX} files, or its listing is too long. Name one of its \
         folders instead, as in hf://ORG/MODEL/FOLDER/"
    )]
    TooLarge {
        /// The model's name.
        model: String,
    },
    /// The repository is empty, or has no file at or below the path in the model's name.
    #[error("the hub lists no files for {model}, or not the requested one")]
    NoFiles {
        /// The model's name.
        model: String,
    },
    /// The patterns select no file.
    #[error(
        "include and exclude select none of the {files} files of {model}. A pattern has to match a \
         file's whole path"
    )]
    NothingSelected {
        /// The model's name.
        model: String,
        /// The number of files that the patterns were tried on.
        files: usize,
    },
    /// A file's path is invalid or conflicts with another file's, or its SHA-256 is malformed.
    #[error("the source lists {path:?}, which {reason}")]
    InvalidFile {
        /// The file's path.
        path: String,
        /// What is wrong with it.
        reason: &'static str,
    },
}

/// The error for a download whose size or digest differs from the listed one.
#[derive(Debug, thiserror::Error)]
#[error("the download of {path} does not have the size or the digest that its source lists")]
pub struct WrongFile {
    path: String,
}

/// The options with which a command selects files of a model.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PatternArgs {
    /// Fetch only the files that match, such as '*.safetensors'.
    ///
    /// The option can be repeated. Patterns match a file's whole path, as for `hf download`.
    #[arg(long, value_name = "PATTERN")]
    pub include: Vec<FilePattern>,
    /// Skip the files that match, such as 'original/*'.
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<FilePattern>,
}

impl PatternArgs {
    /// Returns the patterns of both options.
    ///
    /// # Errors
    /// Returns a message for the user if there are more than 256 patterns, or if there are any
    /// although the source has no files to select.
    pub fn patterns(&self, has_files: bool) -> Result<FilePatterns, String> {
        let patterns = FilePatterns::new(self.include.clone(), self.exclude.clone())?;
        if !has_files && !patterns.is_empty() {
            return Err(format!(
                "--include and --exclude are {FOR_SOURCES_WITH_FILES}"
            ));
        }
        Ok(patterns)
    }
}

impl Revision {
    /// # Errors
    /// See [`check_paths`].
    pub fn new(
        commit: Option<String>,
        mut files: Vec<RevisionFile>,
    ) -> Result<Self, RevisionError> {
        files.sort_by(|one, other| one.path.cmp(&other.path));
        // The pages of a listing may overlap.
        files.dedup();
        check_paths(files.iter().map(|file| file.path.as_str()))?;
        Ok(Self {
            commit,
            files,
            skipped: SkippedByPatterns::Nothing,
        })
    }

    /// Returns a revision whose only file is at `url`. Its size and its digest are unknown.
    #[must_use]
    pub fn from_url(url: &Uri) -> Self {
        let parsed = url.to_string().parse().ok();
        let file_name = parsed.and_then(|url| file_name::from_url(&url));
        let path = file_name.unwrap_or_else(|| "file".to_owned());
        let file = RevisionFile::new(path, url.clone());
        Self {
            commit: None,
            files: vec![file],
            skipped: SkippedByPatterns::Nothing,
        }
    }

    /// Returns the files, in the order of their paths.
    #[must_use]
    pub fn files(&self) -> &[RevisionFile] {
        &self.files
    }

    /// Returns the sum of the known sizes.
    #[must_use]
    pub fn total_known_bytes(&self) -> u64 {
        let sizes = self.files.iter().filter_map(|file| file.size);
        sizes.fold(0, u64::saturating_add)
    }
}

/// Checks that files can be stored below one folder. Their paths come from the upstream and are not
/// trusted.
///
/// # Errors
/// If a path leaves the folder, belongs to two files, or is both a file and a folder.
pub fn check_paths<'a>(paths: impl Iterator<Item = &'a str>) -> Result<(), RevisionError> {
    let mut paths = Vec::from_iter(paths);
    paths.sort_unstable();
    let mut seen = BTreeSet::new();
    for path in paths {
        let is_name = |name: &str| file_name::is_file_name(name) && name.len() <= NAME_BYTES_MAX;
        let is_valid =
            path.split('/').all(is_name) && path.split('/').count() <= PATH_COMPONENTS_MAX;
        // A file with the name of a parent folder sorts earlier.
        let has_file_as_parent = || {
            path.match_indices('/')
                .any(|(end, _)| seen.contains(&path[..end]))
        };
        let reason = if !is_valid {
            "is not a valid relative path"
        } else if has_file_as_parent() || !seen.insert(path) {
            "conflicts with another listed file"
        } else {
            continue;
        };
        let path = path.to_owned();
        return Err(RevisionError::InvalidFile { path, reason });
    }
    Ok(())
}

impl RevisionFile {
    /// Returns a plain file of which nothing else is known.
    #[must_use]
    pub fn new(path: String, url: Uri) -> Self {
        Self {
            path,
            url,
            size: None,
            digest: None,
            tag: None,
            archive: None,
        }
    }

    /// Returns whether the file counts for [`CONCURRENT_LARGE_FILES`].
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.size >= Some(LARGE_FILE_BYTES_MIN)
    }

    /// Compares a download of this file with the listing. A length or digest that is unknown on
    /// either side is not compared.
    ///
    /// # Errors
    /// Fails if the download's `length` or `digest` differs from the listed one.
    pub fn verify(&self, length: Option<u64>, digest: Option<Digest>) -> Result<(), WrongFile> {
        let has_other_length = self
            .size
            .zip(length)
            .is_some_and(|(listed, got)| listed != got);
        let has_other_digest = self
            .digest
            .zip(digest)
            .is_some_and(|(listed, got)| listed != got);
        if has_other_length || has_other_digest {
            return Err(WrongFile {
                path: self.path.clone(),
            });
        }
        Ok(())
    }
}
