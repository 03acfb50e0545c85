//! Requests whose headers are signed, as those of S3 are. They are sent as their client wrote them.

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
    /// Repeats a client's request for `bytes` of its file. No redirect is followed, because the
    /// signature holds for one URL. `length` is the length of the whole file.
    ///
    /// `verbatim` says whether the client's `Range` header must stay unchanged too. With
    /// `VerbatimHeaders::WithRange` it must, so the caller must have checked that `bytes` is that
    /// range.
    pub(crate) async fn send_verbatim(
        &self,
        request: &UpstreamRequest,
        verbatim: VerbatimHeaders,
        bytes: &Range<u64>,
        length: u64,
    ) -> Result<FollowedResponse, UpstreamError> {
        let mut target = self.target(&request.url)?;
        target.is_verbatim = true;
        let mut headers = request.headers.clone();
        if verbatim == VerbatimHeaders::ExceptRange {
            if *bytes == (0..length) {
                // S3 sends an object's checksum in its response headers only if the request has no
                // range.
                headers.remove(RANGE);
            } else {
                set_range(&mut headers, std::slice::from_ref(bytes));
            }
        }
        strip_hop_by_hop(&mut headers);
        let outgoing = Outgoing {
            purpose: Purpose::ContentOrAccessCheck,
            target: &target,
            method: &Method::GET,
            headers: &headers,
            // The agent adds none. The client's own `Authorization`, if any, is among `headers`.
            authorization: None,
            client_certificate: request.auth.certificate,
        };
        let response = self.send_repeatable(outgoing, Bytes::new()).await?;
        Ok(FollowedResponse {
            response,
            by_requested_server: true,
            last_url_on_requested_server: target.uri.clone(),
            url: target.uri.clone(),
            target,
        })
    }
}
