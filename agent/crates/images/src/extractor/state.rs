//! What the extractor's jobs share, and their connection to containerd.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, UNIX_EPOCH};

use tokio::net::UnixStream;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::locks::DigestLocks;
use crate::containerd::{RuntimeClient, SNAPSHOTTER};
use crate::unpack::protocol::{AheadLimits, Ticket};

/// The limit on the pulls that are extracted at once. containerd unpacks further ones itself.
pub(super) const PULLS_MAX: usize = 8;

/// The limit on the images that are being unpacked ahead, or wait for it. Further ones are skipped.
pub(super) const AHEAD_MAX: usize = 16;

/// How long containerd has to answer the first query of a job or a sweep.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all jobs share. Everything that must outlast the process is in containerd.
pub(super) struct Extractor {
    containerd_socket: PathBuf,
    pub(super) pull_permits: Semaphore,
    pub(super) ahead_permits: Semaphore,
    /// Held by the one job that unpacks ahead, so that pulls get most of the machine.
    pub(super) ahead_turn: tokio::sync::Mutex<()>,
    /// Those of the latest job that has unpacked ahead.
    pub(super) ahead_limits: Mutex<Option<AheadLimits>>,
    /// Held for a snapshot's chain ID until it is committed.
    pub(super) snapshot_locks: DigestLocks,
    /// Held for a blob's digest until containerd has stored it.
    pub(super) blob_locks: DigestLocks,
    /// The leases of running jobs, which the sweep leaves alone.
    pub(super) leases_in_use: Mutex<BTreeSet<String>>,
    /// The jobs that wait for a layer's connection.
    pub(super) awaited_layers: Mutex<BTreeMap<Ticket, oneshot::Sender<UnixStream>>>,
    pub(super) next_ticket: AtomicU64,
}

impl Extractor {
    pub(super) fn new(containerd_socket: PathBuf) -> Self {
        // A late answer to an earlier process must match no ticket of this one.
        let first_ticket = UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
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
        }
    }

    /// Connects to containerd. Returns its snapshotter's folder too, or why this node cannot unpack.
    pub(super) async fn connect(&self) -> Result<(RuntimeClient, PathBuf), String> {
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
