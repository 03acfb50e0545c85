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
use super::pass::is_usual;
use super::respond::Refusal;
use super::tags::{TagQuery, url_of};

/// Marks a response that did not come from the registry.
#[derive(Clone)]
pub(super) struct OutageMarker;

impl Proxy {
    /// Records a manifest that the registry served to a client.
    pub(super) fn remember(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        meaning: TagMeaning,
    ) {
        self.tags.note(
            &TagQuery::plain(repository, &meaning.digest.to_string()),
            meaning,
        );
        if Authorizer::is_anybody(client) {
            self.tags.note(&TagQuery::open(repository), meaning);
        }
    }

    /// Returns `came`, or the cluster's copy of the manifest if the registry is down.
    pub(super) async fn or_remembered(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &TagQuery,
        came: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !self.tags.remembers || !is_down(&came) || !is_usual(&head.headers) || question.anew {
            return came;
        }
        match self.remembered(head, repository, question).await? {
            Some(mut held) => {
                held.extensions_mut().insert(OutageMarker);
                Ok(held)
            }
            None => came,
        }
    }

    async fn remembered(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &TagQuery,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        if !self.is_let_in(repository, &head.headers).await {
            return Ok(None);
        }
        let Some((meaning, _)) = self.tags.recall(question).await else {
            return Ok(None);
        };
        let Some(url) = url_of(&head.uri, &meaning) else {
            return Ok(None);
        };
        let origin = BlobOrigin {
            url,
            headers: head.headers.clone(),
            version: None,
            part: None,
        };
        let said = Descriptor {
            digest: meaning.digest,
            size: meaning.length,
        };
        let Some(AccessVerdict::Granted { length, headers }) =
            self.authorizer.without_registry(&origin, repository, said)
        else {
            return Ok(None);
        };
        let held = self
            .held_manifest(&origin, repository, meaning.digest, length, headers)
            .await?;
        let is_head = head.method == Method::HEAD;
        Ok(held.map(|held| {
            if is_head {
                held.map(|_| body::full(Bytes::new()))
            } else {
                held
            }
        }))
    }

    async fn is_let_in(&self, repository: &Repository, client: &HeaderMap) -> bool {
        if self.authorizer.lets_in(repository, client) {
            return true;
        }
        let Some((_, age)) = self.tags.recall(&TagQuery::open(repository)).await else {
            return false;
        };
        self.authorizer.let_anybody_in(repository, age);
        self.authorizer.lets_in(repository, client)
    }
}
