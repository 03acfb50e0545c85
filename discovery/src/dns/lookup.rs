//! One *round* of DNS queries for a name: its SRV records and their targets' addresses, or else its
//! own addresses.
//!
//! The results are *seeds*: the addresses that an agent contacts to join the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use tokio::time::timeout;

use super::DnsQuery;
use crate::index::SEEDS_PER_SOURCE_MAX;

/// Timeout per query before the next server is tried, or the same one again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a name's SRV records, since some resolvers ignore such queries.
const SRV_TIMEOUT: Duration = Duration::from_secs(3);

/// How many rounds in a row a name's SRV query may fail while its last records stay in use. After
/// that, the round goes on to the next SRV name or to the address records. Their results replace
/// the old records, although such a result may have another port than the gossip port.
const SRV_FAILURES_MAX: u32 = 5;

/// Concurrent lookups of SRV targets whose addresses were not included in the response.
const CONCURRENT_LOOKUPS: usize = 8;

/// The TTL of a result that specifies none. While a round is assembled, a TTL of `Duration::MAX`
/// means that no response has specified one yet.
const TTL_DEFAULT: Duration = Duration::from_secs(5);

/// A failed lookup. Usually the resolver or the network is at fault, so a retry may succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("the host's resolver configuration cannot be used: {0}")]
    System(#[source] NetError),
    #[error("{0}")]
    Resolver(#[from] NetError),
    #[error("the resolver refuses to answer for this name")]
    Refused,
    /// The records do not fit in a response, and no other query has found addresses. The operator
    /// must fix this.
    #[error(
        "the name has more records than fit in a DNS response; publish some of them under a \
         separate name, or use another source"
    )]
    TooManyRecords,
    #[error("no complete answer in time")]
    Timeout,
}

/// The result of a round.
#[derive(Debug)]
pub(super) struct LookupRound {
    pub(super) seeds: BTreeSet<SocketAddr>,
    /// How long the whole result is valid.
    pub(super) ttl: Duration,
    /// Whether every A and AAAA query was answered. The last round's addresses fill in for those
    /// that were not.
    pub(super) all_queries_answered: bool,
}

/// The result of one query.
enum LookupResult {
    Records(Lookup),
    /// There are no records. Carries the negative TTL.
    Nothing(Option<Duration>),
    /// The server refused the name. Some servers do this instead of returning no records for
    /// subdomains of their names.
    Refused,
    /// The records do not fit in a response, even over TCP.
    TooManyRecords,
}

/// The addresses of one *target* in a round: a host that an SRV record names, or else the queried
/// name itself.
struct ResolvedTarget {
    name: Name,
    port: u16,
    addresses: BTreeSet<IpAddr>,
    ttl: Duration,
    /// Whether the queries for both address families were answered.
    complete: bool,
}

impl ResolvedTarget {
    /// Creates a target without addresses.
    fn new(name: Name, port: u16) -> Self {
        Self {
            name,
            port,
            addresses: BTreeSet::new(),
            ttl: Duration::MAX,
            complete: true,
        }
    }
}

/// Runs queries and remembers the last addresses of each target.
#[derive(Default)]
pub(super) struct DnsClient {
    resolver: Option<TokioResolver>,
    /// The addresses of each target in the last round. They are used for a target whose query
    /// fails.
    last_addresses: BTreeMap<Name, BTreeSet<IpAddr>>,
    /// The name whose SRV records were used last, and how many of its queries have failed since.
    last_srv: Option<(String, u32)>,
}

impl DnsClient {
    /// Drops the resolver with its connections and server list, but keeps the results.
    pub(super) fn drop_resolver(&mut self) {
        self.resolver = None;
    }

    /// Runs one round of queries for a name. A failed SRV query fails the round if no later query
    /// finds addresses. It does so at once if the name is SRV-only, or if its last records stay in
    /// use (see `SRV_FAILURES_MAX`). A name is *SRV-only* if it begins with `_`, and its query then
    /// has no `host_name`.
    pub(super) async fn resolve(&mut self, query: &DnsQuery) -> Result<LookupRound, LookupError> {
        let mut skipped = None;
        let round = self.first_records(query, &mut skipped).await?;
        match skipped {
            Some(failure) if round.seeds.is_empty() => Err(failure),
            _ => Ok(round),
        }
    }

    /// Queries the SRV names and then the host name, and uses the first that has records. `skipped`
    /// receives the failure of a query that was passed over.
    async fn first_records(
        &mut self,
        query: &DnsQuery,
        skipped: &mut Option<LookupError>,
    ) -> Result<LookupRound, LookupError> {
        let resolver = match &self.resolver {
            Some(resolver) => resolver.clone(),
            None => self.resolver.insert(resolver(&query.servers)?).clone(),
        };
        let mut ttl = Duration::MAX;
        let mut answered = false;
        let mut too_many = false;
        for name in query.srv_names() {
            let found = timeout(
                SRV_TIMEOUT,
                look_up(&resolver, parse(&name)?, RecordType::SRV),
            );
            let found = match found.await.unwrap_or(Err(LookupError::Timeout)) {
                Ok(found) => found,
                Err(failure) if query.host_name().is_none() || self.keeps_srv_records(&name) => {
                    return Err(failure);
                }
                Err(failure) => {
                    *skipped = Some(failure);
                    continue;
                }
            };
            match found {
                LookupResult::Records(lookup) => {
                    self.last_srv = Some((name, 0));
                    return Ok(self.resolve_targets(&resolver, &lookup, ttl).await);
                }
                LookupResult::Nothing(negative_ttl) => {
                    answered = true;
                    ttl = ttl.min(negative_ttl.unwrap_or(ttl));
                }
                LookupResult::Refused => {}
                // Continue with the A and AAAA records, which are much smaller. The SRV records of
                // the name without `_gossip._udp.` cover all ports and would be larger still.
                LookupResult::TooManyRecords => {
                    too_many = true;
                    break;
                }
            }
        }
        let Some(name) = query.host_name() else {
            if too_many {
                return Err(LookupError::TooManyRecords);
            }
            let ttl = if ttl == Duration::MAX {
                TTL_DEFAULT
            } else {
                ttl
            };
            let nothing = LookupRound {
                seeds: BTreeSet::new(),
                ttl,
                all_queries_answered: true,
            };
            return if answered {
                Ok(nothing)
            } else {
                Err(LookupError::Refused)
            };
        };
        let target = addresses(&resolver, parse(&name)?, query.port).await?;
        Ok(self.assemble_round(vec![target], ttl))
    }

    /// Counts a failed SRV query for `name`, and returns whether its last records stay in use. The
    /// round must then fail, because a failed round leaves the known addresses as they are.
    fn keeps_srv_records(&mut self, name: &str) -> bool {
        match &mut self.last_srv {
            Some((used, failures)) if used == name => {
                *failures = failures.saturating_add(1);
                *failures <= SRV_FAILURES_MAX
            }
            _ => false,
        }
    }

    /// Resolves the targets of SRV records. All targets are used, regardless of weight and
    /// priority.
    async fn resolve_targets(
        &mut self,
        resolver: &TokioResolver,
        lookup: &Lookup,
        mut ttl: Duration,
    ) -> LookupRound {
        let mut targets = BTreeSet::new();
        for record in lookup.answers() {
            ttl = ttl.min(record_ttl(record));
            if let RData::SRV(srv) = &record.data {
                // A lone dot means that the service is not available (RFC 2782).
                if !srv.target.is_root() {
                    targets.insert((srv.target.to_lowercase(), srv.port));
                }
            }
        }
        let surplus = targets.len().saturating_sub(SEEDS_PER_SOURCE_MAX);
        if surplus > 0 {
            tracing::debug!(
                surplus,
                kept = SEEDS_PER_SOURCE_MAX,
                "SRV records exceed the seed limit"
            );
        }
        let found = stream::iter(targets.into_iter().take(SEEDS_PER_SOURCE_MAX)).map(
            |(name, port)| async move {
                if let Some(target) = from_additionals(lookup, &name, port) {
                    return target;
                }
                addresses(resolver, name.clone(), port)
                    .await
                    .unwrap_or_else(|failure| {
                        tracing::debug!(target = %name, %failure, "cannot resolve a seed");
                        ResolvedTarget {
                            complete: false,
                            ..ResolvedTarget::new(name, port)
                        }
                    })
            },
        );
        let found: Vec<_> = found.buffer_unordered(CONCURRENT_LOOKUPS).collect().await;
        self.assemble_round(found, ttl)
    }

    /// Assembles a round, using earlier results for unanswered queries.
    fn assemble_round(&mut self, targets: Vec<ResolvedTarget>, ttl: Duration) -> LookupRound {
        let mut known = BTreeMap::new();
        let mut round = LookupRound {
            seeds: BTreeSet::new(),
            ttl,
            all_queries_answered: true,
        };
        for mut target in targets {
            if !target.complete {
                round.all_queries_answered = false;
                // Earlier addresses fill in only for an address family that has none in this round.
                let families = BTreeSet::from_iter(target.addresses.iter().map(IpAddr::is_ipv4));
                let earlier = self.last_addresses.get(&target.name).into_iter().flatten();
                target
                    .addresses
                    .extend(earlier.filter(|ip| !families.contains(&ip.is_ipv4())));
            }
            round.ttl = round.ttl.min(target.ttl);
            round.seeds.extend(
                target
                    .addresses
                    .iter()
                    .map(|ip| SocketAddr::new(*ip, target.port)),
            );
            known.insert(target.name, target.addresses);
        }
        if round.ttl == Duration::MAX {
            round.ttl = TTL_DEFAULT;
        }
        self.last_addresses = known;
        round
    }
}

/// Builds a resolver without a cache, so that only the records' TTLs decide when to query again.
fn resolver(servers: &[SocketAddr]) -> Result<TokioResolver, LookupError> {
    let mut builder = if servers.is_empty() {
        TokioResolver::builder_tokio().map_err(LookupError::System)?
    } else {
        let server = |server: &SocketAddr| {
            let connections =
                [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(|mut connection| {
                    connection.port = server.port();
                    connection
                });
            // With `true`, this server's answer that a name does not exist is trusted.
            NameServerConfig::new(server.ip(), true, connections.into())
        };
        let config =
            ResolverConfig::from_parts(None, Vec::new(), servers.iter().map(server).collect());
        TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
    };
    set_options(builder.options_mut());
    builder.build().map_err(LookupError::System)
}

/// The host's resolvers, or an empty list if its configuration cannot be read.
pub(super) fn system_servers() -> Vec<SocketAddr> {
    let config = read_system_conf().map(|(config, _)| config);
    let mut servers: Vec<_> = config
        .iter()
        .flat_map(|config| config.name_servers())
        .flat_map(|server| {
            server
                .connections
                .iter()
                .map(|connection| SocketAddr::new(server.ip, connection.port))
        })
        .collect();
    // Each server is listed for both UDP and TCP.
    servers.dedup();
    servers
}

fn set_options(options: &mut ResolverOpts) {
    options.cache_size = 0;
    options.timeout = RESPONSE_TIMEOUT;
    options.attempts = 1;
}

fn parse(name: &str) -> Result<Name, LookupError> {
    Name::from_ascii(name).map_err(|error| LookupError::Resolver(error.into()))
}

async fn look_up(
    resolver: &TokioResolver,
    name: Name,
    kind: RecordType,
) -> Result<LookupResult, LookupError> {
    let error = match resolver.lookup(name, kind).await {
        // hickory also reports success for a CNAME whose target has no records of this type.
        Ok(lookup)
            if lookup
                .answers()
                .iter()
                .any(|record| record.record_type() == kind) =>
        {
            return Ok(LookupResult::Records(lookup));
        }
        Ok(_) => return Ok(LookupResult::Nothing(None)),
        Err(error) => error,
    };
    match &error {
        NetError::Truncated => Ok(LookupResult::TooManyRecords),
        NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused)) => Ok(LookupResult::Refused),
        NetError::Dns(DnsError::NoRecordsFound(nothing)) => match nothing.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(LookupResult::Nothing(
                nothing
                    .negative_ttl
                    .map(|seconds| Duration::from_secs(seconds.into())),
            )),
            ResponseCode::Refused => Ok(LookupResult::Refused),
            _ => Err(error.into()),
        },
        _ => Err(error.into()),
    }
}

/// Resolves both address families of a name. Fails if neither query was answered, or if one
/// response is too large and the other has no addresses.
async fn addresses(
    resolver: &TokioResolver,
    name: Name,
    port: u16,
) -> Result<ResolvedTarget, LookupError> {
    let (v4, v6) = tokio::join!(
        look_up(resolver, name.clone(), RecordType::A),
        look_up(resolver, name.clone(), RecordType::AAAA),
    );
    let mut target = ResolvedTarget::new(name, port);
    let mut answered = false;
    let mut failure = None;
    for found in [v4, v6] {
        match found {
            Ok(LookupResult::Records(lookup)) => {
                answered = true;
                for record in lookup.answers() {
                    target.ttl = target.ttl.min(record_ttl(record));
                    target.addresses.extend(record.data.ip_addr());
                }
            }
            Ok(LookupResult::Nothing(negative_ttl)) => {
                answered = true;
                target.ttl = target.ttl.min(negative_ttl.unwrap_or(target.ttl));
            }
            // A server may serve one family and refuse the other. The result is still complete.
            Ok(LookupResult::Refused) => {}
            // This is an error only if the other address family has no records either.
            Ok(LookupResult::TooManyRecords) => failure = Some(LookupError::TooManyRecords),
            Err(error) => {
                target.complete = false;
                failure = Some(error);
            }
        }
    }
    match failure {
        Some(LookupError::TooManyRecords) if target.addresses.is_empty() => {
            Err(LookupError::TooManyRecords)
        }
        failure if !answered => Err(failure.unwrap_or(LookupError::Refused)),
        _ => Ok(target),
    }
}

/// Returns a target's addresses from the additional section, which saves two queries.
fn from_additionals(lookup: &Lookup, name: &Name, port: u16) -> Option<ResolvedTarget> {
    let mut target = ResolvedTarget::new(name.clone(), port);
    for record in lookup.additionals() {
        if let Some(ip) = record.data.ip_addr()
            && record.name == *name
        {
            target.addresses.insert(ip);
            target.ttl = target.ttl.min(record_ttl(record));
        }
    }
    (!target.addresses.is_empty()).then_some(target)
}

fn record_ttl(record: &Record) -> Duration {
    Duration::from_secs(record.ttl.into())
}
