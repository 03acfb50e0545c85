//! Parses the target of a CONNECT, and relays blind tunnels, whose bytes the agent copies without
//! interpreting them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darter_common::http::Io;
use darter_common::lock::lock;
use darter_common::server::Server;
use darter_metrics::TunnelCounters;
use darter_upstream::dial::ATTEMPT_TIMEOUT;
use darter_upstream::dial::link::UpstreamStream;
use darter_upstream::{Upstream, UpstreamError, wait_until_transfer_is_idle};
use http::Uri;
use tokio::io::copy_bidirectional;
use tokio::time::{Instant, timeout};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use crate::outcome::Refusal;

/// Idle timeout of a tunnel. Docker and containerd keep idle connections for a minute or two. If a
/// tunnel is idle for much longer than that, one end has probably vanished. Without a timeout, the
/// tunnel would then occupy one of the agent's connection slots for ever.
const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Idle timeout while the agent is stopping. It is shorter than `TUNNEL_IDLE_TIMEOUT`, so that an
/// unused tunnel delays the stop less. An idle tunnel is not closed at once, because its client may
/// be waiting for a registry that is storing a pushed layer.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A trusted client, which is one known to be on this machine, may tunnel to hosts that the
/// configuration does not name, because it can usually reach them directly anyway. At these ports,
/// the client may reach only the hosts that the configuration names, like any other client. These
/// are the ports of remote shells, mail, plain HTTP (which needs no tunnel) and Kubernetes control
/// (etcd, API server, kubelet). Registries rarely use them.
///
/// A firewall may close these ports to the client's Unix user. The agent runs as another user, so
/// its tunnel could get around such a rule.
pub(super) const RESTRICTED_PORTS: [u16; 10] = [22, 23, 25, 80, 465, 587, 2379, 2380, 6443, 10250];

/// Returns the target of a CONNECT.
pub(super) fn target(uri: &Uri) -> Result<Server, Refusal> {
    // A full URL has an authority too, but is not a valid target.
    let authority = uri
        .authority()
        .filter(|authority| uri.scheme().is_none() && authority.port().is_some());
    let server = authority.and_then(|authority| Server::https(authority.as_str()).ok());
    server.ok_or(Refusal::Malformed("CONNECT requires a host and a port"))
}

/// Connects to the target of a tunnel.
pub(super) async fn dial(
    upstream: &Upstream,
    server: &Server,
) -> Result<UpstreamStream, UpstreamError> {
    let dialled = timeout(
        ATTEMPT_TIMEOUT,
        upstream.dial_for_tunnel(server.host(), server.port()),
    )
    .await;
    let host = server.host().to_owned();
    dialled.unwrap_or(Err(UpstreamError::TimedOut { host }))
}

/// Copies both ways until both ends have closed or the tunnel is idle. Half-closes are propagated.
/// Once `stop` is cancelled, the idle timeout is `SHUTDOWN_IDLE_TIMEOUT`. `metrics` counts only the
/// bytes from the server. Returns the total number of bytes in both directions.
pub(super) async fn relay(
    client: impl Io,
    server: UpstreamStream,
    metrics: &TunnelCounters,
    stop: &CancellationToken,
) -> u64 {
    let total_bytes = AtomicU64::new(0);
    let last_active_at = Mutex::new(Instant::now());
    let record_activity = |bytes: &[u8]| {
        total_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        *lock(&last_active_at) = Instant::now();
    };
    let mut client = InspectReader::new(client, record_activity);
    let mut server = InspectReader::new(server, |bytes: &[u8]| {
        record_activity(bytes);
        metrics.record_received(bytes.len() as u64);
    });
    tokio::select! {
        result = copy_bidirectional(&mut client, &mut server) => {
            if let Err(error) = result {
                tracing::debug!(%error, "a tunnel broke");
            }
        }
        () = wait_until_transfer_is_idle(|| *lock(&last_active_at), TUNNEL_IDLE_TIMEOUT) => {
            tracing::debug!("a tunnel was idle for too long");
        }
        () = async {
            stop.cancelled().await;
            wait_until_transfer_is_idle(|| *lock(&last_active_at), SHUTDOWN_IDLE_TIMEOUT).await
        } => {}
    }
    total_bytes.load(Ordering::Relaxed)
}
