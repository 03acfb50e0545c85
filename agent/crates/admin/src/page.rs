//! The admin port's web page, which shows the agent's activity and problems. Its files are embedded
//! in the binary, and it loads nothing external.
//!
//! `feed` supplies the page's live data.

mod feed;

use std::sync::Arc;

use futures_util::StreamExt as _;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};

use super::response::{AdminResponse, TEXT_CONTENT_TYPE, reply};
use super::state::AdminState;

/// The path of the server-sent events from `feed`.
const EVENTS_PATH: &str = "/api/v1/events";

/// Allows only the page's own files, and forbids framing and inline code.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const HTML_TYPE: &str = "text/html; charset=utf-8";
const CSS_TYPE: &str = "text/css; charset=utf-8";
const JS_TYPE: &str = "text/javascript; charset=utf-8";

/// The path, content type and contents of each file.
const FILES: [(&str, &str, &str); 13] = [
    ("/", HTML_TYPE, include_str!("page/index.html")),
    ("/page/page.css", CSS_TYPE, include_str!("page/page.css")),
    (
        "/page/icon.svg",
        "image/svg+xml",
        include_str!("page/icon.svg"),
    ),
    ("/page/page.js", JS_TYPE, include_str!("page/page.js")),
    ("/page/canvas.js", JS_TYPE, include_str!("page/canvas.js")),
    ("/page/chart.js", JS_TYPE, include_str!("page/chart.js")),
    ("/page/cluster.js", JS_TYPE, include_str!("page/cluster.js")),
    ("/page/hold.js", JS_TYPE, include_str!("page/hold.js")),
    ("/page/maps.js", JS_TYPE, include_str!("page/maps.js")),
    ("/page/members.js", JS_TYPE, include_str!("page/members.js")),
    (
        "/page/problems.js",
        JS_TYPE,
        include_str!("page/problems.js"),
    ),
    ("/page/pulls.js", JS_TYPE, include_str!("page/pulls.js")),
    ("/page/words.js", JS_TYPE, include_str!("page/words.js")),
];

/// Returns whether this module handles a path.
pub(super) fn handles(path: &str) -> bool {
    path == EVENTS_PATH || FILES.iter().any(|(file_path, ..)| *file_path == path)
}

/// Responds to a request that `admin::access` has allowed, and whose path `handles` accepts.
pub(super) fn handle(request: &Request<Incoming>, admin: &Arc<AdminState>) -> AdminResponse {
    let mut response = respond_with_file_or_events(request, admin);
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // A cached page would be out of date once the agent has been upgraded.
        (CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn respond_with_file_or_events(
    request: &Request<Incoming>,
    admin: &Arc<AdminState>,
) -> AdminResponse {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut response = reply(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT_CONTENT_TYPE,
            "read-only\n",
        );
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return response;
    }
    let path = request.uri().path();
    if let Some((_, content_type, text)) = FILES.iter().find(|(file_path, ..)| *file_path == path) {
        return reply(StatusCode::OK, content_type, *text);
    }
    let Some(events) = feed::events(admin) else {
        let message = "Too many pages are open for this agent. Close one.\n";
        return reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_CONTENT_TYPE, message);
    };
    let events = StreamBody::new(events.map(|event| Ok(Frame::data(event))));
    let mut response = Response::new(events.boxed_unsync());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response
}
