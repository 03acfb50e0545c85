//! Requests blobs and files, following the upstream's redirects.
//!
//! An upstream's *storage* is the other server to which it redirects downloads, such as S3 or a
//! CDN. A *cached target* is the URL to which the upstream has redirected the same request within
//! the last ten minutes, usually a signed URL of its storage (see `redirect_cache`). A request's
//! `sent_url` is its `url`, plus the `ns` parameter if it goes to a pull-through cache.
//!
//! A request for a file may have a *destination*: the URL, without scheme and signature, to which
//! its redirects must lead. Two files behind redirects may have the same `ETag` or `Last-Modified`,
//! so those headers alone do not show that a response has the right file.
//!
//! A request's `Purpose` decides the timeouts of its connection. `DownloadOrAccessCheck` is the
//! purpose of the agent's own requests for content, and `ReadWithoutFailover` that of the requests
//! of `darter` commands and of most forwarded reads. A *read* is a GET or a HEAD. An *access check*
//! asks the upstream whether a client may read a blob or a file.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use darter_common::registry::RegistryPath;
use darter_swarm::retry::ErrorClass;
use http::header::{HeaderMap, HeaderValue, LOCATION, RANGE, SET_COOKIE, WWW_AUTHENTICATE};
use http::{Method, Response, StatusCode, Uri};
use hyper::body::Incoming;

use super::auth::Auth;
use super::chain::follow_chain;
use super::client::Upstream;
use super::error::{UpstreamError, error_class_of};
use super::pool::Purpose;
use super::request::UpstreamRequest;
use super::target::{UpstreamTarget, is_redirect};
use super::{fetch, headers, target};

/// The response at the end of any redirects, and where it came from.
pub struct FollowedResponse {
    /// The response. Its body has not been read.
    pub response: Response<Incoming>,
    /// Whether it came from the requested server, without a redirect to any other.
    pub by_requested_server: bool,
    /// The URL that it came from.
    pub url: Uri,
    /// The last URL on the requested server, before any redirect left it.
    pub last_url_on_requested_server: Uri,
    /// `url` with the settings for connecting to its server.
    pub(crate) target: UpstreamTarget,
}

impl FollowedResponse {
    /// Returns a redirect to `self.url` for the client, if a redirect has led to another registry.
    /// The client may have credentials for that registry.
    #[must_use]
    pub fn redirect_for_client(&self) -> Option<Response<Bytes>> {
        redirect_to_registry(&self.url, self.by_requested_server)
    }

    /// Returns whether the response is successful and has the file's version and the destination
    /// that `request` requires, if any.
    #[must_use]
    pub fn is_success_for_required_version(&self, request: &UpstreamRequest) -> bool {
        let version = request.version.as_ref();
        let destination = request.destination.as_deref();
        self.response.status().is_success()
            && version.is_none_or(|version| version.matches(self.response.headers()))
            && destination.is_none_or(|destination| self.has_reached(destination))
    }

    /// Returns whether the redirects have led to `destination`, either as the final URL or as the
    /// last one on the requested server. The destination may have been learnt from a HEAD. Some
    /// servers answer a HEAD themselves, and redirect only a GET to their storage. The GET then
    /// only passes through the destination.
    fn has_reached(&self, destination: &str) -> bool {
        is_at(&self.url, destination) || is_at(&self.last_url_on_requested_server, destination)
    }

    /// Returns the length of the whole blob, if the response states it reliably.
    pub fn blob_length(&self) -> Option<u64> {
        let headers = self.response.headers();
        match self.response.status() {
            StatusCode::OK => fetch::content_length(headers).ok().flatten(),
            StatusCode::PARTIAL_CONTENT => fetch::content_range(headers).map(|(_, total)| total),
            _ => None,
        }
    }
}

type FollowResult = Result<FollowedResponse, UpstreamError>;

impl Upstream {
    /// Requests a range like [`Self::request_following_redirects`], and retries once if the
    /// redirect target refuses with a 4xx other than 429. A signed URL may have expired, and the
    /// upstream then issues a fresh one.
    pub async fn get_range(&self, request: &UpstreamRequest, range: &Range<u64>) -> FollowResult {
        self.get_ranges(request, std::slice::from_ref(range)).await
    }

    /// Like [`Self::get_range`], for several ranges in one request.
    async fn get_ranges(&self, request: &UpstreamRequest, ranges: &[Range<u64>]) -> FollowResult {
        let followed = self.get_ranges_from_upstream(request, ranges).await?;
        if followed.by_requested_server
            || error_class_of(&followed.response) != Some(ErrorClass::Refused)
        {
            return Ok(followed);
        }
        self.get_ranges_from_upstream(request, ranges).await
    }

    /// Requests ranges from the request's cached target, if there is one. The upstream is not asked
    /// then, so a success does not show that the client still has access. If there is no such
    /// target, or the target fails with anything but a 429 or a 503, the upstream is asked. Do not
    /// use this for a request whose headers the client has signed, as an S3 client does
    /// (`UpstreamRequest::verbatim`), because this function changes the headers.
    pub async fn get_ranges_via_cached_redirect(
        &self,
        request: &UpstreamRequest,
        ranges: &[Range<u64>],
    ) -> FollowResult {
        // A large file is fetched in parts, which start together. Only the first request asks the
        // upstream, and the others wait and use its cached target.
        if request.part.is_some()
            && let Some(result) = self
                .redirects
                .run_if_first(request, Box::pin(self.get_ranges(request, ranges)))
                .await
        {
            return result;
        }
        let Some((target, _redirected_at)) = self.redirects.get(request) else {
            return self.get_ranges(request, ranges).await;
        };
        match self.get_ranges_from_target(request, target, ranges).await {
            Ok(followed)
                if followed.is_success_for_required_version(request) || is_busy(&followed) =>
            {
                Ok(followed)
            }
            _ => {
                // The signed URL may have expired, so the upstream is asked for a new one.
                self.redirects.forget(request);
                let mut request = request.clone();
                // The cached target has shown that the upstream redirects.
                request.redirects_to_storage = true;
                self.get_ranges(&request, ranges).await
            }
        }
    }

    /// Requests ranges from the upstream and caches the redirect target.
    async fn get_ranges_from_upstream(
        &self,
        request: &UpstreamRequest,
        ranges: &[Range<u64>],
    ) -> FollowResult {
        let mut headers = headers::for_blob(&request.headers);
        let mut first_hop = self.first_hop(&request.sent_url(), &request.auth)?;
        // An upstream may sign its redirect for only the range that it was asked for. So if it is
        // known to redirect, the `Range` header is sent only to its storage. The signed URL is then
        // valid for all ranges, and can be cached.
        if request.redirects_to_storage {
            set_range(&mut first_hop.storage_headers, ranges);
        } else {
            set_range(&mut headers, ranges);
        }
        let allows_plain_http = request.may_redirect_to_plain_http();
        let followed = self
            .follow_redirects(
                Purpose::DownloadOrAccessCheck,
                allows_plain_http,
                &Method::GET,
                first_hop,
                headers,
            )
            .await?;
        if request.redirects_to_storage
            && followed.by_requested_server
            && followed.response.status().is_success()
        {
            // The upstream has not redirected after all. It has got no `Range` header, and so is
            // sending the whole file.
            drop(followed);
            let mut request = request.clone();
            request.redirects_to_storage = false;
            return Box::pin(self.get_ranges_from_upstream(&request, ranges)).await;
        }
        if followed.by_requested_server || !followed.response.status().is_success() {
            return Ok(followed);
        }
        let followed = match &request.destination {
            Some(destination) if !followed.has_reached(destination) => {
                let direct = self.get_ranges_from_destination(request, &followed.url, ranges);
                Box::pin(direct).await.unwrap_or(followed)
            }
            _ => followed,
        };
        let destination = request.destination.as_deref();
        if destination.is_none_or(|destination| is_at(&followed.url, destination)) {
            self.redirects.insert(request, followed.target.clone());
        }
        Ok(followed)
    }

    /// Requests ranges from the request's destination, after the upstream has redirected to
    /// `other_url` instead. That happens if the upstream rotates among several download sites. The
    /// response from `other_url` is not enough, because nothing shows that two sites have the same
    /// file. Returns `None` if the destination is on the requested server, would lose TLS, or does
    /// not serve the required version.
    async fn get_ranges_from_destination(
        &self,
        request: &UpstreamRequest,
        other_url: &Uri,
        ranges: &[Range<u64>],
    ) -> Option<FollowedResponse> {
        let url = format!(
            "{}://{}",
            other_url.scheme_str()?,
            request.destination.as_ref()?
        );
        let url: Uri = url.parse().ok()?;
        if url.authority() == request.url.authority() {
            return None;
        }
        let requested = self.target(&request.url).ok()?;
        let mut target = self.target(&url).ok()?;
        // A destination has no scheme, so `url` has that of `other_url`. That may be plain HTTP,
        // which the configuration may allow for the host of `other_url` but not for the
        // destination's.
        if loses_tls(&requested, &target) {
            return None;
        }
        // As after a redirect, the requested server's private CA is trusted for the destination.
        target.inherited_ca = self.private_ca(&requested);
        let followed = self.get_ranges_from_target(request, target, ranges).await;
        followed
            .ok()
            .filter(|direct| direct.is_success_for_required_version(request))
    }

    /// Requests ranges from a host that a redirect has named, without the client's credentials.
    async fn get_ranges_from_target(
        &self,
        request: &UpstreamRequest,
        target: UpstreamTarget,
        ranges: &[Range<u64>],
    ) -> FollowResult {
        let mut headers = headers::for_cross_origin(&headers::for_blob(&request.headers));
        set_range(&mut headers, ranges);
        let first_hop = Hop::to_other_host(target);
        let allows_plain_http = request.may_redirect_to_plain_http();
        self.follow_redirects(
            Purpose::DownloadOrAccessCheck,
            allows_plain_http,
            &Method::GET,
            first_hop,
            headers,
        )
        .await
    }

    /// Requests a blob with the client's headers and `extra_headers`, following redirects.
    ///
    /// This follows a redirect from HTTPS to plain HTTP, as other HTTP clients do, but only for a
    /// registry's blob, or if the host is configured for plain HTTP. [`crate::dial::filter`] checks
    /// the address of every hop.
    ///
    /// A redirect to another server removes all headers except a few that contain no credentials,
    /// such as `Accept` and `Range`. The removed headers are not restored if a later redirect leads
    /// back to the requested server.
    ///
    /// # Errors
    /// If there is no response, or a redirect cannot be followed. An error status is returned as a
    /// response.
    pub async fn request_following_redirects(
        &self,
        method: &Method,
        request: &UpstreamRequest,
        extra_headers: Option<HeaderMap>,
    ) -> FollowResult {
        // The upstream may redirect this request to another target than the cached one. Later
        // requests for ranges must then not go to the old target.
        self.redirects.forget(request);
        let mut headers = headers::for_blob(&request.headers);
        headers.extend(extra_headers.unwrap_or_default());
        let first_hop = self.first_hop(&request.sent_url(), &request.auth)?;
        let allows_plain_http = request.may_redirect_to_plain_http();
        self.follow_redirects(
            Purpose::DownloadOrAccessCheck,
            allows_plain_http,
            method,
            first_hop,
            headers,
        )
        .await
    }

    /// Sends a HEAD like [`Self::request_following_redirects`]. Returns `None` instead of following
    /// the upstream's redirect to another server, if `is_enough` accepts its URL.
    pub async fn head_unless_redirected(
        &self,
        request: &UpstreamRequest,
        is_enough: impl Fn(&Uri) -> bool,
    ) -> Result<Option<FollowedResponse>, UpstreamError> {
        let purpose = Purpose::DownloadOrAccessCheck;
        let method = &Method::HEAD;
        let mut headers = headers::for_blob(&request.headers);
        let hop = self.first_hop(&request.sent_url(), &request.auth)?;
        let sent = self.send_read(purpose, &hop.target, method, &headers, &hop.auth);
        let response = sent.await?;
        if !is_redirect(response.status()) {
            return Ok(Some(FollowedResponse {
                response,
                by_requested_server: true,
                url: hop.target.uri.clone(),
                last_url_on_requested_server: hop.target.uri.clone(),
                target: hop.target,
            }));
        }
        let allows_plain_http = request.may_redirect_to_plain_http();
        let hop = self.next_hop(hop, response.headers(), allows_plain_http, &mut headers)?;
        if !hop.by_requested_server && is_enough(&hop.target.uri) {
            return Ok(None);
        }
        self.follow_redirects(purpose, allows_plain_http, method, hop, headers)
            .await
            .map(Some)
    }

    /// Requests any file with exactly these headers. Redirects are handled as in
    /// [`Self::request_following_redirects`], but may lead from HTTPS to plain HTTP only at a host
    /// that is configured for it.
    pub async fn request_url(
        &self,
        method: &Method,
        url: &Uri,
        headers: HeaderMap,
    ) -> FollowResult {
        let only_callers_credentials = Auth::default();
        let first_hop = self.first_hop(url, &only_callers_credentials)?;
        let purpose = Purpose::ReadWithoutFailover;
        let allows_plain_http = false;
        self.follow_redirects(purpose, allows_plain_http, method, first_hop, headers)
            .await
    }

    /// Follows a redirect that was the response to `request`. Further redirects are handled as in
    /// [`Self::request_url`].
    pub async fn follow_received_redirect(
        &self,
        method: &Method,
        request: &UpstreamRequest,
        redirect_headers: &HeaderMap,
    ) -> FollowResult {
        let mut headers = request.headers.clone();
        headers::strip_hop_by_hop(&mut headers);
        let hop = self.first_hop(&request.sent_url(), &request.auth)?;
        // A runtime would follow such a redirect itself, and checks the blob's bytes.
        let allows_plain_http = RegistryPath::parse(request.url.path())
            .is_some_and(|path| path.is_blob_or_manifest() && !path.is_manifest());
        let hop = self.next_hop(hop, redirect_headers, allows_plain_http, &mut headers)?;
        let purpose = Purpose::of_forwarded_read(&request.url);
        self.follow_redirects(purpose, allows_plain_http, method, hop, headers)
            .await
    }

    /// Forgets the request's cached target, so that the next fetch asks the upstream where the file
    /// is.
    pub fn forget_redirect(&self, request: &UpstreamRequest) {
        self.redirects.forget(request);
    }

    fn first_hop(&self, url: &Uri, auth: &Auth) -> Result<Hop, UpstreamError> {
        Ok(Hop {
            target: self.target(url)?,
            by_requested_server: true,
            has_left_manifest_api: false,
            storage_headers: HeaderMap::new(),
            auth: auth.clone(),
        })
    }

    /// Returns the hop to which `hop` has been redirected, and removes from `headers` those that
    /// must not be sent there.
    fn next_hop(
        &self,
        hop: Hop,
        redirect_headers: &HeaderMap,
        allows_plain_http: bool,
        headers: &mut HeaderMap,
    ) -> Result<Hop, UpstreamError> {
        let location = redirect_headers
            .get(LOCATION)
            .and_then(|value| value.to_str().ok());
        let location = location.ok_or(UpstreamError::InvalidResponse(
            "its redirect has no location",
        ))?;
        let mut target = target::resolve_location(&hop.target.uri, location)
            .and_then(|url| self.target(&url))
            .map_err(|_| {
                UpstreamError::InvalidResponse("it redirected to an invalid or non-HTTP URL")
            })?;
        if !allows_plain_http && loses_tls(&hop.target, &target) {
            return Err(UpstreamError::InsecureRedirect);
        }
        if hop.by_requested_server && target.server == hop.target.server {
            return Ok(Hop { target, ..hop });
        }
        *headers = headers::for_cross_origin(headers);
        headers.extend(hop.storage_headers);
        // A registry's private CA usually also signs the certificate of its storage.
        target.inherited_ca = self.private_ca(&hop.target);
        let is_manifest = |target: &UpstreamTarget| {
            RegistryPath::parse(target.uri.path()).is_some_and(|path| path.is_manifest())
        };
        Ok(Hop {
            has_left_manifest_api: hop.has_left_manifest_api
                || is_manifest(&hop.target) && !is_manifest(&target),
            ..Hop::to_other_host(target)
        })
    }

    /// Follows redirects, and returns the final response and its target. With `allows_plain_http`,
    /// a redirect may lead from HTTPS to any host's plain HTTP.
    async fn follow_redirects(
        &self,
        purpose: Purpose,
        allows_plain_http: bool,
        method: &Method,
        hop: Hop,
        headers: HeaderMap,
    ) -> FollowResult {
        let first_url = hop.target.uri.clone();
        let send = |(hop, mut headers, mut last_url_on_requested_server): (Hop, HeaderMap, Uri)| async move {
            if hop.by_requested_server {
                last_url_on_requested_server = hop.target.uri.clone();
            }
            let sent = self.send_read(purpose, &hop.target, method, &headers, &hop.auth);
            let sent = sent.await;
            let (status, error_class) = match &sent {
                Ok(response) => (response.status(), error_class_of(response)),
                Err(error) => (error.status(), Some(error.error_class())),
            };
            if hop.has_left_manifest_api
                && error_class.is_some_and(ErrorClass::is_outage_or_rate_limit)
            {
                return Err(UpstreamError::InvalidResponse(
                    "it redirected to a host that is down",
                ));
            }
            // If a redirect has led to another registry, a 429 or 503 there may apply only to the
            // agent's anonymous requests. The client gets the redirect, because it may have
            // credentials for that registry.
            if let Some(retry_after) = error_class.and_then(ErrorClass::pause)
                && let Some(redirect) =
                    redirect_to_registry(&hop.target.uri, hop.by_requested_server)
            {
                return Err(UpstreamError::Busy {
                    status,
                    retry_after,
                    response: Some(Box::new(redirect)),
                });
            }
            let mut response = sent?;
            if is_redirect(response.status()) {
                let hop =
                    self.next_hop(hop, response.headers(), allows_plain_http, &mut headers)?;
                return Ok(ControlFlow::Continue((
                    hop,
                    headers,
                    last_url_on_requested_server,
                )));
            }
            if !hop.by_requested_server {
                // The client would attribute these headers to the requested server, and would send
                // the cookies, or its answer to the challenge, to that server.
                response.headers_mut().remove(SET_COOKIE);
                response.headers_mut().remove(WWW_AUTHENTICATE);
            }
            Ok(ControlFlow::Break(FollowedResponse {
                response,
                by_requested_server: hop.by_requested_server,
                url: hop.target.uri.clone(),
                last_url_on_requested_server,
                target: hop.target,
            }))
        };
        let too_many = UpstreamError::InvalidResponse("it redirected too often");
        follow_chain((hop, headers, first_url), send, too_many).await
    }
}

/// One request in a chain of redirects.
struct Hop {
    target: UpstreamTarget,
    /// Whether every hop so far has been on the requested server.
    by_requested_server: bool,
    /// Whether a request for a manifest has been redirected to a URL on another server whose path
    /// is not that of a manifest. That URL may be a sign-in page, so a failure there does not count
    /// as an outage of the registry.
    has_left_manifest_api: bool,
    /// Headers that are added once the chain leaves the requested server.
    storage_headers: HeaderMap,
    auth: Auth,
}

impl Hop {
    /// Returns a request to a host that a redirect has named. The request is anonymous. Otherwise
    /// that host could send a challenge with a realm of its choice, and the agent would send its
    /// credentials there.
    fn to_other_host(target: UpstreamTarget) -> Self {
        Self {
            target,
            by_requested_server: false,
            has_left_manifest_api: false,
            storage_headers: HeaderMap::new(),
            auth: Auth::without_credentials(),
        }
    }
}

/// Returns whether `url` has the host, the path and all parameters of `destination`, which has no
/// scheme. `url` may have further parameters, such as a signature.
fn is_at(url: &Uri, destination: &str) -> bool {
    let (host_and_path, query) = destination.split_once('?').unwrap_or((destination, ""));
    let host = url.authority().map_or("", |authority| authority.as_str());
    let pairs = url.query().unwrap_or_default().split('&');
    let mut required = query.split('&').filter(|pair| !pair.is_empty());
    host_and_path.strip_prefix(host) == Some(url.path())
        && required.all(|pair| pairs.clone().any(|present| present == pair))
}

/// Returns a redirect to `url`, if that is a blob or a manifest of another registry.
fn redirect_to_registry(url: &Uri, by_requested_server: bool) -> Option<Response<Bytes>> {
    if by_requested_server || !RegistryPath::parse(url.path())?.is_blob_or_manifest() {
        return None;
    }
    let redirect = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
    let redirect = redirect.header(LOCATION, url.to_string().into_bytes());
    redirect.body(Bytes::new()).ok()
}

/// Sets the `Range` header, unless there are no `ranges`.
pub(super) fn set_range(headers: &mut HeaderMap, ranges: &[Range<u64>]) {
    let text = |range: &Range<u64>| format!("{}-{}", range.start, range.end.saturating_sub(1));
    let list: Vec<_> = ranges.iter().map(text).collect();
    if !list.is_empty()
        && let Ok(value) = HeaderValue::try_from(format!("bytes={}", list.join(",")))
    {
        headers.insert(RANGE, value);
    }
}

/// Returns whether a redirect leads from HTTPS to plain HTTP, at a host that is not configured for
/// it.
fn loses_tls(from: &UpstreamTarget, to: &UpstreamTarget) -> bool {
    from.server.is_https() && !to.server.is_https() && !to.is_configured_for_http
}

/// Returns whether the response is a 429 or a 503, which ask for a pause.
fn is_busy(followed: &FollowedResponse) -> bool {
    error_class_of(&followed.response).is_some_and(|error_class| error_class.pause().is_some())
}
