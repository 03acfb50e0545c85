//! Requests blobs, following the registry's redirects.

use std::ops::Range;

use http::header::{HeaderMap, HeaderValue, LOCATION, RANGE, SET_COOKIE, WWW_AUTHENTICATE};
use http::{Method, Response, StatusCode, Uri};
use hyper::body::Incoming;

use super::fetch::{self, BlobOrigin, OriginError};
use super::limit::is_busy;
use super::login::MayLogIn;
use super::pool::Purpose;
use super::target::UpstreamTarget;
use super::{Upstream, headers, target};

/// Maximum number of redirects (S25). Registries use one, or two behind a global load balancer.
const REDIRECTS_MAX: usize = 5;

/// The response to a blob request, and its origin.
pub struct ProbeResponse {
    /// The response. Its body has not been read.
    pub response: Response<Incoming>,
    /// Whether it came from the registry's own origin rather than a redirect target.
    pub by_registry: bool,
}

impl ProbeResponse {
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

impl Upstream {
    /// Requests a range like [`Self::follow`], and retries once if the redirect target refuses. A
    /// signed URL may have expired, and the registry then issues a fresh one.
    pub async fn part(
        &self,
        origin: &BlobOrigin,
        range: &Range<u64>,
    ) -> Result<ProbeResponse, OriginError> {
        let probe = self.part_from_registry(origin, range).await?;
        let status = probe.response.status();
        if probe.by_registry || !status.is_client_error() || is_busy(status) {
            return Ok(probe);
        }
        self.part_from_registry(origin, range).await
    }

    /// Requests a range from the client's cached redirect target, if there is one. A success
    /// therefore does not authorize the client.
    pub(super) async fn part_from_cached_target(
        &self,
        origin: &BlobOrigin,
        range: &Range<u64>,
    ) -> Result<ProbeResponse, OriginError> {
        // The parts of a large file start together, and one request finds the target for all.
        if origin.part.is_some()
            && let Some(first) = self
                .redirects
                .if_first(origin, Box::pin(self.part(origin, range)))
                .await
        {
            return first;
        }
        let Some(target) = self.redirects.get(origin) else {
            return self.part(origin, range).await;
        };
        let headers = headers::for_cross_origin(&with_range(
            &headers::for_blob(&origin.headers),
            Some(range),
        ));
        let start = FirstHop {
            target,
            by_registry: false,
            may_log_in: None,
        };
        match self
            .follow_redirects(
                Purpose::Blob,
                origin.version.is_none(),
                &Method::GET,
                start,
                headers,
            )
            .await
        {
            Ok((probe, _)) if has_version(origin, &probe) || is_busy(probe.response.status()) => {
                Ok(probe)
            }
            _ => {
                self.redirects.forget(origin);
                self.part(origin, range).await
            }
        }
    }

    /// Requests a range from the registry and caches the redirect target.
    async fn part_from_registry(
        &self,
        origin: &BlobOrigin,
        range: &Range<u64>,
    ) -> Result<ProbeResponse, OriginError> {
        let headers = with_range(&headers::for_blob(&origin.headers), Some(range));
        let start = self.first_hop(&origin.url, origin.may_log_in)?;
        let (probe, final_target) = self
            .follow_redirects(
                Purpose::Blob,
                origin.version.is_none(),
                &Method::GET,
                start,
                headers,
            )
            .await?;
        if !probe.by_registry && probe.response.status().is_success() {
            self.redirects.insert(origin, final_target);
        }
        Ok(probe)
    }

    /// Requests a blob or a range of it with the client's headers, following redirects.
    ///
    /// Like other clients, this follows a redirect to plain HTTP, but only if a digest protects the
    /// bytes. Every hop passes the dial filter. The client's headers go only to the registry's
    /// origin, and are not restored if a redirect leads back there.
    ///
    /// # Errors
    /// [`OriginError::Unreachable`] or [`OriginError::Broken`]. An error status is returned as a
    /// response.
    pub async fn follow(
        &self,
        method: &Method,
        origin: &BlobOrigin,
        range: Option<&Range<u64>>,
    ) -> Result<ProbeResponse, OriginError> {
        // The source may lead elsewhere now, and the next fetch must follow it there.
        self.redirects.forget(origin);
        let headers = with_range(&headers::for_blob(&origin.headers), range);
        let start = self.first_hop(&origin.url, origin.may_log_in)?;
        Ok(self
            .follow_redirects(
                Purpose::Blob,
                origin.version.is_none(),
                method,
                start,
                headers,
            )
            .await?
            .0)
    }

    /// Requests any file with exactly these headers. Redirects are handled as in [`Self::follow`]
    /// for a file without a digest.
    pub async fn get(
        &self,
        method: &Method,
        url: &Uri,
        headers: HeaderMap,
    ) -> Result<ProbeResponse, OriginError> {
        Ok(self
            .follow_redirects(
                Purpose::Pass,
                false,
                method,
                self.first_hop(url, None)?,
                headers,
            )
            .await?
            .0)
    }

    /// Makes the next fetch for this client ask the source where the file is.
    pub fn forget_redirect(&self, origin: &BlobOrigin) {
        self.redirects.forget(origin);
    }

    fn first_hop(&self, url: &Uri, may_log_in: Option<MayLogIn>) -> Result<FirstHop, OriginError> {
        let target = self
            .target(url)
            .map_err(|error| OriginError::Unreachable(error.into()))?;
        Ok(FirstHop {
            target,
            by_registry: true,
            may_log_in,
        })
    }

    /// Follows redirects, and returns the final response and its target. `has_digest` means that
    /// the bytes will be verified, whatever their route.
    async fn follow_redirects(
        &self,
        purpose: Purpose,
        has_digest: bool,
        method: &Method,
        FirstHop {
            mut target,
            mut by_registry,
            may_log_in,
        }: FirstHop,
        mut headers: HeaderMap,
    ) -> Result<(ProbeResponse, UpstreamTarget), OriginError> {
        // A registry with a private CA usually uses it for its storage too.
        let ca = target
            .ca
            .or_else(|| self.egress.private_ca(&target.host, target.port));
        for _ in 0..=REDIRECTS_MAX {
            // Another host must not direct the agent's login.
            let may_log_in = may_log_in.filter(|_| by_registry);
            let mut response = self
                .send_read(purpose, &target, method, &headers, may_log_in)
                .await?;
            if !is_redirect(response.status()) {
                if !by_registry {
                    // The client would take these for the first host's, and answer them there.
                    response.headers_mut().remove(SET_COOKIE);
                    response.headers_mut().remove(WWW_AUTHENTICATE);
                }
                return Ok((
                    ProbeResponse {
                        response,
                        by_registry,
                    },
                    target,
                ));
            }
            let location = response
                .headers()
                .get(LOCATION)
                .and_then(|location| location.to_str().ok());
            let location = location.ok_or(OriginError::Broken("its redirect has no location"))?;
            let next = target::resolve(&target.uri, location)
                .and_then(|url| self.target(&url))
                .map_err(|_| OriginError::Broken("it redirected to an invalid or non-HTTP URL"))?;
            if !has_digest && target.https && !next.https && !next.insecure {
                return Err(OriginError::Unprotected);
            }
            if next.origin() != target.origin() {
                headers = headers::for_cross_origin(&headers);
                by_registry = false;
            }
            target = UpstreamTarget {
                ca: ca.filter(|_| !by_registry),
                ..next
            };
        }
        Err(OriginError::Broken("it redirected too often"))
    }
}

/// The first hop of a request.
struct FirstHop {
    target: UpstreamTarget,
    /// Whether the target is the registry itself.
    by_registry: bool,
    may_log_in: Option<MayLogIn>,
}

/// Returns whether a response is successful and has the required version.
fn has_version(origin: &BlobOrigin, probe: &ProbeResponse) -> bool {
    let headers = probe.response.headers();
    probe.response.status().is_success()
        && origin
            .version
            .as_ref()
            .is_none_or(|version| version.is_of(headers))
}

fn with_range(headers: &HeaderMap, range: Option<&Range<u64>>) -> HeaderMap {
    let mut headers = headers.clone();
    let text = range.map(|range| format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
    if let Some(value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
        headers.insert(RANGE, value);
    }
    headers
}

fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}
