//! The byte counts and the recent pulls that users see, here called the *figures*. They survive
//! restarts and upgrades.
//!
//! An agent reads the figures of this node's earlier agents, its *predecessors*, from a file in the
//! cache directory, and adds its own. The metrics do not include the predecessors' figures,
//! because Prometheus expects a counter to start at zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darter_exchange::pull::DownloadSummary;
use darter_store::SavedFile;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::state::AdminState;

/// The file in the cache directory. Its body is a [`History`] as JSON.
const HISTORY_FILE: SavedFile = SavedFile {
    name: "history",
    version: 1,
};

/// The most pulls to report, enough for a few dozen images.
const PULLS_MAX: usize = 256;

/// The most peers whose bytes are saved under their own address. Nodes come and go, so the bytes of
/// all others are added up under [`OTHER_PEERS`].
const SAVED_PEERS_MAX: usize = 1024;
/// The placeholder address for the peers that are not saved individually.
const OTHER_PEERS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The time between two saves, and so the most that a crash loses.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a stopping agent waits for its last save, in case the disk is slow.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's byte counts and recent pulls up to some moment.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    traffic: Traffic,
    /// Newest first.
    pulls: Vec<DownloadSummary>,
}

/// The bytes that a node has received and sent.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Traffic {
    /// The bytes that this node's pulls have fetched from upstreams of any kind.
    pub(super) from_registries: u64,
    pub(super) from_peers: u64,
    /// The bytes from each peer, by the address at which that peer serves pieces.
    pub(super) by_peer: BTreeMap<SocketAddr, u64>,
    /// The part of `from_peers` that came from other zones.
    pub(super) from_other_zones: u64,
    pub(super) to_peers: u64,
    /// The bytes that bypassed the swarm: those of forwarded requests and blind tunnels, and the
    /// layers that the runtime got without the agent.
    pub(super) bypassed: u64,
    /// The part of `from_peers` that the node has downloaded only to serve other nodes. It does not
    /// count as traffic that darter has spared the registries.
    #[serde(rename = "spare")]
    pub(super) for_other_nodes: u64,
}

impl History {
    /// Reads what earlier agents have saved in the cache directory. This function blocks.
    #[must_use]
    pub fn load(directory: &Path) -> Self {
        let parse = |_version, body: &[u8]| serde_json::from_slice(body).ok();
        HISTORY_FILE.read(directory, parse).unwrap_or_default()
    }

    /// Returns whether nothing has happened between `earlier` and `self`.
    fn is_same_as(&self, earlier: &Self) -> bool {
        let newest_pull = |history: &Self| {
            let pull = history.pulls.first()?;
            Some((pull.task.clone(), pull.ended.clone()))
        };
        self.traffic == earlier.traffic && newest_pull(self) == newest_pull(earlier)
    }
}

impl Traffic {
    fn add(&mut self, other: &Self) {
        self.from_registries += other.from_registries;
        self.from_peers += other.from_peers;
        self.from_other_zones += other.from_other_zones;
        self.to_peers += other.to_peers;
        self.bypassed += other.bypassed;
        self.for_other_nodes += other.for_other_nodes;
        for (peer, bytes) in &other.by_peer {
            *self.by_peer.entry(*peer).or_default() += bytes;
        }
    }

    /// Limits `by_peer` to the peers that have sent most. The bytes of the rest go to
    /// [`OTHER_PEERS`].
    fn limit_peers(&mut self) {
        let mut peers = Vec::from_iter(std::mem::take(&mut self.by_peer));
        peers.sort_by_key(|(_, bytes)| Reverse(*bytes));
        for (rank, (peer, bytes)) in peers.into_iter().enumerate() {
            let key = if rank < SAVED_PEERS_MAX {
                peer
            } else {
                OTHER_PEERS
            };
            *self.by_peer.entry(key).or_default() += bytes;
        }
    }
}

impl AdminState {
    /// Returns the traffic of this agent and its predecessors.
    pub(super) fn traffic(&self) -> Traffic {
        let mut traffic = Traffic {
            from_registries: self.metrics.registry_bytes.get(),
            from_peers: self.metrics.peer_received_bytes.get(),
            by_peer: self.pulls.peer_traffic.bytes_by_peer(),
            from_other_zones: self.metrics.cross_zone_received_bytes.get(),
            to_peers: self.metrics.peer_sent_bytes.get(),
            bypassed: self.metrics.bypassed_bytes(),
            for_other_nodes: self.bytes_for_other_nodes(),
        };
        traffic.add(&self.predecessor_history.traffic);
        traffic
    }

    /// Returns the recent pulls of this agent and its predecessors, newest first.
    pub(super) fn recent_pulls(&self) -> Vec<DownloadSummary> {
        let predecessor_pulls = self.predecessor_history.pulls.iter().cloned();
        let pulls = self
            .pulls
            .ended_summaries()
            .into_iter()
            .chain(predecessor_pulls);
        pulls.take(PULLS_MAX).collect()
    }

    /// Saves the figures in `directory` every `SAVE_INTERVAL` if they have changed, and a last time
    /// when `stop` is cancelled.
    pub async fn save_history_until(self: Arc<Self>, directory: PathBuf, stop: CancellationToken) {
        let mut saved = self.predecessor_history.clone();
        while stop
            .run_until_cancelled(sleep(SAVE_INTERVAL))
            .await
            .is_some()
        {
            self.save_history(&directory, &mut saved).await;
        }
        let _ = timeout(LAST_SAVE_TIMEOUT, self.save_history(&directory, &mut saved)).await;
    }

    /// Writes the file, unless the figures are still those in `saved`, which has the figures of the
    /// last successful save.
    async fn save_history(&self, directory: &Path, saved: &mut Arc<History>) {
        let mut traffic = self.traffic();
        traffic.limit_peers();
        let history = Arc::new(History {
            traffic,
            pulls: self.recent_pulls(),
        });
        if history.is_same_as(saved) {
            return;
        }
        let write = {
            let directory = directory.to_owned();
            let history = history.clone();
            move || HISTORY_FILE.write(&directory, &serde_json::to_vec(&*history)?)
        };
        let written = spawn_blocking(write).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => *saved = history,
            // The debug level is enough, because the health check `cache` reports a failing disk.
            Err(error) => tracing::debug!(%error, "cannot save the history"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limiting_the_number_of_peers_preserves_the_sum_of_their_bytes() {
        // Each peer has sent as many bytes as its port number says.
        let peer_and_bytes = |port: u16| (SocketAddr::from(([10, 0, 0, 1], port)), u64::from(port));
        let mut traffic = Traffic {
            by_peer: (1..=3000).map(peer_and_bytes).collect(),
            ..Traffic::default()
        };
        traffic.limit_peers();
        assert_eq!(traffic.by_peer.len(), SAVED_PEERS_MAX + 1);
        assert_eq!(traffic.by_peer.values().sum::<u64>(), 3000 * 3001 / 2);
        let (busiest_peer, _) = peer_and_bytes(3000);
        assert!(traffic.by_peer.contains_key(&busiest_peer));
    }
}
