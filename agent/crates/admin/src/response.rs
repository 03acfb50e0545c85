//! The JSON responses of the admin port.

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde::Serialize;

/// Unlike `axum::Json`, this can borrow its value.
pub(super) fn json(value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        Err(_) => {
            let text = "cannot encode the response\n";
            (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    }
}
