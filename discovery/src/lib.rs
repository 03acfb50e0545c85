//! Where the first members of a cluster are found: a stream of seed addresses from any number of sources.
//!
//! Read in this order: `index` (pure: what every source says, and the union of it), `backoff` (pure: when to ask again), `list`
//! (what a configuration, a `file` and a `web` server give), then the sources that are asked otherwise ([`dns`], [`kubernetes`]).
//! [`Discovery`] owns their tasks, [`Seeds`] is what gossip has of it.
//!
//! Seeds are gossip addresses to knock at, nothing more: whoever answers there still has to prove that it is a member.
//! Not here: gossip, members, configuration files.

mod backoff;
pub mod dns;
mod file;
pub mod fixed;
mod index;
pub mod kubernetes;
mod list;
mod seeds;
#[cfg(test)]
mod testing;
mod web;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use darter_common::route;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use fixed::{Address, AddressError};
use index::{Index, SourceId};
use list::List;
use seeds::Findings;
pub use seeds::Seeds;

/// How long a source that finds nothing holds up the first round. A node whose DNS is down is still a working proxy,
/// so it must not stay unready for longer than a kubelet's first probes.
pub const FIRST_ROUND_PATIENCE: Duration = Duration::from_secs(3);

/// Updates on their way to the index. Every source sends at most a few a minute; when it is full, the source waits.
const UPDATES_QUEUED_MAX: usize = 16;

/// A place to learn seed addresses from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A list, given by the operator.
    Fixed {
        /// The gossip addresses of some members, by number or by name.
        addresses: Vec<Address>,
    },
    /// A file of such addresses, one per line.
    File {
        /// Where it is. It need not be there yet.
        path: PathBuf,
    },
    /// The same list from a web server.
    Web {
        /// Where it is asked for, over http or https.
        url: http::Uri,
    },
    /// A name that DNS has records of.
    Dns(dns::Query),
    /// Objects of a Kubernetes API server.
    Kubernetes(kubernetes::Query),
    /// Members that a former run of this agent knew. Worth a knock, but nothing that discovery has found.
    Remembered {
        /// Their gossip addresses.
        addresses: Vec<Address>,
    },
}

/// Addresses of a list that are named when it gives nothing.
const NAMED_MAX: usize = 4;

impl Source {
    /// Whether it is there to find somebody: not what a former run knew, nor a list that is empty on purpose.
    fn is_to_find(&self) -> bool {
        !matches!(self, Self::Remembered { .. })
            && *self
                != Self::Fixed {
                    addresses: Vec::new(),
                }
    }

    /// What is asked and whom, for a person who wants to know why nothing comes of it.
    fn describe(&self) -> String {
        match self {
            Self::Fixed { addresses } | Self::Remembered { addresses } => {
                let named: Vec<_> = addresses
                    .iter()
                    .take(NAMED_MAX)
                    .map(ToString::to_string)
                    .collect();
                let more = if addresses.len() > NAMED_MAX {
                    ", ..."
                } else {
                    ""
                };
                format!("the list {}{more}", named.join(", "))
            }
            Self::File { path } => format!("the file {}", path.display()),
            Self::Web { url } => format!("the list at {url}"),
            Self::Dns(query) => query.describe(),
            Self::Kubernetes(query) => query.describe(),
        }
    }
}

/// What a driver reports after it asked its source.
#[derive(Debug)]
struct Update {
    source: SourceId,
    /// All that the source says now; it replaces what it said before.
    seeds: BTreeSet<SocketAddr>,
    /// Whether the source could answer for everything it was asked. The first such answer ends its first round.
    complete: bool,
}

/// All sources of one agent, and the tasks that ask them. Dropping it stops them at once.
#[derive(Debug)]
pub struct Discovery {
    /// The union of what the sources say, without the agent's own addresses. Changes when the set does, or what the
    /// configured sources have to do with it.
    pub seeds: watch::Receiver<BTreeSet<SocketAddr>>,
    /// Turns true, once, when every source has answered or [`FIRST_ROUND_PATIENCE`] is over.
    pub first_round: watch::Receiver<bool>,
    link: Seeds,
    tasks: JoinSet<()>,
}

impl Discovery {
    /// Starts one task per source. `own` are the addresses that this agent is reached at: they are never seeds, and those
    /// on loopback are only for an agent that is itself reached there. An unspecified one, as in `0.0.0.0:8002`, stands
    /// for that port at every address of this host.
    ///
    /// Must be called within a tokio runtime. Nothing here fails: a source that cannot answer is asked again.
    #[must_use]
    pub fn start(sources: Vec<Source>, own: Vec<SocketAddr>) -> Self {
        let (seeds_tx, seeds) = watch::channel(BTreeSet::new());
        let (first_round_tx, first_round) = watch::channel(sources.is_empty());
        let (updates_tx, updates) = mpsc::channel(UPDATES_QUEUED_MAX);
        let mut tasks = JoinSet::new();
        let waiting: BTreeSet<SourceId> = (0..sources.len()).map(SourceId).collect();
        let (silent, aside) = waiting
            .iter()
            .copied()
            .partition(|id| sources[id.0].is_to_find());
        let (findings_tx, findings) = watch::channel(Findings {
            silent,
            ..Findings::default()
        });
        let link = Seeds {
            addresses: seeds.clone(),
            findings: Some(findings),
            sources: sources.clone().into(),
            joined: watch::Sender::new(false),
        };
        for (at, source) in sources.into_iter().enumerate() {
            let updates = updates_tx.clone();
            let id = SourceId(at);
            match source {
                Source::Fixed { addresses } | Source::Remembered { addresses } => {
                    tasks.spawn(List::new(id, updates).keep(addresses))
                }
                Source::File { path } => tasks.spawn(file::run(path, List::new(id, updates))),
                Source::Web { url } => tasks.spawn(web::run(url, List::new(id, updates))),
                Source::Dns(query) => tasks.spawn(dns::run(id, query, updates)),
                Source::Kubernetes(query) => {
                    tasks.spawn(kubernetes::run(id, query, updates, link.joined.subscribe()))
                }
            };
        }
        let everywhere = own
            .iter()
            .filter(|own| own.ip().is_unspecified())
            .map(SocketAddr::port)
            .collect();
        let collector = Collector {
            index: Index::new(own),
            everywhere,
            waiting,
            aside,
            seeds: seeds_tx,
            findings: findings_tx,
            first_round: first_round_tx,
        };
        tasks.spawn(collector.run(updates));
        Self {
            seeds,
            first_round,
            link,
            tasks,
        }
    }

    /// Stops all tasks and waits for them.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Owns the index: takes updates one by one, publishes the union when it changes, and ends the first round.
struct Collector {
    index: Index,
    /// The ports at which this agent listens at all addresses of its host.
    everywhere: BTreeSet<u16>,
    /// Sources whose first round is not over.
    waiting: BTreeSet<SourceId>,
    /// Sources that are not there to find anybody.
    aside: BTreeSet<SourceId>,
    seeds: watch::Sender<BTreeSet<SocketAddr>>,
    findings: watch::Sender<Findings>,
    first_round: watch::Sender<bool>,
}

impl Collector {
    async fn run(mut self, mut updates: mpsc::Receiver<Update>) {
        let patience = Instant::now() + FIRST_ROUND_PATIENCE;
        loop {
            tokio::select! {
                // Without sources there is nothing to do; with some, their tasks never end by themselves.
                update = updates.recv() => match update {
                    Some(update) => self.take(update),
                    None => return,
                },
                () = tokio::time::sleep_until(patience), if !self.waiting.is_empty() => {
                    tracing::warn!(sources = self.waiting.len(), "discovery has found nothing yet, going on without");
                    self.waiting.clear();
                }
            }
            if self.waiting.is_empty() {
                // After the seeds, so that who waits for the round finds them there.
                self.first_round
                    .send_if_modified(|over| !std::mem::replace(over, true));
            }
        }
    }

    fn take(&mut self, update: Update) {
        if update.complete {
            self.waiting.remove(&update.source);
        }
        let mut seeds = update.seeds;
        let silent = seeds.is_empty() && !self.aside.contains(&update.source);
        let own = drop_own(&mut seeds, &self.everywhere);
        let union = self.index.apply(update.source, seeds);
        let found = self.index.found(|source| !self.aside.contains(source));
        let news = self.findings.send_if_modified(|findings| {
            let moved = if silent {
                findings.silent.insert(update.source)
            } else {
                findings.silent.remove(&update.source)
            };
            let known = findings.own.len();
            findings.own.extend(own);
            std::mem::replace(&mut findings.found, found) != found
                || moved
                || findings.own.len() != known
        });
        match union {
            Some(union) => {
                tracing::info!(seeds = union.len(), "seed addresses changed");
                self.seeds.send_replace(union);
            }
            // The same addresses, and who has them from where is new.
            None if news => self.seeds.send_modify(|_| {}),
            None => {}
        }
    }
}

/// Seeds that are looked at for being this host's: as many as the index keeps, and the addresses that a host may have.
const LOOKED_AT_MAX: usize = index::SEEDS_PER_SOURCE_MAX + 64;

/// Takes out, and gives, what reaches this very agent, which listens at these ports of all addresses of its host.
fn drop_own(seeds: &mut BTreeSet<SocketAddr>, ports: &BTreeSet<u16>) -> Vec<SocketAddr> {
    if ports.is_empty() {
        return Vec::new();
    }
    let looked_at = seeds.iter().take(LOOKED_AT_MAX);
    let own: Vec<_> = looked_at
        .filter(|seed| ports.contains(&seed.port()) && is_here(**seed))
        .copied()
        .collect();
    seeds.retain(|seed| !own.contains(seed));
    own
}

/// Whether an address is one of this host's: packets to it would come from itself. (Binding to it would say yes to all where
/// `ip_nonlocal_bind` is set.)
fn is_here(seed: SocketAddr) -> bool {
    route::source(seed.ip()) == Some(seed.ip())
}

/// An error with its causes, each thing said once: libraries repeat some of them.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in
        std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string)
    {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests;
