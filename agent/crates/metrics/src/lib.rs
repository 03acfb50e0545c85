//! The agent's metrics. The program creates one [`Metrics`] at startup, and passes it to each
//! component.
//!
//! This crate is internal: its items may change in any release.
//!
//! Label values come from fixed sets or from the configuration, so clients cannot increase the
//! number of series.
//!
//! `docs/operations.md` explains each metric, and a test checks that none is missing.
//!
//! `labels` has the types of the labels. Each other submodule has the metrics or records of one
//! subject:
//!
//! | module | subject |
//! |---|---|
//! | `challenges`, `mirror_challenges` | registries' demands for credentials |
//! | `files` | the requests of `darter get` and of Dragonfly's `dfget` |
//! | `missed` | misses |
//! | `outages` | upstreams that are down, and stale responses |
//! | `runtime_bypass` | the layers that the runtime got without this agent |
//! | `runtime_requests` | the requests that runtimes have sent to this agent |
//! | `tcp_unreachable` | the peers that cannot be reached over TCP |
//! | `tunnels` | blind tunnels |

mod challenges;
mod files;
mod labels;
mod mirror_challenges;
mod missed;
mod outages;
mod runtime_bypass;
mod runtime_requests;
mod tcp_unreachable;
mod tunnels;

use std::sync::Mutex;
use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry, Unit};

pub use self::challenges::{Challenge, ChallengeLog};
pub use self::files::{FileFailure, FileMetrics};
use self::labels::{CheckLabel, SourceLabel, TransportLabel};
pub use self::labels::{
    DatagramDropLabel, DatagramDropReason, FallbackLabel, FallbackReason, FallbackToQuicReason,
    PieceOrigin, TcpFallbackLabel, TransportKind,
};
pub use self::mirror_challenges::MirrorChallenges;
pub use self::missed::{
    BypassCounter, MissLog, MissReason, MissRecord, MissesOfOneItem, RequestedItem,
};
pub use self::outages::{DownUpstream, OutageLog, StaleReason, StaleResponseRecord};
pub use self::runtime_bypass::RuntimeBypassLog;
pub use self::runtime_requests::{RuntimeRequest, RuntimeRequests};
pub use self::tcp_unreachable::TcpUnreachable;
pub use self::tunnels::{TunnelCounters, TunnelMetrics};
use darter_common::clock;
use darter_common::lock::lock;

/// All of the agent's counters and gauges. A clone of a `Counter`, `Gauge` or `Family` is cheap and
/// updates the same series.
///
/// The help texts in [`Metrics::default`] describe the fields. A field without a help text there
/// either registers metrics of its own, or is a record that is not exported.
#[derive(Debug)]
pub struct Metrics {
    /// In the names and help texts of this field and the next two, "registry" stands for any
    /// upstream.
    pub registry_bytes: Counter,
    pub registry_requests: Counter,
    pub fallbacks: Family<FallbackLabel, Counter>,
    pub peer_received_bytes: Counter,
    pub cross_zone_received_bytes: Counter,
    pub peer_wrong_bytes: Counter,
    pub peer_sent_bytes: Counter,
    peer_received_bytes_by_transport: Family<TransportLabel, Counter>,
    peer_sent_bytes_by_transport: Family<TransportLabel, Counter>,
    pub upload_slots: Gauge,
    pub node_events: Counter,
    pub node_busy_seconds: Counter<f64>,
    pub tcp_connections: Gauge,
    pub fallbacks_to_quic: Family<TcpFallbackLabel, Counter>,
    pub tcp_unreachable: TcpUnreachable,
    pub peers_refused: Counter,
    pub client_bytes: Counter,
    pub client_refusals: Counter,
    /// This includes the bytes received through blind tunnels.
    pub forwarded_bytes: Counter,
    pub blind_tunnels: TunnelMetrics,
    pub misses: MissLog,
    pub outages: OutageLog,
    pub runtime_bypasses: RuntimeBypassLog,
    pub runtime_requests: RuntimeRequests,
    checks_failing: Family<CheckLabel, Gauge>,
    certificate_expiry: Family<[(&'static str, String); 1], Gauge>,
    /// This gauge and the next have a series for each *entry*, an item of the configuration's list
    /// `hold`.
    hold_ready: Family<[(&'static str, String); 1], Gauge>,
    hold_missing_bytes: Family<[(&'static str, String); 1], Gauge>,
    pub hold_folder_bytes: Gauge,
    pub hold_old_revision_bytes: Gauge,
    pub prefetched_layers: Counter,
    pub unread_prefetched_bytes: Counter,
    pub cached_tag_lookups: Counter,
    pub files: FileMetrics,
    pub active_tasks: Gauge,
    stored_pieces: Family<SourceLabel, Counter>,
    pub evictions: Counter,
    pub poisoned_blobs: Counter,
    pub members: Gauge,
    pub members_lost: Counter,
    pub members_over_tcp: Gauge,
    pub bootstrap_addresses: Gauge,
    pub isolations: Counter,
    pub gossip_dropped: Family<DatagramDropLabel, Counter>,
    other_cluster_gossip_at: Mutex<Option<Instant>>,
    pub gossip_events_dropped: Counter,
    pub cache_usable: Gauge,
    pub cache_bytes: Gauge,
    pub cache_limit_bytes: Gauge,
    pub cache_free_bytes: Gauge,
    pub write_buffer_bytes: Gauge,
    pub runtime_blobs: Gauge,
    pub alone: Gauge,
    pub isolated: Gauge,
    pub known_tasks: Gauge,
    pub holders: Gauge,
    /// The Prometheus registry, from which the exported metrics are encoded.
    exposition: Registry,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("darter");
        let metric_registry = &mut registry;
        let build = [
            ("version", env!("CARGO_PKG_VERSION")),
            ("arch", std::env::consts::ARCH),
            ("os", std::env::consts::OS),
        ];
        metric_registry.register("build", "Version and platform", Info::new(build.to_vec()));
        let metrics = Self {
            registry_bytes: register_bytes(
                metric_registry,
                "registry_received",
                "Blob bytes read from registries for the swarm",
            ),
            registry_requests: register(
                metric_registry,
                "registry_requests",
                "Requests to registries for blob bytes",
            ),
            fallbacks: register(
                metric_registry,
                "fallbacks",
                "Fallbacks to the registry, by reason",
            ),
            peer_received_bytes: register_bytes(
                metric_registry,
                "peer_received",
                "Verified piece bytes received from peers",
            ),
            cross_zone_received_bytes: register_bytes(
                metric_registry,
                "cross_zone_received",
                "Verified piece bytes received from peers in other zones",
            ),
            peer_wrong_bytes: register_bytes(
                metric_registry,
                "peer_wrong",
                "Bytes received from peers in pieces that failed verification",
            ),
            peer_sent_bytes: register_bytes(
                metric_registry,
                "peer_sent",
                "Piece bytes sent to peers",
            ),
            peer_received_bytes_by_transport: register_bytes(
                metric_registry,
                "peer_received_over",
                "Verified piece bytes received from peers, by transport",
            ),
            peer_sent_bytes_by_transport: register_bytes(
                metric_registry,
                "peer_sent_over",
                "Piece bytes sent to peers, by transport",
            ),
            upload_slots: register(
                metric_registry,
                "upload_slots",
                "Maximum number of concurrent piece uploads",
            ),
            node_events: register(
                metric_registry,
                "node_events",
                "Events that the node's loop has handled",
            ),
            node_busy_seconds: register(
                metric_registry,
                "node_busy_seconds",
                "Time that the node's loop spent on its events",
            ),
            // This counts both incoming and outgoing connections.
            tcp_connections: register(
                metric_registry,
                "tcp_connections",
                "Open TCP connections with peers",
            ),
            fallbacks_to_quic: register(
                metric_registry,
                "tcp_fallbacks",
                "Streams to peers that went over QUIC instead of TCP, by reason",
            ),
            tcp_unreachable: TcpUnreachable::default(),
            // This counts each connection on which either side has rejected the other's identity.
            peers_refused: register(
                metric_registry,
                "peers_refused",
                "Peers refused at the handshake",
            ),
            client_bytes: register_bytes(
                metric_registry,
                "client_sent",
                "Blob bytes sent to clients from the store",
            ),
            // The agent refuses malformed digests and forbidden hosts, for example.
            client_refusals: register(
                metric_registry,
                "client_refusals",
                "Client requests that the agent refused",
            ),
            forwarded_bytes: register_bytes(
                metric_registry,
                "passed",
                "Bytes passed from upstreams to clients outside the swarm",
            ),
            blind_tunnels: TunnelMetrics::new(register_bytes(
                metric_registry,
                "tunnelled",
                "Bytes that bypassed the swarm through blind tunnels",
            )),
            misses: MissLog::new(register(
                metric_registry,
                "misses",
                "Requests that failed or bypassed the swarm, by reason",
            )),
            outages: OutageLog::new(metric_registry),
            runtime_bypasses: RuntimeBypassLog::new(register_bytes(
                metric_registry,
                "runtime_bypassed",
                "Bytes of layers that the container runtime got without this agent",
            )),
            runtime_requests: RuntimeRequests::default(),
            checks_failing: register(
                metric_registry,
                "check_failing",
                "1 while a health check fails",
            ),
            certificate_expiry: register(
                metric_registry,
                "certificate_expiry_timestamp_seconds",
                "The Unix time at which a certificate or CA ends",
            ),
            hold_ready: register(
                metric_registry,
                "hold_ready",
                "1 if this node has the content of a hold entry that applies to it",
            ),
            hold_missing_bytes: register_bytes(
                metric_registry,
                "hold_missing",
                "Bytes of a hold entry that this node still has to fetch",
            ),
            hold_folder_bytes: register_bytes(
                metric_registry,
                "hold_folders",
                "Disk space that the folders of hold take, with their old revisions",
            ),
            hold_old_revision_bytes: register_bytes(
                metric_registry,
                "hold_old_revisions",
                "Disk space that only old revisions and removed entries of hold take",
            ),
            prefetched_layers: register(
                metric_registry,
                "layers_ahead",
                "Layers started before a client asked for them",
            ),
            unread_prefetched_bytes: register_bytes(
                metric_registry,
                "unread",
                "Bytes of prefetched layers that the client never requested",
            ),
            // These lookups needed no request to the image's registry.
            cached_tag_lookups: register(
                metric_registry,
                "tags_known",
                "Tag lookups answered by the cluster",
            ),
            files: FileMetrics::new(metric_registry),
            active_tasks: register(metric_registry, "active_tasks", "Pulls in progress"),
            stored_pieces: register(metric_registry, "pieces", "Pieces stored, by source"),
            evictions: register(metric_registry, "evictions", "Blobs evicted from the cache"),
            poisoned_blobs: register(
                metric_registry,
                "poisoned_blobs",
                "Blobs that did not match their digest",
            ),
            members: register(
                metric_registry,
                "members",
                "Live members, this one included",
            ),
            members_over_tcp: register(
                metric_registry,
                "members_over_tcp",
                "Members whose gossip has last come over TCP, because UDP was dropped or late",
            ),
            members_lost: register(
                metric_registry,
                "members_lost",
                "Members that were declared dead, left, or were replaced by a new process",
            ),
            // `seeds` is discovery's word for bootstrap addresses. This gauge does not count seed
            // agents.
            bootstrap_addresses: register(
                metric_registry,
                "seeds",
                "Addresses that discovery has found",
            ),
            isolations: register(
                metric_registry,
                "isolations",
                "Times that this node failed to reach any member and used only the registry",
            ),
            gossip_dropped: register(
                metric_registry,
                "gossip_dropped",
                "Gossip datagrams dropped, by reason",
            ),
            other_cluster_gossip_at: Mutex::default(),
            gossip_events_dropped: register(
                metric_registry,
                "gossip_events_dropped",
                "Announcements of this node's blobs that were left out of gossip",
            ),
            // The admin server sets all of the following gauges at each scrape, so they are
            // outdated between scrapes.
            cache_usable: register(
                metric_registry,
                "cache_usable",
                "1 while the cache can be used",
            ),
            cache_bytes: register_bytes(metric_registry, "cache", "Bytes in the cache"),
            cache_limit_bytes: register_bytes(
                metric_registry,
                "cache_limit",
                "Bytes that the cache may hold",
            ),
            // This is 0 if the file system does not report its free space.
            cache_free_bytes: register_bytes(
                metric_registry,
                "cache_free",
                "Free bytes on the cache's file system",
            ),
            write_buffer_bytes: register_bytes(
                metric_registry,
                "write_buffer",
                "Bytes of new blobs that are only in memory",
            ),
            runtime_blobs: register(
                metric_registry,
                "runtime_blobs",
                "Blobs of the container runtime that this node offers to peers",
            ),
            alone: register(
                metric_registry,
                "alone",
                "1 while this node is looking for members and none responds",
            ),
            isolated: register(
                metric_registry,
                "isolated",
                "1 while this node uses only the registry",
            ),
            // The next two gauges show what this node has learnt from gossip.
            known_tasks: register(
                metric_registry,
                "known_tasks",
                "Blobs that other members are known to have or to be pulling",
            ),
            holders: register(
                metric_registry,
                "holders",
                "Other members known to have or to be pulling a blob, summed over all blobs",
            ),
            exposition: registry,
        };
        // Create these series up front, so that their first increment shows as an increase.
        for reason in FallbackReason::ALL {
            drop(metrics.fallbacks.get_or_create(&FallbackLabel { reason }));
        }
        for transport in [TransportKind::Quic, TransportKind::Tcp] {
            drop(
                metrics
                    .peer_received_bytes_by_transport
                    .get_or_create(&TransportLabel { transport }),
            );
            drop(
                metrics
                    .peer_sent_bytes_by_transport
                    .get_or_create(&TransportLabel { transport }),
            );
        }
        metrics
    }
}

/// Registers a metric as `name`, with the prefix `darter_`.
fn register<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

/// Registers a metric of bytes. The unit is appended to its name.
fn register_bytes<M: Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register_with_unit(name, help, Unit::Bytes, metric.clone());
    metric
}

impl Metrics {
    /// Counts one *fallback*, a fetch from the upstream that no home has assigned.
    pub fn record_fallback(&self, reason: FallbackReason) {
        self.fallbacks
            .get_or_create(&FallbackLabel { reason })
            .inc();
    }

    /// Counts one stream that went over QUIC instead of TCP.
    pub fn record_fallback_to_quic(&self, reason: FallbackToQuicReason) {
        self.fallbacks_to_quic
            .get_or_create(&TcpFallbackLabel { reason })
            .inc();
    }

    /// Counts a verified piece from a peer.
    pub fn record_piece_received(&self, transport: TransportKind, bytes: u64) {
        self.peer_received_bytes.inc_by(bytes);
        self.peer_received_bytes_by_transport
            .get_or_create(&TransportLabel { transport })
            .inc_by(bytes);
    }

    /// Counts a piece that was sent to a peer.
    pub fn record_piece_sent(&self, transport: TransportKind, bytes: u64) {
        self.peer_sent_bytes.inc_by(bytes);
        self.peer_sent_bytes_by_transport
            .get_or_create(&TransportLabel { transport })
            .inc_by(bytes);
    }

    /// Records a blind tunnel (a `CONNECT` without TLS interception) to a host such as
    /// `registry.example.org` or `10.0.0.1:5000`.
    #[must_use]
    pub fn record_blind_tunnel(&self, host: &str) -> TunnelCounters {
        self.blind_tunnels.begin(host, &self.forwarded_bytes)
    }

    /// Returns the bytes that bypassed the swarm: those of forwarded images and files, those
    /// received through blind tunnels, and the layers that the runtime got without this agent.
    #[must_use]
    pub fn bypassed_bytes(&self) -> u64 {
        let tunnelled: u64 = self.blind_tunnels.bytes_by_host().values().sum();
        // The layers that the runtime got without this agent may have come through a blind tunnel,
        // so a sum could count them twice.
        self.misses.bypassed_bytes() + tunnelled.max(self.runtime_bypasses.bypassed_bytes())
    }

    /// Counts one stored piece.
    pub fn record_piece_stored(&self, source: PieceOrigin) {
        self.stored_pieces
            .get_or_create(&SourceLabel { source })
            .inc();
    }

    /// Counts one dropped datagram.
    pub fn record_datagram_dropped(&self, reason: DatagramDropReason) {
        self.gossip_dropped
            .get_or_create(&DatagramDropLabel { reason })
            .inc();
        if reason == DatagramDropReason::OtherCluster {
            *lock(&self.other_cluster_gossip_at) = Some(clock::now());
        }
    }

    /// Returns when gossip last arrived from a cluster with another secret or name.
    #[must_use]
    pub fn other_cluster_gossip_at(&self) -> Option<Instant> {
        *lock(&self.other_cluster_gossip_at)
    }

    /// Sets the outcome of a health check.
    pub fn set_health_check_failing(&self, check: &'static str, is_failing: bool) {
        let gauge = self.checks_failing.get_or_create(&CheckLabel { check });
        gauge.set(i64::from(is_failing));
    }

    /// Sets the Unix time at which a certificate expires. `setting` is its configuration key, such
    /// as `hijack.cert`.
    pub fn set_certificate_expiry(&self, setting: &str, expires_at: i64) {
        let label = [("setting", setting.to_owned())];
        self.certificate_expiry
            .get_or_create(&label)
            .set(expires_at);
    }

    /// Replaces the gauges of the entries of `hold`, the configured list of images, models and
    /// files that nodes must always have. Only the entries that apply to this node have gauges.
    /// Each tuple has an entry's name, whether it is ready, and its missing bytes.
    pub fn set_hold_gauges<'a>(&self, entries: impl IntoIterator<Item = (&'a str, bool, u64)>) {
        self.hold_ready.clear();
        self.hold_missing_bytes.clear();
        for (name, is_ready, missing_bytes) in entries {
            let label = [("entry", name.to_owned())];
            self.hold_ready.get_or_create(&label).set(is_ready.into());
            let missing_bytes = i64::try_from(missing_bytes).unwrap_or(i64::MAX);
            self.hold_missing_bytes
                .get_or_create(&label)
                .set(missing_bytes);
        }
    }

    /// Returns the Prometheus registry of all metrics, for export.
    #[must_use]
    pub fn exposition(&self) -> &Registry {
        &self.exposition
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The page for operators, which has a row for each metric.
    const PAGE: &str = include_str!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/operations.md"
    ));

    /// The dashboard and the alerts below may only use metrics that the agent exports.
    const DASHBOARD: &str = include_str!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../deploy/monitoring/dashboard.json"
    ));
    const ALERTS: &str = include_str!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../deploy/monitoring/alerts.yaml"
    ));

    #[test]
    fn the_page_explains_exactly_the_exported_metrics() {
        let metrics = Metrics::default();
        // Families without a series are not exported.
        metrics.record_piece_stored(PieceOrigin::Disk);
        let is_failing = false;
        metrics.set_health_check_failing("cache", is_failing);
        metrics.set_certificate_expiry("hijack.cert", 0);
        let is_ready = true;
        let missing_bytes = 0;
        metrics.set_hold_gauges([("model", is_ready, missing_bytes)]);
        metrics.record_fallback_to_quic(FallbackToQuicReason::Full);
        metrics.record_datagram_dropped(DatagramDropReason::Full);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, metrics.exposition()).unwrap();
        let names_and_kinds = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let exported: BTreeSet<String> = names_and_kinds
            .map(|(name, kind)| match kind {
                "counter" => format!("{name}_total"),
                "info" => format!("{name}_info"),
                _ => name.to_owned(),
            })
            .collect();
        let rows = PAGE
            .lines()
            .filter_map(|line| line.strip_prefix("| `darter_")?.split_once(['`', '{']));
        let explained: BTreeSet<String> = rows.map(|(name, _)| format!("darter_{name}")).collect();
        assert_eq!(exported, explained);
        for text in [DASHBOARD, ALERTS] {
            let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            let used: BTreeSet<String> = words
                .filter(|word| word.starts_with("darter_"))
                // A query may use the series `NAME_count` of a submodule's histogram `NAME`.
                .map(|word| word.trim_end_matches("_count").to_owned())
                .collect();
            assert!(
                !used.is_empty() && used.is_subset(&exported),
                "{:?}",
                used.difference(&exported)
            );
        }
    }

    /// Most of these series appear only with their first event. A comparison with a scrape of an
    /// earlier release would therefore miss a changed name. The module `labels` explains the
    /// values.
    #[test]
    fn rare_series_keep_their_released_names() {
        let metrics = Metrics::default();
        metrics.record_piece_stored(PieceOrigin::Disk);
        for reason in [
            FallbackToQuicReason::Closed,
            FallbackToQuicReason::Silent,
            FallbackToQuicReason::Full,
            FallbackToQuicReason::Refused,
            FallbackToQuicReason::Broken,
            FallbackToQuicReason::Remembered,
            FallbackToQuicReason::Slow,
        ] {
            metrics.record_fallback_to_quic(reason);
        }
        for reason in [
            DatagramDropReason::Malformed,
            DatagramDropReason::OtherCluster,
            DatagramDropReason::Forged,
            DatagramDropReason::Replayed,
            DatagramDropReason::Full,
        ] {
            metrics.record_datagram_dropped(reason);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, metrics.exposition()).unwrap();
        for (name, label, values) in [
            ("pieces", "source", "Disk"),
            (
                "fallbacks",
                "reason",
                "HomeSilent PeersSlow Isolated Poisoned NoCache",
            ),
            (
                "tcp_fallbacks",
                "reason",
                "Closed Silent Full Refused Broken Remembered Slow",
            ),
            (
                "gossip_dropped",
                "reason",
                "Malformed OtherCluster Forged Replayed Full",
            ),
        ] {
            for value in values.split(' ') {
                let series = format!("darter_{name}_total{{{label}=\"{value}\"}}");
                assert!(text.contains(&series), "{series}");
            }
        }
    }
}
