//! Resolves a source to its items, and opens them.

use std::sync::Arc;

use bytes::Bytes;
use darter_common::image::MANIFEST_BYTES_MAX;
use darter_common::registry::{Resource, sibling_url};
use darter_hub::revision::{Revision, RevisionFile};
use http::{Method, StatusCode, Uri};

use super::body::ItemBody;
use super::error::FetchError;
use super::fetcher::Fetcher;
use super::image;
use super::model::HubModel;
use super::session::{Session, status_error};
use super::source::{Credentials, Destination, Listing, Source};
use crate::client_request::{FileHints, split_filter};

/// One caller's fetch of one source. The upstream authorizes it like any client's, and the same
/// rules apply in an outage. All methods fail as [`FetchError`] describes.
pub struct Fetch {
    session: Session,
    source: Source,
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

    /// Returns the version that the source names now: an image's digest or a model's commit.
    /// Returns `None` for a file, and if the upstream names none. `known_item` is the path of an
    /// item of an earlier version.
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
        }
    }

    /// Lists the items of a `version` that [`Self::current_version`] has returned, even if the tag
    /// or branch has moved since. Without one, it lists what the source names now.
    pub async fn list(&self, version: Option<&str>) -> Result<Listing, FetchError> {
        match &self.source {
            Source::Image(url, platform) => {
                let digest = version.and_then(|version| version.parse().ok());
                let by_digest =
                    digest.and_then(|digest| sibling_url(url, Resource::ManifestByDigest(digest)));
                image::list(&self.session, by_digest.as_ref().unwrap_or(url), platform).await
            }
            Source::Model(model, patterns) => {
                HubModel::new(&self.session, model)?
                    .list(version, patterns)
                    .await
            }
            Source::File(url, _) => Ok(Listing {
                items: Revision::from_url(url).files().to_vec(),
                ..Listing::default()
            }),
        }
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
        let reply = match self.source {
            // The agent has no credentials for another registry, to which a blob may redirect.
            Source::Image(..) => self.session.send(&request).await?,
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
