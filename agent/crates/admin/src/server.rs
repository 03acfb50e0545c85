//! The HTTP server of the admin port, and the handlers of most of its paths. The module `preheats`
//! handles the paths for preheats, and `page` those of the web page. `access` checks each request
//! first.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_discovery::Seeds;
use darter_exchange::traffic::TrafficTotals;
use darter_images::ImageName;
use darter_proxy::clients::activity::{Activity, WatchedConnection};
use darter_proxy::clients::slots::ConnectionLimits;
use darter_proxy::clients::{self, Caller};
use darter_tracker::{Digest, NodeId, TaskId};
use http::header::{ALLOW, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::access::{AccessDenied, AdminClient};
use super::health::NodeHealth;
use super::outages::OutagesView;
use super::response::{AdminResponse, TEXT_CONTENT_TYPE, json, reply};
use super::state::AdminState;
use super::{members, missed, page, preheats, process, tasks};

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

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The path of one task. The task's ID or digest follows.
const TASK_PREFIX: &str = "/api/v1/tasks/";

/// The path at which a `DELETE` makes the cluster forget a tag. An image name follows.
const TAG_PREFIX: &str = "/api/v1/tags/";

/// The path at which a `DELETE` makes the nodes stop keeping an image. The image's name follows.
const KEPT_IMAGE_PREFIX: &str = "/api/v1/kept/";

impl AdminState {
    /// Serves on `listener` until `stopping` is cancelled. Meanwhile it runs the background checks
    /// whose results the admin port reports: the problems that `darter node configure` has found in
    /// the container runtime's configuration, the reachability of peers, which members have left,
    /// and whether kept images are available offline.
    pub async fn run(self: Arc<Self>, listener: TcpListener, stopping: CancellationToken) {
        let serve = |stream, address| self.clone().serve_connection(stream, address);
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
        let service = service_fn(|request| async {
            Ok::<_, Infallible>(self.respond(request, client).await)
        });
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "an admin connection failed");
        }
    }

    /// Checks access, and passes the request to the module that handles its path.
    async fn respond(
        self: &Arc<Self>,
        request: Request<Incoming>,
        client: AdminClient,
    ) -> AdminResponse {
        let path = request.uri().path();
        if let Err(refusal) = self.access.check(path, request.headers(), client) {
            return refuse(path, refusal);
        }
        // A client may pipeline a thousand requests. Yield, so that a kubelet's probe waits for
        // only one response per client.
        tokio::task::yield_now().await;
        if page::handles(path) {
            page::handle(&request, self)
        } else if preheats::handles(path) {
            preheats::handle(request, &self.preheats).await
        } else if request.method() == Method::DELETE && self.pulls.successor.is_set() {
            // A new agent is taking over in a hot restart, and the cache belongs to it now.
            preheats::error_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "the agent is handing over: try again",
            )
        } else {
            self.dispatch(&request, client).await
        }
    }

    /// Removes a task from this node's cache, or from those of all members if the query has
    /// `cluster=true`.
    async fn remove_task(&self, task: &str, request: &Request<Incoming>) -> AdminResponse {
        // `commander` sends commands to other members. It is `None` without the cluster's secret.
        match (&self.gossip, &self.commander) {
            (Some(gossip), Some(commander)) if is_cluster_wide(request) => {
                tasks::remove_everywhere(task, &self.pulls, gossip, commander).await
            }
            _ => tasks::remove(task, &self.pulls).await,
        }
    }

    /// Makes the cluster forget the digest of an image's tag, so that the registry is asked again.
    async fn forget_tag(&self, image: &str) -> AdminResponse {
        if self.proxy.forget_tag(image).await {
            json(&serde_json::json!({"forgotten": image}))
        } else {
            preheats::error_response(
                StatusCode::BAD_REQUEST,
                "expected an image name with a tag, such as registry.example.org/team/app:1.2",
            )
        }
    }

    /// Returns the metrics in the OpenMetrics format.
    fn metrics_response(&self) -> AdminResponse {
        self.update_gauges();
        let mut text = String::new();
        match prometheus_client::encoding::text::encode(&mut text, self.metrics.exposition()) {
            Ok(()) => reply(StatusCode::OK, OPENMETRICS_CONTENT_TYPE, text),
            Err(_) => reply(
                StatusCode::INTERNAL_SERVER_ERROR,
                TEXT_CONTENT_TYPE,
                "cannot encode the metrics\n",
            ),
        }
    }

    async fn stop_keeping_image(&self, image: &str) -> AdminResponse {
        match image.parse::<ImageName>() {
            Ok(name) => {
                self.images.stop_keeping(&name).await;
                json(&serde_json::json!({"released": name}))
            }
            Err(error) => preheats::error_response(StatusCode::BAD_REQUEST, &error.to_string()),
        }
    }

    /// Returns the bytes that this node has received from upstreams of any kind and from each peer,
    /// for `/api/v1/sources`.
    fn traffic_totals(&self) -> serde_json::Value {
        let traffic = self.traffic();
        let totals = TrafficTotals {
            upstream_bytes: traffic.from_registries,
            bypassed_bytes: traffic.bypassed,
            bytes_by_peer: traffic.by_peer,
        };
        let mut json = serde_json::json!(totals);
        // *Spare* bytes are those that this node has downloaded from peers only to serve others.
        json["spare_bytes"] = traffic.for_other_nodes.into();
        json["cross_zone_bytes"] = traffic.from_other_zones.into();
        json
    }

    /// Returns, by task and by peer, how much of the task the peer has announced in gossip. The
    /// unit is a quarter of the task: from 0 (started) to 4 (complete).
    fn announced_progress(&self) -> BTreeMap<String, BTreeMap<SocketAddr, u8>> {
        let progress_by_task = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.progress_by_task())
            .unwrap_or_default();
        progress_by_task
            .into_iter()
            .map(|(task, holders)| (task.to_string(), holders))
            .collect()
    }

    /// Sets the gauges from the agent's current state, just before the metrics are scraped.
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

    pub(super) fn members(&self) -> Vec<members::MemberView> {
        let roster = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.roster().borrow().clone());
        let name = |node: &NodeId| self.member_names.as_ref()?.get(node);
        roster
            .map(|roster| members::member_views(&roster, &self.bootstrap_addresses(), name))
            .unwrap_or_default()
    }

    /// Asks the members whose names are still unknown for their names, waiting at most a second.
    pub(super) async fn fetch_member_names(&self) {
        if let Some(member_names) = &self.member_names {
            member_names.fetch_missing().await;
        }
    }

    pub(super) async fn refresh_bootstrap_addresses(&self) {
        if let Some(discovery) = &self.discovery {
            discovery.refresh().await;
        }
    }

    pub(super) fn bootstrap_addresses(&self) -> BTreeSet<SocketAddr> {
        self.discovery
            .as_ref()
            .map(Seeds::discovered)
            .unwrap_or_default()
    }

    /// For a query `digest=sha256:...`, returns the addresses of the blob's home and of the members
    /// that would replace it, in rank order. Returns `None` for an invalid query, and an empty list
    /// if the agent does not gossip.
    fn home_addresses(&self, query: Option<&str>) -> Option<Vec<SocketAddr>> {
        let digest: Digest = query?.strip_prefix("digest=")?.parse().ok()?;
        Some(
            self.gossip
                .as_ref()
                .map(|gossip| gossip.ranked_home_addresses(&TaskId::blob(digest)))
                .unwrap_or_default(),
        )
    }

    /// Reports readiness. With the query `verbose`, it adds the health checks, whose details only
    /// authorized clients get.
    async fn readiness_response(
        &self,
        request: &Request<Incoming>,
        client: AdminClient,
    ) -> AdminResponse {
        let (status, summary) = if self.readiness.is_ready() {
            (StatusCode::OK, "ok")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "starting")
        };
        if !request.uri().query().is_some_and(is_verbose) {
            // If the Kubernetes node lacks the resources for a second agent pod, the old pod of a
            // rollout fails this probe on purpose, so that the DaemonSet controller deletes it as
            // unready. That frees the resources for the new pod.
            if self.is_yielding_to_new_pod.load(Ordering::Relaxed) {
                let text = "making room for the new pod\n";
                return reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_CONTENT_TYPE, text);
            }
            return reply(status, TEXT_CONTENT_TYPE, format!("{summary}\n"));
        }
        // `/readyz` is open to all clients. But the details of the health checks reveal the
        // cluster's members and the hosts that this node's users contact, so access is checked
        // here.
        match self
            .access
            .check_even_if_public(request.uri().path(), request.headers(), client)
        {
            Ok(()) => {
                tokio::join!(
                    self.refresh_bootstrap_addresses(),
                    self.refresh_runtime_problems()
                );
                reply(
                    status,
                    TEXT_CONTENT_TYPE,
                    NodeHealth::collect(self).to_string(),
                )
            }
            Err(refusal) => {
                let checks = NodeHealth::collect(self).report_without_details();
                let text = format!("{summary}\nfor more: {refusal}\n{checks}");
                with_challenge(reply(status, TEXT_CONTENT_TYPE, text), refusal)
            }
        }
    }

    /// Dispatches a request by its path. `DELETE` is allowed for a task, a tag and a kept image.
    /// Otherwise only `GET` and `HEAD` are allowed.
    async fn dispatch(&self, request: &Request<Incoming>, client: AdminClient) -> AdminResponse {
        let method = request.method();
        let path = request.uri().path();
        let (path_or_prefix, path_suffix) = [TASK_PREFIX, TAG_PREFIX, KEPT_IMAGE_PREFIX]
            .into_iter()
            .find_map(|prefix| Some((prefix, path.strip_prefix(prefix)?)))
            .unwrap_or((path, ""));
        let response = match path_or_prefix {
            TASK_PREFIX if method == Method::DELETE => {
                return self.remove_task(path_suffix, request).await;
            }
            TAG_PREFIX if method == Method::DELETE => return self.forget_tag(path_suffix).await,
            KEPT_IMAGE_PREFIX if method == Method::DELETE => {
                return self.stop_keeping_image(path_suffix).await;
            }
            "/api/v1/images" => json(&self.images.list(&*self.proxy).await),
            "/api/v1/hold" => json(&self.query_hold_entries(request.uri().query()).await),
            "/api/v1/why" => self.why(request.uri().query()).await,
            "/api/v1/cluster" => json(&self.collect_node_reports().await),
            // The old and the new agent of a hot restart share this port. The startup probe of the
            // new agent's pod may therefore reach the old one, and must not succeed there. That
            // probe has the query `started`. `stop_clients` is cancelled once this agent stops
            // accepting clients.
            "/livez"
                if request.uri().query() == Some("started") && self.stop_clients.is_cancelled() =>
            {
                reply(
                    StatusCode::SERVICE_UNAVAILABLE,
                    TEXT_CONTENT_TYPE,
                    "leaving\n",
                )
            }
            "/livez" => reply(StatusCode::OK, TEXT_CONTENT_TYPE, "ok\n"),
            "/readyz" => self.readiness_response(request, client).await,
            "/metrics" => self.metrics_response(),
            "/args" => reply(StatusCode::OK, TEXT_CONTENT_TYPE, process::args()),
            "/env" => reply(StatusCode::OK, TEXT_CONTENT_TYPE, process::env()),
            "/debug/version" => json(&process::BUILD_INFO),
            "/api/v1/sources" => json(&self.traffic_totals()),
            "/api/v1/members" => {
                tokio::join!(
                    self.fetch_member_names(),
                    self.refresh_bootstrap_addresses()
                );
                json(&self.members())
            }
            "/api/v1/tasks" => json(&match &self.gossip {
                Some(gossip) if is_cluster_wide(request) => {
                    tasks::list_cluster(&self.store, &self.pulls, gossip)
                }
                _ => tasks::list(&self.store, &self.pulls),
            }),
            "/api/v1/pulls" => json(&self.recent_pulls()),
            "/api/v1/missed" => json(&missed::views(self.metrics.misses.records())),
            "/api/v1/outages" => json(&OutagesView::from_log(&self.metrics.outages)),
            "/api/v1/tunnels" => json(&self.metrics.blind_tunnels.bytes_by_host()),
            "/api/v1/runtimes" => json(
                &self
                    .metrics
                    .runtime_requests
                    .latest_per_runtime_and_registry(),
            ),
            // This is the model hub from which preheats download.
            "/api/v1/hub" => json(&serde_json::json!({"url": self.preheats.redacted_hub_url()})),
            "/api/v1/folders" => json(&self.hold.space_used_by_folders().to_json()),
            "/api/v1/holdings" => json(&self.announced_progress()),
            "/api/v1/homes" => match self.home_addresses(request.uri().query()) {
                Some(homes) => json(&homes),
                None => reply(
                    StatusCode::BAD_REQUEST,
                    TEXT_CONTENT_TYPE,
                    "ask for ?digest=sha256:...\n",
                ),
            },
            TASK_PREFIX => match tasks::find_by_id_or_digest(path_suffix, &self.store, &self.pulls)
            {
                Some(task) => json(&task),
                None => reply(
                    StatusCode::NOT_FOUND,
                    TEXT_CONTENT_TYPE,
                    "no such task on this node\n",
                ),
            },
            _ => return reply(StatusCode::NOT_FOUND, TEXT_CONTENT_TYPE, "not found\n"),
        };
        if matches!(*method, Method::GET | Method::HEAD) {
            return response;
        }
        let methods = if path_or_prefix == TASK_PREFIX {
            "GET, HEAD, DELETE"
        } else {
            "GET, HEAD"
        };
        let mut refusal = reply(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT_CONTENT_TYPE,
            "method not allowed\n",
        );
        refusal
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static(methods));
        refusal
    }
}

/// Returns whether a request applies to the whole cluster.
fn is_cluster_wide(request: &Request<Incoming>) -> bool {
    request
        .uri()
        .query()
        .is_some_and(|query| query.split('&').any(|part| part == "cluster=true"))
}

/// Returns whether a query has `verbose`, with or without a value, as in Kubernetes' own servers.
fn is_verbose(query: &str) -> bool {
    query
        .split('&')
        .any(|part| part.split('=').next() == Some("verbose"))
}

/// Returns the response for a refused client: JSON on the paths for preheats, and plain text on all
/// others.
fn refuse(path: &str, refusal: AccessDenied) -> AdminResponse {
    let response = if preheats::handles(path) {
        preheats::error_response(refusal.status(), &refusal.to_string())
    } else {
        reply(refusal.status(), TEXT_CONTENT_TYPE, format!("{refusal}\n"))
    };
    with_challenge(response, refusal)
}

/// Adds a challenge if the admin port's access token would let the client in. A challenge is
/// allowed with any status (RFC 9110, section 11.6.1).
fn with_challenge(mut response: AdminResponse, refusal: AccessDenied) -> AdminResponse {
    if refusal == AccessDenied::TokenRequired {
        response.headers_mut().insert(
            WWW_AUTHENTICATE,
            HeaderValue::from_static("Basic realm=\"darter\""),
        );
    }
    response
}
