//! Requests whose headers are signed, as those of S3 are. Their signed headers are sent as the
//! client wrote them.

use std::ops::Range;

use bytes::Bytes;
use http::Method;
use http::header::RANGE;

use super::client::{Outgoing, Upstream};
use super::error::UpstreamError;
use super::headers::strip_hop_by_hop;
use super::pool::Purpose;
use super::redirect::{FollowedResponse, set_range};
use super::request::{UpstreamRequest, VerbatimHeaders};

impl Upstream {
    /// Sends a client's signed request, to fetch `range` of the file that it names. No redirect is
    /// followed, because the signature is valid for only one URL.
    ///
    /// `verbatim` says whether the client's `Range` header must stay unchanged too. With
    /// `VerbatimHeaders::WithRange` it must, so the caller must have checked that `range` is the
    /// one in that header.
    pub(crate) async fn send_verbatim(
        &self,
        request: &UpstreamRequest,
        verbatim: VerbatimHeaders,
        range: &Range<u64>,
        file_length: u64,
    ) -> Result<FollowedResponse, UpstreamError> {
        let mut target = self.target(&request.url)?;
        // This makes `send_retrying_once` send the signed headers unchanged, including `Host`.
        target.is_verbatim = true;
        let mut headers = request.headers.clone();
        if verbatim == VerbatimHeaders::ExceptRange {
            if *range == (0..file_length) {
                // S3 sends an object's checksum in its response headers only if the request has no
                // range.
                headers.remove(RANGE);
            } else {
                set_range(&mut headers, std::slice::from_ref(range));
            }
        }
        strip_hop_by_hop(&mut headers);
        let outgoing = Outgoing {
            // The purpose decides which kind of connection is used, and so its timeouts.
            purpose: Purpose::DownloadOrAccessCheck,
            target: &target,
            method: &Method::GET,
            headers: &headers,
            // The agent adds no credentials. The client's own `Authorization`, if any, is among
            // `headers`.
            authorization: None,
            client_certificate: request.auth.certificate,
        };
        let response = self.send_retrying_once(outgoing, Bytes::new()).await?;
        Ok(FollowedResponse {
            response,
            by_requested_server: true,
            last_url_on_requested_server: target.uri.clone(),
            url: target.uri.clone(),
            target,
        })
    }
}
