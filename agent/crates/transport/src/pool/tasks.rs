//! The QUIC pool's tokio tasks: handshakes in both directions, and accepting streams on live
//! connections.

use std::sync::Arc;

use quinn::{Connection, ConnectionError, Endpoint};
use rustls_pki_types::CertificateDer;
use tokio::sync::mpsc;
use tokio::time::{Duration, sleep, timeout};

use crate::error;
use crate::error::NetError;
use crate::frame::{IncomingStream, PeerStream};
use crate::link::QuicLink;
use crate::peer::{Peer, unmap_ipv4};
use crate::quic::{self, Timing};
use crate::tls::TlsConfigs;
use crate::tunnelled::TunnelledEndpoint;

/// The server name that QUIC requires. It is neither sent nor checked, because a peer is identified
/// by its key.
const SERVER_NAME: &str = "darter";

/// A connection that this agent has dialled.
pub(super) struct Dialled {
    pub(super) connection: Connection,
    pub(super) is_tunnelled: bool,
}

/// Dials `peer` over UDP, and after `udp_head_start` also through a TCP tunnel (see the module
/// `crate::tunnelled`). Whichever attempt ends first decides the result, even if it has failed.
/// The parameter `tunnelled` is `None` if TCP is disabled.
pub(super) async fn dial(
    udp_endpoint: Endpoint,
    tunnelled: Option<TunnelledEndpoint>,
    udp_head_start: Duration,
    tls: Arc<TlsConfigs>,
    peer: Peer,
    timing: Timing,
) -> Result<Dialled, NetError> {
    let through_tunnel = async {
        let Some(TunnelledEndpoint { endpoint, tunnels }) = &tunnelled else {
            return std::future::pending().await;
        };
        sleep(udp_head_start).await;
        // The tunnel opens in the background. Until then, it queues the datagrams of `endpoint`.
        tunnels.dial(unmap_ipv4(peer.addr));
        connect(endpoint, &tls, peer, timing).await
    };
    let (connection, is_tunnelled) = tokio::select! {
        biased;
        connection = connect(&udp_endpoint, &tls, peer, timing) => (connection?, false),
        connection = through_tunnel => (connection?, true),
    };
    Ok(Dialled {
        connection,
        is_tunnelled,
    })
}

/// Connects to `peer` and verifies its identity.
async fn connect(
    endpoint: &Endpoint,
    tls: &TlsConfigs,
    peer: Peer,
    timing: Timing,
) -> Result<Connection, NetError> {
    let (config, certificate_rejection) = tls.client_config(peer.id)?;
    // This fails for unreachable address families, such as IPv6 from an IPv4 socket.
    let connecting = endpoint.connect_with(
        quic::client_config(config, &timing)?,
        peer.addr,
        SERVER_NAME,
    );
    let outcome = timeout(
        timing.quic_handshake_timeout,
        connecting.map_err(|_| NetError::Unreachable)?,
    )
    .await;
    // If this agent has rejected the peer's certificate, the handshake's error is only a TLS alert.
    // The certificate verifier has left the precise reason in `certificate_rejection`.
    if let Some(reason) = certificate_rejection.get() {
        return Err(NetError::PeerCertificateRefused(*reason));
    }
    match outcome {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(ConnectionError::TimedOut)) | Err(_) => Err(NetError::Unreachable),
        Ok(Err(error)) => Err(error.into()),
    }
}

/// Completes the handshake of an incoming connection.
pub(super) async fn handshake(
    incoming: quinn::Incoming,
    time_limit: Duration,
) -> Result<Connection, ConnectionError> {
    timeout(time_limit, incoming)
        .await
        .unwrap_or(Err(ConnectionError::TimedOut))
}

/// Sends each stream that the peer opens to `incoming_streams`. Returns when the connection ends,
/// with the reason for its end. While the channel is full, one stream waits here and the rest wait
/// in the connection.
pub(super) async fn serve(
    link: Arc<QuicLink>,
    incoming_streams: mpsc::Sender<IncomingStream>,
) -> ConnectionError {
    loop {
        let (send, receive) = match link.connection.accept_bi().await {
            Ok(halves) => halves,
            Err(error) => return error,
        };
        let remote = unmap_ipv4(link.connection.remote_address());
        // While the stream has this guard, the connection is not closed as idle.
        let in_use_guard = link.mark_in_use();
        let incoming = IncomingStream {
            peer: link.peer,
            remote,
            stream: PeerStream::quic(send, receive, in_use_guard),
        };
        tokio::select! {
            error = link.connection.closed() => return error,
            // The channel is closed once the `Transport` has been dropped.
            sent = incoming_streams.send(incoming) => if sent.is_err() {
                link.connection.close(error::close::STOPPING, b"ending");
            },
        }
    }
}

/// Returns the certificates that the peer presented in a completed handshake.
pub(super) fn peer_certificates(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection
        .peer_identity()
        .and_then(|identity| identity.downcast().ok());
    identity.map_or_else(Vec::new, |certificates: Box<Vec<_>>| *certificates)
}
