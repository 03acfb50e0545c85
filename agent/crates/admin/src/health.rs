//! The health report for `/readyz?verbose` and the web page. As in Kubernetes' own servers, there
//! is one line per check. The message of a failed check includes advice. If it has several lines,
//! all but the first are indented.
//!
//! A failed check does not make the node unready. A node without peers or a cache still serves its
//! clients.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use darter_common::host::{HostPattern, HostPort};
use darter_common::readable::{ByteSize, abbreviated_list, sanitized, sanitized_and_indented};
use darter_common::server::Server;
use darter_exchange::gossip::AloneStatus;
use darter_exchange::reports::FailedCheck;
use darter_metrics::{Metrics, MissReason, MissRecord};
use darter_store as store;
use darter_tools::advice;
use serde::Serialize;

use super::degradations::Degradation;
use super::members;
use super::runtime::{self, RuntimeConfigStatus};
use super::state::AdminState;

/// If the clients' `CONNECT` tunnels to a host carry this much, they probably carry layers. Token
/// services and package mirrors send less.
pub(super) const LARGE_DOWNLOAD_BYTES_MIN: u64 = 10 * 1024 * 1024;

/// The start of the message with which the check `tunnels` passes although it has found
/// downloads that are not shared. `darter status` looks for this text, so that it shows the check.
pub const UNSHARED_DOWNLOADS_MESSAGE_START: &str = "downloads from";

/// The start of the message with which the check `clients` passes although no runtime has used the
/// agent. The web page's script looks for the same text.
pub const RUNTIME_NOT_CONNECTED_MESSAGE_START: &str = "not connected yet";

/// How long a request that failed or bypassed the swarm is reported: long enough for an operator to
/// notice.
const MISS_WINDOW: Duration = Duration::from_secs(60 * 60);

/// The time that the runtime is assumed to need at most for a layer from a registry on this host.
/// The agent refuses requests for such a registry unless the configuration lists it, and the
/// runtime then pulls directly. A layer that the runtime gets within this time after a refusal is
/// assumed to come from that registry.
const LOCAL_PULL_WINDOW: Duration = Duration::from_secs(60);

/// The most entries that the check `requests` lists. Each stands for the requests to one host that
/// failed or bypassed the swarm for one reason.
const LISTED_MISSES_MAX: usize = 3;

/// The names of the checks that are listed only while they fail.
const IMAGES_CHECK: &str = "images";
const HOLD_CHECK: &str = "hold";
const RUNTIME_CHECK: &str = "runtime";
const CREDENTIAL_PROVIDER_CHECK: &str = "credential_provider";

/// The check that is listed only while a certificate is not valid or expires within 30 days, or the
/// agent's CA may not sign for a host in `hijack.hosts`.
const CERTIFICATES_CHECK: &str = "certificates";

/// The limit on the message of a failed check that is sent to another member.
const FAILURE_MESSAGE_CHARS_MAX: usize = 2000;

/// A node's health.
#[derive(Debug)]
pub(super) struct NodeHealth {
    /// Whether `/readyz` succeeds.
    pub(super) ready: bool,
    /// The failed starts, reloads and hot restarts, each as the name of its check and a message.
    pub(super) degradations: Vec<(&'static str, String)>,
    /// The address on which the agent serves its clients.
    pub(super) proxy_address: SocketAddr,
    /// The number of transfers that the agent waits for, if it is stopping.
    pub(super) draining_transfer_count: Option<usize>,
    /// The value of `node.cluster`, the cluster's name.
    pub(super) cluster: String,
    /// `None` if the agent lacks the cluster's secret, and so has no peers.
    pub(super) peers: Option<PeerHealth>,
    pub(super) cache: store::CacheHealth,
    /// `None` unless a certificate is not valid or expires within 30 days, or the agent's CA may
    /// not sign for a host in `hijack.hosts`.
    pub(super) certificate_check: Option<CheckResult>,
    /// The bytes received from each host through blind tunnels, which are `CONNECT` tunnels that
    /// the agent relays without intercepting their TLS.
    pub(super) blind_tunnel_bytes: BTreeMap<String, u64>,
    /// The trusted registries, which are those that the configuration lists. The operator expects
    /// their images to be shared.
    pub(super) trusted_registries: Vec<HostPort>,
    /// The entries of `hijack.hosts`, which are the hosts whose TLS the agent intercepts.
    pub(super) hijack_hosts: Vec<HostPattern>,
    /// The registries at which a client has failed to sign in through a *mirror port*: a port of
    /// the agent that serves one registry to CRI-O or podman. Such a client then pulls from the
    /// registry directly.
    pub(super) registries_with_failed_sign_in: Vec<String>,
    /// The mirror ports for which CRI-O has credentials.
    pub(super) mirrors_with_credentials: Vec<SocketAddr>,
    /// A sentence that names the runtimes that have used this agent, or `None` if none has.
    pub(super) runtime_summary: Option<String>,
    /// Whether `darter node configure` has run, and has left no problem with a runtime.
    pub(super) is_runtime_configured: bool,
    /// Whether the container runtime has got layers without this agent: within `MISS_WINDOW`, or at
    /// any time if no client has used the agent.
    pub(super) has_runtime_skipped_agent: bool,
    /// The registry that has most recently asked a client for credentials, unless it has accepted a
    /// client since.
    pub(super) registry_demanding_credentials: Option<String>,
    /// The faults in the container runtime's configuration.
    pub(super) runtime_problems: Option<String>,
    /// The misses of images within `MISS_WINDOW` that the operator needs to fix, newest first. Each
    /// record has the misses of one host and reason.
    pub(super) problem_misses: Vec<MissRecord>,
    /// Why containerd's images cannot be listed, or why a kept image is on too few nodes or would
    /// be unavailable if an outage began.
    pub(super) images_problem: Option<String>,
    /// Why entries of `hold` that select this node cannot be fetched. `hold` is the configuration's
    /// list of images and models that nodes must always have.
    pub(super) hold_problem: Option<String>,
    /// Why the kubelet's credential providers give the agent no password.
    pub(super) credential_provider_problem: Option<String>,
}

/// The state of the connections to other members.
#[derive(Debug)]
pub(super) struct PeerHealth {
    /// The number of other members.
    pub(super) peer_count: usize,
    /// Since when this node has been without other members, and where it has looked for them.
    /// `None` if it has peers.
    pub(super) alone: Option<AloneStatus>,
    /// Whether this node has no peers, and receives gossip from agents with another secret or
    /// cluster name.
    pub(super) receives_foreign_gossip: bool,
    /// The bootstrap addresses at which no member is known.
    pub(super) addresses_without_member: Vec<SocketAddr>,
    /// Whether no peer could be reached for pieces.
    pub(super) isolated: bool,
    /// The port for exchanging pieces.
    pub(super) port: u16,
    /// The addresses of the members that are unreachable over TCP.
    pub(super) tcp_unreachable: Vec<SocketAddr>,
}

impl NodeHealth {
    /// Gathers the current state of the agent's components.
    pub(super) fn collect(admin: &AdminState) -> Self {
        let peers = admin.gossip.as_ref().map(|gossip| {
            let roster = gossip.roster().borrow().clone();
            let alone = gossip.alone_status();
            let last_foreign_gossip_at = admin.metrics.other_cluster_gossip_at();
            PeerHealth {
                peer_count: roster.other_members.len(),
                // Foreign gossip counts only if the node is configured to look for members, and if
                // it has arrived since the node became alone.
                receives_foreign_gossip: alone.as_ref().is_some_and(|alone| {
                    alone.expects_members() && Some(alone.since) <= last_foreign_gossip_at
                }),
                alone,
                addresses_without_member: members::addresses_without_member(
                    &roster,
                    &admin.bootstrap_addresses(),
                )
                .collect(),
                // `tracker`, the handle for calling homes through the node's loop, knows whether
                // that loop finds this node isolated. The loop revises its finding only during
                // pulls. `member_queries` asks the members for their health, so it notices
                // isolation between pulls too.
                isolated: admin.tracker.is_isolated()
                    || admin
                        .member_queries
                        .as_ref()
                        .is_some_and(|member_queries| member_queries.is_this_node_isolated()),
                port: roster.me.peer_address.port(),
                tcp_unreachable: {
                    let tcp_unreachable = admin.metrics.tcp_unreachable.addresses();
                    roster
                        .other_members
                        .values()
                        .map(|member| member.peer_address)
                        .filter(|peer| tcp_unreachable.contains(peer))
                        .collect()
                },
            }
        });
        let misses = &admin.metrics.misses;
        let is_too_old = |at: SystemTime| at.elapsed().is_ok_and(|ago| ago > MISS_WINDOW);
        // An image that was loaded from a file or built on this node looks like one that was pulled
        // without the agent. Such images are expected (`expects_unpulled_images`) if
        // `cache.runtime_socket` is set, because that setting lets the agent find them. Then layers
        // that the agent has not served are no problem once any client has used the agent.
        let may_be_local_image = admin.expects_unpulled_images && misses.has_seen_client();
        // A bypass after a failed pull normally stops being a problem once the swarm has served
        // another layer of the same registry. But if some blobs do not fit the cache, the bypass
        // stays a problem, because the other layer may merely have been smaller.
        //
        // A blob that exceeds the cache can still pass through it in parts.
        // Its reader needs space for two parts, so splitting helps only a blob that is longer than
        // that. If it helps the smallest blob that exceeds the cache, it helps all of them.
        let smallest_oversize_bytes = admin.store.max_bytes().saturating_add(1);
        let cache_fits_every_blob = admin
            .built_in_limits
            .is_longer_than_two_parts(smallest_oversize_bytes);
        // `Failed` means that a registry gave no usable response. The cause may be that the runtime
        // uses an outbound HTTP proxy and the agent does not. `runtime_config_status` reports that
        // difference only after such a failure.
        let has_registry_failed = misses.records().iter().any(|miss| {
            miss.reason == MissReason::Failed
                && miss.is_problem(cache_fits_every_blob)
                && !is_too_old(miss.last_at)
        });
        let (runtime_problems, configured_at) =
            match admin.runtime_config_status(has_registry_failed) {
                RuntimeConfigStatus::Unknown => (None, None),
                RuntimeConfigStatus::Configured(at) => (None, Some(at)),
                RuntimeConfigStatus::Problems(text) => (Some(text), None),
            };
        // The agent refuses to contact a loopback address unless the configuration lists its host.
        // So an unlisted registry that it has refused is taken to be on this host. Sharing that
        // registry's images would gain nothing, so neither the refusals nor the runtime's direct
        // pulls from it are reported.
        let is_for_local_registry = |miss: &MissRecord| {
            miss.item.is_unconfigured_host && miss.reason == MissReason::Refused
        };
        let (local_refusals, other_misses): (Vec<_>, Vec<_>) = misses
            .records()
            .into_iter()
            .partition(is_for_local_registry);
        let is_from_local_registry = |layer_stored_at: SystemTime| {
            let is_soon_enough =
                |miss: &MissRecord| layer_stored_at < miss.last_at + LOCAL_PULL_WINDOW;
            local_refusals
                .iter()
                .any(|miss| miss.first_at <= layer_stored_at && is_soon_enough(miss))
        };
        let blind_tunnel_bytes = admin.metrics.blind_tunnels.bytes_by_host();
        // `runtime_bypasses` has the layers for which the runtime has *skipped the agent*: it has
        // got them without the agent serving them. If all blind tunnels together have carried at
        // least as many bytes as these layers have, the layers are assumed to have come through
        // those tunnels. The check `clients` then leaves these layers to the check `tunnels`.
        let were_layers_tunnelled = blind_tunnel_bytes.values().sum::<u64>()
            >= admin.metrics.runtime_bypasses.bypassed_bytes();
        // Such a layer counts only if it came after the runtime was configured. It stops
        // counting after `MISS_WINDOW`, unless no client has ever used the agent.
        let skipped_agent_at = admin
            .metrics
            .runtime_bypasses
            .latest_bypass()
            .filter(|at| {
                Some(*at) > configured_at && !is_from_local_registry(*at) && !were_layers_tunnelled
            })
            .filter(|at| !may_be_local_image && (!is_too_old(*at) || !misses.has_seen_client()));
        // A pull from a mistyped registry fails without the agent too, so it is not the agent's
        // problem. If the registry is real, the runtime gets its layers directly, which sets
        // `skipped_agent_at`.
        let may_be_typo = |miss: &MissRecord| {
            miss.item.is_unconfigured_host
                && miss.reason == MissReason::Failed
                && skipped_agent_at.is_none()
        };
        let transfers = &admin.proxy.transfers;
        Self {
            ready: admin.readiness.is_ready(),
            degradations: admin.degradations.failures(),
            proxy_address: admin.proxy_address,
            draining_transfer_count: transfers
                .stopping
                .is_cancelled()
                .then(|| transfers.running_count()),
            cluster: admin.cluster.clone(),
            peers,
            certificate_check: admin.certificates.warning_or_failure(),
            cache: admin.store.health(),
            blind_tunnel_bytes,
            trusted_registries: admin.trusted_registries.clone(),
            hijack_hosts: admin.hijack_hosts.clone(),
            registries_with_failed_sign_in: misses
                .mirror_challenges
                .hosts_with_failed_sign_in(MISS_WINDOW),
            images_problem: admin.keeper.problem().or_else(|| admin.images.problem()),
            hold_problem: admin.hold.problem(),
            credential_provider_problem: admin.proxy.credential_provider_problem(),
            mirrors_with_credentials: admin.metrics.runtime_requests.mirrors_with_credentials(),
            runtime_summary: runtime::describe_last_use(
                &admin
                    .metrics
                    .runtime_requests
                    .latest_per_runtime_and_registry(),
            ),
            is_runtime_configured: configured_at.is_some(),
            has_runtime_skipped_agent: skipped_agent_at.is_some(),
            registry_demanding_credentials: misses.last_host_demanding_credentials(),
            runtime_problems,
            problem_misses: other_misses
                .into_iter()
                .filter(|record| {
                    record.is_problem(cache_fits_every_blob)
                        && !is_too_old(record.last_at)
                        && !may_be_typo(record)
                })
                .collect(),
        }
    }
}

/// A check's message: `Ok` describes the healthy state or has a mere warning, and `Err` has the
/// problem and advice.
type CheckResult = Result<String, String>;

/// The result of one check.
#[derive(Debug, Serialize)]
pub(super) struct HealthCheck {
    name: &'static str,
    #[serde(rename = "well")]
    is_healthy: bool,
    #[serde(rename = "says")]
    message: String,
}

impl NodeHealth {
    /// Runs all checks, and returns their results in the order of the report.
    pub(super) fn run_checks(&self) -> Vec<HealthCheck> {
        let mut proxy_message = format!("listens on {}", self.proxy_address);
        if let Some(count) = self.draining_transfer_count {
            proxy_message += &format!(
                "; it stops when its {count} transfers have ended, or after the time in `drain`"
            );
        }
        let mut lines = vec![("proxy", Ok(proxy_message))];
        match &self.peers {
            Some(peers) => lines.extend([
                ("secret", peers.check_secret(&self.cluster)),
                ("members", peers.check_members()),
                ("isolation", peers.check_isolation()),
                ("tcp", peers.check_tcp()),
            ]),
            None => lines.push(("secret", Err(NO_SECRET_MESSAGE.to_owned()))),
        }
        lines.extend(
            self.certificate_check
                .clone()
                .map(|result| (CERTIFICATES_CHECK, result)),
        );
        lines.extend([
            ("cache", self.check_cache()),
            ("clients", self.check_clients()),
            ("requests", self.check_requests()),
            ("tunnels", self.check_tunnels()),
        ]);
        for (name, problem) in [
            (RUNTIME_CHECK, &self.runtime_problems),
            (IMAGES_CHECK, &self.images_problem),
            (HOLD_CHECK, &self.hold_problem),
            (CREDENTIAL_PROVIDER_CHECK, &self.credential_provider_problem),
        ] {
            lines.extend(problem.clone().map(|problem| (name, Err(problem))));
        }
        // An agent whose configuration is unusable runs on a fallback configuration, and only
        // forwards requests (pass-through mode). Only the proxy's line stays then, because the
        // other checks would judge the fallback configuration.
        let is_passing_through = self
            .degradations
            .iter()
            .any(|(name, _)| *name == Degradation::Configuration.check_name());
        if is_passing_through {
            lines.truncate(1);
        }
        for (name, message) in &self.degradations {
            lines.push((*name, Err(message.clone())));
        }
        let line = |(name, result): (_, CheckResult)| {
            let is_healthy = result.is_ok();
            let text = result.unwrap_or_else(|message| message);
            // Line breaks are escaped, so that a client cannot forge a line. Only the message of
            // the check `runtime` has several lines, and none of its text comes from a client.
            let message = match name {
                RUNTIME_CHECK => Vec::from_iter(text.lines().map(sanitized)).join("\n"),
                _ => sanitized(&text).into_owned(),
            };
            HealthCheck {
                name,
                is_healthy,
                message,
            }
        };
        lines.into_iter().map(line).collect()
    }

    /// Returns the checks that fail.
    pub(super) fn failures(&self) -> Vec<FailedCheck> {
        let failed = |check: HealthCheck| FailedCheck {
            name: check.name.to_owned(),
            message: check
                .message
                .chars()
                .take(FAILURE_MESSAGE_CHARS_MAX)
                .collect(),
        };
        let lines = self.run_checks().into_iter();
        lines
            .filter(|check| !check.is_healthy)
            .map(failed)
            .collect()
    }

    /// Sets the metric that says for each check whether it fails.
    pub(super) fn set_check_gauges(&self, metrics: &Metrics) {
        // A check that is not listed any more must have its gauge reset.
        let not_always_listed = [
            RUNTIME_CHECK,
            IMAGES_CHECK,
            HOLD_CHECK,
            CREDENTIAL_PROVIDER_CHECK,
            CERTIFICATES_CHECK,
        ];
        let mut failing = BTreeMap::from(not_always_listed.map(|name| (name, false)));
        failing.extend(Degradation::ALL.map(|kind| (kind.check_name(), false)));
        failing.extend(
            self.run_checks()
                .iter()
                .map(|check| (check.name, !check.is_healthy)),
        );
        for (name, is_failing) in failing {
            metrics.set_health_check_failing(name, is_failing);
        }
    }

    /// Returns the report with only the name and outcome of each check.
    pub(super) fn report_without_details(&self) -> String {
        let line = |HealthCheck {
                        name, is_healthy, ..
                    }| {
            if is_healthy {
                format!("[+]{name} ok\n")
            } else {
                format!("[-]{name} failed: reason withheld\n")
            }
        };
        let lines: String = self.run_checks().into_iter().map(line).collect();
        lines + self.last_line()
    }

    /// Returns the report's last line, which says whether the agent is ready.
    fn last_line(&self) -> &'static str {
        if self.ready {
            "readyz check passed\n"
        } else {
            "readyz check failed: starting\n"
        }
    }
}

impl fmt::Display for NodeHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for HealthCheck {
            name,
            is_healthy,
            message,
        } in self.run_checks()
        {
            if is_healthy {
                writeln!(f, "[+]{name} ok: {message}")?;
            } else {
                writeln!(f, "[-]{name} {}", sanitized_and_indented(&message))?;
            }
        }
        f.write_str(self.last_line())
    }
}

/// The message of the check `secret` for an agent without one.
const NO_SECRET_MESSAGE: &str = "none: this node has no peers and only caches. Copy the secret from another node (`darter \
     secret` creates the first one) and set secret_file";

impl PeerHealth {
    /// Checks that the other nodes use the same secret and cluster name.
    fn check_secret(&self, cluster: &str) -> CheckResult {
        if !self.receives_foreign_gossip {
            return Ok(format!("cluster {cluster:?}"));
        }
        Err(format!(
            "the gossip that reaches this node has another secret or cluster name. Give all nodes \
             the same secret_file and node.cluster (here {cluster:?}), and reload the agents \
             that change"
        ))
    }

    /// Checks that the node is not alone.
    fn check_members(&self) -> CheckResult {
        match &self.alone {
            // The first node of a rolling upgrade has no fault.
            Some(alone) if alone.hears_other_version => Ok(alone.to_string()),
            Some(alone) => Err(alone.to_string()),
            None if self.addresses_without_member.is_empty() => {
                Ok(format!("{} besides this node", self.peer_count))
            }
            None => Ok(format!(
                "{} besides this node; no answer from {}",
                self.peer_count,
                abbreviated_list(&self.addresses_without_member)
            )),
        }
    }

    /// Checks that the node can reach its peers for pieces.
    fn check_isolation(&self) -> CheckResult {
        if !self.isolated {
            return Ok("this node is not cut off from its peers".to_owned());
        }
        let port = self.port;
        Err(format!(
            "no member answers this node at port {port}: open {port}/tcp and {port}/udp between \
             the nodes. The node is using only the registry, and will retry the members later"
        ))
    }

    /// Checks that the peers are reachable over TCP.
    fn check_tcp(&self) -> CheckResult {
        let Self {
            port,
            tcp_unreachable,
            ..
        } = self;
        if tcp_unreachable.is_empty() {
            return Ok("no peer has refused a TCP connection".to_owned());
        }
        Err(format!(
            "pieces from {} come over QUIC, which takes three times the CPU time: open {port}/tcp \
             between the nodes",
            abbreviated_list(tcp_unreachable)
        ))
    }
}

impl NodeHealth {
    /// Checks that the cache is usable.
    fn check_cache(&self) -> CheckResult {
        let store::CacheHealth {
            fault,
            used_bytes,
            max_bytes,
            free_bytes,
            slow_disk_dropped_blob_count: slow_disk_drop_count,
        } = &self.cache;
        if let Some(fault) = fault {
            return Err(fault.clone());
        }
        let free = free_bytes.map_or_else(
            || "an unknown amount".to_owned(),
            |free| ByteSize(free).to_string(),
        );
        let slow = match slow_disk_drop_count {
            0 => String::new(),
            count => format!(
                ", which was too slow to keep {count} of the downloads: use a faster disk, or \
                 raise cache.write_buffer and the memory limit"
            ),
        };
        Ok(format!(
            "{} of {}, {free} free on the disk{slow}",
            ByteSize(*used_bytes),
            ByteSize(*max_bytes)
        ))
    }

    /// Checks that the container runtime pulls through the agent, that CRI-O has no credentials for
    /// a mirror port, and that no client has failed to sign in through such a port.
    fn check_clients(&self) -> CheckResult {
        if let Some(mirror) = self.mirrors_with_credentials.first() {
            return Err(format!(
                "CRI-O has a login for this agent's mirror at {}, so every pod on this node can \
                 pull private images without a pull secret. Run `podman logout {mirror}` as root, \
                 and remove the address from CRI-O's global_auth_file and from the kubelet's \
                 config.json. The next pull from that registry clears this check. To share \
                 private images safely, make the agent CRI-O's proxy, as docs/runtimes.md shows",
                abbreviated_list(&self.mirrors_with_credentials)
            ));
        }
        if self.has_runtime_skipped_agent {
            let image_to_advise_on = None;
            let remedy = advice::use_the_agent(image_to_advise_on);
            let cause = match &self.registry_demanding_credentials {
                _ if self.runtime_problems.is_some() => "The check `runtime` says why".to_owned(),
                _ if !self.problem_misses.is_empty() => "The check `requests` says why".to_owned(),
                Some(host) => format!(
                    "{host} wants a login, and the runtime may have one that it does \
                     not send to the agent. {remedy}"
                ),
                None => format!(
                    "Unless those layers were imported or built on this node, the runtime bypasses \
                     the agent for their registry. {remedy}"
                ),
            };
            return Err(format!(
                "the container runtime got layers without this agent. {cause}"
            ));
        }
        if !self.registries_with_failed_sign_in.is_empty() {
            return Err(format!(
                "{} has refused podman or CRI-O at this agent's mirror. Either the image does \
                 not exist, or it is private and bypasses this agent. To share private images, \
                 make the agent CRI-O's proxy, as docs/runtimes.md shows. Never give CRI-O \
                 credentials for the mirror: every pod on the node could then pull private images \
                 without a pull secret",
                abbreviated_list(&self.registries_with_failed_sign_in)
            ));
        }
        Ok(match &self.runtime_summary {
            Some(summary) => summary.clone(),
            None if self.is_runtime_configured => {
                "the container runtime has pulled nothing since this agent started".to_owned()
            }
            // The check still passes, because neither a seed nor a node that only serves models
            // needs a runtime.
            None => format!(
                "{RUNTIME_NOT_CONNECTED_MESSAGE_START}: no container runtime of this host has used this agent. {}",
                advice::connect_a_runtime()
            ),
        })
    }

    /// Checks that no request for an image within `MISS_WINDOW` has failed or bypassed the swarm
    /// for a reason that the operator still needs to fix.
    fn check_requests(&self) -> CheckResult {
        if self.problem_misses.is_empty() {
            return Ok("recent pulls show no problem on this node".to_owned());
        }
        let line = |record: &MissRecord| {
            let latest_image = record.names.back();
            let what = latest_image.unwrap_or(&record.item.host);
            let outcome = if record.reason.is_bypass() {
                "was not shared"
            } else {
                "failed"
            };
            let last = humantime::format_rfc3339_seconds(record.last_at);
            format!("{what} {outcome}: {} (at {last})", record.message)
        };
        let mut lines: Vec<_> = self
            .problem_misses
            .iter()
            .take(LISTED_MISSES_MAX)
            .map(line)
            .collect();
        if self.problem_misses.len() > LISTED_MISSES_MAX {
            let more = self.problem_misses.len() - LISTED_MISSES_MAX;
            lines.push(format!(
                "and {more} more, which `darter why IMAGE` explains"
            ));
        }
        Err(format!(
            "{}. Correct that and pull again. This check passes once a pull from the same registry \
             works, or after an hour",
            lines.join("; ")
        ))
    }

    /// Checks that no trusted registry's layers pass through blind tunnels, where the agent cannot
    /// share them.
    fn check_tunnels(&self) -> CheckResult {
        let mut heavy_traffic_hosts: Vec<_> = self
            .blind_tunnel_bytes
            .iter()
            .filter(|(_, bytes)| **bytes >= LARGE_DOWNLOAD_BYTES_MIN)
            .collect();
        if heavy_traffic_hosts.is_empty() {
            return Ok(format!(
                "no host has sent {} or more through the proxy without being shared",
                ByteSize(LARGE_DOWNLOAD_BYTES_MIN)
            ));
        }
        heavy_traffic_hosts.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
        let describe = |(host, bytes): &(&String, &u64)| format!("{host} ({})", ByteSize(**bytes));
        let mut registries = heavy_traffic_hosts.clone();
        registries.retain(|(host, _)| self.should_be_shared(host));
        if registries.is_empty() {
            return Ok(format!(
                "{UNSHARED_DOWNLOADS_MESSAGE_START} {} are not shared, because hijack.hosts does not name them",
                abbreviated_list(heavy_traffic_hosts.iter().map(describe))
            ));
        }
        Err(format!(
            "images of {} are not shared, because the agent cannot read their TLS traffic. Add {} \
             to hijack.hosts, run `darter node configure`, and reload the agent",
            abbreviated_list(registries.iter().map(describe)),
            abbreviated_list(registries.iter().map(|(host, _)| format!("\"{host}\"")))
        ))
    }

    /// Returns whether a tunnel's `HOST:PORT` is that of a trusted registry, or matches an entry of
    /// `hijack.hosts`. A tunnel that matches an entry can still be blind: an entry without a port
    /// matches all ports, but only port 443 is then intercepted.
    fn should_be_shared(&self, authority: &str) -> bool {
        Server::https(authority).is_ok_and(|server| {
            let address = server.address();
            // Hosts are compared as image names spell them: with the port, unless that is 443.
            let name = address.image_name_host();
            let is_same = |registry: &HostPort| registry.image_name_host() == name;
            let is_match = |pattern: &HostPattern| pattern.matches(&address.host, server.port());
            self.trusted_registries.iter().any(is_same) || self.hijack_hosts.iter().any(is_match)
        })
    }
}

#[cfg(any(test, feature = "examples"))]
pub(super) mod example;
#[cfg(test)]
mod tests;
