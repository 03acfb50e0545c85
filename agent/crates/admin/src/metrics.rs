//! `/metrics`, and the gauges that are set for each scrape.

use std::sync::Arc;

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;

use super::access::METRICS_PATH;
use super::health::NodeHealth;
use super::state::{Admin, AdminState};

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) fn routes() -> Router<Arc<AdminState>> {
    Router::new().route(METRICS_PATH, get(scrape))
}

async fn scrape(admin: Admin) -> Response {
    admin.update_gauges();
    let mut text = String::new();
    match prometheus_client::encoding::text::encode(&mut text, admin.metrics.exposition()) {
        Ok(()) => ([(CONTENT_TYPE, OPENMETRICS_CONTENT_TYPE)], text).into_response(),
        Err(_) => {
            let text = "cannot encode the metrics\n";
            (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    }
}

impl AdminState {
    fn update_gauges(&self) {
        let gauge = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let progress_by_task = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.progress_by_task())
            .unwrap_or_default();
        let gossiped_task_count = progress_by_task.len() as u64;
        self.metrics.known_tasks.set(gauge(gossiped_task_count));
        let holders_summed_over_tasks: u64 = progress_by_task
            .values()
            .map(|holders| holders.len() as u64)
            .sum();
        self.metrics.holders.set(gauge(holders_summed_over_tasks));
        let alone_status = self
            .gossip
            .as_ref()
            .and_then(|gossip| gossip.alone_status());
        // A node is *alone* if it knows no other member. That is no problem if the node does not
        // expect any, like the first node of a cluster, which may have no bootstrap addresses. The
        // gauge is therefore 1 only if the node is alone and expects members.
        self.metrics.alone.set(i64::from(
            alone_status.is_some_and(|status| status.expects_members()),
        ));
        self.metrics
            .isolated
            .set(i64::from(self.tracker.is_isolated()));
        NodeHealth::collect(self).set_check_gauges(&self.metrics);
        self.hold.update_gauges(&self.metrics);
        let cache = self.store.health();
        self.metrics
            .write_buffer_bytes
            .set(gauge(self.store.buffered_bytes()));
        self.metrics
            .runtime_blobs
            .set(gauge(self.store.runtime_blob_count() as u64));
        self.metrics
            .cache_usable
            .set(i64::from(cache.fault.is_none()));
        self.metrics.cache_bytes.set(gauge(cache.used_bytes));
        self.metrics.cache_limit_bytes.set(gauge(cache.max_bytes));
        let file_system_free_bytes = cache.free_bytes.unwrap_or(0);
        self.metrics
            .cache_free_bytes
            .set(gauge(file_system_free_bytes));
    }
}
