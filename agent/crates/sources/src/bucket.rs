//! Lists a prefix of a bucket, and signs the URLs of its objects, with the crate `object_store`.
//!
//! `login` chooses the credentials, `store` configures the library with them, and `connector` sends
//! the library's requests. `azure` signs with an account's key.

mod azure;
mod connector;
mod error;
mod login;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darter_common::bucket::{BucketName, parse_endpoint};
use darter_common::model::FilePatterns;
use darter_hub::revision::{FILES_MAX, Revision, RevisionError, RevisionFile};
use darter_upstream::Upstream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::IF_MATCH;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};

pub use self::error::BucketError;
pub use self::login::BucketLogin;
use self::store::Store;

/// The number of empty objects that are looked up at once.
const CONCURRENT_LOOKUPS: usize = 16;

/// An object of this age suggests an upload that is still running.
const RECENT_AGE_MAX: Duration = Duration::from_secs(300);

/// How long such a prefix is left alone before it is confirmed. MinIO holds a write back while the
/// object is being read, so the next listing would not show it yet.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// The options with which a command reaches a bucket.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BucketAccess {
    /// The URL of a bucket's store, such as MinIO's.
    #[arg(long, value_name = "URL", value_parser = parse_endpoint)]
    pub endpoint: Option<Uri>,
    /// Ask the cloud's metadata service for a bucket's credentials.
    #[arg(long)]
    pub metadata_service: bool,
}

impl BucketAccess {
    /// # Errors
    /// Returns a message for the user if an option is set, and the source is no bucket.
    pub fn check(&self, is_bucket: bool) -> Result<(), &'static str> {
        if !is_bucket && (self.endpoint.is_some() || self.metadata_service) {
            return Err("--endpoint and --metadata-service are for s3://, gs:// and az://");
        }
        Ok(())
    }
}

/// The selected objects of a bucket.
#[derive(Clone, Debug)]
pub struct BucketSource {
    pub name: BucketName,
    pub patterns: FilePatterns,
    pub access: BucketAccess,
}

/// A bucket, as one login sees it.
pub struct Bucket {
    source: BucketSource,
    store: Store,
}

/// One version of a [`BucketSource`].
#[derive(Clone)]
pub struct BucketListing {
    /// Its version is a hash of the paths, sizes and entity tags.
    pub revision: Revision,
    /// Whether the name is that of one object.
    pub is_object: bool,
    has_recent_object: bool,
}

impl Bucket {
    /// Sends no request.
    ///
    /// # Errors
    /// If the login is incomplete or malformed.
    pub fn new(
        source: BucketSource,
        login: &BucketLogin,
        upstream: Arc<Upstream>,
    ) -> Result<Self, BucketError> {
        let store = Store::new(&source, login, upstream)?;
        Ok(Self { source, store })
    }

    /// # Errors
    /// If a request fails, or the objects are none, too many, or have names that no folder can have.
    pub async fn list(&self) -> Result<BucketListing, BucketError> {
        let BucketSource { name, patterns, .. } = &self.source;
        let path = Path::parse(&name.path).map_err(object_store::Error::from)?;
        let object = match self.look_up_object(&path).await {
            // Without the right to read it, a missing object gets a 403. It may still be a prefix.
            Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => None,
            object => object?,
        };
        // Some programs mark a folder by an empty object with its name.
        let mut objects = match &object {
            Some(object) if object.size > 0 => Vec::new(),
            _ => self.list_prefix(&path).await?,
        };
        let is_object = objects.is_empty() && object.is_some();
        let object = object.filter(|_| is_object);
        objects.extend(object.map(|object| (name.base_name().to_owned(), object)));
        let recent_since = SystemTime::now() - RECENT_AGE_MAX;
        let has_recent_object = objects
            .iter()
            .any(|(_, object)| SystemTime::from(object.last_modified) > recent_since);
        let files = objects
            .into_iter()
            .map(|(path, object)| self.file(path, object));
        let mut files = files.collect::<Result<Vec<_>, _>>()?;
        let count = files.len();
        files.retain(|file| patterns.selects(&file.path));
        if files.is_empty() {
            let model = name.to_string();
            return Err(match count {
                0 => BucketError::Empty(model),
                files => RevisionError::NothingSelected { model, files }.into(),
            });
        }
        let mut revision = Revision::new(None, files)?;
        let mut version = blake3::Hasher::new_derive_key("darter: a version of a bucket's prefix");
        for file in revision.files() {
            let fields = serde_json::json!([file.path, file.size, file.tag]);
            version.update(fields.to_string().as_bytes());
        }
        revision.commit = Some(version.finalize().to_string());
        Ok(BucketListing {
            revision,
            is_object,
            has_recent_object,
        })
    }

    /// Lists the bucket again after a download, because a prefix does not change in one step.
    ///
    /// # Errors
    /// If it no longer has the version of `listing`, or cannot be listed.
    pub async fn confirm(&self, listing: &BucketListing) -> Result<(), BucketError> {
        if listing.has_recent_object && !listing.is_object {
            tokio::time::sleep(SETTLE_DELAY).await;
        }
        if self.list().await?.revision.commit != listing.revision.commit {
            return Err(self.changed());
        }
        Ok(())
    }

    /// Returns the URL and the headers of a GET that yields the listed version of a file, or fails.
    ///
    /// # Errors
    /// If the credentials cannot be had.
    pub async fn sign(&self, file: &RevisionFile) -> Result<(Uri, HeaderMap), BucketError> {
        let tag = file.tag.as_ref().map(|tag| format!("\"{tag}\""));
        let tag = tag.and_then(|tag| HeaderValue::try_from(tag).ok());
        let (url, mut headers) = self.store.sign(&file.url).await?;
        headers.extend(tag.map(|tag| (IF_MATCH, tag)));
        Ok((url, headers))
    }

    /// Returns the error for a GET of a listed file. It leaves out the store's own text, which may
    /// quote the signature.
    #[must_use]
    pub fn download_error(&self, file: &RevisionFile, status: StatusCode) -> BucketError {
        match status {
            StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED => self.changed(),
            _ => BucketError::Status {
                what: format!("{} of {}", file.path, self.source.name),
                status,
                explanation: String::new(),
            },
        }
    }

    fn changed(&self) -> BucketError {
        BucketError::Changed(self.source.name.to_string())
    }

    async fn look_up_object(&self, path: &Path) -> Result<Option<ObjectMeta>, BucketError> {
        if !self.source.name.may_be_object() {
            return Ok(None);
        }
        self.head(path).await
    }

    async fn head(&self, path: &Path) -> Result<Option<ObjectMeta>, BucketError> {
        match self.store.objects.head(path).await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => match BucketError::from(error) {
                error if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
                error => Err(error),
            },
        }
    }

    /// Returns the objects with their paths below `prefix`.
    async fn list_prefix(&self, prefix: &Path) -> Result<Vec<(String, ObjectMeta)>, BucketError> {
        let listing = self.store.objects.list(Some(prefix));
        let objects: Vec<_> = listing.take(FILES_MAX + 1).try_collect().await?;
        if objects.len() > FILES_MAX {
            return Err(BucketError::TooMany(self.source.name.to_string()));
        }
        let mut files = Vec::new();
        for object in self.without_folder_markers(objects).await? {
            let parts = object.location.prefix_match(prefix).into_iter().flatten();
            let path = Path::from_iter(parts).to_string();
            if !path.is_empty() {
                files.push((path, object));
            }
        }
        Ok(files)
    }

    /// Consoles mark a folder by an empty object whose key ends in a slash. The library lists that
    /// key without its slash, so only a HEAD tells an empty folder from an empty file.
    async fn without_folder_markers(
        &self,
        objects: Vec<ObjectMeta>,
    ) -> Result<Vec<ObjectMeta>, BucketError> {
        let mut folders = BTreeSet::new();
        for object in &objects {
            let key = object.location.as_ref();
            folders.extend(key.match_indices('/').map(|(end, _)| key[..end].to_owned()));
        }
        let folders = &folders;
        let unless_marker = |object: ObjectMeta| async move {
            let is_file = object.size > 0
                || !folders.contains(object.location.as_ref())
                    && self.head(&object.location).await?.is_some();
            Ok::<_, BucketError>(is_file.then_some(object))
        };
        let checked = stream::iter(objects).map(unless_marker);
        let checked: Vec<_> = checked.buffered(CONCURRENT_LOOKUPS).try_collect().await?;
        Ok(checked.into_iter().flatten().collect())
    }

    fn file(&self, path: String, object: ObjectMeta) -> Result<RevisionFile, RevisionError> {
        let Some(tag) = object.e_tag else {
            let reason = "has no ETag, so a change would not show";
            return Err(RevisionError::InvalidFile { path, reason });
        };
        let url = self.store.url_of(&object.location);
        Ok(RevisionFile {
            size: Some(object.size),
            // Azure lists a tag without its quotes.
            tag: Some(tag.trim_matches('"').to_owned()),
            ..RevisionFile::new(path, url.ok_or(RevisionError::InvalidUrl)?)
        })
    }
}
