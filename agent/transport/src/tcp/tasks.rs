//! The pool's background tasks: handshakes in both directions, and supervision of connections in
//! use.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use darter_tracker::NodeId;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, MissedTickBehavior, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};
use tokio_util::sync::CancellationToken;

use super::conn::{self, Conn, Kind};
use super::half::{Lent, open_halves};
use super::pool::Failure;
use super::wire::Wire;
use crate::error::NetError;
use crate::frame::Stream;
use crate::quic::Timing;
use crate::tls::{ALPN, Tls};
use crate::{Incoming, Peer};

/// The server name that TLS requires. It is neither sent nor checked, because a peer is identified
/// by its key.
const SERVER_NAME: &str = "darter";
/// Checks for a silent peer per timeout.
const LOOKS: u32 = 3;
/// How long the peer may take to end a stream. After that, the connection is closed instead of
/// reused.
const OVER_MAX: Duration = Duration::from_secs(1);

/// Dials `peer`, and waits until it has accepted this agent.
pub(super) async fn dial(
    listen: SocketAddr,
    peer: Peer,
    tls: Arc<Tls>,
    heard: Arc<AtomicU64>,
    timing: Timing,
) -> Result<Conn, Failure> {
    let (config, verdict) = tls.client(peer.id).map_err(|_| Failure::Broken)?;
    let handshake = async {
        let stream =
            super::connect(listen, peer.addr, &timing)
                .await
                .map_err(|error| match error.kind() {
                    io::ErrorKind::ConnectionRefused => Failure::Closed,
                    _ => Failure::Silent,
                })?;
        let name = ServerName::try_from(SERVER_NAME).map_err(|_| Failure::Broken)?;
        let connecting = TlsConnector::from(Arc::new(config)).connect(name, Wire::new(stream));
        let stream = connecting
            .await
            .map_err(|error| refused(conn::lost(&error)))?;
        let session = stream.get_ref().1;
        if session.alpn_protocol() != Some(ALPN) {
            return Err(Failure::Broken);
        }
        if tls.bearer(session.peer_certificates().unwrap_or_default()) != Ok(peer.id) {
            // The verifier has already checked this. Check again where the identity is relied on.
            return Err(Failure::Refused(NetError::Protocol));
        }
        let mut conn = Conn::new(stream.into(), heard);
        // This side's handshake completes before the peer has checked the certificate.
        match poll_fn(|cx| conn.poll_chunk(cx)).await {
            Ok(_) => Ok(conn),
            Err(NetError::Full) => Err(Failure::Full),
            Err(error) => Err(refused(error)),
        }
    };
    let outcome = timeout(timing.connect, handshake)
        .await
        .unwrap_or(Err(Failure::Silent));
    outcome.map_err(|failure| {
        verdict.get().map_or(failure, |refusal| {
            Failure::Refused(NetError::Refused(*refusal))
        })
    })
}

fn refused(error: NetError) -> Failure {
    match error {
        NetError::RefusedByPeer | NetError::Refused(_) => Failure::Refused(error),
        NetError::Silent => Failure::Silent,
        _ => Failure::Broken,
    }
}

/// Completes the handshake of an incoming connection.
pub(super) async fn shake(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    timing: Timing,
) -> io::Result<server::TlsStream<Wire>> {
    let shaking = async {
        super::set_up(&stream, &timing)?;
        let stream = acceptor.accept(Wire::new(stream)).await?;
        // TLS accepts a client that offers no ALPN protocol, but this version requires its own.
        if stream.get_ref().1.alpn_protocol() != Some(ALPN) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                rustls::Error::NoApplicationProtocol,
            ));
        }
        Ok(stream)
    };
    timeout(timing.connect, shaking).await?
}

/// Forwards the streams that the peer opens on an accepted connection, one at a time. Returns the
/// reason when the connection ends, stays idle too long, or the transport closes. While the queue
/// is full, the stream waits here.
pub(super) async fn serve(
    mut conn: Conn,
    peer: NodeId,
    remote: SocketAddr,
    streams: mpsc::Sender<Incoming>,
    unused_max: Duration,
    timing: Timing,
    closing: CancellationToken,
) -> NetError {
    conn.say(Kind::Alive);
    loop {
        let begun = timeout(unused_max, poll_fn(|cx| conn.poll_request(cx)));
        match closing.run_until_cancelled(begun).await {
            Some(Ok(Ok(()))) => {}
            Some(Ok(Err(error))) => return error,
            Some(Err(_)) | None => return NetError::Closed,
        }
        let (send, receive, lent) = open_halves(conn);
        let incoming = Incoming {
            peer,
            remote,
            stream: Stream::tcp(send, receive),
        };
        let Some(Ok(())) = closing.run_until_cancelled(streams.send(incoming)).await else {
            return NetError::Closed;
        };
        conn = match over(lent, timing, timing.idle, closing.clone()).await {
            Ok(conn) => conn,
            Err(error) => return error,
        };
    }
}

/// Waits until a stream is dropped and has also ended at the peer, and returns the connection for
/// reuse. Meanwhile it sends keep-alives. It aborts the stream if the peer falls silent, or sends
/// nothing at all within `first`.
pub(super) async fn over(
    mut lent: Lent,
    timing: Timing,
    first: Duration,
    closing: CancellationToken,
) -> Result<Conn, NetError> {
    // Silence between two streams does not count.
    lent.with(Conn::begins);
    let every = timing.keep_alive.min(first / LOOKS);
    let mut pulse = tokio::time::interval_at(Instant::now() + every, every);
    pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut conn = loop {
        tokio::select! {
            biased;
            conn = lent.returned() => break conn?,
            () = closing.cancelled() => {
                lent.with(|conn| conn.cut(NetError::Closed));
                return Err(NetError::Closed);
            }
            _ = pulse.tick() => lent.with(|conn| conn.pulse(timing.keep_alive, timing.idle, first)),
        }
    };
    match timeout(OVER_MAX, poll_fn(|cx| conn.poll_over(cx))).await {
        Ok(Ok(())) => Ok(conn),
        Ok(Err(error)) => Err(error),
        // The stream was dropped because the peer sent nothing.
        Err(_) if conn.silent_for() >= OVER_MAX => Err(NetError::Silent),
        Err(_) => Err(NetError::Abandoned),
    }
}
