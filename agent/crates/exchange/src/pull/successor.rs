//! The connection to the successor, which finishes this agent's reads after a hot restart.
//!
//! For each request, the successor supplies the remaining bytes of one task. The client is still
//! connected to this agent, which goes on doing all work that spans several tasks. For example, a
//! large file is shared as several tasks (parts), and this agent checks the digest of the whole
//! file. The module `serve` is the successor's side of the connection, and `wire` has the messages.

mod serve;
mod wire;

use std::io;
use std::sync::OnceLock;

use darter_swarm::times;
use darter_tracker::TaskId;
use futures_util::future::BoxFuture;
use tokio::net::UnixStream;

use self::wire::Request;
use super::error::PullError;
use super::integrity::notices::DamageNotice;
use super::request::BlobStream;
use super::task_read::{Delivered, TaskRead};

type Connect = dyn Fn() -> BoxFuture<'static, io::Result<UnixStream>> + Send + Sync;

/// The agent that takes the cache over from this one.
#[derive(Default)]
pub struct Successor {
    connect: OnceLock<Box<Connect>>,
}

impl Successor {
    /// Records that a hot restart has happened. `connect` opens a connection to the agent that owns
    /// the cache now, and must fail once no such agent is running.
    pub fn set_connector(
        &self,
        connect: impl Fn() -> BoxFuture<'static, io::Result<UnixStream>> + Send + Sync + 'static,
    ) {
        self.connect.get_or_init(|| Box::new(connect));
    }

    /// Returns whether this agent has handed its cache over.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.connect.get().is_some()
    }

    /// Asks the successor for the bytes of `read` that this agent has not `delivered` to its
    /// client.
    pub(super) async fn open_rest(
        &self,
        read: TaskRead,
        delivered: Delivered,
    ) -> Result<BlobStream, PullError> {
        self.send(&Request::Read(read, delivered)).await
    }

    /// Has the successor handle a notice about wrong bytes, and pass the notice on to the
    /// `member_count` other members that rank highest for `task` (`wrong_bytes::notify`). Returns
    /// whether the successor or any of those members has replied `true`. Depending on the kind of
    /// notice, `true` means that the recipient has recorded that clients may have received wrong
    /// bytes, that a client must not resume its download, or that the recipient has discarded its
    /// copy of the task.
    pub(super) async fn send_damage_notice(
        &self,
        task: TaskId,
        member_count: usize,
        notice: DamageNotice,
    ) -> bool {
        let reply = self
            .send(&Request::Notify(task, member_count, notice))
            .await;
        // The protocol has no boolean reply, so this error stands for `true`.
        matches!(reply, Err(PullError::UnsafeResume))
    }

    async fn send(&self, request: &Request) -> Result<BlobStream, PullError> {
        let connect = self.connect.get().ok_or(PullError::Stopping)?;
        loop {
            let connection = connect().await.or(Err(PullError::Stopping))?;
            match wire::request(connection, request).await {
                // The successor is itself being replaced, and its own successor will respond.
                // `times::PULSE` serves only as a short delay before the retry.
                Err(PullError::Stopping) => tokio::time::sleep(times::PULSE).await,
                reply => return reply,
            }
        }
    }
}
