//! Forwards requests that the swarm does not serve, and returns their responses unchanged.
//!
//! Manifests are inspected as they pass, because they authorize the client for their blobs.
//! Concurrent identical requests for a manifest or token are coalesced (`join`).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darter_common::readable::chain;
use darter_exchange::pull::ClientIdentity;
use darter_images::manifest::{
    self, Descriptor, ImageManifest, MANIFEST_BYTES_MAX, MANIFEST_TYPES,
};
use darter_store::verify::BlobHasher;
use darter_swarm::tags::TagMeaning;
use darter_tracker::Digest;
use darter_upstream::ProxyBody;
use futures_util::{StreamExt as _, future, stream};
use http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::Proxy;
use super::authorize::{DIGEST, Repository};
use super::blob::{CONDITIONS, FIRST_BYTES_WAIT};
use super::body::{self, AnswerBody, BoxError, CheckedBody, CutError, SilentError};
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
    said: Arc<str>,
}

impl From<UpstreamFailure> for Refusal {
    fn from(failed: UpstreamFailure) -> Self {
        Self::Upstream {
            host: failed.host,
            fault: failed.fault,
            source: failed.said.to_string().into(),
        }
    }
}

impl Proxy {
    /// Forwards a request to its absolute URI and returns the response.
    pub(super) async fn pass(
        &self,
        request: Request<ProxyBody>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let answer = self.exchange(request).await?;
        Ok(answer.map(|answer| self.counted(answer)))
    }

    /// Forwards a request without a body.
    pub(super) async fn pass_bare(&self, head: Parts) -> Result<Response<AnswerBody>, Refusal> {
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
        let asked_whole = !head.headers.contains_key(RANGE);
        let host = head.uri.host().unwrap_or_default().to_owned();
        let answer = self
            .exchange(Request::from_parts(head, ProxyBody::empty()))
            .await?;
        let whole = asked_whole
            && answer.status() == StatusCode::OK
            && !answer.headers().contains_key(CONTENT_ENCODING);
        let answer = answer.map(|answer| self.counted(answer));
        if !whole {
            return Ok(answer);
        }
        let mut answer = answer.map(|counted| CheckedBody::new(counted, digest));
        match timeout(FIRST_BYTES_WAIT, answer.body_mut().begin()).await {
            // After a timeout, the body keeps waiting.
            Ok(Ok(())) | Err(_) => Ok(answer.map(body::streamed)),
            Ok(Err(CutError::Source(source))) => Err(Refusal::Upstream {
                host,
                fault: UpstreamFault::Broken,
                source,
            }),
            Ok(Err(wrong)) => Err(Refusal::Wrong(wrong.into())),
        }
    }

    /// Forwards a GET or HEAD of a manifest. The authorizer and `see` inspect each upstream
    /// response before the client receives it.
    pub(super) async fn pass_manifest(
        &self,
        head: Parts,
        repository: &Repository,
        see: impl FnOnce(&Response<Bytes>),
    ) -> Result<Response<AnswerBody>, Refusal> {
        let same = is_usual(&head.headers).then(|| RequestKey::question(&head));
        let (client, method) = (head.headers.clone(), head.method.clone());
        let request = Request::from_parts(head, ProxyBody::empty());
        let see = |answer: &Response<Bytes>| {
            self.saw_manifest(repository, &client, &method, answer);
            see(answer);
        };
        self.pass_joined(same, request, MANIFEST_BYTES_MAX, see)
            .await
    }

    /// Forwards a GET of a token. Only concurrent identical requests share the response; the agent
    /// never caches tokens.
    pub(super) async fn pass_token(&self, head: Parts) -> Result<Response<AnswerBody>, Refusal> {
        let same = Some(RequestKey::bytes(&head));
        self.pass_joined(
            same,
            Request::from_parts(head, ProxyBody::empty()),
            TOKEN_BYTES_MAX,
            |_| {},
        )
        .await
    }

    /// Forwards a bodiless request, or shares the response to an identical pending one.
    async fn pass_joined(
        &self,
        same: Option<RequestKey>,
        request: Request<ProxyBody>,
        bytes_max: usize,
        see: impl FnOnce(&Response<Bytes>),
    ) -> Result<Response<AnswerBody>, Refusal> {
        let ask = async {
            match self.read(request, bytes_max).await {
                Ok(BufferedResponse::Whole(answer)) => {
                    see(&answer);
                    // A cookie is private to one client.
                    if answer.headers().contains_key(SET_COOKIE) {
                        JoinOutcome::One(Ok(answer))
                    } else {
                        JoinOutcome::All(Ok(answer))
                    }
                }
                Ok(BufferedResponse::More(answer)) => JoinOutcome::One(Err(answer)),
                Err(failed) => JoinOutcome::All(Err(failed)),
            }
        };
        let came = match same {
            Some(same) => self.joins.join(same, ask).await,
            None => ask.await,
        };
        let answer = match came {
            JoinOutcome::All(answered) => answered?,
            JoinOutcome::One(Ok(whole)) => whole,
            JoinOutcome::One(Err(streamed)) => return Ok(streamed),
        };
        self.metrics.passed_bytes.inc_by(answer.body().len() as u64);
        Ok(answer.map(body::full))
    }

    /// Sends a request and buffers the response if it is small enough.
    pub(super) async fn read(
        &self,
        request: Request<ProxyBody>,
        bytes_max: usize,
    ) -> Result<BufferedResponse, UpstreamFailure> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let answer = self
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
                    said: chain(&*source).into(),
                },
                other => UpstreamFailure {
                    host: host.clone(),
                    fault: UpstreamFault::Broken,
                    said: chain(&other).into(),
                },
            })?;
        self.collected(answer, bytes_max)
            .await
            .map_err(|error| UpstreamFailure {
                host,
                fault: UpstreamFault::Broken,
                said: chain(&error).into(),
            })
    }

    async fn collected(
        &self,
        answer: Response<Incoming>,
        bytes_max: usize,
    ) -> Result<BufferedResponse, hyper::Error> {
        let (head, mut body) = answer.into_parts();
        let mut kept = BytesMut::new();
        let large = body.size_hint().lower() > bytes_max as u64;
        while !large && kept.len() <= bytes_max {
            let Some(frame) = body.frame().await else {
                return Ok(BufferedResponse::Whole(Response::from_parts(
                    head,
                    kept.freeze(),
                )));
            };
            // Clients do not use trailers.
            if let Ok(bytes) = frame?.into_data() {
                kept.extend_from_slice(&bytes);
            }
        }
        let first = stream::once(future::ready(Ok(Frame::data(kept.freeze()))));
        let all = StreamBody::new(first.chain(BodyStream::new(body)));
        Ok(BufferedResponse::More(Response::from_parts(
            head,
            self.counted(all),
        )))
    }

    /// Records the registry's response to a client's manifest request.
    pub(super) fn saw_manifest(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        method: &Method,
        answer: &Response<Bytes>,
    ) {
        let Some(content_type) = manifest_type(answer) else {
            if self.authorizer.saw_refusal(repository, client, answer) {
                self.tags.close(repository);
            }
            return;
        };
        if let Some(meaning) = meaning_of(method, answer) {
            self.remember(repository, client, meaning);
        }
        if *method == Method::HEAD {
            return self
                .authorizer
                .saw_manifest_head(repository, client, answer.headers());
        }
        let manifest =
            self.authorizer
                .saw_manifest(repository, client, content_type, answer.body());
        self.expect(repository, client, &manifest);
        if let Some(digest) = digest_of(answer) {
            self.name_parts(digest, answer.body());
            let mut headers = answer.headers().clone();
            headers.insert(CONTENT_LENGTH, answer.body().len().into());
            if let Ok(value) = HeaderValue::try_from(digest.to_string()) {
                headers.insert(DIGEST, value);
            }
            self.authorizer
                .saw_manifest_head(repository, client, &headers);
        }
    }

    /// Notifies the swarm that the client has this manifest and may request its layers soon.
    pub(super) fn expect(
        &self,
        repository: &Repository,
        client: &HeaderMap,
        manifest: &ImageManifest,
    ) {
        let task =
            |layer: Descriptor| Some((self.blob_task(repository, layer.digest)?, layer.size));
        let layers = manifest.layers().filter_map(task).collect();
        self.blobs.clone().expect(
            ClientIdentity::new(&repository.registry, &repository.name, client),
            layers,
        );
    }

    /// Wraps an upstream body to count its bytes.
    pub(super) fn counted<B>(&self, body: B) -> AnswerBody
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
        let answer = self.upstream.send(request).await;
        let mut answer = answer.map_err(|error| match UpstreamFault::of(&error) {
            _ if SilentError::is_behind(&error) => Refusal::Silent(SilentError),
            fault => Refusal::Upstream {
                host,
                fault,
                source: error.into(),
            },
        })?;
        // An HTTP/1.0 body may end with its connection, so a truncated one would look complete.
        *answer.version_mut() = Version::HTTP_11;
        Ok(answer)
    }
}

/// An upstream response.
pub(super) enum BufferedResponse {
    /// Fully buffered.
    Whole(Response<Bytes>),
    /// Too long to buffer, so it is streamed.
    More(Response<AnswerBody>),
}

/// Returns whether a request has neither a range nor a condition.
pub(super) fn is_usual(headers: &HeaderMap) -> bool {
    !headers.contains_key(RANGE) && !CONDITIONS.iter().any(|name| headers.contains_key(name))
}

/// Returns whether this is a token request by the distribution specification: a GET with a
/// `service` or `scope`, for neither a blob nor a manifest.
pub(super) fn is_token_request(head: &Parts) -> bool {
    let query = head.uri.query().unwrap_or_default();
    let names = |wanted: &str| {
        query
            .split('&')
            .any(|pair| pair.split_once('=').is_some_and(|(name, _)| name == wanted))
    };
    head.method == Method::GET
        && is_usual(&head.headers)
        && route(head.uri.path()) == Route::Other
        && (names("service") || names("scope"))
}

/// Returns the media type if the response is a manifest that can be parsed.
pub(super) fn manifest_type(answer: &Response<Bytes>) -> Option<&'static str> {
    let plain = !answer.headers().contains_key(CONTENT_ENCODING);
    (answer.status() == StatusCode::OK && plain)
        .then(|| known_type(answer.headers()))
        .flatten()
}

/// Returns the digest of the body: the registry's digest if it matches, or the SHA-256 if the
/// registry sent none.
pub(super) fn digest_of(answer: &Response<Bytes>) -> Option<Digest> {
    let Some(named) = answer.headers().get(DIGEST) else {
        return Some(Digest::Sha256(Sha256::digest(answer.body()).into()));
    };
    let digest = named.to_str().ok()?.parse().ok()?;
    let mut whole = BlobHasher::new(&digest);
    whole.update(answer.body());
    whole.matches(&digest).then_some(digest)
}

/// Returns the manifest that a 200 response identifies. For a GET, the body is verified.
pub(super) fn meaning_of(method: &Method, answer: &Response<Bytes>) -> Option<TagMeaning> {
    let media_type = manifest::named(manifest_type(answer)?)?;
    let named = |name| answer.headers().get(name)?.to_str().ok();
    let (digest, length) = if *method == Method::HEAD {
        (
            named(DIGEST)?.parse().ok()?,
            named(CONTENT_LENGTH)?.parse().ok()?,
        )
    } else {
        (digest_of(answer)?, answer.body().len() as u64)
    };
    let usable = (1..=MANIFEST_BYTES_MAX as u64).contains(&length);
    usable.then_some(TagMeaning {
        digest,
        media_type,
        length,
    })
}

/// Returns whether the swarm can serve a manifest: it must be small, and its type must be known or,
/// during an outage, absent.
pub(super) fn can_be_held(length: u64, headers: &HeaderMap) -> bool {
    length <= MANIFEST_BYTES_MAX as u64
        && (!headers.contains_key(CONTENT_TYPE) || known_type(headers).is_some())
}

pub(super) fn known_type(headers: &HeaderMap) -> Option<&'static str> {
    let value = headers.get(CONTENT_TYPE)?.to_str().ok()?;
    known(value.split(';').next()?.trim())
}

/// Looks up a manifest media type by name.
pub(super) fn known(essence: &str) -> Option<&'static str> {
    MANIFEST_TYPES
        .into_iter()
        .map(|(name, _)| name)
        .find(|known| essence.eq_ignore_ascii_case(known))
}
