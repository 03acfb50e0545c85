//! Serves manifests from the cluster while their registry is down, rate limiting or overloaded.
//! `when_registry_down` decides which clients are served.
//!
//! This costs the registry no extra requests, because manifest responses are recorded as they pass.
//! Each tag or digest is reported to its home. A repository that served an anonymous client is also
//! reported as open. A node can thus serve an image even if it has never seen the image or the
//! client.
//!
//! See `withdraw` for what a registry takes back, `authorize` for access checks and `tags` for name
//! resolution. Blobs become known through their manifest.

use std::time::Duration;

use bytes::Bytes;
use darter_swarm::tags::{ManifestType, TagMeaning};
use darter_tracker::Digest;
use darter_upstream::BlobOrigin;
use futures_util::future::join;
use http::request::Parts;
use http::{HeaderMap, Method, Response};

use super::Proxy;
use super::authorize::{AccessVerdict, OutageIdentity, Principal, Repository, RepositoryItem};
use super::body::{self, AnswerBody};
use super::challenge::is_down;
use super::pass::{accepts, is_plain_request};
use super::respond::Refusal;
use super::route::{self, Route};
use super::tags::{LastWord, TagQuery, sibling_origin};

/// Marks a response that did not come from the registry.
#[derive(Clone)]
pub(super) struct OutageMarker;

impl Proxy {
    /// Checks whether the client that requested `origin` may read a blob or manifest. During an
    /// outage, this takes into account what the registry has told other members.
    pub(super) async fn authorize(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: &Digest,
    ) -> AccessVerdict {
        let catch_up = async {
            self.learn_whether_open(repository, &origin.headers).await;
            if matches!(route::route(origin.url.path()), Route::Manifest { .. }) {
                self.forget_if_withdrawn(repository, *digest).await;
            }
        };
        self.authorizer
            .blob(origin, repository, digest, Box::pin(catch_up))
            .await
    }

    /// Records a manifest that the registry served to a client `age` ago.
    pub(super) fn record_for_outage(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        meaning: TagMeaning,
        age: Duration,
    ) {
        let by_digest = TagQuery::plain(repository, &meaning.digest.to_string());
        self.tags.record(&by_digest, meaning, age);
        let identities: &[_] = match Principal::of(client).identity {
            OutageIdentity::Bare => &[OutageIdentity::Bare],
            // Members of earlier releases look up only the first.
            OutageIdentity::AnonymousToken => &OutageIdentity::ANONYMOUS,
            OutageIdentity::Token(..) | OutageIdentity::Named(_) => &[],
        };
        for identity in identities {
            self.tags
                .record(&TagQuery::open(repository, *identity), meaning, age);
        }
    }

    /// Returns `result`, or the cluster's copy of the manifest if the registry is down.
    pub(super) async fn or_outage_copy(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
        result: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !self.tags.outage_cache
            || !is_down(&result)
            || !is_plain_request(&head.headers)
            || query.no_cache
        {
            return result;
        }
        match self.outage_copy(head, repository, query).await? {
            Some(mut cached) => {
                cached.extensions_mut().insert(OutageMarker);
                Ok(cached)
            }
            None => result,
        }
    }

    async fn outage_copy(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        self.learn_whether_open(repository, &head.headers).await;
        if !self
            .authorizer
            .allows_during_outage(repository, &head.headers)
        {
            return Ok(None);
        }
        let Some(meaning) = self.latest_manifest(head, repository, query).await else {
            return Ok(None);
        };
        let Some(origin) = sibling_origin(head, RepositoryItem::manifest(meaning.digest)) else {
            return Ok(None);
        };
        let Some(AccessVerdict::Granted { length, headers }) = self
            .authorizer
            .authorize_offline(&origin, repository, meaning)
        else {
            return Ok(None);
        };
        let cached = self
            .serve_cached_manifest(&origin, repository, meaning.digest, length, headers)
            .await?;
        let is_head = head.method == Method::HEAD;
        Ok(cached.map(|cached| {
            if is_head {
                cached.map(|_| body::full(Bytes::new()))
            } else {
                cached
            }
        }))
    }

    /// Returns the manifest that the registry last gave for a name, unless it has taken that back.
    async fn latest_manifest(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
    ) -> Option<TagMeaning> {
        let LastWord::Means(mut meaning, mut age) = self.tags.latest(query).await else {
            return None;
        };
        if route::tag(head.uri.path()).is_none() {
            return Some(meaning);
        }
        if let LastWord::Means(newest, newest_age) = self.tags.latest(&query.for_any_client()).await
            && newest_age < age
            && newest.digest != meaning.digest
        {
            // A client that accepts no index gets one platform's image, which may not be this one's.
            let may_be_one_platform = is_index(meaning) && !is_index(newest);
            if may_be_one_platform || !accepts(&head.headers, newest.media_type) {
                return None;
            }
            (meaning, age) = (newest, newest_age);
        }
        let by_digest = TagQuery::plain(repository, &meaning.digest.to_string());
        let now = tokio::time::Instant::now().into_std();
        self.tags.remember(&by_digest, meaning, age, now);
        match self.tags.latest(&by_digest).await {
            LastWord::Means(..) => Some(meaning),
            LastWord::Withdrawn | LastWord::Unknown => None,
        }
    }

    /// Forgets a manifest unless the cluster still knows it. A member may have seen it deleted.
    async fn forget_if_withdrawn(&self, repository: &Repository, digest: Digest) {
        let query = TagQuery::plain(repository, &digest.to_string());
        if self.tags.outage_cache && !matches!(self.tags.latest(&query).await, LastWord::Means(..))
        {
            self.authorizer
                .forget(repository, RepositoryItem::manifest(digest));
        }
    }

    /// Learns from the cluster whether a repository serves anonymous clients, if that matters to
    /// this client.
    pub(super) async fn learn_whether_open(&self, repository: &Repository, client: &HeaderMap) {
        let identity = Principal::of(client).identity;
        let has_own_right =
            !identity.is_anonymous() && self.authorizer.has_seen(repository, |it| it == identity);
        if has_own_right || !self.tags.outage_cache {
            return;
        }
        let learn = async |identity| match self
            .tags
            .latest(&TagQuery::open(repository, identity))
            .await
        {
            LastWord::Means(_, age) => self
                .authorizer
                .record_anonymous_access(repository, identity, age),
            LastWord::Withdrawn => self.authorizer.revoke(repository, &[identity]),
            LastWord::Unknown => {}
        };
        let [bare, token] = OutageIdentity::ANONYMOUS;
        join(learn(bare), learn(token)).await;
    }
}

fn is_index(meaning: TagMeaning) -> bool {
    matches!(
        meaning.media_type,
        ManifestType::OciIndex | ManifestType::DockerList
    )
}
