//! The accept loop and connection limits, shared by the proxy and the admin port.
//!
//! [`places`] decides which clients are served or evicted. [`pulse`] tracks whether a client is
//! still reading.

pub mod places;
pub mod pulse;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::places::{ConnectionLimits, ConnectionSlots};
use self::pulse::WatchedConnection;

/// Pause after a failed accept. The usual cause is too few file descriptors, which passes as
/// connections end.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Spawns the future from `begin` for each client of a port, until `stop`. Returns the connections
/// that are still open.
pub async fn serve<F>(
    listener: &TcpListener,
    rules: ConnectionLimits,
    stop: &CancellationToken,
    begin: impl Fn(WatchedConnection<TcpStream>, SocketAddr) -> F,
) -> JoinSet<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut places = ConnectionSlots::new(rules);
    let mut connections = JoinSet::new();
    loop {
        while let Some((client, stream)) = places.next() {
            let stream = WatchedConnection::new(stream, rules.give_up);
            let pulse = stream.pulse();
            places.take(client.ip(), pulse, connections.spawn(begin(stream, client)));
        }
        let look_again = places.make_room(Instant::now());
        tokio::select! {
            () = stop.cancelled() => return connections,
            Some(ended) = connections.join_next_with_id() => places.leave(match ended {
                Ok((id, ())) => id,
                Err(error) => { report(&error); error.id() }
            }),
            (stream, client) = accept(listener), if places.is_open() => places.come(client, stream),
            () = sleep_until(look_again.unwrap_or_else(Instant::now)), if look_again.is_some() => {}
        }
    }
}

async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Logs a connection task that panicked. Evictions are logged elsewhere.
pub(crate) fn report(ended: &JoinError) {
    if !ended.is_cancelled() {
        tracing::error!(error = %ended, "a client's connection ended in a defect");
    }
}

/// Returns whether `address` is a loopback address, including an IPv4-mapped one.
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::clients::pulse::Activity;

    const RULES: ConnectionLimits = ConnectionLimits {
        places: 3,
        per_address: 2,
        idle: Activity::refuses,
        patience: Duration::from_secs(90),
        give_up: Duration::from_secs(1800),
    };

    /// Larger than the kernel's socket buffers.
    const ANSWER: &[u8] = &[0; 32 << 20];

    #[tokio::test(start_paused = true)]
    async fn when_nobody_reads_the_next_one_is_served_within_two_minutes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let answer = |mut stream: WatchedConnection<TcpStream>, _| async move {
            let _ = stream.write_all(ANSWER).await;
        };
        let clients = async {
            let mut still = Vec::new();
            for _ in 0..RULES.places {
                let mut client = TcpStream::connect(address).await.unwrap();
                client.read_u8().await.unwrap();
                still.push(client);
            }
            let start = Instant::now();
            for _ in 0..2 {
                let mut client = TcpStream::connect(address).await.unwrap();
                let mut whole = Vec::new();
                client.read_to_end(&mut whole).await.unwrap();
                assert_eq!(whole.len(), ANSWER.len());
            }
            assert!(
                (80..120).contains(&start.elapsed().as_secs()),
                "{:?}",
                start.elapsed()
            );
            stop.cancel();
            still
        };
        let (mut left, _still) = tokio::join!(serve(&listener, RULES, &stop, answer), clients);
        assert_eq!(left.len(), RULES.places - 1, "nobody else had to go");
        left.shutdown().await;
    }
}
