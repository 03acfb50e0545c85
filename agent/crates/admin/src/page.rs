//! The admin port's web page, which shows the agent's activity and problems. Its files are embedded
//! in the binary, and it loads nothing external.
//!
//! `feed` supplies the page's live data.

mod feed;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::StreamExt as _;
use http::StatusCode;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};

use super::state::{Admin, AdminState};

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

pub(super) fn routes() -> Router<Arc<AdminState>> {
    let mut router = Router::new().route("/api/v1/events", get(events));
    for (path, content_type, text) in FILES {
        router = router.route(path, get(([(CONTENT_TYPE, content_type)], text)));
    }
    router
        .method_not_allowed_fallback((StatusCode::METHOD_NOT_ALLOWED, "read-only\n"))
        .route_layer(map_response(add_browser_headers))
}

async fn events(admin: Admin) -> Response {
    let Some(events) = feed::events(&admin) else {
        let message = "Too many pages are open for this agent. Close one.\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, "text/event-stream")], body).into_response()
}

async fn add_browser_headers(response: Response) -> impl IntoResponse {
    let headers = [
        (CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // A cached page would be out of date once the agent has been upgraded.
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, response)
}
