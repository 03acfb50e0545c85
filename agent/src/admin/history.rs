//! The byte counts and the recent pulls that users see. They continue over restarts and upgrades.
//!
//! An agent reads the figures of this node's earlier agents, its *predecessors*, from a file in the
//! cache directory, and adds its own. The metrics are not part of this: Prometheus expects a
//! counter to start at zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darter_exchange::pull::EndedPull;
use darter_store::SavedFile;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::state::AdminState;

/// The file in the cache directory. Its body is a [`History`] as JSON.
const FILE: SavedFile = SavedFile {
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

/// How long a slow disk may hold up a stop for the last save.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's byte counts and recent pulls up to some moment.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    traffic: Traffic,
    /// Newest first.
    pulls: Vec<EndedPull>,
}

/// The bytes that a node has received and sent.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Traffic {
    /// The bytes that the swarm has fetched from upstreams of any kind.
    pub(super) from_registries: u64,
    pub(super) from_peers: u64,
    /// The bytes from each peer, by the address at which that peer serves pieces.
    pub(super) by_peer: BTreeMap<SocketAddr, u64>,
    /// The part of `from_peers` that came from other zones.
    pub(super) from_other_zones: u64,
    pub(super) to_peers: u64,
    /// The bytes that clients got without the swarm.
    pub(super) bypassed: u64,
    /// The part of `from_peers` that the node has downloaded only to serve other nodes. It does not
    /// count as traffic that darter has spared the registries.
    #[serde(rename = "spare")]
    pub(super) for_other_nodes: u64,
}

impl History {
    /// Reads what earlier agents have saved in the cache directory. Blocking.
    #[must_use]
    pub fn load(directory: &Path) -> Self {
        let parse = |_version, body: &[u8]| serde_json::from_slice(body).ok();
        FILE.read(directory, parse).unwrap_or_default()
    }

    /// Returns whether nothing has happened between `earlier` and this.
    fn is_same_as(&self, earlier: &Self) -> bool {
        let newest = |history: &Self| {
            let pull = history.pulls.first()?;
            Some((pull.task.clone(), pull.ended.clone()))
        };
        self.traffic == earlier.traffic && newest(self) == newest(earlier)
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
    pub(super) fn recent_pulls(&self) -> Vec<EndedPull> {
        let earlier = self.predecessor_history.pulls.iter().cloned();
        let pulls = self.pulls.ended().into_iter().chain(earlier);
        pulls.take(PULLS_MAX).collect()
    }

    /// Saves the figures in `directory` whenever they have changed, and once more after `stop`.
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

    /// Writes the file, unless the figures are still those in `saved`.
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
            move || FILE.write(&directory, &serde_json::to_vec(&*history)?)
        };
        let written = spawn_blocking(write).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => *saved = history,
            // The health check `cache` reports a disk that fails.
            Err(error) => tracing::debug!(%error, "cannot save the history"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_of_all_peers_survives_their_limit() {
        let peer = |port: u16| (SocketAddr::from(([10, 0, 0, 1], port)), u64::from(port));
        let mut traffic = Traffic {
            by_peer: (1..=3000).map(peer).collect(),
            ..Traffic::default()
        };
        traffic.limit_peers();
        assert_eq!(traffic.by_peer.len(), SAVED_PEERS_MAX + 1);
        assert_eq!(traffic.by_peer.values().sum::<u64>(), 3000 * 3001 / 2);
        assert!(traffic.by_peer.contains_key(&peer(3000).0));
    }
}
