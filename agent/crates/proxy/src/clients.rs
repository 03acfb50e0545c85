//! The accept loop and connection limits, shared by the proxy and the admin port.
//!
//! A *slot* is the right of one connection to be served. [`slots`] decides which clients get one,
//! and which idle clients are *evicted*, that is, disconnected to free theirs. [`activity`] tracks
//! whether a client is still reading, and [`Caller`] says which user it is.

pub mod activity;
mod caller;
pub mod slots;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::activity::WatchedConnection;
pub use self::caller::Caller;
pub use self::slots::is_loopback;
use self::slots::{ConnectionLimits, ConnectionSlots};

/// The delay after a failed accept. The usual cause is a lack of file descriptors, which ends as
/// connections close.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs the accept loop of a port until `stop` is cancelled. An accepted client is queued until it
/// gets a slot, and the future that `handler` returns for it is then spawned. Returns the tokio
/// tasks of the connections that are still open. While `is_paused` is true, new clients wait in the
/// kernel's backlog.
pub async fn serve<F>(
    listener: &TcpListener,
    limits: ConnectionLimits,
    stop: &CancellationToken,
    mut is_paused: watch::Receiver<bool>,
    handler: impl Fn(WatchedConnection<TcpStream>, SocketAddr) -> F,
) -> JoinSet<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut slots = ConnectionSlots::new(limits);
    let mut connections = JoinSet::new();
    loop {
        while let Some((client_address, stream)) = slots.dequeue() {
            let stream = WatchedConnection::new(stream, limits.stall_timeout);
            let activity = stream.activity();
            let abort_handle = connections.spawn(handler(stream, client_address));
            slots.occupy(client_address.ip(), activity, abort_handle);
        }
        let next_eviction_check_at = slots.evict_idle(Instant::now());
        let may_accept = slots.can_enqueue() && !*is_paused.borrow_and_update();
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = is_paused.changed() => {}
            Some(result) = connections.join_next_with_id() => {
                let tokio_task_id = match result {
                    Ok((id, ())) => id,
                    Err(error) => {
                        log_panic(&error);
                        error.id()
                    }
                };
                slots.release(tokio_task_id);
            }
            (stream, client_address) = accept(listener), if may_accept => {
                slots.enqueue(client_address, stream);
            }
            () = sleep_until(next_eviction_check_at.unwrap_or_else(Instant::now)),
                if next_eviction_check_at.is_some() => {}
        }
    }
    // The queued clients have left the kernel's backlog, so the new agent that inherits the socket
    // in a hot restart cannot accept them. They are served here, even beyond the limits.
    for (client_address, stream) in slots.into_waiting() {
        let stream = WatchedConnection::new(stream, limits.stall_timeout);
        connections.spawn(handler(stream, client_address));
    }
    connections
}

/// Accepts the next client, and retries after any error.
async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Logs `error` if a connection's tokio task has panicked. A cancelled task is no error here: its
/// client was evicted, and `slots` reports evictions.
pub(crate) fn log_panic(error: &JoinError) {
    if !error.is_cancelled() {
        tracing::error!(%error, "a client's connection ended with an internal error");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::clients::activity::Activity;

    const LIMITS: ConnectionLimits = ConnectionLimits {
        slots: 3,
        // This limit does not apply to the test's clients, because they are on loopback.
        slots_per_address: 2,
        idle_since: Activity::stalled_since,
        evictable_after: Duration::from_secs(90),
        stall_timeout: Duration::from_secs(1800),
    };

    /// This is larger than the kernel's socket buffers, so sending stalls unless the client reads.
    const RESPONSE: &[u8] = &[0; 32 << 20];

    #[tokio::test(start_paused = true)]
    async fn stalled_clients_free_a_slot_within_two_minutes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let respond = |mut stream: WatchedConnection<TcpStream>, _| async move {
            let _ = stream.write_all(RESPONSE).await;
        };
        let clients = async {
            let mut stalled = Vec::new();
            for _ in 0..LIMITS.slots {
                let mut client = TcpStream::connect(address).await.unwrap();
                client.read_u8().await.unwrap();
                stalled.push(client);
            }
            // All slots are taken now. The first new client waits for an eviction, and the second
            // reuses the slot that the first has left.
            let start = Instant::now();
            for _ in 0..2 {
                let mut client = TcpStream::connect(address).await.unwrap();
                let mut received = vec![client.read_u8().await.unwrap()];
                // The clock runs during the transfer. While the clock is paused, it jumps to the
                // next timer whenever the test waits for a packet.
                tokio::time::resume();
                client.read_to_end(&mut received).await.unwrap();
                tokio::time::pause();
                assert_eq!(received.len(), RESPONSE.len());
            }
            assert!(
                (80..120).contains(&start.elapsed().as_secs()),
                "{:?}",
                start.elapsed()
            );
            stop.cancel();
            stalled
        };
        let (_pause_sender, is_paused) = watch::channel(false);
        let (mut open_connections, _stalled) =
            tokio::join!(serve(&listener, LIMITS, &stop, is_paused, respond), clients);
        while open_connections.try_join_next().is_some() {}
        assert_eq!(
            open_connections.len(),
            LIMITS.slots - 1,
            "only one stalled client is evicted"
        );
        open_connections.shutdown().await;
    }
}
