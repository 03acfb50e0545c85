//! Serves manifests from the cluster while their registry is down, rate limiting or overloaded.
//! `when_registry_down` decides which clients are served.
//!
//! This costs the registry no extra requests, because manifest responses are recorded as they pass.
//! Each tag or digest is reported to its home. A repository that served an anonymous client is also
//! reported as open. A node can thus serve an image even if it has never seen the image or the
//! client.
//!
//! See `authorize` for access checks and `tags` for name resolution. Blobs become known through
//! their manifest.

use bytes::Bytes;
use darter_images::manifest::Descriptor;
use darter_swarm::tags::TagMeaning;
use darter_upstream::BlobOrigin;
use http::request::Parts;
use http::{HeaderMap, Method, Response};

use super::Proxy;
use super::authorize::{AccessVerdict, Authorizer, Repository};
use super::body::{self, AnswerBody};
use super::challenge::is_down;
use super::pass::is_plain_request;
use super::respond::Refusal;
use super::tags::{TagQuery, digest_url};

/// Marks a response that did not come from the registry.
#[derive(Clone)]
pub(super) struct OutageMarker;

impl Proxy {
    /// Records a manifest that the registry served to a client.
    pub(super) fn record_for_outage(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        meaning: TagMeaning,
    ) {
        self.tags.record(
            &TagQuery::plain(repository, &meaning.digest.to_string()),
            meaning,
        );
        if Authorizer::is_anonymous(client) {
            self.tags.record(&TagQuery::open(repository), meaning);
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
        if !self.may_read_during_outage(repository, &head.headers).await {
            return Ok(None);
        }
        let Some((meaning, _)) = self.tags.latest(query).await else {
            return Ok(None);
        };
        let Some(url) = digest_url(&head.uri, &meaning) else {
            return Ok(None);
        };
        let origin = BlobOrigin {
            url,
            headers: head.headers.clone(),
            version: None,
            part: None,
        };
        let descriptor = Descriptor {
            digest: meaning.digest,
            size: meaning.length,
        };
        let Some(AccessVerdict::Granted { length, headers }) = self
            .authorizer
            .authorize_offline(&origin, repository, descriptor)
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

    async fn may_read_during_outage(&self, repository: &Repository, client: &HeaderMap) -> bool {
        if self.authorizer.allows_during_outage(repository, client) {
            return true;
        }
        let Some((_, age)) = self.tags.latest(&TagQuery::open(repository)).await else {
            return false;
        };
        self.authorizer.record_anonymous_access(repository, age);
        self.authorizer.allows_during_outage(repository, client)
    }
}
