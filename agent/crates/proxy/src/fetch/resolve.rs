//! Resolves a source to its items, and opens them.

use std::sync::Arc;

use bytes::Bytes;
use darter_common::image::MANIFEST_BYTES_MAX;
use darter_common::registry::{Resource, sibling_url};
use darter_config::WhenRegistryDown;
use darter_hub::revision::{Revision, RevisionFile};
use darter_sources::bucket::BucketSource;
use futures_util::FutureExt as _;
use http::{Method, StatusCode, Uri};
use tokio::sync::OnceCell;

use super::body::ItemBody;
use super::bucket::ListedBucket;
use super::error::FetchError;
use super::fetcher::Fetcher;
use super::model::HubModel;
use super::session::{Session, status_error};
use super::source::{Credentials, Destination, Listing, Source};
use super::{artifact, image};
use crate::client_request::{FileHints, split_filter};

/// One caller's fetch of one source. The upstream authorizes it like any client's, and the same
/// rules apply in an outage. All methods fail as [`FetchError`] describes.
pub struct Fetch {
    session: Session,
    source: Source,
    bucket: OnceCell<ListedBucket>,
}

impl Fetch {
    #[must_use]
    pub fn new(fetcher: Arc<Fetcher>, source: Source, credentials: Credentials) -> Self {
        let mut hints = FileHints {
            is_named_as_file: !matches!(source, Source::Image(..)),
            ..FileHints::default()
        };
        if let Source::File(_, identity) = &source {
            hints.filter = split_filter(&identity.filter);
            hints.identifier.clone_from(&identity.identifier);
        }
        Self {
            session: Session::new(fetcher, credentials, hints),
            source,
            bucket: OnceCell::new(),
        }
    }

    #[must_use]
    pub fn source(&self) -> &Source {
        &self.source
    }

    /// Returns whether the cluster has answered in place of an upstream that is down.
    #[must_use]
    pub fn has_got_stale_response(&self) -> bool {
        self.session.has_got_stale_response()
    }

    /// Returns the version that the source names now: a manifest's digest, a model's commit, or the
    /// hash of a bucket's listing. Returns `None` for a file, and if the upstream names none.
    /// `known_item` is the path of an item of an earlier version.
    pub async fn current_version(
        &self,
        known_item: Option<&str>,
    ) -> Result<Option<String>, FetchError> {
        match &self.source {
            Source::Image(url, _) => {
                let digest = image::digest(&self.session, url).await?;
                Ok(digest.map(|digest| digest.to_string()))
            }
            Source::Model(model, _) => {
                HubModel::new(&self.session, model)?
                    .resolve_commit(known_item)
                    .await
            }
            Source::File(..) => Ok(None),
            Source::Bucket(source) => {
                Ok(self.bucket(source).await?.listing.revision.commit.clone())
            }
            Source::Artifact(url, patterns) => match image::digest(&self.session, url).await? {
                Some(digest) => Ok(Some(digest.to_string())),
                None => Ok(artifact::list(&self.session, url, patterns).await?.commit),
            },
        }
    }

    /// Lists the items of a `version` that [`Self::current_version`] has returned, even if the tag
    /// or branch has moved since. Without one, it lists what the source names now.
    pub async fn list(&self, version: Option<&str>) -> Result<Listing, FetchError> {
        let at_version = |url: &Uri| {
            let digest = version.and_then(|version| version.parse().ok());
            let by_digest =
                digest.and_then(|digest| sibling_url(url, Resource::ManifestByDigest(digest)));
            by_digest.unwrap_or_else(|| url.clone())
        };
        let session = &self.session;
        let revision = match &self.source {
            Source::Image(url, platform) => {
                return image::list(session, &at_version(url), platform).await;
            }
            Source::Model(model, patterns) => {
                return HubModel::new(session, model)?.list(version, patterns).await;
            }
            Source::File(url, _) => &Revision::from_url(url),
            Source::Bucket(source) => &self.bucket(source).await?.listing.revision,
            Source::Artifact(url, patterns) => {
                &artifact::list(session, &at_version(url), patterns).await?
            }
        };
        Ok(Listing {
            items: revision.files().to_vec(),
            ..Listing::default()
        })
    }

    /// Returns whether the setting `when_registry_down` lets the cluster stand in for the source.
    #[must_use]
    pub fn allows_stale(&self) -> bool {
        let url = match &self.source {
            Source::Image(url, _) | Source::Artifact(url, _) | Source::File(url, _) => {
                Some(url.clone())
            }
            Source::Model(..) => self.session.fetcher.hub_url().cloned(),
            Source::Bucket(source) => {
                let endpoint = source.endpoint(&self.session.credentials.bucket);
                endpoint.ok().and_then(|url| url.parse().ok())
            }
        };
        let route = url.and_then(|url| self.session.direct_route(&url));
        route.is_some_and(|route| route.outage_policy != WhenRegistryDown::Deny)
    }

    /// Fails if a bucket has changed since it was listed. The versions of other sources cannot.
    pub async fn confirm_listing(&self) -> Result<(), FetchError> {
        match self.bucket.get() {
            Some(bucket) => bucket.confirm().await,
            None => Ok(()),
        }
    }

    async fn bucket(&self, source: &BucketSource) -> Result<&ListedBucket, FetchError> {
        let list = || ListedBucket::new(&self.session, source).boxed();
        self.bucket.get_or_try_init(list).await
    }

    /// Has the hub authorize a model's `version` that the node has already, by its largest file.
    /// Other sources are authorized whenever they are listed or opened.
    pub async fn authorize_model(
        &self,
        version: Option<&str>,
        path: &str,
        length: u64,
    ) -> Result<(), FetchError> {
        let Source::Model(model, _) = &self.source else {
            return Ok(());
        };
        HubModel::new(&self.session, model)?
            .authorize(version, path, Some(length))
            .await
    }

    /// Has the cluster save the branches and tags of a model for outages.
    pub async fn save_model_refs(&self) {
        if let Source::Model(model, _) = &self.source
            && let Ok(model) = HubModel::new(&self.session, model)
        {
            model.save_refs().await;
        }
    }

    /// Requests all of an item.
    pub async fn open(
        &self,
        item: &RevisionFile,
        destination: Destination,
    ) -> Result<ItemBody, FetchError> {
        let mut request = self.session.request(Method::GET, &item.url);
        request.waits_for_slow_disk = destination == Destination::Cache;
        let reply = match &self.source {
            // The agent has no credentials for another registry, to which a blob may redirect.
            Source::Image(..) | Source::Artifact(..) => self.session.send(&request).await?,
            Source::Bucket(source) => {
                let bucket = self.bucket(source).await?;
                bucket.get(&self.session, item, request).await?
            }
            Source::Model(..) | Source::File(..) => self.session.get_file(request).await?,
        };
        match reply.response.status() {
            StatusCode::OK => Ok(ItemBody::new(item, reply)),
            _ => Err(status_error(&item.url, reply.response).await),
        }
    }

    /// Reads an image's configuration.
    pub async fn read_config(&self, url: &Uri) -> Result<Bytes, FetchError> {
        let response = self.session.read(url, "*/*", MANIFEST_BYTES_MAX).await?;
        Ok(response.into_body())
    }
}
