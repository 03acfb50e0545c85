//! Forwards requests that the swarm does not serve, and returns their responses unchanged.
//!
//! Manifests are inspected as they pass, because they authorize the client for their blobs.
//! Concurrent identical requests for a manifest or token are coalesced (`join`).

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darter_common::readable::chain;
use darter_exchange::pull::ClientIdentity;
use darter_images::manifest::{
    self, Descriptor, ImageManifest, MANIFEST_BYTES_MAX, MANIFEST_TYPES,
};
use darter_store::verify::BlobHasher;
use darter_swarm::tags::{ManifestType, TagMeaning};
use darter_tracker::Digest;
use darter_upstream::ProxyBody;
use futures_util::{StreamExt as _, future, stream};
use http::header::{
    ACCEPT, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::Proxy;
use super::authorize::{DIGEST, Repository};
use super::blob::{CONDITIONS, FIRST_BYTES_TIMEOUT};
use super::body::{self, AnswerBody, BoxError, CheckedBody, CutError, SilentError};
use super::buffers::ALLOWANCE_BYTES;
use super::join::{JoinOutcome, RequestKey};
use super::respond::{Refusal, UpstreamFault};
use super::route::{Route, route};

/// Maximum size of a shared token response. A token with many scopes takes a few kilobytes.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

/// The shared result of a coalesced request.
pub(super) type SharedResponse = Result<Response<Bytes>, UpstreamFailure>;

/// A cloneable upstream failure.
#[derive(Clone)]
pub(super) struct UpstreamFailure {
    host: String,
    pub(super) fault: UpstreamFault,
    message: Arc<str>,
}

impl From<UpstreamFailure> for Refusal {
    fn from(failure: UpstreamFailure) -> Self {
        Self::Upstream {
            host: failure.host,
            fault: failure.fault,
            source: failure.message.to_string().into(),
        }
    }
}

impl Proxy {
    /// Forwards a request to its absolute URI and returns the response.
    pub(super) async fn pass(
        &self,
        request: Request<ProxyBody>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let response = self.exchange(request).await?;
        Ok(response.map(|response| self.count_passed_bytes(response)))
    }

    /// Forwards a request without a body.
    pub(super) async fn pass_bodiless(&self, head: Parts) -> Result<Response<AnswerBody>, Refusal> {
        self.pass(Request::from_parts(head, ProxyBody::empty()))
            .await
    }

    /// Forwards a GET of a blob. A whole blob is verified, so that corrupt data never looks like a
    /// success. A client that requests a range must verify the blob itself.
    pub(super) async fn pass_blob(
        &self,
        head: Parts,
        digest: Digest,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let wants_whole = !head.headers.contains_key(RANGE);
        let host = head.uri.host().unwrap_or_default().to_owned();
        let response = self
            .exchange(Request::from_parts(head, ProxyBody::empty()))
            .await?;
        let whole = wants_whole
            && response.status() == StatusCode::OK
            && !response.headers().contains_key(CONTENT_ENCODING);
        let response = response.map(|response| self.count_passed_bytes(response));
        if !whole {
            return Ok(response);
        }
        let mut response = response.map(|counted| CheckedBody::new(counted, digest));
        match timeout(FIRST_BYTES_TIMEOUT, response.body_mut().prefetch()).await {
            // After a timeout, the body keeps waiting.
            Ok(Ok(())) | Err(_) => Ok(response.map(body::streamed)),
            Ok(Err(CutError::Source(source))) => Err(Refusal::Upstream {
                host,
                fault: UpstreamFault::Broken,
                source,
            }),
            Ok(Err(wrong)) => Err(Refusal::Wrong(wrong.into())),
        }
    }

    /// Forwards a GET or HEAD of a manifest. The authorizer and `inspect` see each upstream
    /// response before the client receives it.
    pub(super) async fn pass_manifest(
        &self,
        head: Parts,
        repository: &Repository,
        inspect: impl FnOnce(ResponseGlimpse<'_>),
    ) -> Result<Response<AnswerBody>, Refusal> {
        let key = is_plain_request(&head.headers).then(|| RequestKey::manifest(&head));
        let (client, method) = (head.headers.clone(), head.method.clone());
        let request = Request::from_parts(head, ProxyBody::empty());
        let inspect = |glimpse: ResponseGlimpse<'_>| {
            if let ResponseGlimpse::Whole(response) = glimpse {
                self.record_manifest(repository, &client, &method, response);
            }
            inspect(glimpse);
        };
        self.pass_coalesced(key, request, MANIFEST_BYTES_MAX, inspect)
            .await
    }

    /// Forwards a GET of a token. Only concurrent identical requests share the response; the agent
    /// never caches tokens.
    pub(super) async fn pass_token(&self, head: Parts) -> Result<Response<AnswerBody>, Refusal> {
        let key = Some(RequestKey::exact(&head));
        self.pass_coalesced(
            key,
            Request::from_parts(head, ProxyBody::empty()),
            TOKEN_BYTES_MAX,
            |_| {},
        )
        .await
    }

    /// Forwards a bodiless request, or shares the response to an identical pending one.
    async fn pass_coalesced(
        &self,
        key: Option<RequestKey>,
        request: Request<ProxyBody>,
        bytes_max: usize,
        inspect: impl FnOnce(ResponseGlimpse<'_>),
    ) -> Result<Response<AnswerBody>, Refusal> {
        let send = async {
            match self.read(request, bytes_max).await {
                Ok(BufferedResponse::Whole(response)) => {
                    inspect(ResponseGlimpse::Whole(&response));
                    // A cookie is private to one client.
                    if response.headers().contains_key(SET_COOKIE) {
                        JoinOutcome::One(Ok(response))
                    } else {
                        JoinOutcome::All(Ok(response))
                    }
                }
                Ok(BufferedResponse::More(response)) => {
                    inspect(ResponseGlimpse::Head(response.status(), response.headers()));
                    JoinOutcome::One(Err(response))
                }
                Err(failure) => JoinOutcome::All(Err(failure)),
            }
        };
        let result = match key {
            Some(key) => self.joins.join(key, send).await,
            None => send.await,
        };
        let response = match result {
            JoinOutcome::All(shared) => shared?,
            JoinOutcome::One(Ok(whole)) => whole,
            JoinOutcome::One(Err(streamed)) => return Ok(streamed),
        };
        self.metrics
            .passed_bytes
            .inc_by(response.body().len() as u64);
        Ok(response.map(body::full))
    }

    /// Sends a request and buffers the response if it is small enough.
    pub(super) async fn read(
        &self,
        request: Request<ProxyBody>,
        bytes_max: usize,
    ) -> Result<BufferedResponse, UpstreamFailure> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = self
            .exchange(request)
            .await
            .map_err(|refusal| match refusal {
                Refusal::Upstream {
                    host,
                    fault,
                    source,
                } => UpstreamFailure {
                    host,
                    fault,
                    message: chain(&*source).into(),
                },
                other => UpstreamFailure {
                    host: host.clone(),
                    fault: UpstreamFault::Broken,
                    message: chain(&other).into(),
                },
            })?;
        self.buffer_response(response, bytes_max)
            .await
            .map_err(|error| UpstreamFailure {
                host,
                fault: UpstreamFault::Broken,
                message: chain(&error).into(),
            })
    }

    async fn buffer_response(
        &self,
        response: Response<Incoming>,
        bytes_max: usize,
    ) -> Result<BufferedResponse, hyper::Error> {
        let (head, mut body) = response.into_parts();
        let (mut buffer, mut held) = (BytesMut::new(), None);
        let length = body.size_hint().exact().map(|length| length as usize);
        // A body of unknown length is taken for small, until it turns out otherwise.
        for limit in [
            length.unwrap_or(ALLOWANCE_BYTES),
            length.unwrap_or(bytes_max),
        ] {
            let reservation = (limit <= bytes_max).then(|| self.buffers.reserve(limit));
            let Some(reservation) = reservation.flatten() else {
                break;
            };
            while buffer.len() <= limit {
                let Some(frame) = body.frame().await else {
                    let whole = reservation.hold(buffer.freeze());
                    return Ok(BufferedResponse::Whole(Response::from_parts(head, whole)));
                };
                // Clients do not use trailers.
                if let Ok(bytes) = frame?.into_data() {
                    buffer.extend_from_slice(&bytes);
                }
            }
            held = Some(reservation);
        }
        let first = match held {
            Some(reservation) => reservation.hold(buffer.freeze()),
            None => buffer.freeze(),
        };
        let first = stream::once(future::ready(Ok(Frame::data(first))));
        let all = StreamBody::new(first.chain(BodyStream::new(body)));
        Ok(BufferedResponse::More(Response::from_parts(
            head,
            self.count_passed_bytes(all),
        )))
    }

    /// Records the registry's response to a client's manifest request.
    pub(super) fn record_manifest(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        method: &Method,
        response: &Response<Bytes>,
    ) {
        let Some(content_type) = manifest_type(response) else {
            return;
        };
        if let Some(meaning) = tag_meaning(method, response) {
            self.record_for_outage(repository, client, meaning, Duration::ZERO);
        }
        if *method == Method::HEAD {
            return self
                .authorizer
                .record_manifest_head(repository, client, response.headers());
        }
        let manifest =
            self.authorizer
                .record_manifest(repository, client, content_type, response.body());
        self.announce_layers(repository, client, &manifest);
        if let Some(digest) = digest_of(response) {
            self.record_manifest_parts(digest, response.body());
            let mut headers = response.headers().clone();
            headers.insert(CONTENT_LENGTH, response.body().len().into());
            if let Ok(value) = HeaderValue::try_from(digest.to_string()) {
                headers.insert(DIGEST, value);
            }
            self.authorizer
                .record_manifest_head(repository, client, &headers);
        }
    }

    /// Notifies the swarm that the client has this manifest and may request its layers soon.
    pub(super) fn announce_layers(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        manifest: &ImageManifest,
    ) {
        self.record_witness(repository, manifest);
        let task =
            |layer: Descriptor| Some((self.blob_task(repository, layer.digest)?, layer.size));
        let layers = manifest.layers().filter_map(task).collect();
        self.blobs.clone().expect(
            ClientIdentity::new(&repository.registry, &repository.name, client),
            layers,
        );
    }

    /// Wraps an upstream body to count its bytes.
    pub(super) fn count_passed_bytes<B>(&self, body: B) -> AnswerBody
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let passed = self.metrics.passed_bytes.clone();
        body::streamed(body.map_frame(move |frame| {
            passed.inc_by(frame.data_ref().map_or(0, |bytes| bytes.len() as u64));
            frame
        }))
    }

    /// Sends a request and returns the response without following redirects.
    pub(super) async fn exchange(
        &self,
        mut request: Request<ProxyBody>,
    ) -> Result<Response<Incoming>, Refusal> {
        *request.version_mut() = Version::HTTP_11;
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = self.upstream.send(request).await;
        let mut response = response.map_err(|error| match UpstreamFault::of(&error) {
            _ if SilentError::is_cause_of(&error) => Refusal::Silent(SilentError),
            fault => Refusal::Upstream {
                host,
                fault,
                source: error.into(),
            },
        })?;
        // An HTTP/1.0 body may end with its connection, so a truncated one would look complete.
        *response.version_mut() = Version::HTTP_11;
        Ok(response)
    }
}

/// An upstream response.
pub(super) enum BufferedResponse {
    /// Fully buffered.
    Whole(Response<Bytes>),
    /// Too long to buffer, so it is streamed.
    More(Response<AnswerBody>),
}

/// The part of an upstream response that the agent sees before the client does.
#[derive(Clone, Copy)]
pub(super) enum ResponseGlimpse<'a> {
    Whole(&'a Response<Bytes>),
    /// The body is too long to buffer.
    Head(StatusCode, &'a HeaderMap),
}

/// Returns whether a request has neither a range nor a condition.
pub(super) fn is_plain_request(headers: &HeaderMap) -> bool {
    !headers.contains_key(RANGE) && !CONDITIONS.iter().any(|name| headers.contains_key(name))
}

/// Removes `Range: bytes=0-` from a GET of a manifest, which makes it a plain request. containerd
/// adds that range to every request if it is set to fetch layers in chunks, and accepts a 200.
pub(super) fn drop_whole_manifest_range<B>(request: &mut Request<B>, path: &str) {
    if request.method() == Method::GET
        && request.headers().get_all(RANGE).iter().eq(["bytes=0-"])
        && matches!(route(path), Route::Manifest { .. })
    {
        request.headers_mut().remove(RANGE);
    }
}

/// Returns whether this is a token request by the distribution specification: a GET with a
/// `service` or `scope`, for neither a blob nor a manifest.
pub(super) fn is_token_request(head: &Parts) -> bool {
    let query = head.uri.query().unwrap_or_default();
    let has_parameter = |wanted: &str| {
        query
            .split('&')
            .any(|pair| pair.split_once('=').is_some_and(|(name, _)| name == wanted))
    };
    head.method == Method::GET
        && is_plain_request(&head.headers)
        && route(head.uri.path()) == Route::Other
        && (has_parameter("service") || has_parameter("scope"))
}

/// Returns the media type if the response is a manifest that can be parsed.
pub(super) fn manifest_type(response: &Response<Bytes>) -> Option<&'static str> {
    let plain = !response.headers().contains_key(CONTENT_ENCODING);
    (response.status() == StatusCode::OK && plain)
        .then(|| known_type(response.headers()))
        .flatten()
}

/// Returns the digest of the body: the registry's digest if it matches, or the SHA-256 if the
/// registry sent none.
pub(super) fn digest_of(response: &Response<Bytes>) -> Option<Digest> {
    let Some(header) = response.headers().get(DIGEST) else {
        return Some(Digest::Sha256(Sha256::digest(response.body()).into()));
    };
    let digest = header.to_str().ok()?.parse().ok()?;
    let mut hasher = BlobHasher::new(&digest);
    hasher.update(response.body());
    hasher.matches(&digest).then_some(digest)
}

/// Returns the manifest that a 200 response identifies. For a GET, the body is verified.
pub(super) fn tag_meaning(method: &Method, response: &Response<Bytes>) -> Option<TagMeaning> {
    let media_type = manifest::type_from_name(manifest_type(response)?)?;
    let header = |name| response.headers().get(name)?.to_str().ok();
    let (digest, length) = if *method == Method::HEAD {
        (
            header(DIGEST)?.parse().ok()?,
            header(CONTENT_LENGTH)?.parse().ok()?,
        )
    } else {
        (digest_of(response)?, response.body().len() as u64)
    };
    let usable = (1..=MANIFEST_BYTES_MAX as u64).contains(&length);
    usable.then_some(TagMeaning {
        digest,
        media_type,
        length,
    })
}

/// Returns whether the swarm can serve a manifest: it must be small, and of a known type.
pub(super) fn is_cacheable_manifest(length: u64, headers: &HeaderMap) -> bool {
    length <= MANIFEST_BYTES_MAX as u64 && known_type(headers).is_some()
}

/// Returns a response's media type, if it is that of a manifest.
pub(super) fn known_type(headers: &HeaderMap) -> Option<&'static str> {
    known_manifest_type(headers).map(manifest::media_type)
}

/// Returns the type of manifest that a response has, if any.
pub(super) fn known_manifest_type(headers: &HeaderMap) -> Option<ManifestType> {
    let value = headers.get(CONTENT_TYPE)?.to_str().ok()?;
    let essence = value.split(';').next()?.trim();
    let is_named = |(name, _): &(&str, _)| essence.eq_ignore_ascii_case(name);
    Some(MANIFEST_TYPES.into_iter().find(is_named)?.1)
}

/// Returns whether a client's `Accept` names this type of manifest.
pub(super) fn accepts(client: &HeaderMap, kind: ManifestType) -> bool {
    let mut values = client.get_all(ACCEPT).iter();
    values.any(|value| {
        let name = manifest::media_type(kind);
        value.to_str().is_ok_and(|value| value.contains(name))
    })
}
