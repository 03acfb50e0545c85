//! The extractor: the process that writes images into containerd's snapshots, as root.
//!
//! It knows neither registries nor members. This file serves the agent's requests
//! (`unpack::protocol`), and `job` carries one out. `snapshots` turns layers into snapshots, and
//! `locks` lets jobs share that work. `space` watches the disk. `leases` and `sweep` manage the
//! leases that keep containerd's garbage collector away.

mod agent;
mod error;
mod job;
mod leases;
mod locks;
mod snapshots;
mod space;
mod state;
mod sweep;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use darter_common::lock::lock;
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::agent::Agent;
use self::state::Extractor;
use crate::plan::{UnpackPlan, UnpackState};
use crate::unpack::protocol::{self, HEARTBEAT_INTERVAL, Purpose, Reply, Request};

/// Serves agents on `listener`.
///
/// # Errors
/// Returns only if no connection can be accepted.
pub async fn serve(listener: UnixListener, containerd_socket: PathBuf) -> io::Result<()> {
    let extractor = Arc::new(Extractor::new(containerd_socket));
    let mut tasks = JoinSet::new();
    tasks.spawn(sweep::run(extractor.clone()));
    loop {
        let (connection, _) = listener.accept().await?;
        while tasks.try_join_next().is_some() {}
        tasks.spawn(extractor.clone().serve_connection(connection));
    }
}

impl Extractor {
    async fn serve_connection(self: Arc<Self>, mut connection: UnixStream) {
        match protocol::receive(&mut connection).await {
            Ok(Request::Job(plan, purpose)) => self.serve_job(connection, &plan, purpose).await,
            Ok(Request::Layer(ticket)) => {
                if let Some(job) = lock(&self.awaited_layers).remove(&ticket) {
                    let _ = job.send(connection);
                }
            }
            Err(error) => tracing::warn!(%error, "cannot read the agent's request"),
        }
    }

    /// Runs a job to its end. If the agent goes away, the job is cancelled, but still cleans up.
    async fn serve_job(&self, mut connection: UnixStream, plan: &UnpackPlan, purpose: Purpose) {
        let (state, mut states) = watch::channel(UnpackState::Waiting);
        let (replies, mut queued_replies) = mpsc::channel(1);
        let has_gone = CancellationToken::new();
        let (mut reader, mut writer) = connection.split();
        let talk = async {
            loop {
                let reply = tokio::select! {
                    biased;
                    // The agent says nothing more, so this is the connection's end.
                    _ = reader.read_u8() => break,
                    changed = states.changed() => match changed {
                        Ok(()) => Reply::State(states.borrow_and_update().clone()),
                        Err(_) => break,
                    },
                    Some(reply) = queued_replies.recv() => reply,
                    () = sleep(HEARTBEAT_INTERVAL) => Reply::State(states.borrow().clone()),
                };
                if protocol::send(&mut writer, &reply).await.is_err() {
                    break;
                }
            }
            has_gone.cancel();
        };
        let agent = Agent {
            extractor: self,
            state,
            replies,
            has_gone: has_gone.clone(),
        };
        tokio::join!(talk, job::run(self, agent, plan, purpose));
    }
}
