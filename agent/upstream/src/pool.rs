//! HTTP clients with their idle connections, one per credential.
//!
//! A connection that carried one client's credentials is never used for another's (S29), whatever a registry or a
//! proxy in front of it remembers about a connection.

use std::future::Future;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::times;
use http::Uri;
use hyper::rt::Executor;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioIo, TokioTimer};
use lru::LruCache;
use tokio::task::JoinSet;

use super::body::ProxyBody;
use super::headers::Credential;
use crate::dial::egress::Egress;
use crate::dial::link::Link;
use crate::dial::tls::PrivateCa;
use crate::dial::{BLOB_RECEIVE_BYTES, DialError};

/// How long a registry's host may acknowledge nothing while an answer passes through: the client loses it then, so a switch that fails
/// over has time for it. What the agent fetches for the swarm it goes on with elsewhere.
const UNHEARD_MAX: Duration = Duration::from_secs(30);

/// Credentials whose connections are kept. Beyond it the least recently used one's idle connections are closed.
const CLIENTS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// Idle connections kept per credential and host: as many as a pull of a few layers uses at a time.
const IDLE_MAX: usize = 8;

/// How long a connection is kept idle: the pause between the runs of a pull. Registries close theirs after 60 s or
/// more, so that the agent is the one who closes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Read buffer per connection, which also bounds a response's head (S26). Registries send heads of 1 to 4 KiB.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Header fields of a response that are accepted (S26).
const HEADERS_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    /// A client's own request, passed on.
    Pass,
    /// The same with a body. The kernel counts a registry that is there and reads nothing for a while, as one that writes to an object store
    /// does, among those that acknowledge nothing.
    Upload,
    /// Pieces of a blob, read as fast as the swarm takes them.
    Blob,
}

/// What connections are kept apart by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) credential: Credential,
    pub(super) purpose: Purpose,
    /// The CA of the registry that redirected here. Whom it has convinced is not known to others.
    pub(super) ca: Option<PrivateCa>,
}

/// All clients. Dropping it ends every connection.
pub(super) struct Pool {
    egress: Arc<Egress>,
    clients: Mutex<LruCache<Key, Client<Connector, ProxyBody>>>,
    connections: Arc<Mutex<JoinSet<()>>>,
}

impl Pool {
    pub(super) fn new(egress: Arc<Egress>) -> Self {
        Self {
            egress,
            clients: Mutex::new(LruCache::new(CLIENTS_MAX)),
            connections: Arc::default(),
        }
    }

    /// The client whose connections are kept apart by `key`.
    pub(super) fn client(&self, key: Key) -> Client<Connector, ProxyBody> {
        let build = || {
            Client::builder(Owned(Arc::downgrade(&self.connections)))
                .timer(TokioTimer::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(IDLE_MAX)
                .http1_max_buf_size(READ_BYTES_MAX)
                .http1_max_headers(HEADERS_MAX)
                .build(Connector {
                    egress: self.egress.clone(),
                    purpose: key.purpose,
                    ca: key.ca,
                })
        };
        lock(&self.clients).get_or_insert(key, build).clone()
    }
}

/// Runs connections in the pool's own set, so that none outlives the pool.
#[derive(Clone)]
struct Owned(Weak<Mutex<JoinSet<()>>>);

impl<F> Executor<F> for Owned
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, connection: F) {
        // Without the pool the connection is dropped, and with it the request that wanted it.
        let Some(connections) = self.0.upgrade() else {
            return;
        };
        let mut connections = lock(&connections);
        while connections.try_join_next().is_some() {}
        connections.spawn(async {
            connection.await;
        });
    }
}

#[derive(Clone)]
pub(super) struct Connector {
    egress: Arc<Egress>,
    purpose: Purpose,
    ca: Option<PrivateCa>,
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Link>;
    type Error = DialError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self {
            egress,
            purpose,
            ca,
        } = self.clone();
        Box::pin(async move {
            let (receive_bytes, unheard_max) = match purpose {
                Purpose::Pass => (None, Some(UNHEARD_MAX)),
                Purpose::Upload => (None, None),
                Purpose::Blob => (Some(BLOB_RECEIVE_BYTES), Some(times::TIMEOUT)),
            };
            let link = egress.connect(&uri, receive_bytes, ca).await?;
            if let Some(Err(error)) = unheard_max.map(|max| link.end_when_unheard(max)) {
                // The answer's own deadline is left.
                tracing::debug!(%error, "a registry that is cut off will be noticed late");
            }
            Ok(TokioIo::new(link))
        })
    }
}
