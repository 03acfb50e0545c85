//! CONNECT: a blind tunnel, or one whose TLS ends here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darter_common::metrics::{Asked, Miss, Tunnel};
use darter_common::readable::chain;
use darter_upstream::dial::link::Link;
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
use super::listener::Arrival;
use super::respond::{self, Fault, Refusal};
use super::tls::speaks_http2;

/// How long a tunnel's far end may take to accept, as in Dragonfly v1.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a tunnel may carry nothing either way. Idle connections of Docker and containerd last a minute or two;
/// beyond that, one end is gone without a word and would hold its place for ever.
const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The same once the proxy is told to stop: who keeps a tunnel for later does not keep the agent.
const IDLE_AT_STOP: Duration = Duration::from_secs(1);

/// Ports that clients of this machine may tunnel to at named hosts alone: remote shells, mail, plain HTTP, which needs no tunnel,
/// and what controls a Kubernetes cluster (etcd, API server, kubelet). No registry is there, and a firewall that keeps some
/// users of the machine from them knows the agent as another user. Everything else they can reach by themselves.
const PORTS_CLOSED: [u16; 10] = [22, 23, 25, 80, 465, 587, 2379, 2380, 6443, 10250];

/// What a client's connection becomes after a CONNECT.
pub(super) enum Upgrade {
    /// A blind tunnel to a connection that is open already.
    Tunnel(Link, Tunnel),
    /// TLS that ends here, for that host.
    Hijack(Endpoint),
}

impl Proxy {
    /// Answers a CONNECT. The far end of a blind tunnel is reached first, so that a failure can still be said in HTTP.
    pub(super) async fn connect(
        &self,
        mut request: Request<Incoming>,
        arrival: &Arrival,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let Some(slot) = &arrival.upgrade else {
            return Err(Refusal::Malformed("a tunnel has no tunnels inside"));
        };
        let address = target(request.uri())?;
        let upgrade = hyper::upgrade::on(&mut request);
        if self
            .hijack
            .as_ref()
            .is_some_and(|hijack| hijack.covers(&address))
        {
            slot.leave(upgrade, Upgrade::Hijack(address));
            return Ok(respond::connected());
        }
        let from_here = arrival.trusted && !PORTS_CLOSED.contains(&address.port());
        if !from_here && !self.names(&address) {
            return Err(Refusal::Forbidden {
                host: address.to_string(),
            });
        }
        let far = self.dial(&address).await?;
        let passed = self.metrics.tunnel(&address.authority(&Scheme::HTTPS));
        slot.leave(upgrade, Upgrade::Tunnel(far, passed));
        Ok(respond::connected())
    }

    async fn dial(&self, address: &Endpoint) -> Result<Link, Refusal> {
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
            Ok(Err(error)) => Err(failed(Fault::of(&error), error.into())),
            Err(late) => Err(failed(Fault::Unreachable, late.into())),
        }
    }

    /// Goes on with a connection after its CONNECT was answered.
    pub(super) async fn upgraded(
        self: &Arc<Self>,
        (client, upgrade): (OnUpgrade, Upgrade),
        arrival: Arrival,
        stop: &CancellationToken,
    ) {
        let client = match client.await {
            Ok(client) => TokioIo::new(client),
            Err(error) => {
                tracing::debug!(%error, "a client left before its tunnel was made");
                return;
            }
        };
        match upgrade {
            Upgrade::Tunnel(far, passed) => tunnel(client, far, &passed, stop).await,
            Upgrade::Hijack(host) => self.hijacked(client, host, arrival, stop).await,
        }
    }

    async fn hijacked<I>(
        self: &Arc<Self>,
        client: I,
        host: Endpoint,
        arrival: Arrival,
        stop: &CancellationToken,
    ) where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // A tunnel is only marked for this where something is hijacked.
        let Some(hijack) = &self.hijack else { return };
        match hijack.accept(client, &host).await {
            Ok(client) => {
                let arrival = Arrival {
                    remote: None,
                    hijacked: Some(host),
                    upgrade: None,
                    ..arrival
                };
                if speaks_http2(&client) {
                    self.streams(client, arrival, stop).await;
                } else {
                    self.requests(client, arrival, stop).await;
                }
            }
            Err(error) => {
                self.metrics.client_refusals.inc();
                if matches!(&error, HijackError::Tls(error) if error.is_distrust()) {
                    let asked = Asked {
                        host: host.authority(&Scheme::HTTPS),
                        name: String::new(),
                        is_image: true,
                    };
                    self.metrics.misses.note(&asked, Miss::Distrusted, "");
                }
                tracing::info!(%host, error = %chain(&error), "a client's TLS could not be ended here");
            }
        }
    }
}

/// Where a CONNECT wants to go.
fn target(uri: &Uri) -> Result<Endpoint, Refusal> {
    // A URL has an authority too, and is not what a tunnel is asked for by.
    let authority = uri
        .authority()
        .filter(|_| uri.scheme().is_none())
        .map_or("", |authority| authority.as_str());
    Endpoint::parse(authority, None)
        .map_err(|_| Refusal::Malformed("CONNECT names a host and a port"))
}

/// The way to what is private to `proxy`, for the targets in `fuzz/`.
#[cfg(feature = "fuzzing")]
impl Proxy {
    /// See [`target`].
    pub fn tunnel_target(uri: &Uri) -> Option<Endpoint> {
        target(uri).ok()
    }

    /// Whether a request is passed on, as far as its head tells.
    pub fn admits<B: hyper::body::Body>(request: &Request<B>) -> bool {
        super::framing::check(request).is_ok()
    }

    /// A client's bytes as they are watched, and whether a head had both a length and a coding.
    pub fn watch<I: AsyncRead>(io: I) -> (impl AsyncRead, impl Fn() -> bool) {
        let (io, twice) = super::framing::heads::watch(io);
        (io, move || twice.was_seen())
    }
}

/// Copies both ways until both ends are done, or nothing moves any more. Each end is closed as the other closes it.
async fn tunnel<I>(client: I, far: Link, passed: &Tunnel, stop: &CancellationToken)
where
    I: AsyncRead + AsyncWrite + Unpin,
{
    let moved = Moved::new();
    let mut client = InspectReader::new(client, |_: &[u8]| moved.note());
    let mut far = InspectReader::new(far, |bytes: &[u8]| {
        moved.note();
        passed.received(bytes.len() as u64);
    });
    tokio::select! {
        ended = copy_bidirectional(&mut client, &mut far) => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a tunnel broke");
            }
        }
        () = moved.idle(TUNNEL_IDLE_TIMEOUT) => tracing::debug!("a tunnel was idle for too long"),
        () = async { stop.cancelled().await; moved.idle(IDLE_AT_STOP).await } => {}
    }
}

/// When a tunnel last carried something.
struct Moved {
    start: Instant,
    /// Milliseconds after `start`.
    last: AtomicU64,
}

impl Moved {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            last: AtomicU64::new(0),
        }
    }

    fn note(&self) {
        let millis = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last.store(millis, Ordering::Relaxed);
    }

    /// Ends when nothing has moved for so long.
    async fn idle(&self, patience: Duration) {
        loop {
            let last = Duration::from_millis(self.last.load(Ordering::Relaxed));
            let deadline = self.start + last + patience;
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}
