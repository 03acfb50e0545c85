//! Client connections: how many, how long, and how they end.
//!
//! A connection is one task from its first byte to its last, the tunnel that a CONNECT turns it into included, so all
//! of them are owned here and none outlives [`Proxy::serve`].
//!
//! HTTP/1.1 is served here, HTTP/2 in [`http2`].

mod http2;
mod unread;

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, HeaderValue};
use hyper::rt::{Sleep, Timer};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Proxy;
use super::address::Endpoint;
use super::connect::Upgrade;
use super::framing::heads::watch;
use super::framing::{HEADER_BYTES_MAX, HEADERS_MAX, is_last};
use super::mirror::Remote;
use super::respond::{self, Refusal};
use crate::clients::places::Rules;
use crate::clients::pulse::{Pulse, Watched};
use crate::clients::{self, is_loopback};

/// Connections at a time, tunnels included. A thousand clients is what the memory budget is for; the next ones wait, which a client
/// sees as a slow answer. As many requests over HTTP/2 are answered at a time.
pub(super) const CONNECTIONS_MAX: usize = 1024;

/// Who has a place. A client that reads nothing keeps its own for as long as nobody needs it: container runtimes stop reading a layer
/// while they unpack others, which takes a minute now and then. Half an hour is longer than any of them is away.
const PLACES: Rules = Rules {
    places: CONNECTIONS_MAX,
    // Many machines may be behind one address, and have all that they need unless others come.
    per_address: CONNECTIONS_MAX / 4 * 3,
    idle: Pulse::refuses,
    patience: Duration::from_secs(90),
    give_up: Duration::from_secs(30 * 60),
};

/// How long a client may take for the headers of its first request. A client that connects has something to ask.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be idle between requests, the next headers included. Longer than the pauses that Docker
/// and containerd make within a pull.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Read and write buffer of a connection: with [`CONNECTIONS_MAX`] of them 64 MiB, if every client is slow at once.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// How long a connection may take to close that has nothing more to do.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a request came from.
#[derive(Clone)]
pub(super) struct Arrival {
    /// Whether client and listener are both on loopback, so that whoever asks is on this machine.
    pub(super) trusted: bool,
    /// Whether the client came over loopback, as a web page of somebody else's may, too.
    pub(super) local: bool,
    /// Whether the client reads.
    pub(super) pulse: Pulse,
    /// The registry that the listener mirrors; none: the one of [`super::Settings`].
    pub(super) remote: Option<Arc<Remote>>,
    /// Whether the listener is for models and packages, and nothing else.
    pub(super) endpoints_alone: bool,
    /// Where the tunnel leads that this request came out of.
    pub(super) hijacked: Option<Endpoint>,
    /// Where to leave what the connection is to become. None inside a tunnel: tunnels are not nested.
    pub(super) upgrade: Option<UpgradeSlot>,
}

impl Arrival {
    /// Whether models and packages are there for this client: who else may use this host's way to them, the operator says.
    pub(super) fn may_ask_endpoints(&self) -> bool {
        self.trusted || self.endpoints_alone
    }

    /// Whether this process is the client.
    pub(super) fn is_own(&self) -> bool {
        self.trusted && !self.local
    }
}

/// What a listener is for.
pub enum Port {
    /// Everything that [`super::Settings`] say.
    Proxy,
    /// The same, as the mirror of another registry.
    Mirror(Remote),
    /// Models and packages alone, for programs that a variable of theirs points here.
    Endpoints,
}

/// What a connection becomes when HTTP is done with it; a request's handler leaves it, the connection's task takes it.
#[derive(Clone, Default)]
pub(super) struct UpgradeSlot(Arc<Mutex<Option<(OnUpgrade, Upgrade)>>>);

impl UpgradeSlot {
    pub(super) fn leave(&self, client: OnUpgrade, upgrade: Upgrade) {
        *lock(&self.0) = Some((client, upgrade));
    }

    fn take(&self) -> Option<(OnUpgrade, Upgrade)> {
        lock(&self.0).take()
    }
}

impl Proxy {
    /// Serves clients until `stop`, then lets them finish for as long as the settings say and cuts the rest.
    pub fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        port: Port,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let endpoints_alone = matches!(port, Port::Endpoints);
            let remote = if let Port::Mirror(remote) = port {
                Some(Arc::new(remote))
            } else {
                None
            };
            let on_loopback = listener
                .local_addr()
                .is_ok_and(|address| is_loopback(address.ip()));
            let mut connections = clients::serve(&listener, PLACES, &stop, |stream, client| {
                let local = is_loopback(client.ip());
                let (trusted, pulse, remote) =
                    (on_loopback && local, stream.pulse(), remote.clone());
                let arrival = Arrival {
                    trusted,
                    local,
                    pulse,
                    remote,
                    endpoints_alone,
                    hijacked: None,
                    upgrade: None,
                };
                let (proxy, stop) = (Arc::clone(&self), stop.clone());
                async move { proxy.connection(stream, arrival, &stop).await }
            })
            .await;
            drop(listener);
            let drained = timeout(self.drain, async {
                while let Some(ended) = connections.join_next().await {
                    ended.unwrap_or_else(|error| clients::report(&error));
                }
            });
            if drained.await.is_err() {
                tracing::info!(
                    connections = connections.len(),
                    "cutting clients that did not finish in time"
                );
                connections.shutdown().await;
            }
        })
    }

    /// Serves a client within this process, as one on this host, until it ends or `stop` lets its last request finish.
    pub fn serve_own(
        self: Arc<Self>,
        client: DuplexStream,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let pulse = Pulse::new();
            let arrival = Arrival {
                trusted: true,
                local: false,
                pulse,
                remote: None,
                endpoints_alone: false,
                hijacked: None,
                upgrade: None,
            };
            self.requests(client, arrival, &stop).await;
        })
    }

    async fn connection(
        self: &Arc<Self>,
        stream: Watched<TcpStream>,
        arrival: Arrival,
        stop: &CancellationToken,
    ) {
        // Answers are written as they come; waiting for more to send would delay the first byte of a blob.
        let _ = stream.get_ref().set_nodelay(true);
        match &self.tls {
            None => self.client(stream, arrival, stop).await,
            Some(identity) => match identity.accept(stream, None).await {
                Ok(stream) => self.client(stream, arrival, stop).await,
                Err(error) => tracing::debug!(%error, "a client's TLS connection failed"),
            },
        }
    }

    async fn client<I>(self: &Arc<Self>, io: I, arrival: Arrival, stop: &CancellationToken)
    where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let slot = UpgradeSlot::default();
        self.requests(
            io,
            Arrival {
                upgrade: Some(slot.clone()),
                ..arrival.clone()
            },
            stop,
        )
        .await;
        if let Some(upgrade) = slot.take() {
            self.upgraded(upgrade, arrival, stop).await;
        }
    }

    /// Answers the requests of a connection until it ends, is upgraded, or `stop` lets the last one finish.
    pub(super) async fn requests<I>(
        self: &Arc<Self>,
        io: I,
        arrival: Arrival,
        stop: &CancellationToken,
    ) where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let arrival = Arc::new(arrival);
        let (io, twice) = watch(io);
        let service = service_fn(|request| {
            let (proxy, arrival, twice) =
                (Arc::clone(self), Arc::clone(&arrival), twice.was_seen());
            async move {
                if twice {
                    let refusal =
                        Refusal::Malformed("a request has a length or chunks, and not both");
                    return Ok(respond::refuse(&refusal, &proxy.metrics));
                }
                let is_last = is_last(&request);
                let mut answer = proxy.handle(request, &arrival).await;
                if is_last {
                    answer
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(answer)
            }
        });
        let connection = http1::Builder::new()
            .timer(Patience::default())
            .header_read_timeout(HEADERS_TIMEOUT)
            .max_headers(HEADERS_MAX)
            .max_header_size(HEADER_BYTES_MAX)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a client's connection broke");
        }
    }
}

/// hyper has one timeout for a request's headers and runs it while a connection is idle as well. This timer tells the
/// two apart: it asks for a new sleep per request, the first of which is taken as it is and the later ones as idle time.
#[derive(Clone, Default)]
struct Patience(Arc<AtomicBool>);

impl Timer for Patience {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let again = self.0.swap(true, Ordering::Relaxed);
        let more = if again {
            IDLE_TIMEOUT.saturating_sub(HEADERS_TIMEOUT)
        } else {
            Duration::ZERO
        };
        TokioTimer::new().sleep_until(deadline + more)
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        TokioTimer::new().reset(sleep, deadline);
    }
}
