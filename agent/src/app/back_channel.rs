//! The channel from every retired agent to the current agent, which has the cache. A *retired*
//! agent has been replaced in a hot restart, and only finishes its clients' transfers. The agent
//! that has replaced it is its *successor*.
//!
//! The channel is an unnamed socket pair, which each agent passes to its successor. A retired agent
//! keeps only the sending end. To open a connection, it creates another socket pair and sends one
//! end through the channel, with a byte that says what the connection is for. Connections wait in
//! the kernel during a hot restart, and fail once no agent has the receiving end.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use darter_exchange::pull::Pulls;
use darter_facts::FactStore;
use darter_proxy::{TransferPurpose, Transfers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fd_passing;

/// A connection on which the current agent serves the rest of a blob that a retired agent is
/// sending to a client.
const READ: u8 = b'r';

/// A connection that carries one fact, which the retired agent has learnt after the hot restart.
const FACT: u8 = b'f';

/// The size limit for a fact, which no real one reaches.
const FACT_BYTES_MAX: u64 = 1 << 20;

/// A connection that stays open while a retired agent has clients. When the current agent is told
/// to stop, it writes one byte to this connection.
const PRESENCE: u8 = b'p';

/// The delay after a failure to accept a connection, so that the loop does not spin.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Both ends of the channel.
#[derive(Clone)]
pub(super) struct BackChannel {
    pub(super) sender: BackChannelSender,
    receiver: Arc<UnixStream>,
}

/// The end that a retired agent keeps.
#[derive(Clone)]
pub(super) struct BackChannelSender(Arc<UnixStream>);

impl BackChannel {
    pub(super) fn new() -> io::Result<Self> {
        let (sender, receiver) = std::os::unix::net::UnixStream::pair()?;
        Self::from_ends([sender.into(), receiver.into()])
    }

    /// Rebuilds the channel from the descriptors of [`Self::ends`].
    pub(super) fn from_ends([sender, receiver]: [OwnedFd; 2]) -> io::Result<Self> {
        Ok(Self {
            sender: BackChannelSender(into_async_stream(sender)?.into()),
            receiver: into_async_stream(receiver)?.into(),
        })
    }

    /// Returns the sending and the receiving end, to pass them to a successor.
    pub(super) fn ends(&self) -> [BorrowedFd<'_>; 2] {
        let BackChannelSender(sender) = &self.sender;
        [sender.as_fd(), self.receiver.as_fd()]
    }

    /// Accepts the connections of retired agents. Never returns.
    pub(super) async fn serve(
        self,
        pulls: Arc<Pulls>,
        facts: Arc<FactStore>,
        transfers: Transfers,
    ) {
        let mut connections = JoinSet::new();
        loop {
            let received = fd_passing::receive(&self.receiver).await;
            match received.and_then(|(kind, file)| Ok((kind, into_async_stream(file)?))) {
                Ok((READ, connection)) => {
                    _ = connections.spawn(pulls.clone().serve_predecessor(connection))
                }
                Ok((FACT, connection)) => {
                    _ = connections.spawn(receive_fact(connection, facts.clone()))
                }
                // This is `PRESENCE`. An unknown kind is treated like it.
                Ok((_, connection)) => {
                    _ = connections.spawn(count_as_transfer(connection, transfers.clone()))
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a predecessor");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
            while connections.try_join_next().is_some() {}
        }
    }
}

/// Reads one fact from a retired agent, and records it.
async fn receive_fact(connection: UnixStream, facts: Arc<FactStore>) {
    let mut fact = Vec::new();
    if connection
        .take(FACT_BYTES_MAX)
        .read_to_end(&mut fact)
        .await
        .is_ok()
    {
        facts.add_from_retired(&fact);
    }
}

/// Counts a retired agent as one running transfer until it closes `connection`, so that this agent
/// does not stop before the retired one.
async fn count_as_transfer(mut connection: UnixStream, transfers: Transfers) {
    // A purpose names a transfer's client and URL, and this transfer has neither.
    let _transfer = transfers.begin(TransferPurpose::default());
    let closed = transfers
        .stopping
        .run_until_cancelled(connection.read_u8())
        .await;
    // This agent is stopping. It tells the retired agent to stop too, and waits for it.
    if closed.is_none() && connection.write_u8(0).await.is_ok() {
        let _closed = connection.read_u8().await;
    }
}

impl BackChannelSender {
    /// Opens a connection on which the current agent continues a read.
    pub(super) async fn connect_for_read(self) -> io::Result<UnixStream> {
        self.connect(READ).await
    }

    /// Forwards a retired agent's new facts, until that agent has ended or no successor is left.
    pub(super) async fn send_facts(self, mut facts: mpsc::Receiver<Vec<u8>>) {
        while let Some(fact) = facts.recv().await
            && let Ok(mut connection) = self.connect(FACT).await
        {
            // If the successor is gone, the next `connect` fails and ends the loop.
            let _ = connection.write_all(&fact).await;
        }
    }

    /// Makes the current agent wait for these `transfers` before it stops, and marks the transfers
    /// as stopping when the current agent is told to stop. Reconnects if that agent is replaced
    /// too. Never returns.
    pub(super) async fn keep_successor_waiting(&self, transfers: &Transfers) {
        while let Ok(mut connection) = self.connect(PRESENCE).await {
            while connection.read_u8().await.is_ok() {
                transfers.stopping.cancel();
            }
        }
        std::future::pending().await
    }

    /// Waits until no successor is left.
    pub(super) async fn wait_until_no_successor(&self) {
        // Nothing is ever sent to this end, so it becomes readable only when the other end closes.
        let read = || self.0.try_read(&mut [0]);
        let _closed = self.0.async_io(Interest::READABLE, read).await;
    }

    /// Opens a connection of this `kind` to the current agent.
    async fn connect(&self, kind: u8) -> io::Result<UnixStream> {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        fd_passing::send(&self.0, kind, other.as_fd()).await?;
        into_async_stream(own.into())
    }
}

fn into_async_stream(file: OwnedFd) -> io::Result<UnixStream> {
    let stream = std::os::unix::net::UnixStream::from(file);
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}
