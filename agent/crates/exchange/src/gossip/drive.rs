//! The tokio task that owns the gossip socket and the [`Membership`] state machine. It waits for
//! one input, applies it, and executes the state machine's outputs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use darter_common::clock::now;
use darter_common::metrics::{self, Metrics};
use darter_common::route;
use darter_discovery::Seeds;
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
/// Events buffered for a lagging receiver. Beyond this, the receiver gets the number of events that
/// it has missed, and must read the roster instead.
const EVENT_QUEUE_MAX: usize = 1024;
/// Datagrams read per iteration before other inputs are handled.
const RECEIVE_BATCH: usize = 64;
/// How long a leaving node stays to repeat that it is leaving. It must also complete the handshake
/// that a member requires before it accepts the first datagram from this node.
const LEAVE_LINGER: Duration = Duration::from_millis(400);
/// The interval between log lines about datagrams from another cluster.
const OTHER_CLUSTER_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a socket error, so that a persistent error does not spin a CPU core.
const SOCKET_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Limit on the bootstrap addresses (those contacted to join the cluster) whose route is looked up
/// in the kernel. The rest of a long list is assumed to be on the same networks.
const ROUTE_LOOKUPS_MAX: usize = 64;
/// How often the reachable address families are checked. The kernel lookup takes microseconds.
const FAMILIES_INTERVAL: Duration = Duration::from_secs(10);
/// How often the members that gossip over TCP are listed.
const OVER_TCP_INTERVAL: Duration = Duration::from_secs(2);
/// The sleep time when nothing is due, as on a node without bootstrap addresses. The value is
/// arbitrary.
const IDLE_SLEEP: Duration = Duration::from_secs(60);

/// A request from the [`Gossip`] handle to the gossip task.
pub(super) enum GossipCommand {
    /// Announces this node's progress with a task, in quarters.
    Announce(TaskId, Geometry, u8),
    Withdraw(TaskId),
    /// Sets this node's zone number, which is a hash of the zone's name.
    SetZone(u16),
    Leave,
}

/// The state that the gossip task writes and the [`Gossip`] handle reads.
#[derive(Clone, Default)]
pub(super) struct GossipState {
    pub(super) holdings: watch::Sender<Holdings>,
    /// The time since which this node has known no peer. `None` while it knows one.
    pub(super) alone_since: watch::Sender<Option<Instant>>,
    /// The members whose latest gossip came over TCP.
    pub(super) over_tcp: watch::Sender<BTreeSet<NodeId>>,
}

/// The resources and the state that the gossip task owns.
struct GossipLoop {
    socket: GossipSocket,
    /// `None` if TCP is disabled.
    tunnels: Option<GossipTunnels>,
    membership: Membership,
    commands: mpsc::Receiver<GossipCommand>,
    /// The bootstrap addresses.
    seeds: Seeds,
    /// The address that the socket is bound to.
    listen: SocketAddr,
    /// Whether this node may change its advertised address, because it has detected that address.
    may_change_address: bool,
    /// The id of the key with which this node encrypts datagrams. It is logged, so that an operator
    /// can compare it between nodes.
    key: String,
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
    families_due: Instant,
    /// The earliest time at which the members that gossip over TCP are listed again. `None` until a
    /// datagram has arrived over TCP.
    over_tcp_due: Option<Instant>,
    /// The earliest time for the next warning about datagrams from another cluster.
    other_cluster_log_due: Instant,
    /// The number of such datagrams since the last warning.
    other_cluster_count: u64,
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
    /// `node` supplies the epoch, a number that grows with each start of an agent. `seeds` has the
    /// bootstrap addresses, from a running [`darter_discovery::Discovery`] or from a list that the
    /// caller maintains. The gossip task follows their changes, and tells discovery whether a
    /// member has responded. It ignores this node's own address among them.
    ///
    /// # Errors
    /// The error names the problem with the configuration or the system.
    pub fn start(
        settings: &GossipSettings,
        keys: Arc<ClusterKeys>,
        node: Arc<NodeKey>,
        seeds: impl Into<Seeds>,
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
        let local = socket.local_addr().map_err(bind_error)?;
        let me = Member {
            id: node.id(),
            gossip_address: SocketAddr::new(settings.advertise, local.port()),
            peer_address: SocketAddr::new(settings.advertise, settings.peer_port),
            epoch: node.signer().epoch,
            role: settings.role,
            zone: settings.zone,
        };
        let rng = StdRng::try_from_rng(&mut SysRng).map_err(|_| GossipError::Randomness)?;
        let KeyId(key_id) = keys.sending_key_id();
        let key = format!("{:08x}", u32::from_be_bytes(key_id));
        let membership = Membership::new(me, keys, node, rng)?;
        tracing::info!(
            listen = %local,
            key,
            "gossip started; all nodes of a cluster show the same key"
        );
        metrics.members.set(1);
        let (roster_sender, roster) = watch::channel(Arc::new(membership.roster()));
        let (commands, command_rx) = mpsc::channel(COMMAND_QUEUE_MAX);
        let (events, _) = broadcast::channel(EVENT_QUEUE_MAX);
        let state = GossipState::default();
        let seeds = seeds.into();
        let alone_warning = AloneWarning::new(now());
        state.alone_since.send_replace(alone_warning.since);
        let gossip_loop = GossipLoop {
            socket,
            tunnels: settings
                .falls_back_to_tcp
                .then(|| GossipTunnels::bind(local)),
            membership,
            commands: command_rx,
            seeds: seeds.clone(),
            listen: local,
            may_change_address: settings.advertise_is_detected,
            key,
            roster: roster_sender,
            state: state.clone(),
            events: events.clone(),
            metrics: metrics.clone(),
            announcer: Announcer::new(now()),
            alone_warning,
            buffer: Box::new([0; DATAGRAM_BYTES_MAX + 1]),
            leaves_at: None,
            families_due: now(),
            over_tcp_due: None,
            other_cluster_log_due: now(),
            other_cluster_count: 0,
        };
        let task = Mutex::new(Some(AbortOnDropHandle::new(tokio::spawn(
            gossip_loop.run(),
        ))));
        Ok(Self {
            local,
            commands,
            roster,
            state,
            events,
            metrics,
            bootstrap_addresses: seeds,
            task,
        })
    }
}

impl GossipLoop {
    /// Runs until the node leaves or the handle is dropped.
    async fn run(mut self) {
        self.update_seeds();
        loop {
            self.update_families();
            self.flush_announcements();
            self.flush_membership().await;
            self.publish_over_tcp();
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
                true = self.seeds.changed() => self.update_seeds(),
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
            self.alone_warning.due(),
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
                    .withdraw(task, self.announced_quarters(&task), now);
            }
            GossipCommand::SetZone(zone) => self.membership.set_zone(zone, now),
            GossipCommand::Leave => {
                self.membership.leave(now);
                self.leaves_at = Some(now + LEAVE_LINGER);
            }
        }
    }

    /// Passes the current bootstrap addresses to the state machine.
    fn update_seeds(&mut self) {
        self.choose_address();
        let seeds = self.seeds.take();
        // `found` leaves out the addresses that are only remembered from an earlier start.
        self.metrics
            .seeds
            .set(i64::try_from(self.seeds.found()).unwrap_or(i64::MAX));
        self.membership.set_bootstrap_addresses(seeds, now());
    }

    /// Checks which address families can reach other hosts. Networks may come up late or go down.
    fn update_families(&mut self) {
        let now = now();
        if now < self.families_due {
            return;
        }
        self.families_due = now + FAMILIES_INTERVAL;
        let advertised = self.membership.me().gossip_address.ip();
        let [v4, v6] = route::has_route_out_v4_v6();
        let v4 = v4 || advertised.is_ipv4();
        // A socket that is bound to an IPv4 address cannot send to IPv6 addresses.
        let v6 = self.listen.is_ipv6() && (v6 || advertised.is_ipv6());
        self.membership.set_families(AddressFamilies { v4, v6 });
    }

    /// Advertises the local address from which this node reaches its bootstrap addresses. The
    /// address changes only while the node is alone, because peers keep the address that they know.
    fn choose_address(&mut self) {
        if !self.may_change_address || self.alone_warning.since.is_none() {
            return;
        }
        // `named` has the bootstrap addresses, preceded by this node's own if discovery returns it.
        let named = self
            .seeds
            .named()
            .into_iter()
            .map(|seed| seed.ip().to_canonical());
        let reachable = named
            .filter(|ip| ip.is_ipv4() || self.listen.is_ipv6())
            .take(ROUTE_LOOKUPS_MAX);
        let current = self.membership.me().gossip_address.ip();
        if let Some(ip) = join_status::better_address(
            current,
            reachable.filter_map(route::routable_source_address),
        ) {
            tracing::info!(
                %ip,
                instead_of = %current,
                "advertising the address from which the seeds are reached"
            );
            self.membership.set_address(ip, now());
        }
    }

    /// Handles the datagram in the buffer, and then a batch of those that are already queued.
    fn receive(&mut self, length: usize, from: SocketAddr, now: Instant) {
        self.handle_udp(length, from, now);
        for _ in 1..RECEIVE_BATCH {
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
        self.over_tcp_due.get_or_insert(now);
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
            DropReason::Malformed => metrics::DatagramDropReason::Malformed,
            DropReason::OtherCluster(_) => metrics::DatagramDropReason::OtherCluster,
            DropReason::Forged => metrics::DatagramDropReason::Forged,
            DropReason::Replayed => metrics::DatagramDropReason::Replayed,
            DropReason::Full => metrics::DatagramDropReason::Full,
        });
        if let DropReason::OtherCluster(_) = reason {
            self.other_cluster_count += 1;
            if now >= self.other_cluster_log_due {
                let count = std::mem::take(&mut self.other_cluster_count);
                self.other_cluster_log_due = now + OTHER_CLUSTER_LOG_INTERVAL;
                let own = &self.key;
                tracing::warn!(
                    %from,
                    count,
                    "gossip of another cluster, or under another secret: {reason}, this node's is \
                     {own}"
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

    /// Gossips the announcements that are due, and applies them to this node's own holdings.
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

    /// Executes the state machine's outputs: publishes its events and sends its datagrams.
    async fn flush_membership(&mut self) {
        let mut roster_changed = false;
        while let Some(event) = self.membership.poll_event() {
            roster_changed |= self.apply_event(&event);
            // Having no receiver is not an error.
            let _ = self.events.send(event);
        }
        if roster_changed {
            let roster = self.membership.roster();
            // `roster.other_members` does not include this node.
            let count = roster.other_members.len() + 1;
            self.announcer.set_member_count(count);
            self.metrics.members.set(count as i64);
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

    /// Publishes the members that gossip over TCP, if that is due.
    fn publish_over_tcp(&mut self) {
        let now = now();
        if self.over_tcp_due.is_none_or(|due| now < due) {
            return;
        }
        self.over_tcp_due = Some(now + OVER_TCP_INTERVAL);
        let members: BTreeSet<_> = self.membership.members_over_tcp().collect();
        let count = i64::try_from(members.len()).unwrap_or(i64::MAX);
        self.metrics.members_over_tcp.set(count);
        self.state.over_tcp.send_replace(members);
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
            MembershipEvent::Event(signed) => {
                holdings.send_modify(|holdings| _ = holdings.apply(&signed.event));
                // Other members' announcements count against the budget of `announcer`, which
                // applies to the whole cluster.
                self.announcer.charge_peer_event(now());
                return false;
            }
            MembershipEvent::Joined => {
                // The time spent alone is returned only if a warning was logged about it.
                match self.alone_warning.record_joined(now()) {
                    Some(alone) => {
                        tracing::info!(
                            alone_s = alone.as_secs(),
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
                        "was declared dead, or another node advertises this address; joining again"
                    );
                }
            },
        }
        true
    }

    fn publish_alone_state(&self) {
        let since = self.alone_warning.since;
        self.state.alone_since.send_replace(since);
        self.seeds.set_joined(since.is_none());
    }

    /// If this node is alone and the warning is due, chooses the advertised address again. It then
    /// warns that no member responds, if members were expected.
    fn warn_if_alone(&mut self) {
        let now = now();
        let since = match self.alone_warning.since {
            Some(since) if self.alone_warning.is_due(now) => since,
            _ => return,
        };
        self.choose_address();
        let alone = AloneStatus::new(since, &self.seeds, self.membership.me().gossip_address);
        if alone.expects_members() {
            tracing::warn!("{alone}");
        }
        self.alone_warning
            .record_check(now, alone.expects_members());
    }
}
