//! Serves manifests by digest from the swarm, like layers, once the registry has authorized the
//! client.
//!
//! Unusual requests pass through to the registry. The media type always comes from the registry,
//! during an outage from its earlier response. Content proves nothing about its own type.

use bytes::{Bytes, BytesMut};
use darter_common::readable::chain;
use darter_exchange::pull::{BlobRequest, PullError};
use darter_swarm::tags::TagMeaning;
use darter_tracker::Digest;
use darter_upstream::{BlobOrigin, OriginError};
use futures_util::StreamExt as _;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, HeaderMap};
use http::request::Parts;
use http::{Response, StatusCode};

use super::Proxy;
use super::authorize::{AccessVerdict, Repository};
use super::body::{self, AnswerBody};
use super::pass::{is_cacheable_manifest, is_plain_request, known_manifest_type, known_type};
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
        let query = TagQuery::plain(&repository, &digest.to_string());
        let fetch = self.fetch_manifest(head.clone(), &repository, digest);
        let response = self
            .with_shared_grant(&head, &repository, (&query, Some(digest)), fetch)
            .await;
        self.or_outage_copy(&head, &repository, &query, response)
            .await
    }

    async fn fetch_manifest(
        &self,
        head: Parts,
        repository: &Repository,
        digest: Digest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        if is_plain_request(&head.headers) {
            let origin = BlobOrigin::of(&head);
            match self.authorize(&origin, repository, &digest).await {
                AccessVerdict::Granted { length, headers }
                    if is_cacheable_manifest(length, &headers) =>
                {
                    if let Some(response) = self
                        .serve_cached_manifest(&origin, repository, digest, length, headers)
                        .await?
                    {
                        let granted_at = self.authorizer.granted_at(&origin, repository, &digest);
                        if let Some((granted_at, media_type)) =
                            granted_at.zip(known_manifest_type(response.headers()))
                        {
                            let meaning = TagMeaning {
                                digest,
                                media_type,
                                length,
                            };
                            let age = granted_at.elapsed();
                            self.record_for_outage(repository, &head.headers, meaning, age);
                        }
                        return Ok(response);
                    }
                }
                // A registry that answered with a failure is asked again below, so the client sees
                // its error.
                AccessVerdict::Unavailable(error) if !matches!(*error, OriginError::Failed(_)) => {
                    return Err(Refusal::Unavailable(error));
                }
                // A challenge needs no body. Other refusals pass through to get the registry's
                // body.
                AccessVerdict::Refused(response)
                    if response.status() == StatusCode::UNAUTHORIZED =>
                {
                    return Ok(respond::pass_on(response));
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
        let query = TagQuery::plain(&repository, &digest.to_string());
        let fetch = self.pass_manifest(head.clone(), &repository, |_| {});
        let response = self
            .with_shared_grant(&head, &repository, (&query, Some(digest)), fetch)
            .await;
        self.or_outage_copy(&head, &repository, &query, response)
            .await
    }

    /// Serves a manifest from the swarm. Returns `None` if the registry must answer instead.
    pub(super) async fn serve_cached_manifest(
        &self,
        origin: &BlobOrigin,
        repository: &Repository,
        digest: Digest,
        length: u64,
        mut headers: HeaderMap,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        let (Some(task), Some(content_type)) =
            (self.blob_task(repository, digest), known_type(&headers))
        else {
            return Ok(None);
        };
        let Some(reservation) = self.buffers.reserve(length as usize) else {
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
        let content = match self.read_to_bytes(request, length).await {
            Ok(content) if content.len() as u64 == length => content,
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
        let manifest = self.authorizer.record_cached_manifest(
            origin,
            repository,
            &digest,
            content_type,
            &content,
        );
        self.announce_layers(repository, &origin.headers, &manifest);
        self.record_manifest_parts(digest, &content);
        self.metrics.client_bytes.inc_by(length);
        headers.remove(ACCEPT_RANGES);
        headers.insert(CONTENT_LENGTH, length.into());
        let mut response = Response::new(body::full(reservation.hold(content)));
        *response.headers_mut() = headers;
        Ok(Some(response))
    }

    /// Reads a small blob into memory. The bytes are verified.
    async fn read_to_bytes(&self, request: BlobRequest, length: u64) -> Result<Bytes, PullError> {
        let (first, mut rest) = self.open(request).await?;
        let mut content = BytesMut::with_capacity(length as usize);
        content.extend_from_slice(&first.unwrap_or_default());
        while (content.len() as u64) < length {
            let Some(bytes) = rest.next().await else {
                break;
            };
            content.extend_from_slice(&bytes?);
        }
        Ok(content.freeze())
    }
}
