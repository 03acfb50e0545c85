//! `/livez` and `/readyz`, which the kubelet probes. `health` has the checks that they report.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use http::{HeaderMap, StatusCode, Uri};

use super::access::AdminClient;
use super::health::NodeHealth;
use super::state::{Admin, AdminState};

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new()
        .route("/livez", get(liveness))
        .route("/readyz", get(readiness))
}

async fn liveness(admin: Admin, uri: Uri) -> (StatusCode, &'static str) {
    // Both agents of a hot restart share this port. The new pod's startup probe, which has this
    // query, may therefore reach the old agent, and must not succeed there.
    if uri.query() == Some("started") && admin.stop_clients.is_cancelled() {
        (StatusCode::SERVICE_UNAVAILABLE, "leaving\n")
    } else {
        (StatusCode::OK, "ok\n")
    }
}

/// Reports readiness. The query `verbose` adds the health checks.
async fn readiness(
    admin: Admin,
    Extension(client): Extension<AdminClient>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let (status, summary) = if admin.readiness.is_ready() {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "starting")
    };
    if !uri.query().is_some_and(is_verbose) {
        // The DaemonSet controller deletes an unready old pod, which makes room for the new one.
        if admin.is_yielding_to_new_pod.load(Ordering::Relaxed) {
            let text = "making room for the new pod\n";
            return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
        }
        return (status, format!("{summary}\n")).into_response();
    }
    // The path is public, but the details reveal the members, and the hosts that users contact.
    if let Err(refusal) = admin
        .access
        .check_even_if_public(uri.path(), &headers, client)
    {
        let checks = NodeHealth::collect(&admin).report_without_details();
        let text = format!("{summary}\nfor more: {refusal}\n{checks}");
        return (status, refusal.challenge(), text).into_response();
    }
    tokio::join!(
        admin.refresh_bootstrap_addresses(),
        admin.refresh_runtime_problems()
    );
    (status, NodeHealth::collect(&admin).to_string()).into_response()
}

/// Returns whether a query has `verbose`, with or without a value, as in Kubernetes' own servers.
fn is_verbose(query: &str) -> bool {
    query
        .split('&')
        .any(|part| part.split('=').next() == Some("verbose"))
}
