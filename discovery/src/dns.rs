//! Bootstrap addresses from DNS, as a headless Kubernetes service publishes them: SRV records, or
//! else A and AAAA records with the gossip port.
//!
//! A *bootstrap address*, or *seed* in this crate, is one that an agent contacts to join the
//! cluster. A *source* is one configured way to find such addresses.
//!
//! [`DnsQuery`] describes the lookup, `run` schedules it, and the module `lookup` performs it. A
//! name is resolved again when its records expire. The last successful result stays in use while
//! the resolver is unavailable. An empty result counts as successful.

mod lookup;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::backoff::Backoff;
use crate::index::SourceId;
use crate::refresh;
use crate::update::SourceUpdate;
use lookup::{DnsClient, LookupRound};

/// Timeout for a *round*, which is all the queries that resolve the name once. It leaves time for
/// the A and AAAA queries after the SRV queries for both of `DnsQuery::srv_names` have timed out.
const ROUND_TIMEOUT: Duration = Duration::from_secs(16);

/// The maximum retry delay. It is shorter than for other sources, because a query costs only one
/// packet. Agents that start at the same time as the cluster's DNS server also need quick retries.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// The longest time for which an empty result is cached. Negative TTLs can be hours, but a new
/// service's name appears within seconds.
const NEGATIVE_TTL_MAX: Duration = Duration::from_secs(5);

/// A name to resolve and the resolvers to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsQuery {
    /// The name, always treated as fully qualified. The host's search list is not used. A name that
    /// starts with an underscore, such as `_gossip._udp.darter.example.org`, is queried only for
    /// SRV records.
    pub name: String,
    /// The gossip port for the addresses from A and AAAA records, if no SRV record gives a port.
    pub port: u16,
    /// The resolvers. If empty, the system's are used.
    pub servers: Vec<SocketAddr>,
}

impl DnsQuery {
    /// The names to query for SRV records, best first. The name with the prefix `_gossip._udp.`
    /// comes first, because its records have only the gossip port. Without that prefix, a
    /// Kubernetes service lists all its named ports.
    fn srv_names(&self) -> Vec<String> {
        let name = self.name.trim_end_matches('.');
        if name.starts_with('_') {
            return vec![format!("{name}.")];
        }
        vec![format!("_gossip._udp.{name}."), format!("{name}.")]
    }

    /// Describes the query for the operator. The text names the resolver, because a wrong resolver
    /// can be why nothing is found: only a Kubernetes cluster's own resolver knows its services.
    pub(crate) fn describe(&self) -> String {
        let (servers, resolver_label) = match self.servers.as_slice() {
            [] => (lookup::system_servers(), "this host's resolver"),
            servers => (servers.to_vec(), "the resolver"),
        };
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        let resolvers = format!("{resolver_label} {}", servers.join(", "));
        format!(
            "the name {} (resolved by {})",
            self.name,
            resolvers.trim_end()
        )
    }

    /// The name to query for A and AAAA records, or `None` if it is only queried for SRV records.
    fn host_name(&self) -> Option<String> {
        let name = self.name.trim_end_matches('.');
        (!name.starts_with('_')).then(|| format!("{name}."))
    }
}

/// Resolves the name repeatedly until `updates` is closed.
pub(crate) async fn run(source: SourceId, query: DnsQuery, updates: mpsc::Sender<SourceUpdate>) {
    let mut client = DnsClient::default();
    let mut backoff = Backoff::up_to(DELAY_MAX);
    let mut is_failing = false;
    loop {
        let answer = tokio::select! {
            answer = tokio::time::timeout(ROUND_TIMEOUT, client.resolve(&query)) => answer,
            () = updates.closed() => return,
        };
        let wait = match answer.unwrap_or(Err(lookup::LookupError::Timeout)) {
            Ok(round) => {
                let wait = round_delay(&round, &mut backoff, rand::random());
                let was_failing = std::mem::replace(&mut is_failing, !round.all_queries_answered);
                if was_failing && round.all_queries_answered {
                    tracing::info!(name = query.name, "the seed name resolves again");
                }
                let update = SourceUpdate {
                    source,
                    seeds: round.seeds,
                    all_queries_answered: round.all_queries_answered,
                };
                if updates.send(update).await.is_err() {
                    return;
                }
                wait
            }
            Err(failure) => {
                // The failure is not logged if the previous round also failed, or had an unanswered
                // A or AAAA query. No update is sent, so the source's previous addresses stay in
                // use.
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(
                        name = query.name,
                        %failure,
                        "cannot resolve the seed name, retrying"
                    );
                }
                // The host's resolvers may have changed, or a socket may be broken.
                client.drop_resolver();
                let jitter = rand::random();
                backoff.failed(jitter)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = updates.closed() => return,
        }
    }
}

/// Returns the delay until the next round, which is usually the records' TTL within the bounds that
/// `refresh::after` applies. After a round with an unanswered query, the backoff's delay is
/// returned if it is shorter. `jitter` is a random number from 0 to 1.
fn round_delay(round: &LookupRound, backoff: &mut Backoff, jitter: f64) -> Duration {
    let ttl = if round.seeds.is_empty() {
        round.ttl.min(NEGATIVE_TTL_MAX)
    } else {
        round.ttl
    };
    let until_refresh = refresh::after(ttl, jitter);
    if round.all_queries_answered {
        backoff.succeeded();
        return until_refresh;
    }
    let until_retry = backoff.failed(jitter);
    until_refresh.min(until_retry)
}

#[cfg(test)]
mod tests;
