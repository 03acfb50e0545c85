//! The routes of `/api/v1` and of the process information. The module of a subject provides its
//! data.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{delete, get};
use darter_exchange::traffic::TrafficTotals;
use darter_images::ImageName;
use darter_tracker::{Digest, TaskId};
use http::{Method, StatusCode, Uri};
use serde_json::json;

use super::outages::OutagesView;
use super::preheats::error_response;
use super::response::json;
use super::state::{Admin, AdminState};
use super::{missed, process, tasks};

pub(super) fn routes(admin: &Arc<AdminState>) -> Router<Arc<AdminState>> {
    let hand_over = middleware::from_fn_with_state(admin.clone(), refuse_deletes_in_hand_over);
    Router::new()
        .route("/args", get(async || process::args()))
        .route("/env", get(async || process::env()))
        .route("/debug/version", get(async || json(&process::BUILD_INFO)))
        .route("/api/v1/cluster", get(cluster))
        .route("/api/v1/folders", get(folders))
        .route("/api/v1/hold", get(hold))
        .route("/api/v1/holdings", get(holdings))
        .route("/api/v1/homes", get(homes))
        .route("/api/v1/hub", get(hub))
        .route("/api/v1/images", get(images))
        .route("/api/v1/kept/{*image}", delete(stop_keeping_image))
        .route("/api/v1/members", get(members))
        .route("/api/v1/missed", get(missed))
        .route("/api/v1/outages", get(outages))
        .route("/api/v1/pulls", get(pulls))
        .route("/api/v1/runtimes", get(runtimes))
        .route("/api/v1/sources", get(sources))
        .route("/api/v1/tags/{*image}", delete(forget_tag))
        .route("/api/v1/tasks", get(list_tasks))
        .route("/api/v1/tasks/{*task}", get(task).delete(remove_task))
        .route("/api/v1/tunnels", get(tunnels))
        .route("/api/v1/why", get(why))
        .route_layer(hand_over)
}

/// In a hot restart, the cache belongs to the successor.
async fn refuse_deletes_in_hand_over(admin: Admin, request: Request, next: Next) -> Response {
    if request.method() == Method::DELETE && admin.pulls.successor.is_set() {
        let message = "the agent is handing over: try again";
        return error_response(StatusCode::SERVICE_UNAVAILABLE, message);
    }
    next.run(request).await
}

async fn cluster(admin: Admin) -> Response {
    json(&admin.collect_node_reports().await)
}

async fn folders(admin: Admin) -> Response {
    json(&admin.hold.space_used_by_folders().to_json())
}

async fn hold(admin: Admin, uri: Uri) -> Response {
    json(&admin.query_hold_entries(uri.query()).await)
}

/// Returns, by task and by peer, how much of the task the peer has announced in gossip. The unit
/// is a quarter of the task: from 0 (started) to 4 (complete).
async fn holdings(admin: Admin) -> Response {
    let progress_by_task: BTreeMap<String, BTreeMap<SocketAddr, u8>> = admin
        .gossip
        .iter()
        .flat_map(|gossip| gossip.progress_by_task())
        .map(|(task, holders)| (task.to_string(), holders))
        .collect();
    json(&progress_by_task)
}

/// Returns the addresses of a blob's home and of the members that would replace it, in rank order.
async fn homes(admin: Admin, uri: Uri) -> Response {
    let digest = uri.query().and_then(|query| query.strip_prefix("digest="));
    let Some(Ok(digest)) = digest.map(str::parse::<Digest>) else {
        return (StatusCode::BAD_REQUEST, "ask for ?digest=sha256:...\n").into_response();
    };
    let homes = admin
        .gossip
        .as_ref()
        .map(|gossip| gossip.ranked_home_addresses(&TaskId::blob(digest)));
    json(&homes.unwrap_or_default())
}

/// Returns the model hub from which preheats download.
async fn hub(admin: Admin) -> Response {
    json(&json!({"url": admin.preheats.redacted_hub_url()}))
}

async fn images(admin: Admin) -> Response {
    json(&admin.images.list(&*admin.proxy).await)
}

async fn stop_keeping_image(admin: Admin, Path(image): Path<String>) -> Response {
    match image.parse::<ImageName>() {
        Ok(name) => {
            admin.keeper.release(&name).await;
            json(&json!({"released": name}))
        }
        Err(error) => error_response(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

async fn members(admin: Admin) -> Response {
    tokio::join!(
        admin.fetch_member_names(),
        admin.refresh_bootstrap_addresses()
    );
    json(&admin.members())
}

async fn missed(admin: Admin) -> Response {
    json(&missed::views(admin.metrics.misses.records()))
}

async fn outages(admin: Admin) -> Response {
    json(&OutagesView::from_log(&admin.metrics.outages))
}

async fn pulls(admin: Admin) -> Response {
    json(&admin.recent_pulls())
}

async fn runtimes(admin: Admin) -> Response {
    let requests = &admin.metrics.runtime_requests;
    json(&requests.latest_per_runtime_and_registry())
}

/// Returns the bytes that this node has received from upstreams of any kind and from each peer.
async fn sources(admin: Admin) -> Response {
    let traffic = admin.traffic();
    let mut totals = json!(TrafficTotals {
        upstream_bytes: traffic.from_registries,
        bypassed_bytes: traffic.bypassed,
        bytes_by_peer: traffic.by_peer,
    });
    totals["spare_bytes"] = traffic.for_other_nodes.into();
    totals["cross_zone_bytes"] = traffic.from_other_zones.into();
    json(&totals)
}

/// Makes the cluster forget the digest of an image's tag, so that the registry is asked again.
async fn forget_tag(admin: Admin, Path(image): Path<String>) -> Response {
    if admin.proxy.forget_tag(&image).await {
        json(&json!({"forgotten": image}))
    } else {
        error_response(
            StatusCode::BAD_REQUEST,
            "expected an image name with a tag, such as registry.example.org/team/app:1.2",
        )
    }
}

async fn list_tasks(admin: Admin, uri: Uri) -> Response {
    json(&match &admin.gossip {
        Some(gossip) if is_cluster_wide(&uri) => {
            tasks::list_cluster(&admin.store, &admin.pulls, gossip)
        }
        _ => tasks::list(&admin.store, &admin.pulls),
    })
}

async fn task(admin: Admin, Path(task): Path<String>) -> Response {
    match tasks::find_by_id_or_digest(&task, &admin.store, &admin.pulls) {
        Some(task) => json(&task),
        None => (StatusCode::NOT_FOUND, "no such task on this node\n").into_response(),
    }
}

async fn remove_task(admin: Admin, Path(task): Path<String>, uri: Uri) -> Response {
    match &admin.commander {
        Some(commander) if is_cluster_wide(&uri) => {
            tasks::remove_everywhere(&task, &admin.pulls, commander).await
        }
        _ => tasks::remove(&task, &admin.pulls).await,
    }
}

async fn tunnels(admin: Admin) -> Response {
    json(&admin.metrics.blind_tunnels.bytes_by_host())
}

async fn why(admin: Admin, uri: Uri) -> Response {
    admin.why(uri.query()).await
}

fn is_cluster_wide(uri: &Uri) -> bool {
    uri.query()
        .is_some_and(|query| query.split('&').any(|part| part == "cluster=true"))
}
