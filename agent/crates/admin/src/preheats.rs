//! `/preheats`, darter's implementation of the preheat API of Dragonfly v1, another peer-to-peer
//! distributor. The Harbor registry and scripts use this API. Requests for the API of Dragonfly 2
//! are passed on to the module `jobs`.

use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::jobs;
use super::response::AdminResponse;
use darter_placement::preheat::{self, PreheatReply, PreheatStartOutcome, Preheats};

/// The path that Harbor requests to see whether the server is up.
const PING_PATH: &str = "/_ping";

const PREHEATS_PATH: &str = "/preheats";

/// The request size limit, enough for a URL and headers with a token.
const REQUEST_BYTES_MAX: usize = 256 * 1024;

/// Returns whether this module handles a path.
pub(super) fn handles(path: &str) -> bool {
    path == PING_PATH
        || path == PREHEATS_PATH
        || path.starts_with("/preheats/")
        || jobs::handles(path)
}

/// Handles an authorized request.
pub(super) async fn handle(request: Request<Incoming>, preheats: &Arc<Preheats>) -> AdminResponse {
    let path = request.uri().path().to_owned();
    if jobs::handles(&path) {
        return jobs::handle(request, preheats).await;
    }
    if path == PING_PATH {
        return json_response(StatusCode::OK, &"OK");
    }
    let id = path.strip_prefix("/preheats/").filter(|id| !id.is_empty());
    match (request.method().clone(), id) {
        (Method::POST, None) => start(request, preheats).await,
        (Method::GET, Some(id)) => match preheats.status_of(id) {
            Some(status) => json_response(StatusCode::OK, &status),
            None if preheats.was_cancelled(id) => {
                // The suffix tells `darter preheat` that the preheat was not lost in a restart.
                let message = format!("{id} doesn't exists: {}", preheat::CANCELLED_MESSAGE_SUFFIX);
                error_response(StatusCode::NOT_FOUND, &message)
            }
            None => not_found(id),
        },
        (Method::DELETE, Some(id)) if preheats.cancel_and_forget(id) => {
            let is_deleted = true;
            json_response(StatusCode::OK, &is_deleted)
        }
        (Method::DELETE, Some(id)) => not_found(id),
        _ => error_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "POST /preheats, GET and DELETE /preheats/ID",
        ),
    }
}

/// Parses a JSON request, or returns the error response.
pub(super) async fn read_json<T: DeserializeOwned>(
    request: Request<Incoming>,
) -> Result<T, AdminResponse> {
    // Requiring JSON keeps web pages from starting a preheat. A browser lets any page send a form
    // or plain text to this host, but sends JSON only if this host has allowed that in a CORS
    // preflight, which it never does.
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
    let Ok(body) = Limited::new(request.into_body(), REQUEST_BYTES_MAX)
        .collect()
        .await
    else {
        return Err(error_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "the request is too long or incomplete",
        ));
    };
    serde_json::from_slice(&body.to_bytes())
        .map_err(|error| error_response(StatusCode::BAD_REQUEST, &error.to_string()))
}

/// Handles `POST /preheats`.
async fn start(request: Request<Incoming>, preheats: &Arc<Preheats>) -> AdminResponse {
    let preheat_request: preheat::PreheatRequest = match read_json(request).await {
        Ok(preheat_request) => preheat_request,
        Err(response) => return response,
    };
    match preheats.start(preheat_request) {
        Ok(PreheatStartOutcome::Started(id)) => {
            let started = PreheatReply {
                id: Some(id),
                ..PreheatReply::default()
            };
            json_response(StatusCode::CREATED, &started)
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
            json_response(status, &already_succeeded)
        }
        Err(refusal) => error_response(refusal.status(), &refusal.to_string()),
    }
}

fn not_found(id: &str) -> AdminResponse {
    error_response(StatusCode::NOT_FOUND, &format!("{id} doesn't exists"))
}

/// Returns an error in the JSON format of Dragonfly v1.
pub(super) fn error_response(status: StatusCode, message: &str) -> AdminResponse {
    let error = PreheatReply {
        id: None,
        code: Some(status.as_u16()),
        message: Some(message.to_owned()),
    };
    json_response(status, &error)
}

pub(super) fn json_response(status: StatusCode, body: &impl Serialize) -> AdminResponse {
    // Serialising fails for a map whose keys are not strings, and no response has such a map.
    let body = serde_json::to_string(body).unwrap_or_default();
    super::response::reply(status, "application/json", body)
}
