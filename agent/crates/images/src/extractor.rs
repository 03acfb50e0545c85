//! The extractor: the process that writes images into containerd's snapshots, as root.
//!
//! It knows neither registries nor members. This file serves the agent's requests
//! (`unpack::protocol`), and `job` carries one out. `snapshots` turns layers into snapshots, and
//! `locks` lets jobs share that work. `space` watches the disk. `leases` and `sweep` manage the
//! leases that keep containerd's garbage collector away.

mod agent;
mod job;
mod leases;
mod locks;
mod snapshots;
mod space;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::agent::Agent;
use self::locks::DigestLocks;
use crate::containerd::{RuntimeClient, SNAPSHOTTER};
use crate::plan::{UnpackPlan, UnpackState};
use crate::unpack::protocol::{
    self, AheadLimits, HEARTBEAT_INTERVAL, Purpose, Reply, Request, Ticket,
};

/// The limit on the pulls that are extracted at once. containerd unpacks further ones itself.
const PULLS_MAX: usize = 8;

/// The limit on the images that are being unpacked ahead, or wait for it. Further ones are skipped.
const AHEAD_MAX: usize = 16;

/// How long containerd has to answer the first query of a job or a sweep.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all jobs share. Everything that must outlast the process is in containerd.
struct Extractor {
    containerd_socket: PathBuf,
    pull_permits: Semaphore,
    ahead_permits: Semaphore,
    /// Held by the one job that unpacks ahead, so that pulls get most of the machine.
    ahead_turn: tokio::sync::Mutex<()>,
    /// Those of the latest job that has unpacked ahead.
    ahead_limits: Mutex<Option<AheadLimits>>,
    /// Held for a snapshot's chain ID until it is committed.
    snapshot_locks: DigestLocks,
    /// Held for a blob's digest until containerd has stored it.
    blob_locks: DigestLocks,
    /// The leases of running jobs, which the sweep leaves alone.
    leases_in_use: Mutex<BTreeSet<String>>,
    /// The jobs that wait for a layer's connection.
    awaited_layers: Mutex<BTreeMap<Ticket, oneshot::Sender<UnixStream>>>,
    next_ticket: AtomicU64,
}

/// Serves agents on `listener`.
///
/// # Errors
/// Returns only if no connection can be accepted.
pub async fn serve(listener: UnixListener, containerd_socket: PathBuf) -> io::Result<()> {
    // A late answer to an earlier process must match no ticket of this one.
    let first_ticket = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let extractor = Arc::new(Extractor {
        containerd_socket,
        pull_permits: Semaphore::new(PULLS_MAX),
        ahead_permits: Semaphore::new(AHEAD_MAX),
        ahead_turn: tokio::sync::Mutex::default(),
        ahead_limits: Mutex::default(),
        snapshot_locks: DigestLocks::default(),
        blob_locks: DigestLocks::default(),
        leases_in_use: Mutex::default(),
        awaited_layers: Mutex::default(),
        next_ticket: AtomicU64::new(first_ticket.as_nanos() as u64),
    });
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

    /// Connects to containerd. Returns its snapshotter's folder too, or why this node cannot unpack.
    async fn connect(&self) -> Result<(RuntimeClient, PathBuf), String> {
        let socket = &self.containerd_socket;
        let connecting = async {
            let runtime = RuntimeClient::connect(socket).await?;
            let folder = runtime.snapshotter_directory().await?;
            io::Result::Ok((runtime, folder))
        };
        let response = timeout(CONNECT_TIMEOUT, connecting).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let (runtime, folder) = response.map_err(|error| match error.kind() {
            ErrorKind::Unsupported => "this containerd does not serve Kubernetes (CRI)".to_owned(),
            _ => format!("no containerd answers at {}: {error}", socket.display()),
        })?;
        check_snapshotter(&folder)?;
        if !folder.join("snapshots").is_dir() {
            let folder = folder.display();
            return Err(format!("the extractor cannot see containerd's {folder}"));
        }
        Ok((runtime, folder))
    }
}

/// Fails unless the name of the snapshotter's `directory` shows that it is overlayfs, containerd's
/// default. Other snapshotters load layers lazily, convert them, or keep them on a device whose
/// space the extractor cannot see.
fn check_snapshotter(directory: &Path) -> Result<(), String> {
    let name = directory.file_name().and_then(|name| name.to_str());
    match name.and_then(|name| name.strip_prefix("io.containerd.snapshotter.v1.")) {
        Some(SNAPSHOTTER) => Ok(()),
        Some(other) => Err(format!("its snapshotter is {other}, not {SNAPSHOTTER}")),
        None => Err(format!(
            "its runtime keeps images in {}, not in containerd's {SNAPSHOTTER} snapshotter",
            directory.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_other_snapshotter_or_directory() {
        let check = |path: &str| check_snapshotter(Path::new(path));
        assert_eq!(check("/a/io.containerd.snapshotter.v1.overlayfs"), Ok(()));
        for (path, expected_text) in [
            ("/a/io.containerd.snapshotter.v1.zfs", "snapshotter is zfs"),
            ("/a/io.containerd.snapshotter.v1.fuse-overlayfs", "is fuse-"),
            ("/var/lib/containers/storage", "in /var/lib/containers/"),
        ] {
            assert!(
                check(path).is_err_and(|reason| reason.contains(expected_text)),
                "{path}"
            );
        }
    }
}
