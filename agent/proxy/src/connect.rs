//! Handles CONNECT, with either a blind tunnel or TLS termination.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darter_common::metrics::{MissReason, RequestedItem, TunnelGuard};
use darter_common::readable::chain;
use darter_upstream::dial::link::UpstreamStream;
use http::uri::Scheme;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use super::Proxy;
use super::address::Endpoint;
use super::body::AnswerBody;
use super::hijack::HijackError;
use super::listener::ConnectionInfo;
use super::respond::{self, Refusal, UpstreamFault};
use super::tls::negotiated_http2;

/// Timeout for connecting to a tunnel's target, as in Dragonfly v1.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle timeout of a tunnel. Docker and containerd keep idle connections for a minute or two. After
/// much longer, one end has vanished and would hold its slot for ever.
const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Idle timeout during shutdown, so that an unused tunnel does not delay it.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Ports that local clients may tunnel to only on named hosts: remote shells, mail, plain HTTP
/// (which needs no tunnel) and Kubernetes control (etcd, API server, kubelet). Registries do not
/// use them, and the agent runs as another user, so a tunnel could bypass per-user firewall rules.
/// Local clients can reach all other ports directly anyway.
const RESTRICTED_PORTS: [u16; 10] = [22, 23, 25, 80, 465, 587, 2379, 2380, 6443, 10250];

/// The use of a client's connection after a CONNECT.
pub(super) enum Upgrade {
    /// A blind tunnel to an established connection.
    Tunnel(UpstreamStream, TunnelGuard),
    /// TLS termination for this host.
    Hijack(Endpoint),
}

impl Proxy {
    /// Handles a CONNECT. A blind tunnel dials its target first, so that a failure can be reported
    /// over HTTP.
    pub(super) async fn connect(
        &self,
        mut request: Request<Incoming>,
        conn: &ConnectionInfo,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let Some(slot) = &conn.upgrade else {
            return Err(Refusal::Malformed("tunnels cannot be nested"));
        };
        let address = target(request.uri())?;
        let upgrade = hyper::upgrade::on(&mut request);
        if self
            .hijack
            .as_ref()
            .is_some_and(|hijack| hijack.covers(&address))
        {
            slot.set(upgrade, Upgrade::Hijack(address));
            return Ok(respond::connected());
        }
        let is_local = conn.trusted && !RESTRICTED_PORTS.contains(&address.port());
        if !is_local && !self.is_configured_host(&address) {
            return Err(Refusal::Forbidden {
                host: address.to_string(),
            });
        }
        let server = self.dial(&address).await?;
        let guard = self.metrics.tunnel(&address.authority(&Scheme::HTTPS));
        slot.set(upgrade, Upgrade::Tunnel(server, guard));
        Ok(respond::connected())
    }

    async fn dial(&self, address: &Endpoint) -> Result<UpstreamStream, Refusal> {
        let failed = |fault, source| Refusal::Upstream {
            host: address.to_string(),
            fault,
            source,
        };
        match timeout(
            DIAL_TIMEOUT,
            self.upstream.dial(address.host(), address.port()),
        )
        .await
        {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(failed(UpstreamFault::of(&error), error.into())),
            Err(late) => Err(failed(UpstreamFault::Unreachable, late.into())),
        }
    }

    /// Takes over a connection once the response to its CONNECT has been sent.
    pub(super) async fn handle_upgrade(
        self: &Arc<Self>,
        (client, upgrade): (OnUpgrade, Upgrade),
        conn: ConnectionInfo,
        stop: &CancellationToken,
    ) {
        let client = match client.await {
            Ok(client) => TokioIo::new(client),
            Err(error) => {
                tracing::debug!(%error, "a client disconnected before its tunnel was established");
                return;
            }
        };
        match upgrade {
            Upgrade::Tunnel(server, guard) => tunnel(client, server, &guard, stop).await,
            Upgrade::Hijack(host) => self.serve_hijacked(client, host, conn, stop).await,
        }
    }

    async fn serve_hijacked<I>(
        self: &Arc<Self>,
        client: I,
        host: Endpoint,
        conn: ConnectionInfo,
        stop: &CancellationToken,
    ) where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // Only tunnels to hijacked hosts get here, so `self.hijack` is set.
        let Some(hijack) = &self.hijack else { return };
        match hijack.accept(client, &host).await {
            Ok(client) => {
                let conn = ConnectionInfo {
                    remote: None,
                    hijacked: Some(host),
                    upgrade: None,
                    ..conn
                };
                if negotiated_http2(&client) {
                    self.serve_http2(client, conn, stop).await;
                } else {
                    self.serve_http1(client, conn, stop).await;
                }
            }
            Err(error) => {
                self.metrics.client_refusals.inc();
                if matches!(&error, HijackError::Tls(error) if error.is_certificate_rejected()) {
                    let item = RequestedItem {
                        host: host.authority(&Scheme::HTTPS),
                        name: String::new(),
                        is_image: true,
                    };
                    self.metrics.misses.note(&item, MissReason::Distrusted, "");
                }
                tracing::info!(%host, error = %chain(&error), "cannot terminate a client's TLS");
            }
        }
    }
}

/// Returns the target of a CONNECT.
fn target(uri: &Uri) -> Result<Endpoint, Refusal> {
    // A full URL has an authority too, but is not a valid target.
    let authority = uri
        .authority()
        .filter(|_| uri.scheme().is_none())
        .map_or("", |authority| authority.as_str());
    Endpoint::parse(authority, None)
        .map_err(|_| Refusal::Malformed("CONNECT requires a host and a port"))
}

/// Exposes private functions of `proxy` to the targets in `fuzz/`.
#[cfg(feature = "fuzzing")]
impl Proxy {
    /// See [`target`].
    pub fn tunnel_target(uri: &Uri) -> Option<Endpoint> {
        target(uri).ok()
    }

    /// Returns whether a request passes the framing checks.
    pub fn admits<B: hyper::body::Body>(request: &Request<B>) -> bool {
        super::framing::check(request).is_ok()
    }

    /// Wraps a client's stream in the head watcher. The closure returns whether a head had both a
    /// length and a transfer coding.
    pub fn watch<I: AsyncRead>(io: I) -> (impl AsyncRead, impl Fn() -> bool) {
        let (io, ambiguous) = super::framing::heads::watch(io);
        (io, move || ambiguous.was_seen())
    }
}

/// Copies both ways until both ends have closed or the tunnel is idle. Half-closes are propagated.
async fn tunnel<I>(client: I, server: UpstreamStream, guard: &TunnelGuard, stop: &CancellationToken)
where
    I: AsyncRead + AsyncWrite + Unpin,
{
    let activity = TunnelActivity::new();
    let mut client = InspectReader::new(client, |_: &[u8]| activity.touch());
    let mut server = InspectReader::new(server, |bytes: &[u8]| {
        activity.touch();
        guard.received(bytes.len() as u64);
    });
    tokio::select! {
        result = copy_bidirectional(&mut client, &mut server) => {
            if let Err(error) = result {
                tracing::debug!(%error, "a tunnel broke");
            }
        }
        () = activity.wait_for_idle(TUNNEL_IDLE_TIMEOUT) => {
            tracing::debug!("a tunnel was idle for too long");
        }
        () = async {
            stop.cancelled().await;
            activity.wait_for_idle(SHUTDOWN_IDLE_TIMEOUT).await
        } => {}
    }
}

/// The time of a tunnel's last traffic.
struct TunnelActivity {
    start: Instant,
    /// Milliseconds after `start`.
    last_millis: AtomicU64,
}

impl TunnelActivity {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            last_millis: AtomicU64::new(0),
        }
    }

    fn touch(&self) {
        let millis = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_millis.store(millis, Ordering::Relaxed);
    }

    /// Completes once the tunnel has been idle for `idle_timeout`.
    async fn wait_for_idle(&self, idle_timeout: Duration) {
        loop {
            let last_millis = Duration::from_millis(self.last_millis.load(Ordering::Relaxed));
            let deadline = self.start + last_millis + idle_timeout;
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}
