//! Sends the requests for one source with one caller's credentials.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use darter_common::headers::STALE_RESPONSE_HEADER;
use darter_common::server::Server;
use darter_common::url::redact;
use darter_hub::user::error_explanation;
use darter_upstream::{
    follow_chain, redirect_target, strip_credentials, time_until_rate_limit_reset,
};
use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use tracing::Instrument as _;

use super::body::is_html_page;
use super::error::{FetchError, error_summary};
use super::fetcher::Fetcher;
use super::source::Credentials;
use crate::body::ResponseBody;
use crate::client_request::{ClientRequest, FileHints};
use crate::hub::saved::HubDocuments;
use crate::identify::own::{ChosenBy, OwnRequest, SignIn};
use crate::outcome::{Failure, Outcome, Reply};
use crate::respond;
use crate::span::{self, InstrumentedBody};

/// The longest body of an error response that a `FetchError` quotes from.
const ERROR_PAGE_BYTES_MAX: usize = 1 << 20;

pub(super) struct Session {
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) credentials: Credentials,
    hints: FileHints,
    /// Whether the registry has asked for a token, which all later requests then get at once.
    needs_token: AtomicBool,
    has_got_stale_response: AtomicBool,
}

impl Session {
    pub(super) fn new(fetcher: Arc<Fetcher>, credentials: Credentials, hints: FileHints) -> Self {
        Self {
            fetcher,
            credentials,
            hints,
            needs_token: AtomicBool::new(false),
            has_got_stale_response: AtomicBool::new(false),
        }
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.credentials.headers.contains_key(AUTHORIZATION)
    }

    pub(super) fn has_got_stale_response(&self) -> bool {
        self.has_got_stale_response.load(Ordering::Relaxed)
    }

    pub(super) fn request(&self, method: Method, url: &Uri) -> OwnRequest {
        OwnRequest {
            hints: self.hints.clone(),
            ..OwnRequest::new(method, url.clone(), self.credentials.headers.clone())
        }
    }

    pub(super) fn request_accepting(&self, method: Method, url: &Uri, accept: &str) -> OwnRequest {
        let mut request = self.request(method, url);
        let accept = HeaderValue::from_str(accept);
        request.headers.extend(accept.map(|value| (ACCEPT, value)));
        request
    }

    /// Reads a response of up to `bytes_max`, such as a manifest. Follows the redirects that stay
    /// on its server.
    pub(super) async fn read(
        &self,
        url: &Uri,
        accept: &str,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, FetchError> {
        let hop = |url: Uri| async move {
            let request = self.request_accepting(Method::GET, &url, accept);
            let response = self.send(&request).await?.response;
            Ok(match redirect_target(&url, &response) {
                Some(next) if is_same_server(&next, &url) => ControlFlow::Continue(next),
                _ => ControlFlow::Break(read_whole(&url, response, bytes_max).await?),
            })
        };
        let too_many = FetchError::TooManyRedirects { path: redact(url) };
        follow_chain(url.clone(), hop, too_many).await
    }

    /// Requests a file, and follows the redirects that its adapter has left to the client.
    pub(super) async fn get_file(&self, request: OwnRequest) -> Result<Reply, FetchError> {
        let first_url = &request.url.clone();
        let hop = |mut request: OwnRequest| async move {
            let url = &request.url;
            let next = match self.send(&request).await {
                // A redirect to an HTML page is taken for a sign-in page.
                Ok(Reply { response, .. }) if url != first_url && is_html_page(&response) => {
                    let path = redact(url);
                    let status = response.status();
                    return Err(FetchError::NotTheRequestedFile { path, status });
                }
                Ok(reply) => match redirect_target(url, &reply.response) {
                    Some(next) => next,
                    None => return Ok(ControlFlow::Break(reply)),
                },
                Err(FetchError::UnusableRedirect { next, .. }) => next,
                Err(error) => return Err(error),
            };
            if url.scheme_str() == Some("https") && next.scheme() != url.scheme() {
                let path = redact(url);
                return Err(FetchError::UnusableRedirect { path, next });
            }
            if !is_same_server(&next, url) {
                strip_credentials(&mut request.headers);
                request.chosen_by = ChosenBy::Redirect;
            }
            request.url = next;
            Ok(ControlFlow::Continue(request))
        };
        let too_many = FetchError::TooManyRedirects {
            path: redact(first_url),
        };
        follow_chain(request, hop, too_many).await
    }

    /// Sends a request. An error status is an error.
    pub(super) async fn send(&self, request: &OwnRequest) -> Result<Reply, FetchError> {
        match self.outcome(request).await {
            Ok(reply) => Ok(reply),
            Err(failure) => {
                let response = self.failure_response(&request.url, failure);
                Err(status_error(&request.url, response).await)
            }
        }
    }

    /// Sends a HEAD, and returns the response whatever its status.
    pub(super) async fn head(&self, url: &Uri) -> Response<ResponseBody> {
        match self.outcome(&self.request(Method::HEAD, url)).await {
            Ok(reply) => reply.response,
            Err(failure) => self.failure_response(url, failure),
        }
    }

    /// Returns the cluster's copy of a response of the hub's API, without asking the hub. There is
    /// none unless the hub has earlier accepted these credentials for the repository.
    pub(super) async fn saved_hub_response(
        &self,
        url: &Uri,
        bytes_max: usize,
    ) -> Option<Response<Bytes>> {
        let request = self.direct_route(url)?;
        let hub_request = self.fetcher.resolver.adapters.for_hub(&request)?;
        let saved = hub_request.saved_api_response().await?;
        read_whole(url, saved.response, bytes_max).await.ok()
    }

    /// Returns the names of the documents of the repository at `url`, if the cluster saves them.
    pub(super) fn hub_documents(&self, url: &Uri) -> Option<HubDocuments> {
        let request = self.direct_route(url)?;
        self.fetcher
            .resolver
            .adapters
            .for_hub(&request)?
            .documents()
    }

    pub(super) fn direct_route(&self, url: &Uri) -> Option<ClientRequest> {
        let request = self.request(Method::GET, url);
        let routes = self.fetcher.identifier.route_own(&request, SignIn::Plain);
        routes.ok().map(|(direct, _)| direct)
    }

    async fn outcome(&self, request: &OwnRequest) -> Outcome {
        let span = span::for_request(&request.method);
        let mut reply = self
            .sign_in_and_answer(request)
            .instrument(span.clone())
            .await?;
        self.note_if_stale(&reply.response);
        reply.response = reply
            .response
            .map(|body| InstrumentedBody { body, span }.boxed_unsync());
        Ok(reply)
    }

    async fn sign_in_and_answer(&self, request: &OwnRequest) -> Outcome {
        let fetcher = &self.fetcher;
        let mut sign_in = if self.needs_token.load(Ordering::Relaxed) {
            SignIn::WithToken
        } else {
            SignIn::Plain
        };
        loop {
            let routes = fetcher.identifier.route_own(request, sign_in)?;
            let (route, outcome) = fetcher.answer_as_node(routes).await;
            if sign_in == SignIn::WithToken || !outcome.as_ref().is_err_and(Failure::asks_for_token)
            {
                return fetcher.record(&route, &fetcher.requested_item(&route), outcome);
            }
            self.needs_token.store(true, Ordering::Relaxed);
            sign_in = SignIn::WithToken;
        }
    }

    fn failure_response(&self, url: &Uri, failure: Failure) -> Response<ResponseBody> {
        let metrics = &self.fetcher.services().metrics;
        let response = respond::failure_response(url.host().unwrap_or_default(), failure, metrics);
        self.note_if_stale(&response);
        response
    }

    fn note_if_stale(&self, response: &Response<ResponseBody>) {
        if response.headers().contains_key(STALE_RESPONSE_HEADER) {
            self.has_got_stale_response.store(true, Ordering::Relaxed);
        }
    }
}

fn is_same_server(one: &Uri, other: &Uri) -> bool {
    Server::from_url(one) == Server::from_url(other)
}

/// Reads a response with status 200. Any other status is an error.
async fn read_whole(
    url: &Uri,
    response: Response<ResponseBody>,
    bytes_max: usize,
) -> Result<Response<Bytes>, FetchError> {
    if response.status() != StatusCode::OK {
        return Err(status_error(url, response).await);
    }
    let (head, body) = response.into_parts();
    let bytes = read_limited(url, body, bytes_max).await?;
    Ok(Response::from_parts(head, bytes))
}

async fn read_limited(
    url: &Uri,
    body: ResponseBody,
    bytes_max: usize,
) -> Result<Bytes, FetchError> {
    let body: ResponseBody = Limited::new(body, bytes_max).boxed_unsync();
    let path = || redact(url);
    match body.collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(FetchError::ResponseTooLong {
            path: path(),
            bytes_max: bytes_max as u64,
        }),
        Err(_) => Err(FetchError::ResponseEndedEarly { path: path() }),
    }
}

/// Returns the error for a response with an unexpected status.
pub(super) async fn status_error(url: &Uri, response: Response<ResponseBody>) -> FetchError {
    if let Some(next) = redirect_target(url, &response) {
        return FetchError::UnusableRedirect {
            path: redact(url),
            next,
        };
    }
    let status = response.status();
    let time_until_reset = time_until_rate_limit_reset(&response);
    // The error quotes the reason that a hub gives in a header, or else the start of the body.
    let explanation = error_explanation(response.headers());
    let text = read_limited(url, response.into_body(), ERROR_PAGE_BYTES_MAX).await;
    FetchError::Status {
        path: redact(url),
        status,
        error_text: explanation.unwrap_or_else(|| error_summary(&text.unwrap_or_default())),
        time_until_reset,
    }
}
