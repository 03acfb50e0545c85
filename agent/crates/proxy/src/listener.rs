//! Client connections and tunnels.
//!
//! Each connection runs as one Tokio task, including any tunnel that a CONNECT turns it into. This
//! module owns all of these tasks, so none outlives [`Proxy::serve`].
//!
//! A *transfer* is a running request or tunnel, for which a stopping agent waits (`transfers`). To
//! reach a moment without transfers, such an agent *pauses* its listeners: for a while they accept
//! no new clients.
//!
//! The module `heartbeat` sends interim (1xx) responses to clients that would otherwise give up
//! waiting. `unread` notices an HTTP/2 client that reads none of its responses, and `span` has a
//! request's tracing span.

mod heartbeat;
mod http1;
mod http2;
pub(crate) mod limits;
pub(crate) mod transfers;
mod tunnel;
mod unread;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::http::Io;
use darter_common::lock::lock;
use darter_common::readable::error_chain;
use darter_common::server::Server;
use darter_exchange::reports::MemberQueries;
use darter_facts::FactStore;
use darter_images::Images;
use darter_metrics::{Metrics, MissReason, RequestedItem, TunnelCounters};
use darter_upstream::Upstream;
use darter_upstream::dial::link::UpstreamStream;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span};

use self::limits::{CONNECTION_LIMITS, CONNECTIONS_MAX};
use self::transfers::{TransferPurpose, Transfers};
use self::tunnel::RESTRICTED_PORTS;
use crate::body::{self, ResponseBody};
use crate::clients::activity::{Activity, WatchedConnection};
use crate::clients::{self, Caller, is_loopback};
use crate::fetch::Fetcher;
use crate::held_config::HeldConfigs;
use crate::hijack::TlsInterceptor;
use crate::identify::inbound::{Inbound, came_through_gateway};
use crate::open::SWARM_FILE_BYTES_MIN;
use crate::outcome::{Failure, Refusal};
use crate::pipeline::{Pipeline, unidentified_item};
use crate::provider::BlobProvider;
use crate::registry::tags::{TagHomes, TagTtls};
use crate::settings::{ProxyError, ProxySettings};
use crate::span::{self, InstrumentedBody};
use crate::tls::node::{CertificateFiles, FIRST_BYTE_GRACE, begins_with_tls};
use crate::tls::{self, ServerIdentity, negotiated_http2};
use crate::{framing, respond};

/// The send buffer for a client on this machine. Loopback has no latency that a larger buffer would
/// have to cover, and a larger one costs more CPU time.
const LOCAL_SEND_BUFFER_BYTES: usize = 256 << 10;

/// The role of a listener.
#[derive(Clone)]
pub enum ListenerKind {
    /// The agent's main port, which serves all that [`ProxySettings`] configures.
    Proxy,
    /// Like `Proxy`, but mirrors this registry instead of the default one.
    Mirror(Server),
    /// Serves only the endpoints and S3, for programs that are pointed at the agent by an
    /// environment variable, such as `HF_ENDPOINT`.
    Endpoints,
    /// Serves only local clients that use the agent as an HTTP proxy. It is for an agent in
    /// pass-through mode.
    PassThrough,
}

/// What a client's connection becomes after a CONNECT.
enum Upgrade {
    /// A blind tunnel, whose bytes the agent copies without reading them.
    Tunnel {
        upstream_stream: UpstreamStream,
        /// Counts the tunnel and its bytes in the metrics.
        metrics_guard: TunnelCounters,
        /// The job that the tunnel belongs to. All tunnels from one client address form one job. A
        /// stopping agent waits for a new tunnel only if that client was active at about the time
        /// of the stop signal.
        transfer_purpose: TransferPurpose,
        /// The tracing span of the CONNECT.
        span: Span,
    },
    /// TLS interception for this host.
    Intercept(Server),
}

/// A client's connection, or the one inside its tunnel.
struct Connection {
    client_ip: IpAddr,
    /// How the connection's requests reach the agent, and whether the client is trusted.
    inbound: Inbound,
    /// Tracks whether the client is reading its responses.
    activity: Activity,
    /// Passes a CONNECT from the request handler to the connection's task.
    upgrade: Mutex<Option<(OnUpgrade, Upgrade)>>,
}

impl Connection {
    fn new(client_ip: IpAddr, inbound: Inbound, activity: Activity) -> Arc<Self> {
        Arc::new(Self {
            client_ip,
            inbound,
            activity,
            upgrade: Mutex::default(),
        })
    }
}

/// The agent's HTTP server for clients, which all of its listeners share.
pub struct Proxy {
    pub(crate) pipeline: Arc<Pipeline>,
    held_configs: Option<HeldConfigs>,
    /// The certificate with which the listeners serve TLS, if one is configured.
    tls: Option<ServerIdentity>,
    /// The certificate for local clients that begin with TLS, if `tls` is not set.
    node_certificate: CertificateFiles,
    /// Performs TLS interception, if any host is configured for it.
    pub(crate) hijack: Option<TlsInterceptor>,
    /// Limits the concurrent HTTP/2 requests of all connections together. There are as many slots
    /// as for connections.
    http2_request_slots: Arc<Semaphore>,
    /// How long clients have to finish at shutdown.
    drain_timeout: Duration,
    /// The requests and tunnels that are running.
    pub transfers: Transfers,
}

impl Proxy {
    /// Creates a proxy.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn new(
        settings: &ProxySettings,
        upstream: Arc<Upstream>,
        blobs: Arc<dyn BlobProvider>,
        facts: Arc<FactStore>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, ProxyError> {
        // Otherwise the first TLS handshake would wait for the seeding.
        tls::seed_random_generator();
        let hijack = settings
            .hijack
            .as_ref()
            .filter(|hijack| !hijack.hosts.is_empty());
        Ok(Self {
            tls: settings
                .tls
                .clone()
                .map(ServerIdentity::for_listener)
                .transpose()?,
            node_certificate: CertificateFiles::new(settings.node_certificate_files.clone()),
            pipeline: Arc::new(Pipeline {
                fetcher: Fetcher::new(settings, upstream, blobs, facts, metrics)?.into(),
                admin_address: settings.admin_address,
            }),
            held_configs: None,
            hijack: hijack.map(TlsInterceptor::new).transpose()?,
            http2_request_slots: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            drain_timeout: settings.drain_timeout,
            transfers: Transfers::default(),
        })
    }

    /// Shares tag lookups with other members, and reuses them across clients for the times in
    /// `ttls`.
    #[must_use]
    pub fn with_shared_tag_lookups(mut self, ttls: TagTtls, homes: Arc<dyn TagHomes>) -> Self {
        self.pipeline.configure_registries(|registries| {
            registries.tags.ttls = ttls;
            registries.tags.homes = homes;
        });
        self
    }

    /// Serves shared repositories from `images`. For an image that the nodes are configured to keep
    /// or unpack, the proxy then also downloads the blobs that a client skips when it pulls that
    /// image.
    ///
    /// This method also lets this agent and other members ask each other to confirm outages, and
    /// loads the outages that the previous agent has saved for a hot restart.
    #[must_use]
    pub fn with_images(mut self, images: Arc<Images>) -> Self {
        let monitor = &self.pipeline.services().monitor;
        monitor.enable_peer_probes(images.peer_probes());
        monitor.restore_outages();
        self.held_configs = Some(HeldConfigs::new(images.clone()));
        self.pipeline
            .configure_registries(|registries| registries.images = Some(images));
        self
    }

    /// Lets requests during an outage wait for members that are in a hot restart, because such a
    /// member may be the only one with the facts or the bytes for a stale response.
    /// `member_queries` tells whether any member is restarting.
    pub fn enable_waiting_for_successors(&self, member_queries: Arc<MemberQueries>) {
        self.fetcher()
            .resolver
            .member_queries
            .get_or_init(|| member_queries);
    }

    /// Returns why the node's credential providers do not work, and what to do about it.
    #[must_use]
    pub fn credential_provider_problem(&self) -> Option<String> {
        let providers = self.fetcher().identifier.credential_providers.as_ref()?;
        providers.problem()
    }

    /// Saves which upstreams are down, as a fact on this node only, for the successor in a hot
    /// restart.
    pub fn save_outages(&self) {
        self.pipeline.services().monitor.save_outages();
    }

    /// Returns the fetcher below this server, for the agent's own downloads.
    #[must_use]
    pub fn fetcher(&self) -> &Arc<Fetcher> {
        &self.pipeline.fetcher
    }

    /// Makes the cluster forget the tag of an image such as `registry.example.org/team/app:1.2`, so
    /// that the next pull resolves it at the registry. Returns `false` if `image` names no tag.
    pub async fn forget_tag(&self, image: &str) -> bool {
        self.fetcher().forget_tag(image).await
    }

    /// Accepts clients until `stop` is cancelled, and then lets their connections finish. They have
    /// no deadline until [`Transfers::stopping`] is cancelled too, as by a stop signal. From then
    /// on they have `drain_timeout`.
    pub fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        kind: ListenerKind,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The properties that all connections of this listener share.
            let listener_inbound = Inbound {
                endpoints_only: matches!(kind, ListenerKind::Endpoints),
                is_pass_through_mode: matches!(kind, ListenerKind::PassThrough),
                mirror_port_registry: match kind {
                    ListenerKind::Mirror(registry) => {
                        // Facts are stored by scheme and host. This call gives `registry` the
                        // scheme that the agent assumes when containerd names the same host in the
                        // parameter `ns`. This port's clients then share their facts with
                        // containerd's pulls. The result is `None` only if no valid URL can be
                        // built for the registry.
                        self.fetcher().identifier.registry_of_mirror_port(registry)
                    }
                    _ => None,
                },
                ..Inbound::default()
            };
            let listen_ip = listener.local_addr().ok().map(|address| address.ip());
            let listens_on_loopback = listen_ip.is_some_and(is_loopback);
            let is_paused = self.transfers.is_paused.subscribe();
            let mut connections = clients::serve(
                &listener,
                CONNECTION_LIMITS,
                &stop,
                is_paused,
                |stream, client| {
                    let is_loopback_client = is_loopback(client.ip());
                    let inbound = Inbound {
                        // A trusted client may reach hosts that the configuration does not name. A
                        // listener that is not on loopback trusts no client, except the local ones
                        // in pass-through mode.
                        may_reach_any_host: is_loopback_client
                            && (listens_on_loopback || listener_inbound.is_pass_through_mode),
                        is_loopback_client,
                        // `darter node configure` points this host's runtime at loopback, or at the
                        // listener's only address. The runtime's connections then also come from
                        // that address.
                        is_at_runtime_address: is_loopback_client || listen_ip == Some(client.ip()),
                        agent_address: stream.get_ref().local_addr().ok(),
                        ..listener_inbound.clone()
                    };
                    let proxy = Arc::clone(&self);
                    let stop = stop.clone();
                    async move { proxy.accept(stream, client.ip(), inbound, &stop).await }
                },
            )
            .await;
            // Closing the socket before the drain keeps new clients from queueing for this agent.
            drop(listener);
            let drained = async {
                while let Some(result) = connections.join_next().await {
                    result.unwrap_or_else(|error| clients::log_panic(&error));
                }
                if let Some(held_configs) = &self.held_configs {
                    held_configs.finish().await;
                }
            };
            let stopping = self.transfers.stopping.cancelled();
            let has_drain_timed_out = tokio::select! {
                () = drained => false,
                () = stopping.then(|()| sleep(self.drain_timeout)) => true,
            };
            if has_drain_timed_out {
                tracing::info!(
                    connections = connections.len(),
                    "disconnecting clients that did not finish in time"
                );
                connections.shutdown().await;
            }
        })
    }

    /// Serves one connection to its end, including any tunnel that it turns into.
    async fn accept(
        self: &Arc<Self>,
        mut stream: WatchedConnection<TcpStream>,
        client_ip: IpAddr,
        mut inbound: Inbound,
        stop: &CancellationToken,
    ) {
        inbound.caller = Some(Caller::of(stream.get_ref()).await);
        // Nagle's algorithm would delay the first byte of a blob.
        let _ = stream.get_ref().set_nodelay(true);
        if inbound.is_loopback_client {
            _ = SockRef::from(stream.get_ref()).set_send_buffer_size(LOCAL_SEND_BUFFER_BYTES);
        }
        // Some responses have no length, and end when the connection closes. If such a response
        // fails, a normal close would make it look complete, so the connection is *aborted*. With a
        // linger time of zero, the close sends a TCP reset, which tells the client of the failure.
        stream.on_abort(|socket| _ = socket.set_zero_linger());
        // Pods and trusted local programs use the endpoints without TLS, even with `proxy.tls`.
        let may_choose = match self.tls {
            Some(_) => inbound.may_reach_any_host || inbound.endpoints_only,
            None => inbound.is_at_runtime_address,
        };
        let identity = if may_choose {
            let chosen = self.identity_if_client_chooses_tls(stream.get_ref(), stop);
            let Ok(identity) = timeout(tls::HANDSHAKE_TIMEOUT, chosen).await else {
                return;
            };
            identity
        } else {
            self.tls.clone()
        };
        inbound.is_tls = identity.is_some();
        let connection = Connection::new(client_ip, inbound, stream.activity());
        let handle = |request| self.clone().handle(request, connection.clone());
        match identity {
            None => http1::serve(stream, &connection.activity, stop, handle).await,
            // Outside a tunnel, no particular server name (SNI) is expected.
            Some(identity) => match identity.accept(stream, None).await {
                Ok(stream) => http1::serve(stream, &connection.activity, stop, handle).await,
                Err(error) => tracing::debug!(%error, "a client's TLS connection failed"),
            },
        }
        let upgrade = lock(&connection.upgrade).take();
        let Some((on_upgrade, upgrade)) = upgrade else {
            return;
        };
        match (on_upgrade.await.map(TokioIo::new), upgrade) {
            (
                Ok(client),
                Upgrade::Tunnel {
                    upstream_stream,
                    metrics_guard,
                    transfer_purpose,
                    span,
                },
            ) => {
                let mut transfer = self.transfers.begin(transfer_purpose);
                let _in_use = connection.activity.track_request_or_tunnel();
                let stopping = &self.transfers.stopping;
                let relayed = tunnel::relay(client, upstream_stream, &metrics_guard, stopping);
                let relayed_bytes = relayed.instrument(span).await;
                // The agent cannot see into the tunnel, so it takes a tunnel that has relayed at
                // least `SWARM_FILE_BYTES_MIN` bytes to have carried content, such as a blob. After
                // a transfer of content, a stopping agent waits for the client's next request.
                transfer.is_content = relayed_bytes >= SWARM_FILE_BYTES_MIN;
            }
            (Ok(client), Upgrade::Intercept(host)) => {
                self.serve_intercepted(client, host, &connection, stop)
                    .await
            }
            (Err(error), _) => {
                tracing::debug!(%error, "a client disconnected before its tunnel was established");
            }
        }
    }

    async fn identity_if_client_chooses_tls(
        &self,
        stream: &TcpStream,
        stop: &CancellationToken,
    ) -> Option<ServerIdentity> {
        let is_tls = tokio::select! {
            is_tls = begins_with_tls(stream) => is_tls,
            () = stop.cancelled().then(|()| sleep(FIRST_BYTE_GRACE)) => false,
        };
        if !is_tls {
            return None;
        }
        match &self.tls {
            Some(identity) => Some(identity.clone()),
            None => self.node_certificate.identity().await,
        }
    }

    /// Handles one request. Until the response's body has ended, the request's span stays open, and
    /// the request counts as a running transfer.
    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
        connection: Arc<Connection>,
    ) -> BoxFuture<'static, Response<ResponseBody>> {
        let span = span::for_request(request.method());
        let body_span = span.clone();
        let handled = async move {
            let transfer_purpose = TransferPurpose::for_request(connection.client_ip, &request);
            let mut transfer = self.transfers.begin(transfer_purpose);
            let in_use = connection.activity.track_request_or_tunnel();
            let is_blob = request.uri().path().contains("/blobs/");
            let is_get = request.method() == Method::GET;
            let supports_connection_close =
                request.version() < Version::HTTP_2 && request.method() != Method::CONNECT;
            let mut response = self.respond(request, &connection).await;
            if supports_connection_close && *self.transfers.is_paused.borrow() {
                // While the listeners are paused, new clients wait in the kernel's backlog. This
                // client's next request must wait there too.
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            // A stopping agent waits for the next request of a client that is transferring content.
            // Content is a blob's download, a blob's request with any other method (as in a push),
            // any range, and any response that is at least as long as the smallest file that the
            // swarm shares (`SWARM_FILE_BYTES_MIN`).
            transfer.is_content = is_blob && (!is_get || response.status().is_success())
                || response.status() == StatusCode::PARTIAL_CONTENT
                || response.size_hint().lower() >= SWARM_FILE_BYTES_MIN;
            // This closure changes no error. `map_err` only serves to make the body own it, so that
            // `transfer` and `in_use` live until the body is dropped.
            let hold_guards = move |error| {
                let _guards = (&transfer, &in_use);
                error
            };
            response.map(|body| {
                let body = body.map_err(hold_guards);
                InstrumentedBody {
                    body,
                    span: body_span,
                }
                .boxed_unsync()
            })
        };
        Box::pin(handled.instrument(span))
    }

    /// Checks that a request's framing is safe to forward, and then opens its tunnel or passes it
    /// to the pipeline.
    async fn respond(
        &self,
        mut request: Request<Incoming>,
        connection: &Connection,
    ) -> Response<ResponseBody> {
        let metrics = &self.pipeline.services().metrics;
        metrics.misses.record_client_seen();
        let opens_tunnel =
            request.method() == Method::CONNECT && !connection.inbound.endpoints_only;
        let is_local_proxy_request =
            connection.inbound.is_loopback_client && request.uri().authority().is_some();
        let failure = match framing::check_safe_to_forward(&request) {
            Err(refusal) => refusal.into(),
            Ok(()) if connection.inbound.is_pass_through_mode && !is_local_proxy_request => {
                Refusal::PassThroughMode.into()
            }
            Ok(()) if opens_tunnel => match self.connect(&mut request, connection).await {
                Ok(()) => return Response::new(body::full("")),
                Err(failure) => failure,
            },
            Ok(()) => {
                let (head, body) = request.into_parts();
                let mut inbound = connection.inbound.clone();
                if came_through_gateway(head.version, &head.headers) {
                    // The connection is the gateway's, and says nothing about its clients.
                    inbound.caller = Some(Caller::Stranger);
                }
                let body = body::request_body(body);
                let held = self.held_configs.as_ref();
                return self.pipeline.serve(head, body, &inbound, held).await;
            }
        };
        let (head, _) = request.into_parts();
        let requested = unidentified_item(&head);
        respond::record_failure(&requested, &failure, metrics);
        respond::failure_response(&requested.host, failure, metrics)
    }

    /// Handles a CONNECT. A blind tunnel dials its target first, so that a failure can be reported
    /// over HTTP.
    async fn connect(
        &self,
        request: &mut Request<Incoming>,
        connection: &Connection,
    ) -> Result<(), Failure> {
        if connection.inbound.intercepted_host.is_some() {
            return Err(Refusal::Malformed("tunnels cannot be nested").into());
        }
        let server = tunnel::target(request.uri())?;
        let services = self.pipeline.services();
        // At a restricted port, such as that of SSH or the kubelet, even a trusted client may reach
        // only the hosts that the configuration names.
        let may_reach_any_host =
            connection.inbound.may_reach_any_host && !RESTRICTED_PORTS.contains(&server.port());
        let upgrade = if self
            .hijack
            .as_ref()
            .is_some_and(|hijack| hijack.intercepts(&server))
        {
            Upgrade::Intercept(server)
        } else if may_reach_any_host || self.fetcher().identifier.is_trusted_upstream(&server) {
            if !connection.inbound.may_use_proxy_login()
                && services.upstream.tunnel_needs_proxy_login(&server)
            {
                return Err(Refusal::ProxyLogin.into());
            }
            let upstream_stream = tunnel::dial(&services.upstream, &server).await?;
            let metrics_guard = services.metrics.record_blind_tunnel(&server.authority());
            Upgrade::Tunnel {
                upstream_stream,
                metrics_guard,
                transfer_purpose: TransferPurpose::for_request(connection.client_ip, request),
                span: Span::current(),
            }
        } else {
            let host = server.address().to_string();
            return Err(Refusal::Forbidden { host }.into());
        };
        *lock(&connection.upgrade) = Some((hyper::upgrade::on(request), upgrade));
        Ok(())
    }

    /// Acts as the TLS server inside a tunnel to `host`, and serves the client's requests there.
    /// `outer` is the connection that carries the tunnel.
    async fn serve_intercepted(
        self: &Arc<Self>,
        client: impl Io + 'static,
        host: Server,
        outer: &Connection,
        stop: &CancellationToken,
    ) {
        // Only tunnels to intercepted hosts get here, so `self.hijack` is set.
        let Some(hijack) = &self.hijack else { return };
        let client = match hijack.accept(client, &host).await {
            Ok(client) => client,
            Err(error) => {
                let metrics = &self.pipeline.services().metrics;
                let host = host.authority();
                // A failed handshake counts as a request that the agent has refused.
                metrics.client_refusals.inc();
                tracing::info!(%host, error = %error_chain(&error), "cannot terminate a client's TLS");
                // `rejection_detail` is `Some` only if the client has rejected the agent's
                // certificate.
                if let Some(detail) = error.rejection_detail() {
                    let item = RequestedItem {
                        host,
                        name: String::new(),
                        // The handshake has failed before any request, so the agent cannot know
                        // what the client wants. It assumes an image.
                        is_registry_request: true,
                        is_unconfigured_host: false,
                    };
                    metrics
                        .misses
                        .record_miss(&item, MissReason::Distrusted, &detail);
                }
                return;
            }
        };
        let inbound = Inbound {
            intercepted_host: Some(host),
            ..outer.inbound.clone()
        };
        let connection = Connection::new(outer.client_ip, inbound, outer.activity.clone());
        let handle = |request| self.clone().handle(request, connection.clone());
        if negotiated_http2(&client) {
            let mut is_paused = self.transfers.is_paused.subscribe();
            // An HTTP/2 response has no `Connection: close`, so a pause of the listeners shuts the
            // connection down gracefully instead.
            let stop = async move {
                let paused = async { is_paused.wait_for(|paused| *paused).await.is_ok() };
                stop.run_until_cancelled(paused).await;
            };
            http2::serve(
                client,
                &connection.activity,
                &self.http2_request_slots,
                stop,
                handle,
            )
            .await;
        } else {
            http1::serve(client, &connection.activity, stop, handle).await;
        }
    }
}

/// Exposes private functions of this crate to the targets in `fuzz/`.
#[cfg(feature = "fuzzing")]
impl Proxy {
    /// Returns the target of a CONNECT.
    pub fn tunnel_target(uri: &http::Uri) -> Option<Server> {
        tunnel::target(uri).ok()
    }

    /// Returns whether a request passes the framing checks.
    pub fn admits<B: hyper::body::Body>(request: &Request<B>) -> bool {
        framing::check_safe_to_forward(request).is_ok()
    }

    /// Wraps a client's stream to inspect its request heads. The returned closure tells whether a
    /// head had both `Content-Length` and `Transfer-Encoding`.
    pub fn detect_ambiguous_framing(
        io: impl tokio::io::AsyncRead,
    ) -> (impl tokio::io::AsyncRead, impl Fn() -> bool) {
        let (io, ambiguous) = framing::heads::inspect_heads(io);
        (io, move || ambiguous.was_seen())
    }
}
