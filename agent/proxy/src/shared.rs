//! Serves images of shared repositories from other nodes when the registry does not have them.
//!
//! The registry is asked first, so its tags take precedence. A blob is served only if an image in
//! the same repository contains it. Sharing a repository thus exposes no other repository (S39).
//!
//! See the `images` crate for locating images, and `outage` for other repositories during an
//! outage.

use bytes::Bytes;
use darter_common::readable::chain;
use darter_config::HostPort;
use darter_images::manifest::MANIFEST_TYPES;
use darter_images::{ImageName, ImagePart, Images};
use darter_upstream::content_length;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, USER_AGENT, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};

use super::Proxy;
use super::authorize::{API_VERSION, DIGEST, default_blob_headers, default_manifest_headers};
use super::blob::{BlobDelivery, requested_ranges, resolve_ranges};
use super::body::{self, AnswerBody};
use super::challenge::is_down;
use super::outage::OutageMarker;
use super::pass::{accepts, known_manifest_type};
use super::respond::Refusal;
use super::route::{self, Route};
use super::tags::is_no_cache;

/// User agents that start a pull with a HEAD, and whose pushes can be told apart from pulls.
const RUNTIMES: [&str; 3] = ["containerd/", "docker/", "buildkit/"];

type ProxyResult = Result<Response<AnswerBody>, Refusal>;

/// A GET or HEAD of a manifest or a blob.
pub(super) struct PartRequest {
    name: ImageName,
    is_manifest: bool,
    is_head: bool,
    headers: HeaderMap,
}

impl PartRequest {
    /// Parses a request. `registry` is the one that the client means, even if another is contacted
    /// instead.
    pub(super) fn of<B>(request: &Request<B>, registry: &str) -> Option<Self> {
        let is_head = request.method() == Method::HEAD;
        let is_manifest = match route::route(request.uri().path()) {
            _ if !is_head && request.method() != Method::GET => return None,
            Route::Manifest { .. } => true,
            Route::Blob { .. } => false,
            Route::MalformedDigest | Route::Other => return None,
        };
        let name = ImageName::of_path(registry, request.uri().path())?;
        Some(Self {
            name,
            is_manifest,
            is_head,
            headers: request.headers().clone(),
        })
    }

    /// Returns whether the request is part of a pull. A pushing client uses HEAD to skip uploads,
    /// so it must get the registry's own response. A runtime accepts one media type when it pushes,
    /// and several when it pulls.
    fn is_pull(&self) -> bool {
        let texts = |name| {
            self.headers
                .get_all(name)
                .iter()
                .filter_map(|value| value.to_str().ok())
        };
        let is_runtime =
            texts(USER_AGENT).any(|agent| RUNTIMES.iter().any(|name| agent.starts_with(name)));
        let accepted = MANIFEST_TYPES
            .iter()
            .filter(|(_, kind)| accepts(&self.headers, *kind));
        !self.is_head || self.is_manifest && is_runtime && accepted.count() > 1
    }

    /// Returns whether the registry has definitely not served the part. Many answer 401 or 403 for
    /// a missing repository.
    fn is_missing_from(&self, result: &ProxyResult) -> bool {
        let Ok(response) = result else {
            return is_down(result);
        };
        let challenge = response
            .headers()
            .get(WWW_AUTHENTICATE)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        match response.status() {
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => true,
            StatusCode::UNAUTHORIZED => {
                self.headers.contains_key(AUTHORIZATION) && !challenge.contains("invalid_token")
            }
            _ => is_down(result) || response.extensions().get::<OutageMarker>().is_some(),
        }
    }
}

impl Proxy {
    /// Returns the registry's response, or serves the part from a node if the repository is shared.
    pub(super) async fn or_shared(
        &self,
        request: Option<PartRequest>,
        from_registry: impl Future<Output = ProxyResult>,
    ) -> ProxyResult {
        let Some((images, request)) = self.images.as_ref().zip(request) else {
            return from_registry.await;
        };
        let is_shared = images
            .repositories()
            .policy(request.name.repository())
            .shared
            && request.is_pull()
            && !is_no_cache(&request.headers);
        // An unreachable registry may take seconds to fail for each layer.
        let find_recent = images.find_recent(&request.name).filter(|_| is_shared);
        if let Some(part) = find_recent
            && let Some(response) = self.deliver_part(images, &request, part).await?
        {
            return Ok(response);
        }
        let result = from_registry.await;
        if let Some(manifest) = result
            .as_ref()
            .ok()
            .filter(|_| request.is_manifest)
            .and_then(|it| manifest_in(&request.name, it))
        {
            images.record_pulled(request.name.clone(), manifest);
        }
        if is_shared
            && find_recent.is_none()
            && request.is_missing_from(&result)
            && let Some(part) = images.find(&request.name).await
            && let Some(response) = self.deliver_part(images, &request, part).await?
        {
            return Ok(response);
        }
        result
    }

    /// Answers `/v2/` for an unreachable registry with shared repositories. Docker and Podman
    /// request nothing else until it succeeds.
    pub(super) fn or_shared_root(&self, registry: &str, result: ProxyResult) -> ProxyResult {
        let shared = self.images.as_ref().zip(registry.parse::<HostPort>().ok());
        if !is_down(&result)
            || !shared.is_some_and(|(images, registry)| images.repositories().shares_any(&registry))
        {
            return result;
        }
        let mut response = Response::new(body::full("{}"));
        response
            .headers_mut()
            .insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
        Ok(response)
    }

    /// Serves the part from a node. Returns `None` if no node delivers it.
    async fn deliver_part(
        &self,
        images: &Images,
        request: &PartRequest,
        part: ImagePart,
    ) -> Result<Option<Response<AnswerBody>>, Refusal> {
        let mut headers = match (request.is_manifest, part.manifest) {
            (true, Some(kind)) => default_manifest_headers(&part.digest, kind),
            (true, None) => return Ok(None),
            (false, _) => default_blob_headers(&part.digest),
        };
        if request.is_head {
            headers.insert(CONTENT_LENGTH, part.length.into());
            let mut response = Response::new(body::full(Bytes::new()));
            *response.headers_mut() = headers;
            return Ok(Some(response));
        }
        let mut ranges = resolve_ranges(&requested_ranges(&request.headers), part.length)?;
        if ranges.len() > 1 {
            return Err(Refusal::Ranges);
        }
        let delivery = BlobDelivery {
            task: part.task(),
            length: part.length,
            headers,
            part: ranges.pop(),
        };
        match images
            .open(part, delivery.part.clone().unwrap_or(0..part.length))
            .await
        {
            Ok(bytes) => Ok(Some(self.blob_response(delivery, None, bytes))),
            Err(error) => {
                tracing::warn!(
                    part = %request.name,
                    error = chain(&error),
                    "a node has the image, but one of its parts could not be fetched"
                );
                Ok(None)
            }
        }
    }
}

/// Returns the manifest that the registry served for `name`.
fn manifest_in(name: &ImageName, response: &Response<AnswerBody>) -> Option<ImagePart> {
    if response.status() != StatusCode::OK || response.extensions().get::<OutageMarker>().is_some()
    {
        return None;
    }
    let headers = response.headers();
    Some(ImagePart {
        digest: name
            .digest()
            .or_else(|| headers.get(DIGEST)?.to_str().ok()?.parse().ok())?,
        length: content_length(headers).ok()??,
        manifest: Some(known_manifest_type(headers)?),
    })
}
