//! The HTTP server of the admin port. It checks access before it routes a request, so no route can
//! omit the check.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use darter_proxy::clients::activity::{Activity, WatchedConnection};
use darter_proxy::clients::slots::ConnectionLimits;
use darter_proxy::clients::{self, Caller};
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;

use super::access::{AccessDenied, AdminClient};
use super::state::AdminState;
use super::{api, jobs, metrics, page, preheats, probes};

/// The connection limits, sized for a few metrics scrapers and an operator. A new client, such as a
/// kubelet probe, never waits: if all slots are taken, the longest-idle client is dropped.
const CONNECTION_LIMITS: ConnectionLimits = ConnectionLimits {
    slots: 64,
    slots_per_address: 48,
    idle_since: Activity::last_io_at,
    evictable_after: Duration::ZERO,
    // This is how long a client may stop reading its response, which has a few megabytes at most.
    stall_timeout: Duration::from_secs(30),
};

/// The timeout for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stopping agent goes on serving the connections that it has accepted.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

impl AdminState {
    /// Serves on `listener` until `stopping` is cancelled. Meanwhile it runs the background checks
    /// whose results the admin port reports: the problems that `darter node configure` has found in
    /// the container runtime's configuration, the reachability of peers, which members have left,
    /// and whether kept images are available offline.
    pub async fn run(self: Arc<Self>, listener: TcpListener, stopping: CancellationToken) {
        let router = routes(&self);
        let serve = |stream, address| {
            self.clone()
                .serve_connection(router.clone(), stream, address)
        };
        let monitor_peers = async {
            // `member_queries` asks the members for their health. It is `None` in an agent without
            // gossip.
            if let Some(member_queries) = &self.member_queries {
                tokio::join!(
                    member_queries.monitor_reachability(&self.tracker),
                    member_queries.record_departures()
                );
            }
        };
        let (_, is_accepting_paused) = tokio::sync::watch::channel(false);
        let (mut connections, ..) = tokio::join!(
            clients::serve(
                &listener,
                CONNECTION_LIMITS,
                &stopping,
                is_accepting_paused,
                serve
            ),
            stopping.run_until_cancelled(self.follow_runtime_problems()),
            stopping.run_until_cancelled(monitor_peers),
            stopping.run_until_cancelled(self.images.watch_offline_availability(&*self.proxy)),
        );
        drop(listener);
        let all_closed = async { while connections.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, all_closed).await;
        connections.shutdown().await;
    }

    /// Serves the requests of one connection.
    async fn serve_connection(
        self: Arc<Self>,
        router: Router,
        stream: WatchedConnection<TcpStream>,
        address: SocketAddr,
    ) {
        let Ok(local_address) = stream.get_ref().local_addr() else {
            return;
        };
        let client = AdminClient {
            address,
            local_ip: local_address.ip(),
            caller: Caller::of(stream.get_ref()).await,
        };
        let service = service_fn(|request| self.respond(router.clone(), request, client));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "an admin connection failed");
        }
    }

    async fn respond(
        &self,
        mut router: Router,
        mut request: Request<Incoming>,
        client: AdminClient,
    ) -> Result<Response, Infallible> {
        let path = request.uri().path();
        if let Err(refusal) = self.access.check(path, request.headers(), client) {
            return Ok(refuse(path, refusal));
        }
        // A client may pipeline a thousand requests. Yield, so that a kubelet's probe waits for
        // only one response per client.
        tokio::task::yield_now().await;
        request.extensions_mut().insert(client);
        router.call(request).await
    }
}

fn routes(admin: &Arc<AdminState>) -> Router {
    Router::new()
        .merge(api::routes(admin))
        .merge(probes::routes())
        .merge(metrics::routes())
        .merge(page::routes())
        .merge(preheats::routes().with_state(admin.preheats.clone()))
        .merge(jobs::routes().with_state(admin.preheats.clone()))
        .method_not_allowed_fallback((StatusCode::METHOD_NOT_ALLOWED, "method not allowed\n"))
        .fallback((StatusCode::NOT_FOUND, "not found\n"))
        .with_state(admin.clone())
}

/// Returns the response for a refused client. Clients of the preheat APIs expect JSON.
fn refuse(path: &str, refusal: AccessDenied) -> Response {
    let is_preheat_api = [preheats::PREHEATS_PATH, jobs::JOBS_PATH]
        .iter()
        .filter_map(|prefix| path.strip_prefix(prefix))
        .any(|rest| rest.is_empty() || rest.starts_with('/'));
    let response = if is_preheat_api {
        preheats::error_response(refusal.status(), &refusal.to_string())
    } else {
        (refusal.status(), format!("{refusal}\n")).into_response()
    };
    (refusal.challenge(), response).into_response()
}
