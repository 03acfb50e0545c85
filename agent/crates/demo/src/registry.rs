//! A small OCI registry that serves the pull side of the distribution API over HTTPS or HTTP, and
//! counts the blob bytes that it sends. An agent checks a client's access to a blob with a HEAD or
//! with a GET of only the first byte. The counters treat both as checks, and not as downloads.
//!
//! The blobs of its [`DemoImage`]s are generated on read, so they need no memory or disk. The demo
//! runs the registry next to its agents, and tests use [`RegistryOptions`] to imitate real
//! registries. Pushes are not supported.
//!
//! The registry counts the body bytes that the connection accepts. TLS and kernel buffers are small
//! (see [`SEND_BUFFER_BYTES`]), so if a client disconnects early, the count is close to what the
//! client has read. For a complete response the count is exact.
//!
//! The module `route` responds to each request according to its path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use darter_common::lock::lock;
use darter_tracker::Digest;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::image::{DemoBlob, DemoImage};
use darter_tools::client::BasicCredentials;

mod body;
mod route;
mod stats;
#[cfg(test)]
mod tests;
mod token;

use body::Pacer;
use stats::LiveBlobCounters;
pub use stats::{BlobStats, RegistryStats, ServedGet};

/// The kernel send buffer per connection, which Linux doubles. It is small so that few unread bytes
/// count as sent, but large enough to keep loopback busy.
pub const SEND_BUFFER_BYTES: usize = 64 << 10;

/// The TLS send buffer, which is also small so that few unread bytes count as sent.
const TLS_BUFFER_BYTES: usize = 32 << 10;

/// The connection limit. Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 4096;

/// The timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle timeout between requests. It exceeds the clients' own idle timeouts, so that the client
/// is the one that closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The most requests to record during a rate-limit pause.
const THROTTLED_REQUESTS_MAX: usize = 4096;

/// The registry's behaviour. The default is plain HTTP without authentication or delays, on a free
/// port of 127.0.0.1.
#[derive(Clone, Debug)]
pub struct RegistryOptions {
    /// The listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The TLS configuration, or `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The credentials that every request needs, by HTTP basic authentication. With
    /// `token_lifetime`, only `/token` needs them.
    pub credentials: Option<BasicCredentials>,
    /// The rate limit per blob in bytes per second, shared by its readers.
    pub blob_bytes_per_second: Option<NonZeroU64>,
    /// Whether `Range` is honoured. Otherwise the whole blob is sent with 200.
    pub supports_ranges: bool,
    /// Blobs that are served with one wrong byte in the middle.
    pub corrupt: BTreeSet<Digest>,
    /// A delay before every response.
    pub delay: Duration,
    /// An additional delay before the response to a blob GET, as if the registry had to fetch the
    /// blob first.
    pub blob_delay: Duration,
    /// Imitates a pull-through cache: `Range` is ignored until a blob has been sent in full.
    pub ignores_range_until_cached: bool,
    /// Redirects blob requests to this scheme and authority, which must serve the same images
    /// without authentication.
    pub blob_redirect_origin: Option<String>,
    /// Requires Bearer tokens with this lifetime. `/token` issues them to clients that match
    /// `credentials`.
    pub token_lifetime: Option<Duration>,
}

impl Default for RegistryOptions {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            tls: None,
            credentials: None,
            blob_bytes_per_second: None,
            supports_ranges: true,
            corrupt: BTreeSet::new(),
            delay: Duration::ZERO,
            blob_delay: Duration::ZERO,
            ignores_range_until_cached: false,
            blob_redirect_origin: None,
            token_lifetime: None,
        }
    }
}

/// A running registry. Dropping it stops it and closes its connections.
#[derive(Debug)]
pub struct DemoRegistry {
    address: SocketAddr,
    state: Arc<RegistryState>,
    accept_loop: AbortOnDropHandle<()>,
}

impl DemoRegistry {
    /// Listens and serves `images`.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn start(images: &[DemoImage], options: RegistryOptions) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(options.listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {}", options.listen))?;
        let address = listener.local_addr()?;
        let state = Arc::new(RegistryState::new(images, options));
        let accept_loop =
            AbortOnDropHandle::new(tokio::spawn(accept(listener, Arc::clone(&state))));
        Ok(Self {
            address,
            state,
            accept_loop,
        })
    }

    /// Returns the bound address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the counters so far. A response that has just ended may be counted slightly later.
    #[must_use]
    pub fn stats(&self) -> RegistryStats {
        let blobs = self
            .state
            .blobs
            .iter()
            .map(|(digest, served)| (*digest, served.counters.snapshot()))
            .collect();
        self.state.totals.snapshot(blobs)
    }

    /// Serves the blob with a wrong byte in its middle from the next request on.
    pub fn corrupt(&self, digest: Digest) {
        lock(&self.state.corrupt).insert(digest);
    }

    /// Serves the blob intact from the next request on.
    pub fn heal(&self, digest: &Digest) {
        lock(&self.state.corrupt).remove(digest);
    }

    /// Imitates a rate limit: responds with 429 and `Retry-After` to the next blob GET, and to all
    /// others within `pause` of it. A GET of only the first byte is a check of access, and is
    /// exempt.
    pub fn throttle(&self, pause: Duration) {
        *lock(&self.state.throttle) = Throttle {
            pause: Some(pause),
            throttled_request_times: Vec::new(),
        };
    }

    /// Returns the times of the blob GETs that have got a 429 since the last call of `throttle`.
    /// Only the first `THROTTLED_REQUESTS_MAX` are recorded.
    #[must_use]
    pub fn throttled_requests(&self) -> Vec<Instant> {
        lock(&self.state.throttle).throttled_request_times.clone()
    }

    /// Stops listening and closes all connections.
    pub async fn stop(self) {
        self.accept_loop.abort();
        // The loop never ends by itself, so the result only reports its cancellation.
        let _ = self.accept_loop.await;
    }
}

/// The state shared by all connections.
#[derive(Debug)]
struct RegistryState {
    repositories: BTreeMap<String, DemoRepository>,
    blobs: BTreeMap<Digest, Arc<ServedBlob>>,
    /// The blobs that are currently served with a wrong byte.
    corrupt: Mutex<BTreeSet<Digest>>,
    throttle: Mutex<Throttle>,
    totals: stats::Totals,
    /// The `Authorization` header that matches `options.credentials`.
    authorization: Option<String>,
    /// When the registry started. A token records its issue time relative to this.
    started: Instant,
    options: RegistryOptions,
}

/// The state of a rate-limit pause.
#[derive(Debug, Default)]
struct Throttle {
    /// The length of the pause, which begins at the first request that gets a 429. `None` means no
    /// rate limit.
    pause: Option<Duration>,
    throttled_request_times: Vec<Instant>,
}

impl Throttle {
    /// If the pause has not ended, records the request and returns the rest of the pause.
    fn throttle_request(&mut self, now: Instant) -> Option<Duration> {
        let pause = self.pause?;
        let until = *self.throttled_request_times.first().unwrap_or(&now) + pause;
        let remaining = until
            .checked_duration_since(now)
            .filter(|remaining| !remaining.is_zero());
        if remaining.is_some() && self.throttled_request_times.len() < THROTTLED_REQUESTS_MAX {
            self.throttled_request_times.push(now);
        }
        remaining
    }
}

/// The contents of one repository.
#[derive(Debug, Default)]
struct DemoRepository {
    tags: BTreeMap<String, Digest>,
    manifests: BTreeMap<Digest, Bytes>,
    blobs: BTreeSet<Digest>,
}

/// A blob with its counters and rate limit, shared between repositories.
#[derive(Debug)]
struct ServedBlob {
    blob: DemoBlob,
    counters: LiveBlobCounters,
    /// Enforces `RegistryOptions::blob_bytes_per_second`.
    pacer: Option<Arc<Pacer>>,
    was_sent_whole: Arc<AtomicBool>,
}

impl RegistryState {
    fn new(images: &[DemoImage], options: RegistryOptions) -> Self {
        let mut repositories = BTreeMap::<String, DemoRepository>::new();
        let mut blobs = BTreeMap::new();
        for image in images {
            let repository = repositories
                .entry(image.repository().to_owned())
                .or_default();
            repository
                .tags
                .insert(image.tag().to_owned(), image.manifest_digest());
            repository
                .manifests
                .insert(image.manifest_digest(), image.manifest().clone());
            for blob in image.blobs() {
                repository.blobs.insert(blob.digest());
                blobs.entry(blob.digest()).or_insert_with(|| {
                    let pacer = options
                        .blob_bytes_per_second
                        .map(|rate| Arc::new(Pacer::new(rate)));
                    Arc::new(ServedBlob {
                        blob: blob.clone(),
                        counters: LiveBlobCounters::default(),
                        pacer,
                        was_sent_whole: Arc::default(),
                    })
                });
            }
        }
        Self {
            repositories,
            blobs,
            corrupt: Mutex::new(options.corrupt.clone()),
            throttle: Mutex::default(),
            totals: stats::Totals::default(),
            authorization: options
                .credentials
                .as_ref()
                .map(BasicCredentials::authorization),
            started: Instant::now(),
            options,
        }
    }
}

/// Accepts connections. Dropping the future closes them all.
async fn accept(listener: TcpListener, state: Arc<RegistryState>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve(stream, Arc::clone(&state)));
                }
                Err(error) => {
                    tracing::debug!(%error, "the demo registry could not accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Serves one connection. Errors are only logged, because they usually mean that the client has
/// disconnected or does not speak TLS.
async fn serve(stream: TcpStream, state: Arc<RegistryState>) {
    let prepared = stream
        .set_nodelay(true)
        .and_then(|()| socket2::SockRef::from(&stream).set_send_buffer_size(SEND_BUFFER_BYTES));
    if let Err(error) = prepared {
        tracing::debug!(%error, "a connection of the demo registry could not be set up");
        return;
    }
    let Some(tls) = state.options.tls.clone() else {
        return serve_http(stream, state).await;
    };
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream));
    match handshake.await {
        Ok(Ok(mut stream)) => {
            let (_, tls_connection) = stream.get_mut();
            tls_connection.set_buffer_limit(Some(TLS_BUFFER_BYTES));
            serve_http(stream, state).await;
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "a handshake with the demo registry failed")
        }
        Err(_) => tracing::debug!("a handshake with the demo registry took too long"),
    }
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Unpin + Send, state: Arc<RegistryState>) {
    let service = hyper::service::service_fn(|request| {
        let state = Arc::clone(&state);
        async move {
            let delay = state.options.delay + route::blob_delay(&state, &request);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            Ok::<_, std::convert::Infallible>(route::respond(&state, &request))
        }
    });
    let served = hyper::server::conn::http1::Builder::new()
        // A body's buffers (`body::Chunk`) count their bytes as hyper consumes them. With `writev`,
        // hyper consumes bytes only when it writes them. Otherwise it would consume them earlier,
        // by copying them into its own buffer.
        .writev(true)
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection to the demo registry ended early");
    }
}
