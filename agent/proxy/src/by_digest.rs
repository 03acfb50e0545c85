//! Serves manifests by digest from the swarm, like layers, once the registry has authorized the
//! client.
//!
//! Unusual requests pass through to the registry. The media type comes from the registry. While the
//! registry is down (`outage`), it comes from the verified manifest itself.

use bytes::{Bytes, BytesMut};
use darter_common::readable::chain;
use darter_exchange::pull::{BlobRequest, PullError};
use darter_images::manifest;
use darter_swarm::tags::TagMeaning;
use darter_tracker::Digest;
use darter_upstream::{BlobOrigin, OriginError};
use futures_util::StreamExt as _;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};

use super::Proxy;
use super::authorize::{AccessVerdict, Repository};
use super::body::{self, AnswerBody};
use super::pass::{can_be_held, is_usual, known_type};
use super::respond::{self, Refusal};
use super::tags::TagQuery;

impl Proxy {
    /// Handles a GET, without a body or query, of a manifest that the swarm may serve.
    pub(super) async fn deliver_manifest(
        &self,
        head: Parts,
        repository: Repository,
        digest: Digest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let asked = head.clone();
        let answer = self.ask_for_manifest(head, &repository, digest).await;
        self.or_remembered(
            &asked,
            &repository,
            &TagQuery::plain(&repository, &digest.to_string()),
            answer,
        )
        .await
    }

    async fn ask_for_manifest(
        &self,
        head: Parts,
        repository: &Repository,
        digest: Digest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if is_usual(&head.headers) {
            let origin = BlobOrigin::of(&head);
            match self.authorizer.blob(&origin, repository, &digest).await {
                AccessVerdict::Granted { length, headers } if can_be_held(length, &headers) => {
                    if let Some(answer) = self
                        .held_manifest(&origin, repository, digest, length, headers)
                        .await?
                    {
                        if self.authorizer.is_vouched_for(&origin, repository, &digest)
                            && let Some(media_type) =
                                known_type(answer.headers()).and_then(manifest::named)
                        {
                            self.remember(
                                repository,
                                &head.headers,
                                TagMeaning {
                                    digest,
                                    media_type,
                                    length,
                                },
                            );
                        }
                        return Ok(answer);
                    }
                }
                // A registry that answered with a failure is asked again below, so the client sees
                // its error.
                AccessVerdict::Unavailable(error) if !matches!(*error, OriginError::Failed(_)) => {
                    return Err(Refusal::Unavailable(error));
                }
                // A challenge needs no body. Other refusals pass through to get the registry's
                // body.
                AccessVerdict::Refused(answer) if answer.status() == StatusCode::UNAUTHORIZED => {
                    return Ok(respond::pass_on(answer));
                }
                _ => {}
            }
        }
        self.pass_manifest(head, repository, |_| {}).await
    }

    /// Handles a HEAD, without a body or query, of a manifest by digest. Some clients start a pull
    /// this way. The registry answers it; during an outage the response is derived from the
    /// manifest.
    pub(super) async fn describe_manifest(
        &self,
        head: Parts,
        repository: Repository,
        digest: Digest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let asked = head.clone();
        let answer = self.pass_manifest(head, &repository, |_| {}).await;
        self.or_remembered(
            &asked,
            &repository,
            &TagQuery::plain(&repository, &digest.to_string()),
            answer,
        )
        .await
    }

    /// Serves a manifest from the swarm. Returns `None` if the registry must answer instead.
    pub(super) async fn held_manifest(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: Digest,
        length: u64,
        mut headers: HeaderMap,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        let Some(task) = self.blob_task(repository, digest) else {
            return Ok(None);
        };
        // No client is set, because that field tracks the sequence of a client's layer requests.
        let request = BlobRequest {
            task,
            length,
            origin: origin.clone(),
            range: 0..length,
            client: None,
        };
        let whole = match self.whole(request, length).await {
            Ok(whole) if whole.len() as u64 == length => whole,
            Ok(_) => return Ok(None),
            Err(error @ PullError::Poisoned) => return Err(Refusal::Wrong(error.into())),
            Err(error) => {
                tracing::warn!(
                    %digest,
                    error = %chain(&error),
                    "falling back to the registry for a manifest"
                );
                return Ok(None);
            }
        };
        let said = known_type(&headers);
        let Some(content_type) =
            said.or_else(|| manifest::own_type(&whole).and_then(super::pass::known))
        else {
            return Ok(None);
        };
        let manifest =
            self.authorizer
                .note_held_manifest(origin, repository, &digest, content_type, &whole);
        self.expect(repository, &origin.headers, &manifest);
        self.name_parts(digest, &whole);
        self.metrics.client_bytes.inc_by(length);
        if said.is_none() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        }
        headers.remove(ACCEPT_RANGES);
        headers.insert(CONTENT_LENGTH, length.into());
        let mut answer = Response::new(body::full(whole));
        *answer.headers_mut() = headers;
        Ok(Some(answer))
    }

    /// Reads a small blob into memory. The bytes are verified.
    async fn whole(&self, request: BlobRequest, length: u64) -> Result<Bytes, PullError> {
        let (first, mut rest) = self.open(request).await?;
        let mut whole = BytesMut::from(first.unwrap_or_default());
        while (whole.len() as u64) < length {
            let Some(bytes) = rest.next().await else {
                break;
            };
            whole.extend_from_slice(&bytes?);
        }
        Ok(whole.freeze())
    }
}
