//! `/preheats`, darter's implementation of the preheat API of Dragonfly v1, another peer-to-peer
//! distributor. The Harbor registry and scripts use this API. `jobs` has the API of Dragonfly 2.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{FromRequest, Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, post};
use darter_placement::preheat::{self, PreheatReply, PreheatStartOutcome, Preheats};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;

use super::response::json;

pub(super) const PREHEATS_PATH: &str = "/preheats";

/// The request size limit, enough for a URL and headers with a token.
const REQUEST_BYTES_MAX: usize = 256 * 1024;

/// A JSON body. Unlike those of `axum::Json`, its errors have the format of Dragonfly v1.
pub(super) struct JsonBody<T>(pub(super) T);

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Response;

    async fn from_request(request: Request, _: &S) -> Result<Self, Response> {
        // Requiring JSON keeps web pages from starting a preheat. A browser lets any page send a
        // form or plain text to this host, but sends JSON only if this host has allowed that in a
        // CORS preflight, which it never does.
        let content_type = request
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|value| value.to_str().ok());
        if content_type.is_none_or(|value| {
            value.split(';').next().unwrap_or_default().trim() != "application/json"
        }) {
            return Err(error_response(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "send application/json",
            ));
        }
        let Ok(body) = to_bytes(request.into_body(), REQUEST_BYTES_MAX).await else {
            return Err(error_response(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the request is too long or incomplete",
            ));
        };
        serde_json::from_slice(&body)
            .map(Self)
            .map_err(|error| error_response(StatusCode::BAD_REQUEST, &error.to_string()))
    }
}

pub(super) fn routes() -> Router<Arc<Preheats>> {
    let usage = async || {
        error_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "POST /preheats, GET and DELETE /preheats/ID",
        )
    };
    Router::new()
        // Harbor's check that the server is up.
        .route("/_ping", any(async || json(&"OK")))
        .route(PREHEATS_PATH, post(start))
        .route("/preheats/", post(start))
        .route("/preheats/{*id}", get(status).delete(cancel))
        .method_not_allowed_fallback(usage)
}

async fn start(
    State(preheats): State<Arc<Preheats>>,
    JsonBody(request): JsonBody<preheat::PreheatRequest>,
) -> Response {
    match preheats.start(request) {
        Ok(PreheatStartOutcome::Started(id)) => {
            let started = PreheatReply {
                id: Some(id),
                ..PreheatReply::default()
            };
            (StatusCode::CREATED, json(&started)).into_response()
        }
        // The same preheat has succeeded within `preheat::SUCCESS_TTL`, so no new one starts. The
        // status and the message are Dragonfly v1's, and Harbor treats that status as a success.
        Ok(PreheatStartOutcome::RecentlySucceeded(id)) => {
            let status = StatusCode::ALREADY_REPORTED;
            let already_succeeded = PreheatReply {
                code: Some(status.as_u16()),
                message: Some(format!("preheat task already exists, id:{id}")),
                id: Some(id),
            };
            (status, json(&already_succeeded)).into_response()
        }
        Err(refusal) => error_response(refusal.status(), &refusal.to_string()),
    }
}

async fn status(State(preheats): State<Arc<Preheats>>, Path(id): Path<String>) -> Response {
    match preheats.status_of(&id) {
        Some(status) => json(&status),
        None if preheats.was_cancelled(&id) => {
            // The suffix tells `darter preheat` that the preheat was not lost in a restart.
            let message = format!("{id} doesn't exists: {}", preheat::CANCELLED_MESSAGE_SUFFIX);
            error_response(StatusCode::NOT_FOUND, &message)
        }
        None => not_found(&id),
    }
}

async fn cancel(State(preheats): State<Arc<Preheats>>, Path(id): Path<String>) -> Response {
    if preheats.cancel_and_forget(&id) {
        json(&true)
    } else {
        not_found(&id)
    }
}

fn not_found(id: &str) -> Response {
    error_response(StatusCode::NOT_FOUND, &format!("{id} doesn't exists"))
}

/// Returns an error in the JSON format of Dragonfly v1.
pub(super) fn error_response(status: StatusCode, message: &str) -> Response {
    let error = PreheatReply {
        id: None,
        code: Some(status.as_u16()),
        message: Some(message.to_owned()),
    };
    (status, json(&error)).into_response()
}
