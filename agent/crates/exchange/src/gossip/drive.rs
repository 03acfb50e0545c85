//! The tokio task that owns the gossip socket and the [`Membership`] state machine, here the
//! *gossip task*. It waits for one input, applies it, and executes the state machine's outputs.
//!
//! The *roster* is the list of the members. On networks that drop UDP, gossip travels through
//! *tunnels*, which are TCP connections between two members.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use darter_common::clock::now;
use darter_common::route;
use darter_discovery::Seeds;
use darter_metrics::{self as metrics, Metrics};
use darter_swarm::announce::Announcer;
use darter_swarm::holdings::Holdings;
use darter_swarm::identity::{ClusterKeys, KeyId, NodeKey};
use darter_swarm::membership::seal::DATAGRAM_BYTES_MAX;
use darter_swarm::membership::{AddressFamilies, DropReason, Membership, MembershipEvent, Roster};
use darter_tracker::{Geometry, NodeId, TaskId};
use rand::SeedableRng;
use rand::rngs::{StdRng, SysRng};
use tokio::sync::{Mutex, broadcast, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use super::join_status::{self, AloneStatus, AloneWarning};
use super::socket::{GossipSocket, GossipTunnels};
use super::{Gossip, GossipError, GossipSettings, Member};

/// Limit on the requests that wait for the gossip task. When the queue is full, announcements are
/// dropped and counted, and other requests wait.
const COMMAND_QUEUE_MAX: usize = 256;
/// The number of membership events that are buffered for a lagging subscriber. Beyond this, the
/// subscriber gets the number of events that it has missed, and must read the roster instead.
const EVENT_QUEUE_MAX: usize = 1024;
/// The most datagrams that are read in a row, before other inputs are handled.
const DATAGRAMS_IN_A_ROW_MAX: usize = 64;
/// How long a leaving node stays to repeat that it is leaving. The time also allows for one more
/// round trip: a member that has never heard from this node first asks for proof that this node's
/// datagrams are not replays.
const LEAVE_LINGER: Duration = Duration::from_millis(400);
/// The interval between log lines about datagrams from another cluster.
const OTHER_CLUSTER_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a socket error, so that a persistent error does not spin a CPU core.
const SOCKET_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Limit on the bootstrap addresses (those contacted to join the cluster) that are looked up in the
/// kernel's routing table. The rest of a long list is assumed to be on the same networks.
const ROUTE_LOOKUPS_MAX: usize = 64;
/// The shortest time between two checks of whether this node can reach other hosts over IPv4 and
/// over IPv6. The lookup in the kernel's routing table takes microseconds.
const ADDRESS_FAMILIES_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two updates of `GossipState::members_over_tcp` and its metric.
const MEMBERS_OVER_TCP_INTERVAL: Duration = Duration::from_secs(2);
/// The sleep time when nothing is due, as on a node without bootstrap addresses. The value is
/// arbitrary.
const IDLE_SLEEP: Duration = Duration::from_secs(60);

/// A request from the [`Gossip`] handle to the gossip task.
pub(super) enum GossipCommand {
    /// Announces a task. The number is how many quarters (0 to 4) of the task's pieces this node
    /// has.
    Announce(TaskId, Geometry, u8),
    /// Announces that this node no longer has a task.
    Withdraw(TaskId),
    /// Sets this node's zone number, which is a hash of the zone's name.
    SetZone(u16),
    Leave,
}

/// The state that the gossip task writes and the [`Gossip`] handle reads.
#[derive(Clone, Default)]
pub(super) struct GossipState {
    /// Which members have how much of each task, according to their announcements.
    pub(super) holdings: watch::Sender<Holdings>,
    /// The time since which this node has known no peer. `None` while it knows one.
    pub(super) alone_since: watch::Sender<Option<Instant>>,
    /// When gossip last came from an agent with another version of the protocols.
    pub(super) other_version_at: watch::Sender<Option<Instant>>,
    /// The members whose latest gossip came over TCP.
    pub(super) members_over_tcp: watch::Sender<BTreeSet<NodeId>>,
}

/// The resources and the state that the gossip task owns.
struct GossipLoop {
    socket: GossipSocket,
    /// `None` if TCP is disabled.
    tunnels: Option<GossipTunnels>,
    membership: Membership,
    commands: mpsc::Receiver<GossipCommand>,
    bootstrap_addresses: Seeds,
    bound_address: SocketAddr,
    /// Whether this node may change its advertised address. That is so if the address was detected
    /// automatically, and not set in the configuration.
    may_change_address: bool,
    /// The id of the key with which this node encrypts datagrams. It is logged, so that an operator
    /// can compare it between nodes.
    sending_key_id: String,
    roster: watch::Sender<Arc<Roster>>,
    state: GossipState,
    events: broadcast::Sender<MembershipEvent>,
    metrics: Arc<Metrics>,
    /// Limits the rate at which this node announces its tasks.
    announcer: Announcer,
    alone_warning: AloneWarning,
    /// One byte longer than the largest datagram, to detect oversized ones.
    buffer: Box<[u8; DATAGRAM_BYTES_MAX + 1]>,
    /// When the loop ends. It is set once the node has begun to leave.
    leaves_at: Option<Instant>,
    /// The earliest time for the next check of the reachable address families.
    address_families_due_at: Instant,
    /// The earliest time at which `GossipState::members_over_tcp` is updated again. `None` until a
    /// datagram has arrived over TCP.
    members_over_tcp_due_at: Option<Instant>,
    /// The earliest time for the next warning about datagrams from another cluster.
    other_cluster_log_due_at: Instant,
    /// The number of datagrams from another cluster since the last warning.
    other_cluster_datagram_count: u64,
}

/// Returns how far `epoch`, a start time in Unix milliseconds, is ahead of this host's clock.
/// Returns `None` for less than a second.
fn ahead_of_clock(epoch: u64) -> Option<Duration> {
    let start = UNIX_EPOCH.checked_add(Duration::from_millis(epoch))?;
    start
        .duration_since(SystemTime::now())
        .ok()
        .filter(|ahead| *ahead >= Duration::from_secs(1))
}

impl Gossip {
    /// Binds the socket and starts the gossip task. Must be called within a tokio runtime.
    ///
    /// `node_key` supplies this node's ID and its epoch. `bootstrap_addresses` come from a running
    /// [`darter_discovery::Discovery`] or from a list that the caller maintains. The gossip task
    /// follows their changes, and tells discovery whether a member has responded. It ignores this
    /// node's own address among them.
    ///
    /// # Errors
    /// The error names the problem with the configuration or the system.
    pub fn start(
        settings: &GossipSettings,
        keys: Arc<ClusterKeys>,
        node_key: Arc<NodeKey>,
        bootstrap_addresses: impl Into<Seeds>,
        metrics: Arc<Metrics>,
    ) -> Result<Self, GossipError> {
        if settings.advertise.is_unspecified() || settings.advertise.is_multicast() {
            return Err(GossipError::Advertise(settings.advertise));
        }
        let bind_error = |source| GossipError::Bind {
            address: settings.listen,
            source,
        };
        let socket = GossipSocket::bind(settings.listen).map_err(bind_error)?;
        let bound_address = socket.local_addr().map_err(bind_error)?;
        let me = Member {
            id: node_key.id(),
            gossip_address: SocketAddr::new(settings.advertise, bound_address.port()),
            peer_address: SocketAddr::new(settings.advertise, settings.peer_port),
            epoch: node_key.signer().epoch,
            role: settings.role,
            zone: settings.zone,
        };
        let rng = StdRng::try_from_rng(&mut SysRng).map_err(|_| GossipError::Randomness)?;
        let KeyId(key_id) = keys.sending_key_id();
        let key = format!("{:08x}", u32::from_be_bytes(key_id));
        let membership = Membership::new(me, keys, node_key, rng)?;
        tracing::info!(
            listen = %bound_address,
            key,
            "gossip started; all nodes of a cluster show the same key"
        );
        metrics.members.set(1);
        let (roster_sender, roster) = watch::channel(Arc::new(membership.roster()));
        let (commands, command_receiver) = mpsc::channel(COMMAND_QUEUE_MAX);
        let (membership_events, _) = broadcast::channel(EVENT_QUEUE_MAX);
        let state = GossipState::default();
        let bootstrap_addresses = bootstrap_addresses.into();
        let alone_warning = AloneWarning::new(now());
        state.alone_since.send_replace(alone_warning.since);
        let gossip_loop = GossipLoop {
            socket,
            tunnels: settings
                .falls_back_to_tcp
                .then(|| GossipTunnels::bind(bound_address)),
            membership,
            commands: command_receiver,
            bootstrap_addresses: bootstrap_addresses.clone(),
            bound_address,
            may_change_address: settings.advertise_is_detected,
            sending_key_id: key,
            roster: roster_sender,
            state: state.clone(),
            events: membership_events.clone(),
            metrics: metrics.clone(),
            announcer: Announcer::new(now()),
            alone_warning,
            buffer: Box::new([0; DATAGRAM_BYTES_MAX + 1]),
            leaves_at: None,
            address_families_due_at: now(),
            members_over_tcp_due_at: None,
            other_cluster_log_due_at: now(),
            other_cluster_datagram_count: 0,
        };
        let gossip_task = Mutex::new(Some(AbortOnDropHandle::new(tokio::spawn(
            gossip_loop.run(),
        ))));
        Ok(Self {
            bound_address,
            commands,
            roster,
            state,
            membership_events,
            metrics,
            bootstrap_addresses,
            gossip_task,
        })
    }
}

impl GossipLoop {
    /// Runs until the node leaves or the `Gossip` handle is dropped.
    async fn run(mut self) {
        self.update_bootstrap_addresses();
        loop {
            self.update_address_families();
            self.flush_announcements();
            self.flush_membership().await;
            self.publish_members_over_tcp();
            self.warn_if_alone();
            if self.leaves_at.is_some_and(|at| at <= now()) {
                return;
            }
            let due = self.next_deadline();
            tokio::select! {
                received = self.socket.receive(self.buffer.as_mut_slice()) => match received {
                    Ok((length, from)) => self.receive(length, from, now()),
                    Err(error) => {
                        tracing::warn!(%error, "the gossip socket failed");
                        tokio::time::sleep(SOCKET_RETRY_DELAY).await;
                    }
                },
                Some((from, datagram)) = GossipTunnels::receive(self.tunnels.as_mut()) => {
                    self.handle_tcp(from, &datagram, now());
                }
                command = self.commands.recv() => match command {
                    Some(command) => self.handle_command(command, now()),
                    None => return,
                },
                // This branch is disabled once the bootstrap addresses can no longer change.
                true = self.bootstrap_addresses.changed() => self.update_bootstrap_addresses(),
                () = tokio::time::sleep_until(due.into()) => {}
            }
            // Timers also run while datagrams keep arriving, or a busy node would never probe
            // whether other members are alive.
            self.membership.handle_timer(now());
        }
    }

    fn next_deadline(&self) -> Instant {
        let due = [
            self.membership.poll_timeout(),
            self.announcer.poll_timeout(),
            self.leaves_at,
            self.alone_warning.due_at(),
        ];
        due.into_iter()
            .flatten()
            .min()
            .unwrap_or_else(|| now() + IDLE_SLEEP)
    }

    fn handle_command(&mut self, command: GossipCommand, now: Instant) {
        match command {
            GossipCommand::Announce(task, geometry, quarters) => {
                let progress = (task, geometry, quarters);
                let announced = self.announced_quarters(&task);
                self.announcer
                    .announce(progress, announced, &mut rand::rng(), now);
                let dropped = self.announcer.take_dropped_count();
                self.metrics.gossip_events_dropped.inc_by(dropped);
            }
            GossipCommand::Withdraw(task) => {
                self.announcer
                    .announce_removal(task, self.announced_quarters(&task), now);
            }
            GossipCommand::SetZone(zone) => self.membership.set_zone(zone, now),
            GossipCommand::Leave => {
                self.membership.leave(now);
                self.leaves_at = Some(now + LEAVE_LINGER);
            }
        }
    }

    /// Passes the current bootstrap addresses to the state machine.
    fn update_bootstrap_addresses(&mut self) {
        self.choose_advertised_address();
        // `take` returns a copy of the addresses, and marks them as seen for `changed`.
        let bootstrap_addresses = self.bootstrap_addresses.take();
        // `found` counts the addresses that discovery has found. It leaves out those that the agent
        // only knows because it saved them before its last restart.
        self.metrics
            .bootstrap_addresses
            .set(i64::try_from(self.bootstrap_addresses.found()).unwrap_or(i64::MAX));
        self.membership
            .set_bootstrap_addresses(bootstrap_addresses, now());
    }

    /// Checks which address families can reach other hosts. Networks may come up late or go down.
    fn update_address_families(&mut self) {
        let now = now();
        if now < self.address_families_due_at {
            return;
        }
        self.address_families_due_at = now + ADDRESS_FAMILIES_INTERVAL;
        let advertised = self.membership.me().gossip_address.ip();
        let [v4, v6] = route::has_route_out_v4_v6();
        let v4 = v4 || advertised.is_ipv4();
        // A socket that is bound to an IPv4 address cannot send to IPv6 addresses.
        let v6 = self.bound_address.is_ipv6() && (v6 || advertised.is_ipv6());
        self.membership.set_families(AddressFamilies { v4, v6 });
    }

    /// Advertises the local address from which this node reaches its bootstrap addresses. The
    /// address changes only while the node is alone, because peers keep the address that they know.
    fn choose_advertised_address(&mut self) {
        if !self.may_change_address || self.alone_warning.since.is_none() {
            return;
        }
        // Discovery may find this node's own address, for example in a list that all nodes share.
        // That address is preferred, because the other nodes find this node under it. `named`
        // returns such addresses first, followed by all other bootstrap addresses.
        let own_then_other_addresses = self.bootstrap_addresses.named();
        let bootstrap_ips = own_then_other_addresses
            .into_iter()
            .map(|address| address.ip().to_canonical());
        let targets = bootstrap_ips
            .filter(|ip| ip.is_ipv4() || self.bound_address.is_ipv6())
            .take(ROUTE_LOOKUPS_MAX);
        let current = self.membership.me().gossip_address.ip();
        let local_ips = targets.filter_map(route::routable_source_address);
        // The first of `local_ips` replaces `current`, unless `current` is among them.
        if let Some(ip) = join_status::better_address(current, local_ips) {
            tracing::info!(
                %ip,
                instead_of = %current,
                "advertising the local address from which the bootstrap addresses are reached"
            );
            self.membership.set_address(ip, now());
        }
    }

    /// Handles the datagram in the buffer, and then further ones that are already queued at the
    /// socket.
    fn receive(&mut self, length: usize, from: SocketAddr, now: Instant) {
        self.handle_udp(length, from, now);
        for _ in 1..DATAGRAMS_IN_A_ROW_MAX {
            let Some((length, from)) = self.socket.try_receive(self.buffer.as_mut_slice()) else {
                return;
            };
            self.handle_udp(length, from, now);
        }
    }

    /// Handles the UDP datagram of `length` bytes in the buffer.
    fn handle_udp(&mut self, length: usize, from: SocketAddr, now: Instant) {
        let datagram = &self.buffer[..length];
        if let Err(reason) = self.membership.handle_datagram(from, datagram, now) {
            self.record_drop(from, reason, now);
        }
    }

    /// Handles a datagram that has arrived through a TCP tunnel.
    fn handle_tcp(&mut self, from: SocketAddr, datagram: &[u8], now: Instant) {
        self.members_over_tcp_due_at.get_or_insert(now);
        let membership = &mut self.membership;
        if let Err(reason) = membership.handle_tcp_datagram(from, datagram, now) {
            self.record_drop(from, reason, now);
        }
    }

    /// Counts a dropped datagram. Warns at intervals about datagrams from another cluster, which
    /// suggest a wrong secret.
    fn record_drop(&mut self, from: SocketAddr, reason: DropReason, now: Instant) {
        tracing::trace!(%from, %reason, "a gossip datagram was dropped");
        self.metrics.record_datagram_dropped(match reason {
            DropReason::Malformed | DropReason::OtherVersion => {
                metrics::DatagramDropReason::Malformed
            }
            DropReason::OtherCluster(_) => metrics::DatagramDropReason::OtherCluster,
            DropReason::Forged => metrics::DatagramDropReason::Forged,
            DropReason::Replayed => metrics::DatagramDropReason::Replayed,
            // The limit is, for example, the one on the number of members.
            DropReason::LimitReached => metrics::DatagramDropReason::Full,
        });
        if reason == DropReason::OtherVersion {
            self.state.other_version_at.send_replace(Some(now));
        }
        if let DropReason::OtherCluster(_) = reason {
            self.other_cluster_datagram_count += 1;
            if now >= self.other_cluster_log_due_at {
                let count = std::mem::take(&mut self.other_cluster_datagram_count);
                self.other_cluster_log_due_at = now + OTHER_CLUSTER_LOG_INTERVAL;
                let own = &self.sending_key_id;
                tracing::warn!(
                    %from,
                    count,
                    "received gossip of another cluster, or from a node with another secret: \
                     {reason}; this node's key ID is {own}"
                );
            }
        }
    }

    /// Returns how many quarters of `task` this node has, according to its last announcement.
    /// Returns `None` if the task is not announced.
    fn announced_quarters(&self, task: &TaskId) -> Option<u8> {
        let holdings = self.state.holdings.borrow();
        holdings.quarters_announced_by(self.membership.me().id, task)
    }

    /// Gossips the announcements that are due, and records them in `holdings` too.
    fn flush_announcements(&mut self) {
        let holdings = &self.state.holdings;
        while let Some(body) = self.announcer.poll_event(now()) {
            match self.membership.publish(body) {
                Ok(signed) => holdings.send_modify(|holdings| _ = holdings.apply(&signed.event)),
                Err(error) => {
                    tracing::debug!(%error, "an event was not published");
                    self.metrics.gossip_events_dropped.inc();
                }
            }
        }
    }

    /// Executes the state machine's outputs: passes its events to the subscribers in this process,
    /// and sends its datagrams.
    async fn flush_membership(&mut self) {
        let mut roster_changed = false;
        while let Some(event) = self.membership.poll_event() {
            roster_changed |= self.apply_event(&event);
            // Having no subscriber is not an error.
            let _ = self.events.send(event);
        }
        if roster_changed {
            let roster = self.membership.roster();
            let member_count = roster.other_members.len() + 1;
            self.announcer.set_member_count(member_count);
            self.metrics.members.set(member_count as i64);
            self.roster.send_replace(Arc::new(roster));
        }
        while let Some((to, datagram)) = self.membership.poll_transmit() {
            self.socket.send(to, &datagram).await;
        }
        while let Some(transmit) = self.membership.poll_tcp_transmit() {
            if let Some(tunnels) = &self.tunnels {
                tunnels.send(&transmit);
            }
        }
    }

    /// Updates `GossipState::members_over_tcp` and its metric, if that is due.
    fn publish_members_over_tcp(&mut self) {
        let now = now();
        if self.members_over_tcp_due_at.is_none_or(|due| now < due) {
            return;
        }
        self.members_over_tcp_due_at = Some(now + MEMBERS_OVER_TCP_INTERVAL);
        let members: BTreeSet<_> = self.membership.members_over_tcp().collect();
        let count = i64::try_from(members.len()).unwrap_or(i64::MAX);
        self.metrics.members_over_tcp.set(count);
        self.state.members_over_tcp.send_replace(members);
    }

    /// Applies an event and returns whether the roster changed.
    fn apply_event(&mut self, event: &MembershipEvent) -> bool {
        let holdings = &self.state.holdings;
        match event {
            MembershipEvent::Up(member) => {
                holdings.send_modify(|holdings| holdings.member_up(member.id));
                tracing::debug!(member = %member.id, peer = %member.peer_address, "a member is up");
            }
            MembershipEvent::Down(node) => {
                holdings.send_modify(|holdings| holdings.member_down(*node));
                self.metrics.members_lost.inc();
                tracing::debug!(member = %node, "a member is down");
            }
            // This is another member's announcement about one of its tasks.
            MembershipEvent::Event(signed) => {
                holdings.send_modify(|holdings| _ = holdings.apply(&signed.event));
                // The limit on the rate of announcements applies to all members together, so
                // another member's announcement counts against it too.
                self.announcer.charge_peer_event(now());
                return false;
            }
            MembershipEvent::Joined => {
                // The time spent alone is returned only if a warning was logged about it.
                match self.alone_warning.record_joined(now()) {
                    Some(time_alone) => {
                        tracing::info!(
                            alone_s = time_alone.as_secs(),
                            "joined the cluster: a member has answered"
                        )
                    }
                    None => tracing::info!("joined the cluster"),
                }
                self.publish_alone_state();
                return false;
            }
            MembershipEvent::Alone => {
                tracing::info!("no other member is known to be alive");
                self.alone_warning.record_alone(now());
                self.publish_alone_state();
                return false;
            }
            // This node's own zone, address or address families have changed.
            MembershipEvent::OwnLocationChanged => {}
            MembershipEvent::Rejoined { epoch } => match ahead_of_clock(*epoch) {
                Some(ahead) => tracing::warn!(
                    epoch,
                    ahead_s = ahead.as_secs(),
                    "members know this address with a later start time: this host's clock was \
                     ahead then, or is behind now; joining again"
                ),
                None => {
                    tracing::warn!(
                        epoch,
                        "this node was declared dead, or another node advertises its address; \
                         joining again"
                    );
                }
            },
        }
        true
    }

    fn publish_alone_state(&self) {
        let since = self.alone_warning.since;
        self.state.alone_since.send_replace(since);
        self.bootstrap_addresses.set_joined(since.is_none());
    }

    /// If this node is alone and the warning is due, chooses the advertised address again. If other
    /// members are expected, this then logs the warning that none responds.
    fn warn_if_alone(&mut self) {
        let now = now();
        let since = match self.alone_warning.since {
            Some(since) if self.alone_warning.is_due(now) => since,
            _ => return,
        };
        self.choose_advertised_address();
        let own_address = self.membership.me().gossip_address;
        let other_version_at = *self.state.other_version_at.borrow();
        let alone = AloneStatus::new(
            since,
            &self.bootstrap_addresses,
            own_address,
            other_version_at,
        );
        let should_warn = alone.expects_members();
        if should_warn {
            tracing::warn!("{alone}");
        }
        self.alone_warning.schedule_next(now, should_warn);
    }
}
