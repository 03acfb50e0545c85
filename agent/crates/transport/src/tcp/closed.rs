//! Finds the members whose TCP port is closed, and lists them in `Metrics::tcp_unreachable`. The
//! health check `tcp` reports that list to the operator.
//!
//! A failed dial does not prove that the port is closed, because the member may have crashed,
//! stopped or frozen. The port counts as closed only if the member then shows that it is alive,
//! usually with QUIC packets, and still accepts no TCP connection. So a failed dial starts a
//! *watch* of the member, which is one call of `report_until_port_opens`.

use std::net::SocketAddr;
use std::sync::Arc;

use darter_metrics::Metrics;
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::link::LiveConnections;
use crate::peer::Peer;
use crate::quic::Timing;

/// Limit on the members that are watched at a time. Further ones are not reported, because this
/// many are enough for a diagnosis.
pub(super) const WATCHED_PORTS_MAX: usize = 64;
/// How long a closed port is reported. If this agent still needs the member after that, the next
/// failed dial to the member starts a new watch.
const WATCH_TIME_MAX: Duration = Duration::from_secs(3600);

/// Probes the TCP port of `peer`, and lists the peer in `metrics.tcp_unreachable` while the port is
/// closed, for at most `WATCH_TIME_MAX`. Returns `true` if the port was closed and has opened
/// since. The probes are sent from the IP address of `own_listen_address`.
pub(super) async fn report_until_port_opens(
    own_listen_address: SocketAddr,
    peer: Peer,
    live_connections: Arc<LiveConnections>,
    metrics: Arc<Metrics>,
    timing: Timing,
) -> bool {
    let started_at = Instant::now();
    let initial_packet_count = live_connections.packets_received(peer.id);
    // First wait for a sign of life. A peer that sends nothing is dead, and its port is not the
    // problem. A live one sends keep-alives, so this checks once per keep-alive interval. It gives
    // up after `silence_timeout`, the time after which a silent connection counts as dead.
    while live_connections.packets_received(peer.id) <= initial_packet_count {
        if started_at.elapsed() > timing.silence_timeout {
            return false;
        }
        sleep(timing.keep_alive_interval).await;
    }
    let mut was_closed = false;
    let mut is_open = false;
    while started_at.elapsed() < WATCH_TIME_MAX {
        let connected = timeout(
            timing.handshake_timeout,
            super::socket::connect(own_listen_address, peer.addr, &timing),
        )
        .await;
        is_open = matches!(connected, Ok(Ok(_)));
        if is_open {
            break;
        }
        was_closed = true;
        metrics.tcp_unreachable.insert(peer.addr);
        // Here `silence_timeout` only serves as the interval between two probes.
        sleep(timing.silence_timeout).await;
    }
    // This takes the port off the list of closed ones, even if the watch has merely timed out.
    metrics.tcp_unreachable.remove(peer.addr);
    was_closed && is_open
}
