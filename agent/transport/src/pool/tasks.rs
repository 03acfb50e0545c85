//! What the pool waits for in tasks of its own: handshakes in both directions, and the streams of a live connection.

use std::sync::Arc;

use quinn::{Connection, ConnectionError, Endpoint};
use rustls_pki_types::CertificateDer;
use tokio::sync::mpsc;
use tokio::time::{Duration, timeout};

use crate::error::NetError;
use crate::frame::Stream;
use crate::link::Link;
use crate::quic::{self, Timing};
use crate::tls::Tls;
use crate::{Incoming, Peer, canonical, error};

/// Name that QUIC asks for. Not sent, and not looked at: a peer is its key.
const SERVER_NAME: &str = "darter";

/// Dials `peer`, which must answer itself.
pub(super) async fn dial(
    endpoint: Endpoint,
    tls: Arc<Tls>,
    peer: Peer,
    timing: Timing,
) -> Result<Connection, NetError> {
    let (config, verdict) = tls.client(peer.id)?;
    // Fails for addresses that cannot be sent to, such as IPv6 from an IPv4 socket.
    let connecting = endpoint.connect_with(quic::client(config, &timing)?, peer.addr, SERVER_NAME);
    let outcome = timeout(
        timing.connect,
        connecting.map_err(|_| NetError::Unreachable)?,
    )
    .await;
    if let Some(refusal) = verdict.get() {
        return Err(NetError::Refused(*refusal));
    }
    match outcome {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(ConnectionError::TimedOut)) | Err(_) => Err(NetError::Unreachable),
        Ok(Err(error)) => Err(error.into()),
    }
}

/// Completes the handshake of an incoming connection.
pub(super) async fn shake(
    incoming: quinn::Incoming,
    within: Duration,
) -> Result<Connection, ConnectionError> {
    timeout(within, incoming)
        .await
        .unwrap_or(Err(ConnectionError::TimedOut))
}

/// Passes on the streams that the peer opens, until the connection ends; says why it did. While the queue is full,
/// one stream waits here and the others in the connection.
pub(super) async fn serve(link: Arc<Link>, streams: mpsc::Sender<Incoming>) -> ConnectionError {
    loop {
        let (send, receive) = match link.connection.accept_bi().await {
            Ok(halves) => halves,
            Err(error) => return error,
        };
        let remote = canonical(link.connection.remote_address());
        let incoming = Incoming {
            peer: link.peer,
            remote,
            stream: Stream::quic(send, receive, link.hold()),
        };
        tokio::select! {
            error = link.connection.closed() => return error,
            sent = streams.send(incoming) => if sent.is_err() {
                link.connection.close(error::close::ENDING, b"ending");
            },
        }
    }
}

/// The certificates that the peer of a finished handshake has shown.
pub(super) fn shown(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection
        .peer_identity()
        .and_then(|identity| identity.downcast().ok());
    identity.map_or_else(Vec::new, |certificates: Box<Vec<_>>| *certificates)
}
