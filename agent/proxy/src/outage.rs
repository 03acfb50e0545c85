//! Manifests while their registry is down, limits the rate or is overloaded: from what the cluster has, for whom
//! `when_registry_down` lets in.
//!
//! Before that it costs the registry nothing: what it says of a manifest to anybody is noted on its way. The homes of names are told
//! what each name meant, whether it is a tag or a digest, and that a repository is open where a client who came as anybody could was
//! given something. So a node that never had an image, nor saw its client, finds it.
//!
//! Not here: whether a client is let in (`authorize`), what names mean (`tags`), blobs, which their manifest has named.

use bytes::Bytes;
use darter_images::manifest::Descriptor;
use darter_swarm::tags::Meaning;
use darter_upstream::BlobOrigin;
use http::request::Parts;
use http::{HeaderMap, Method, Response};

use super::Proxy;
use super::authorize::{Authorizer, Repository, Verdict};
use super::body::{self, AnswerBody};
use super::challenge::is_down;
use super::pass::is_usual;
use super::respond::Refusal;
use super::tags::{Question, url_of};

/// Marks an answer that the registry did not give.
#[derive(Clone)]
pub(super) struct Remembered;

impl Proxy {
    /// Notes what a registry has said of a manifest to a client.
    pub(super) fn remember(&self, repository: &Repository, client: &HeaderMap, meaning: Meaning) {
        self.tags.note(
            &Question::plain(repository, &meaning.digest.to_string()),
            meaning,
        );
        if Authorizer::is_anybody(client) {
            self.tags.note(&Question::open(repository), meaning);
        }
    }

    /// What came of a request for a manifest, or what the cluster has in its place.
    pub(super) async fn or_remembered(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &Question,
        came: Result<Response<AnswerBody>, Refusal>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if !self.tags.remembers || !is_down(&came) || !is_usual(&head.headers) || question.anew {
            return came;
        }
        match self.remembered(head, repository, question).await? {
            Some(mut held) => {
                held.extensions_mut().insert(Remembered);
                Ok(held)
            }
            None => came,
        }
    }

    async fn remembered(
        &self,
        head: &Parts,
        repository: &Repository,
        question: &Question,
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
        let Some(Verdict::Granted { length, headers }) =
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
        let Some((_, age)) = self.tags.recall(&Question::open(repository)).await else {
            return false;
        };
        self.authorizer.let_anybody_in(repository, age);
        self.authorizer.lets_in(repository, client)
    }
}
