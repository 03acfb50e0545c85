//! Finds the first members of a cluster: a stream of bootstrap addresses from any number of
//! sources.
//!
//! Suggested reading order: `index` (the union of all sources), `backoff` (retry delays), `fixed`
//! (the syntax of an address), `list` (addresses from the configuration, a `file` or a `web`
//! server), then [`dns`] with `refresh` (the delay between its queries), and [`kubernetes`]. Each
//! source sends its results as an `update`. [`Discovery`] owns the sources' tokio tasks, and
//! [`Seeds`] is the handle through which the agent's gossip reads the addresses.
//!
//! A *bootstrap address* is a gossip address that an agent contacts to join the cluster. The agent
//! at that address must still prove its membership. Other crates handle gossip, membership and the
//! configuration file.
//!
//! The names in this crate, such as [`Seeds`], [`SeedSource`] and [`SeedAddress`], call a bootstrap
//! address a *seed*. That has nothing to do with an agent in the role of a seed, which stores blobs
//! for the others.

#![warn(missing_docs)]

pub mod backoff;
pub mod dns;
mod file;
pub mod fixed;
pub mod index;
pub mod kubernetes;
mod list;
pub mod refresh;
mod seeds;
#[cfg(test)]
mod testing;
mod update;
mod web;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use darter_common::route;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use fixed::{SeedAddress, SeedAddressError};
use index::{SeedIndex, SourceId};
use list::SeedList;
pub use seeds::Seeds;
use seeds::SourceResults;
use update::SourceUpdate;

/// How long a source without a result can delay the *first round*, which ends when every source has
/// answered once. A node whose DNS is down is still a working proxy, so its agent must become ready
/// in time for the kubelet's first readiness probes.
pub const FIRST_ROUND_TIMEOUT: Duration = Duration::from_secs(3);

/// Capacity of the update queue. Each source sends at most a few updates a minute, and waits if the
/// queue is full.
const UPDATES_QUEUED_MAX: usize = 16;

/// A source of bootstrap addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedSource {
    /// A list from the configuration.
    Fixed {
        /// The gossip addresses of some members, as IP addresses or host names.
        addresses: Vec<SeedAddress>,
    },
    /// A file of IP addresses or host names, one per line.
    File {
        /// The file's path. It need not exist yet.
        path: PathBuf,
    },
    /// A list of IP addresses or host names from a web server.
    Web {
        /// The list's http or https URL.
        url: http::Uri,
    },
    /// A DNS name.
    Dns(dns::DnsQuery),
    /// Objects of a Kubernetes API server.
    Kubernetes(kubernetes::KubernetesQuery),
    /// Members that the agent knew before its last restart. They are contacted, but
    /// [`Seeds::found`] counts only the addresses from the configured sources.
    Remembered {
        /// Their gossip addresses.
        addresses: Vec<SeedAddress>,
    },
}

/// Limit on the addresses that are shown in the description of a list.
const DESCRIBED_ADDRESSES_MAX: usize = 4;

impl SeedSource {
    /// Whether the source is expected to find members. Remembered members and a deliberately empty
    /// list are not.
    fn expects_members(&self) -> bool {
        match self {
            Self::Remembered { .. } => false,
            Self::Fixed { addresses } => !addresses.is_empty(),
            Self::File { .. } | Self::Web { .. } | Self::Dns(_) | Self::Kubernetes(_) => true,
        }
    }

    /// Describes the source for an operator who wants to know why it yields no address.
    fn describe(&self) -> String {
        match self {
            Self::Fixed { addresses } | Self::Remembered { addresses } => {
                let shown: Vec<_> = addresses
                    .iter()
                    .take(DESCRIBED_ADDRESSES_MAX)
                    .map(ToString::to_string)
                    .collect();
                let more = if addresses.len() > DESCRIBED_ADDRESSES_MAX {
                    ", ..."
                } else {
                    ""
                };
                format!("the list {}{more}", shown.join(", "))
            }
            Self::File { path } => format!("the file {}", path.display()),
            Self::Web { url } => format!("the list at {}", darter_common::url::redact(url)),
            Self::Dns(query) => query.describe(),
            Self::Kubernetes(query) => query.describe(),
        }
    }
}

/// An agent's sources and the tokio tasks that query them. Dropping it stops the tasks immediately.
#[derive(Debug)]
pub struct Discovery {
    /// The bootstrap addresses of all sources, without the agent's own. The channel also signals a
    /// change if the set stays the same, but the configured sources' results have changed. For
    /// example, a DNS name may now yield an address that was so far only that of a remembered
    /// member.
    pub seeds: watch::Receiver<BTreeSet<SocketAddr>>,
    /// Becomes true once every source has answered or [`FIRST_ROUND_TIMEOUT`] has passed.
    pub first_round: watch::Receiver<bool>,
    /// The handle through which the agent's gossip reads the addresses. Gossip gets a clone of it.
    handle: Seeds,
    tasks: JoinSet<()>,
}

impl Discovery {
    /// Starts one tokio task per source.
    ///
    /// `own_addresses` lists this agent's addresses, which never count as bootstrap addresses. A
    /// source's loopback addresses are ignored unless one of `own_addresses` is on loopback. An
    /// unspecified address in `own_addresses`, such as `0.0.0.0:8002`, stands for that port on
    /// every address of this host.
    ///
    /// Must be called within a tokio runtime. This cannot fail, since a failing source is retried.
    #[must_use]
    pub fn start(sources: Vec<SeedSource>, own_addresses: Vec<SocketAddr>) -> Self {
        let (seeds_tx, seeds) = watch::channel(BTreeSet::new());
        let (first_round_tx, first_round) = watch::channel(sources.is_empty());
        let (updates_tx, updates) = mpsc::channel(UPDATES_QUEUED_MAX);
        let mut tasks = JoinSet::new();
        let pending_sources: BTreeSet<SourceId> = (0..sources.len()).map(SourceId).collect();
        // A source that is expected to find members counts as empty until it returns an address.
        // The other sources are optional, and never count as empty.
        let (empty_sources, optional_sources) = pending_sources
            .iter()
            .copied()
            .partition(|&SourceId(position)| sources[position].expects_members());
        let (results_tx, results) = watch::channel(SourceResults {
            empty_sources,
            ..SourceResults::default()
        });
        let handle = Seeds {
            addresses: seeds.clone(),
            results: Some(results),
            sources: sources.clone().into(),
            joined: watch::Sender::new(false),
        };
        for (position, source) in sources.into_iter().enumerate() {
            let updates = updates_tx.clone();
            let id = SourceId(position);
            match source {
                SeedSource::Fixed { addresses } | SeedSource::Remembered { addresses } => {
                    tasks.spawn(SeedList::new(id, updates).run_fixed(addresses))
                }
                SeedSource::File { path } => {
                    tasks.spawn(file::run(path, SeedList::new(id, updates)))
                }
                SeedSource::Web { url } => tasks.spawn(web::run(url, SeedList::new(id, updates))),
                SeedSource::Dns(query) => tasks.spawn(dns::run(id, query, updates)),
                // This source watches its objects only while the agent has not joined a cluster.
                SeedSource::Kubernetes(query) => tasks.spawn(kubernetes::run(
                    id,
                    query,
                    updates,
                    handle.joined.subscribe(),
                )),
            };
        }
        let wildcard_ports = own_addresses
            .iter()
            .filter(|address| address.ip().is_unspecified())
            .map(SocketAddr::port)
            .collect();
        let collector = SeedCollector {
            index: SeedIndex::new(own_addresses),
            wildcard_ports,
            pending_sources,
            optional_sources,
            seeds: seeds_tx,
            results: results_tx,
            first_round: first_round_tx,
        };
        tasks.spawn(collector.run(updates));
        Self {
            seeds,
            first_round,
            handle,
            tasks,
        }
    }

    /// Waits until every source has answered or [`FIRST_ROUND_TIMEOUT`] has passed.
    pub async fn first_round(&self) {
        // An error means that the tasks have ended.
        let _ = self.first_round.clone().wait_for(|is_over| *is_over).await;
    }

    /// Stops the tokio tasks that `start` has spawned, and waits for them.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Owns the [`SeedIndex`]. It applies the sources' updates, publishes the union of their addresses
/// when that changes, and ends the first round.
struct SeedCollector {
    index: SeedIndex,
    /// The ports on which this agent listens on all of the host's addresses.
    wildcard_ports: BTreeSet<u16>,
    /// The sources for which the first round still waits. The set is cleared after
    /// `FIRST_ROUND_TIMEOUT`.
    pending_sources: BTreeSet<SourceId>,
    /// Sources that are not expected to find members.
    optional_sources: BTreeSet<SourceId>,
    seeds: watch::Sender<BTreeSet<SocketAddr>>,
    results: watch::Sender<SourceResults>,
    first_round: watch::Sender<bool>,
}

impl SeedCollector {
    async fn run(mut self, mut updates: mpsc::Receiver<SourceUpdate>) {
        let deadline = Instant::now() + FIRST_ROUND_TIMEOUT;
        loop {
            tokio::select! {
                // The channel closes only if there are no sources, since their tasks never end on
                // their own.
                update = updates.recv() => match update {
                    Some(update) => self.apply(update),
                    None => return,
                },
                () = tokio::time::sleep_until(deadline), if !self.pending_sources.is_empty() => {
                    tracing::warn!(
                        sources = self.pending_sources.len(),
                        "some discovery sources have not answered yet; continuing without waiting \
                         for them"
                    );
                    self.pending_sources.clear();
                }
            }
            if self.pending_sources.is_empty() {
                // The end of the first round is published after the addresses, so that whoever
                // waits for it finds the addresses in place.
                self.first_round
                    .send_if_modified(|is_over| !std::mem::replace(is_over, true));
            }
        }
    }

    /// Applies a source's update, and publishes what has changed.
    fn apply(&mut self, update: SourceUpdate) {
        // One lookup can take several queries, such as A and AAAA in DNS. If only some were
        // answered, the addresses are used, but the first round still waits for the source.
        if update.all_queries_answered {
            self.pending_sources.remove(&update.source);
        }
        let mut seeds = update.seeds;
        let is_unexpectedly_empty =
            seeds.is_empty() && !self.optional_sources.contains(&update.source);
        let own_addresses = remove_own_addresses(&mut seeds, &self.wildcard_ports);
        let changed_union = self.index.apply(update.source, seeds);
        let found = self
            .index
            .addresses_of_sources(|source| !self.optional_sources.contains(source));
        let results_changed = self.results.send_if_modified(|results| {
            let empty_changed = if is_unexpectedly_empty {
                results.empty_sources.insert(update.source)
            } else {
                results.empty_sources.remove(&update.source)
            };
            let own_count_before = results.own_addresses.len();
            results.own_addresses.extend(own_addresses);
            let own_changed = results.own_addresses.len() != own_count_before;
            let found_changed = results.found != found;
            results.found = found;
            found_changed || empty_changed || own_changed
        });
        self.results.send_modify(|results| {
            results.answered_at.insert(update.source, Instant::now());
        });
        match changed_union {
            Some(union) => {
                tracing::info!(seeds = union.len(), "the bootstrap addresses have changed");
                self.seeds.send_replace(union);
            }
            // The union is the same, but `results` has changed. The empty modification makes
            // `Seeds::changed` report that too.
            None if results_changed => self.seeds.send_modify(|_| {}),
            None => {}
        }
    }
}

/// Limit on the addresses that are checked for being local: as many as the index keeps per source,
/// plus an allowance for the host's own addresses.
const LOCAL_CHECKS_MAX: usize = index::SEEDS_PER_SOURCE_MAX + 64;

/// Removes and returns the addresses that point at this agent, which listens on `wildcard_ports` on
/// all of the host's addresses.
fn remove_own_addresses(
    seeds: &mut BTreeSet<SocketAddr>,
    wildcard_ports: &BTreeSet<u16>,
) -> Vec<SocketAddr> {
    if wildcard_ports.is_empty() {
        return Vec::new();
    }
    let candidates = seeds.iter().take(LOCAL_CHECKS_MAX);
    let own_addresses: Vec<_> = candidates
        .filter(|seed| wildcard_ports.contains(&seed.port()) && is_local(**seed))
        .copied()
        .collect();
    seeds.retain(|seed| !own_addresses.contains(seed));
    own_addresses
}

/// Whether an address belongs to this host. For a packet to one of the host's own addresses, the
/// kernel chooses that same address as the source. Binding a socket to the address would not tell,
/// since that always succeeds if the sysctl `ip_nonlocal_bind` is set.
fn is_local(seed: SocketAddr) -> bool {
    route::source_address(seed.ip()) == Some(seed.ip())
}

#[cfg(test)]
mod tests;
