//! Takes back what a registry has taken back, so that no cache and no outage revives it.
//!
//! A refusal ends the client's access on this node, and an anonymous client's on all nodes. A 404
//! ends a tag or manifest on all nodes. Some registries also answer 404 to hide a repository, and
//! 403 to block a single image. The agent tells these apart with one request for something that the
//! client could read before.

use std::time::Duration;

use darter_config::WhenRegistryDown;
use darter_images::manifest::MANIFEST_TYPES;
use darter_upstream::MayLogIn;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Uri};
use tokio::time::timeout;

use super::Proxy;
use super::authorize::{AccessVerdict, OutageIdentity, Principal, Repository, RepositoryItem};
use super::body::AnswerBody;
use super::pass::accepts;
use super::respond::Refusal;
use super::route::{self, Route};
use super::tags::{LastWord, sibling_origin};

/// How long a refused client waits for the check of its access. After that, it counts as lost.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Returns whether this asks for a blob before its push, when a 404 is the normal answer.
    fn is_before_push(&self) -> bool {
        self.head.method == Method::HEAD && self.item.is_some_and(|item| !item.is_manifest)
    }
}

impl Proxy {
    /// Runs `fetch`, and learns from the registry's refusal or 404.
    pub(super) async fn learn_withdrawals(
        &self,
        read: Option<RegistryRead>,
        fetch: impl Future<Output = Result<Response<AnswerBody>, Refusal>>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let response = fetch.await?;
        let Some(read) = read.filter(|_| response.status().is_client_error()) else {
            return Ok(response);
        };
        let (status, principal) = (response.status(), Principal::of(&read.head.headers));
        let is_missing = status == StatusCode::NOT_FOUND && !read.is_before_push();
        if status == StatusCode::UNAUTHORIZED {
            self.revoke(&read.repository, &principal.refused_by(&response));
        } else if is_missing || status == StatusCode::FORBIDDEN {
            let has_access = self.still_has_access(&read, principal).await;
            let is_refused = has_access == Some(false) || has_access.is_none() && !is_missing;
            if is_refused {
                self.revoke(&read.repository, &principal.equals());
            }
            // A stranger to a hidden repository learns nothing about its tags, and tells nothing.
            let is_stranger = has_access.is_none()
                && principal.identity.is_anonymous()
                && self.authorizer.outage_policy() == WhenRegistryDown::Seen;
            if has_access == Some(true) || is_missing && !is_stranger {
                self.withdraw(&read).await;
            }
        }
        Ok(response)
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

    /// Asks the registry for something that the client could read before. Returns `None` if nothing
    /// of that kind is known.
    async fn still_has_access(&self, read: &RegistryRead, principal: Principal) -> Option<bool> {
        let RegistryRead {
            head, repository, ..
        } = read;
        if self.authorizer.outage_policy() != WhenRegistryDown::Seen {
            return None;
        }
        if principal.identity.is_anonymous() {
            self.learn_whether_open(repository, &head.headers).await;
        }
        let witness = |identity| self.authorizer.witness(repository, identity);
        let origin = sibling_origin(head, principal.equals().into_iter().find_map(witness)?)?;
        let probe = timeout(CHECK_TIMEOUT, self.authorizer.file(&origin)).await;
        Some(matches!(probe, Ok(AccessVerdict::Granted { .. })))
    }

    async fn withdraw(&self, read: &RegistryRead) {
        match (read.item, route::tag(read.head.uri.path())) {
            (Some(item), _) => self.withdraw_item(&read.repository, item).await,
            (None, Some(tag)) if !self.hides_for_its_type(read, tag).await => {
                self.invalidate_tag(&read.repository, tag).await;
            }
            (None, _) => {}
        }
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
