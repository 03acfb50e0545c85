//! Takes back what a registry has taken back, so that no cache and no outage revives it.
//!
//! A refusal ends the client's access on this node, and an anonymous client's on all nodes. A 404
//! ends a tag or manifest on all nodes. Some registries also answer 404 to hide a repository, and
//! 403 to block a single image. The agent tells these apart by asking, with the client's
//! credentials, for a *witness*: a blob that the repository is known to have.

use std::time::Duration;

use bytes::Bytes;
use darter_images::manifest::{ImageManifest, MANIFEST_TYPES};
use darter_swarm::tags::{LENGTH_MAX, ManifestType, TagMeaning};
use darter_upstream::MayLogIn;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Uri};
use tokio::time::timeout;

use super::Proxy;
use super::authorize::{AccessVerdict, OutageIdentity, Principal, Repository, RepositoryItem};
use super::body::AnswerBody;
use super::pass::{accepts, is_plain_request};
use super::respond::{Refusal, UpstreamFault};
use super::route::{self, Route};
use super::tags::{LastWord, TagQuery, sibling_origin};

/// How long a refused client waits for the request for a witness.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The meaning of a registry's status.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Denial {
    /// The item is gone, or the repository is hidden from this client.
    Missing,
    /// The item is blocked, or the client is refused.
    Forbidden,
    /// The item is blocked, as Harbor does with vulnerable images.
    Blocked,
    /// The request is wrong, or the client is refused.
    Other,
}

/// A GET or HEAD of a manifest or a blob.
pub(super) struct RegistryRead {
    head: Parts,
    repository: Repository,
    /// `None` for a tag.
    item: Option<RepositoryItem>,
}

impl RegistryRead {
    /// Describes a request that goes to `url` at `registry`. A query may change the response, so
    /// such a request teaches nothing.
    pub(super) fn of<B>(request: &Request<B>, url: &Uri, registry: &str) -> Option<Self> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) || url.query().is_some() {
            return None;
        }
        let (name, item) = match route::route(url.path()) {
            Route::Manifest { name, digest } => (name, digest.map(RepositoryItem::manifest)),
            Route::Blob { name, digest } => (name, Some(RepositoryItem::blob(digest))),
            Route::MalformedDigest | Route::Other => return None,
        };
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = request.method().clone();
        head.uri = url.clone();
        head.headers = request.headers().clone();
        if let Some(may_log_in) = request.extensions().get::<MayLogIn>() {
            head.extensions.insert(*may_log_in);
        }
        let registry = registry.to_owned();
        Some(Self {
            head,
            repository: Repository { registry, name },
            item,
        })
    }

    /// Interprets a status other than 401. Returns `None` if it takes nothing back.
    fn denial(&self, status: StatusCode, principal: Principal) -> Option<Denial> {
        let is_blob = self.item.is_some_and(|item| !item.is_manifest);
        let is_before_push =
            is_blob && self.head.method == Method::HEAD && !principal.identity.is_anonymous();
        match status.as_u16() {
            404 | 410 if !is_before_push => Some(Denial::Missing),
            403 | 451 => Some(Denial::Forbidden),
            412 if is_plain_request(&self.head.headers) => Some(Denial::Blocked),
            400 => Some(Denial::Other),
            _ => None,
        }
    }
}

impl Proxy {
    /// Runs `fetch`, and learns from the registry's refusal or 404.
    pub(super) async fn learn_withdrawals(
        &self,
        read: Option<RegistryRead>,
        fetch: impl Future<Output = Result<Response<AnswerBody>, Refusal>>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let result = fetch.await;
        let Some(read) = read else { return result };
        let status = match &result {
            Ok(response) if response.status().is_client_error() => response.status(),
            Err(Refusal::Upstream {
                fault: UpstreamFault::Login,
                ..
            }) => StatusCode::UNAUTHORIZED,
            _ => return result,
        };
        let principal = Principal::of(&read.head.headers);
        if status == StatusCode::UNAUTHORIZED {
            let refused = result.as_ref().map(|it| principal.refused_by(it));
            // All clients of the agent's login have the same rights.
            let all = || {
                [principal.identity]
                    .into_iter()
                    .chain(OutageIdentity::ANONYMOUS)
                    .collect()
            };
            self.revoke(&read.repository, &refused.unwrap_or_else(|_| all()));
        } else if let Some(denial) = read.denial(status, principal) {
            self.learn_from_denial(&read, principal, denial).await;
        }
        result
    }

    async fn learn_from_denial(&self, read: &RegistryRead, principal: Principal, denial: Denial) {
        let repository = &read.repository;
        let identities = principal.equals();
        let has_access = match denial {
            Denial::Blocked => Some(true),
            _ => self.has_access(read).await,
        };
        let is_gone = match (denial, has_access) {
            (Denial::Other, _) => false,
            (_, Some(true)) | (Denial::Missing, None) => true,
            // A stranger to a hidden repository learns nothing about its tags, and tells nothing.
            // For an earlier reader, the whole repository may have been deleted.
            (Denial::Missing, Some(false)) => {
                if principal.identity.is_anonymous() {
                    self.learn_whether_open(repository, &read.head.headers)
                        .await;
                }
                self.authorizer
                    .has_seen(repository, |it| identities.contains(&it))
            }
            _ => false,
        };
        if !has_access.unwrap_or(denial != Denial::Forbidden) {
            self.revoke(repository, &identities);
        }
        if is_gone {
            self.withdraw(read, denial).await;
        }
    }

    /// Remembers one of a manifest's blobs as its repository's witness.
    pub(super) fn record_witness(&self, repository: &Repository, manifest: &ImageManifest) {
        if let Some(blob) = manifest.blobs.first() {
            // Only the digest is read.
            let meaning = TagMeaning {
                digest: blob.digest,
                media_type: ManifestType::OciImage,
                length: blob.size.min(LENGTH_MAX),
            };
            self.tags
                .record(&TagQuery::witness(repository), meaning, Duration::ZERO);
        }
    }

    /// Forgets a blob or manifest that its repository no longer serves.
    pub(super) async fn withdraw_item(&self, repository: &Repository, item: RepositoryItem) {
        self.authorizer.forget(repository, item);
        if item.is_manifest {
            self.invalidate_tag(repository, &item.digest.to_string())
                .await;
        }
    }

    fn revoke(&self, repository: &Repository, identities: &[OutageIdentity]) {
        self.authorizer.revoke(repository, identities);
        for identity in identities.iter().filter(|it| it.is_anonymous()) {
            self.tags.close(repository, *identity);
        }
    }

    /// Asks the registry whether the client may read the repository's witness. Returns `None` if
    /// there is none, or the registry does not say.
    async fn has_access(&self, read: &RegistryRead) -> Option<bool> {
        let known = async |query| match self.tags.latest(&query).await {
            LastWord::Means(meaning, _) => Some(meaning.digest),
            LastWord::Withdrawn | LastWord::Unknown => None,
        };
        if !self.tags.outage_cache {
            return None;
        }
        let witness = match known(TagQuery::witness(&read.repository)).await {
            Some(blob) => RepositoryItem::blob(blob),
            // Members of earlier releases report only manifests.
            None => RepositoryItem::manifest(
                known(TagQuery::open(&read.repository, OutageIdentity::Bare)).await?,
            ),
        };
        let origin = sibling_origin(&read.head, witness)?;
        match timeout(WITNESS_TIMEOUT, self.authorizer.file(&origin)).await {
            Ok(AccessVerdict::Granted { .. } | AccessVerdict::Unmeasured { .. }) => Some(true),
            // The registry shows the repository to this client, and has deleted the witness too.
            Ok(AccessVerdict::Refused(response)) if is_blob_unknown(&response) => None,
            Ok(AccessVerdict::Refused(_)) => Some(false),
            _ => None,
        }
    }

    async fn withdraw(&self, read: &RegistryRead, denial: Denial) {
        let repository = &read.repository;
        let Some(tag) = route::tag(read.head.uri.path()) else {
            if let Some(item) = read.item {
                self.withdraw_item(repository, item).await;
            }
            return;
        };
        if denial == Denial::Missing && self.hides_for_its_type(read, tag).await {
            return;
        }
        // A block is meant for the image, whatever its name.
        let any_client = TagQuery::plain(repository, tag).for_any_client();
        if denial != Denial::Missing
            && let LastWord::Means(meaning, _) = self.tags.latest(&any_client).await
        {
            self.withdraw_item(repository, RepositoryItem::manifest(meaning.digest))
                .await;
        }
        self.invalidate_tag(repository, tag).await;
    }

    /// Returns whether the registry may have answered 404 only because the client does not accept
    /// the tag's type of manifest, as the reference registry does.
    async fn hides_for_its_type(&self, read: &RegistryRead, tag: &str) -> bool {
        let client = &read.head.headers;
        if MANIFEST_TYPES
            .iter()
            .all(|(_, kind)| accepts(client, *kind))
        {
            return false;
        }
        let Some(query) = self.tags.query_for(client, (None, &read.repository), tag) else {
            return false;
        };
        match self.tags.latest(&query.for_any_client()).await {
            LastWord::Means(known, _) if !accepts(client, known.media_type) => {
                !matches!(self.tags.latest(&query).await, LastWord::Means(..))
            }
            _ => false,
        }
    }
}

/// Returns whether a response has the distribution specification's error for a missing blob. That
/// for a missing repository is `NAME_UNKNOWN`.
fn is_blob_unknown(response: &Response<Bytes>) -> bool {
    let error = serde_json::from_slice::<serde_json::Value>(response.body());
    error.is_ok_and(|error| error["errors"][0]["code"] == "BLOB_UNKNOWN")
}
