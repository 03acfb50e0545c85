//! Sends a client's request to its upstream, and classifies the response.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darter_common::http::BoxError;
use darter_metrics::{Metrics, MissReason};
use darter_swarm::retry::ErrorClass;
use darter_upstream::{
    Upstream, UpstreamError, UpstreamRequest, UpstreamRequestBody, error_class_of, is_redirect,
    resolve_location, strip_hop_by_hop,
};
use futures_util::{StreamExt as _, future, stream};
use http::header::{CONTENT_LENGTH, LOCATION};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use crate::body::{self, ResponseBody};
use crate::buffers::{BufferBudget, UNRESERVED_BYTES_MAX};
use crate::client_request::ClientRequest;
use crate::outcome::{Failure, Outcome, Reply, ServedFrom};

type SendResult<B> = Result<UpstreamResponse<B>, Arc<UpstreamError>>;

/// An upstream's response.
pub(crate) struct UpstreamResponse<B = Incoming> {
    pub(crate) response: Response<B>,
    /// The URL that it came from, after redirects.
    pub(crate) url: Uri,
    /// The error class and the status at the end of any redirects. `None` if there is no error. If
    /// a redirect has led to no response, or to an error status at another server, `response` is
    /// the first redirect (see `Forwarder::send_without_body`).
    pub(crate) error: Option<(ErrorClass, StatusCode)>,
}

impl<B> UpstreamResponse<B> {
    pub(crate) fn new(mut response: Response<B>, url: Uri) -> Self {
        // An upstream's HTTP/1.0 is not passed on to the client. In HTTP/1.0, closing the
        // connection may mark the end of a body, so the client would take a truncated body for a
        // complete one.
        *response.version_mut() = Version::HTTP_11;
        strip_hop_by_hop(response.headers_mut());
        let error = error_class_of(&response).map(|error_class| (error_class, response.status()));
        Self {
            response,
            url,
            error,
        }
    }

    /// Returns the target, if this is a redirect.
    pub(crate) fn location(&self) -> Option<Uri> {
        let location = self.response.headers().get(LOCATION)?.to_str().ok()?;
        if !self.response.status().is_redirection() {
            return None;
        }
        resolve_location(&self.url, location).ok()
    }

    fn map<T>(self, map_body: impl FnOnce(B) -> T) -> UpstreamResponse<T> {
        UpstreamResponse {
            response: self.response.map(map_body),
            url: self.url,
            error: self.error,
        }
    }
}

/// A response without an error class, and a copy of its body if the whole body was buffered.
type BufferedResponse = (Response<ResponseBody>, Option<Bytes>);

/// Sends the adapters' requests to upstreams. The access checks of the module `authorize` and the
/// swarm's requests for pieces do not go through it.
pub(crate) struct Forwarder {
    upstream: Arc<Upstream>,
    metrics: Arc<Metrics>,
    pub(crate) buffers: BufferBudget,
}

impl Forwarder {
    pub(crate) fn new(upstream: Arc<Upstream>, metrics: Arc<Metrics>) -> Self {
        Self {
            upstream,
            metrics,
            buffers: BufferBudget::new(),
        }
    }

    /// Forwards the client's request unchanged. `miss` is the reason why the request bypasses the
    /// swarm, or `None` if the request asks for nothing that the swarm could serve.
    pub(crate) async fn forward(
        &self,
        client_request: &ClientRequest,
        miss: Option<MissReason>,
    ) -> Outcome {
        let upstream_response = self.send(
            &client_request.method,
            &client_request.upstream_request,
            client_request.take_body(),
        );
        let served_from = miss.map_or(ServedFrom::NotSwarmContent, |reason| {
            let no_details = String::new();
            ServedFrom::Missed(reason, no_details)
        });
        Ok(Reply::new(
            self.fail_on_error_status(upstream_response.await?)?,
            served_from,
        ))
    }

    /// Sends a request, and follows no redirect.
    pub(crate) async fn send(
        &self,
        method: &Method,
        request: &UpstreamRequest,
        body: UpstreamRequestBody,
    ) -> SendResult<Incoming> {
        let mut http_request = Request::new(body);
        *http_request.method_mut() = method.clone();
        // For a pull-through cache, `sent_url` adds the `ns` parameter to `request.url`.
        *http_request.uri_mut() = request.sent_url();
        *http_request.headers_mut() = request.headers.clone();
        http_request.extensions_mut().insert(request.auth.clone());
        // `verbatim` says which headers must stay unchanged, because the client's signature covers
        // them.
        if let Some(verbatim) = request.verbatim {
            http_request.extensions_mut().insert(verbatim);
        }
        let response = self.upstream.send(http_request).await?;
        Ok(UpstreamResponse::new(response, request.url.clone()))
    }

    /// Sends a request without a body.
    ///
    /// With `follows_redirects`, the result is the final response, so that the agent sees the
    /// content. If a redirect leads to a failure at another server, the result is the first
    /// redirect instead, because the client may have credentials for that server, and can then
    /// follow the redirect itself. The result is the first redirect also if following it yields no
    /// response.
    pub(crate) async fn send_without_body(
        &self,
        method: &Method,
        request: &UpstreamRequest,
        follows_redirects: bool,
    ) -> SendResult<Incoming> {
        let first_hop = self
            .send(method, request, UpstreamRequestBody::empty())
            .await?;
        if !follows_redirects || !is_redirect(first_hop.response.status()) {
            return Ok(first_hop);
        }
        let redirect_headers = first_hop.response.headers();
        let error = match self
            .upstream
            .follow_received_redirect(method, request, redirect_headers)
            .await
        {
            Ok(last_hop) => {
                let upstream_response = UpstreamResponse::new(last_hop.response, last_hop.url);
                if last_hop.by_requested_server || upstream_response.error.is_none() {
                    return Ok(upstream_response);
                }
                upstream_response.error
            }
            Err(error) => Some((error.error_class(), error.status())),
        };
        Ok(UpstreamResponse { error, ..first_hop })
    }

    /// Reads a response into memory, if its body has at most `bytes_max` bytes and the memory
    /// budget (`buffers`) has room for it. Otherwise the response is streamed, beginning with the
    /// bytes that were read. A response with an error class is returned as a failure.
    ///
    /// `bytes_max` must be at least `UNRESERVED_BYTES_MAX`. With a smaller value, every body of
    /// unknown length is streamed.
    pub(crate) async fn buffer_or_stream(
        &self,
        mut upstream_response: UpstreamResponse,
        bytes_max: usize,
    ) -> Result<BufferedResponse, Failure> {
        let mut buffer = BytesMut::new();
        // The last reservation that was too small for the body. It is kept, so that the bytes in
        // `buffer` still count against the budget.
        let mut exceeded_reservation = None;
        let length = upstream_response
            .response
            .size_hint()
            .exact()
            .map(|length| length as usize);
        // A body of unknown length is read in two rounds. The first reads up to
        // `UNRESERVED_BYTES_MAX`, which takes nothing from the budget. If the body is longer, the
        // second reserves `bytes_max` and reads on. A body of known length needs one round, with
        // that length as the limit.
        for limit in [UNRESERVED_BYTES_MAX, bytes_max].map(|limit| length.unwrap_or(limit)) {
            if limit > bytes_max {
                break;
            }
            let Some(reservation) = self.buffers.reserve(limit) else {
                break;
            };
            while buffer.len() <= limit {
                let Some(frame) = upstream_response.response.body_mut().frame().await else {
                    let bytes = reservation.attach_to(buffer.freeze());
                    let whole = upstream_response.map(|_| body::full(bytes.clone()));
                    return Ok((self.fail_on_error_status(whole)?, Some(bytes)));
                };
                let frame = frame.map_err(UpstreamError::Interrupted)?;
                // A frame of trailers is dropped, because clients do not use them.
                buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            exceeded_reservation = Some(reservation);
        }
        let buffered_start = match exceeded_reservation {
            Some(reservation) => reservation.attach_to(buffer.freeze()),
            None => buffer.freeze(),
        };
        let buffered_start = stream::once(future::ready(Ok(buffered_start)));
        let prepend_buffered_start = |rest| {
            let (chunks, _) = body::into_chunks(rest);
            let unknown_length = None;
            body::streamed(buffered_start.chain(chunks), unknown_length)
        };
        let streamed = upstream_response.map(prepend_buffered_start);
        Ok((self.fail_on_error_status(streamed)?, None))
    }

    /// Returns the response for the client, as a failure if it has an error class. A redirect by
    /// itself has none, and so passes.
    pub(crate) fn fail_on_error_status<B>(
        &self,
        upstream_response: UpstreamResponse<B>,
    ) -> Result<Response<ResponseBody>, Failure>
    where
        B: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let forwarded_bytes = self.metrics.forwarded_bytes.clone();
        let count_bytes = move |bytes| _ = forwarded_bytes.inc_by(bytes);
        let response = upstream_response
            .response
            .map(|inner| body::counted(inner, count_bytes));
        match upstream_response.error {
            None => Ok(response),
            Some((error_class, status)) => Err(Failure::ErrorResponse {
                error_class,
                status,
                response: Box::new(response),
            }),
        }
    }
}

/// The agent may send a HEAD for a client that has sent another `method`, for example to resolve a
/// tag. This makes the `failure` of that HEAD a valid response to the client's request.
pub(crate) fn fix_head_failure_content_length(mut failure: Failure, method: &Method) -> Failure {
    if method != Method::HEAD
        && let Failure::ErrorResponse { response, .. } = &mut failure
    {
        // The response to a HEAD states the length of a body that it does not have. For any other
        // method, that length would be wrong.
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    failure
}
