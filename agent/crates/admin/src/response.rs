//! Builds the responses of the admin port.

use std::convert::Infallible;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use serde::Serialize;

pub(super) const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

pub(super) type AdminResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// Returns a successful response with `value` as JSON.
pub(super) fn json(value: &impl Serialize) -> AdminResponse {
    match serde_json::to_string(value) {
        Ok(json) => reply(StatusCode::OK, "application/json", json),
        Err(_) => reply(
            StatusCode::INTERNAL_SERVER_ERROR,
            TEXT_CONTENT_TYPE,
            "cannot encode the response\n",
        ),
    }
}

pub(super) fn reply(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> AdminResponse {
    let mut response = Response::new(Full::new(body.into()).boxed_unsync());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
