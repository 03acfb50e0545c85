//! A tracker without a tracker server. Each call goes to the task's home: over an authenticated
//! stream, or directly if the home is this node. [`tags`] resolves tags at their homes.

pub mod tags;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use darter_common::lock::lock;
use darter_common::metrics::Metrics;
use darter_swarm::isolation::Isolation;
use darter_swarm::liveness::SilentMembers;
use darter_swarm::membership::Member;
use darter_swarm::rendezvous;
use darter_swarm::times;
use darter_swarm::wire::{Call, Open, Reply};
use darter_tracker::{
    ClientErrorRequest, NodeId, PullPieceRequest, PullPieceResponse, RegisterRequest,
    RegisterResponse, ReportPieceRequest, ReportPieceResponse, ServiceDownRequest, TaskId, Tracker,
    TrackerError,
};
use darter_transport::{Peer, Transport};
use tokio::sync::watch;

use super::Roster;
use super::home::HomeHandle;

/// Blobs per manifest whose homes are dialled before a client requests any. This is more than a
/// client requests at once, but a list of a thousand layers does not cause a thousand handshakes.
const PREPARED_MAX: usize = 16;

/// The [`Tracker`] over gossip membership.
pub struct GossipTracker {
    me: NodeId,
    home: HomeHandle,
    /// `None` for an agent without a secret: it has no peers and is its own home.
    peers: Option<(Transport, watch::Receiver<Arc<Roster>>)>,
    silent_members: Mutex<SilentMembers>,
    isolation: watch::Sender<Isolation>,
    metrics: Arc<Metrics>,
}

impl GossipTracker {
    /// Creates a tracker for the node `me`.
    #[must_use]
    pub fn new(
        me: NodeId,
        home: HomeHandle,
        peers: Option<(Transport, watch::Receiver<Arc<Roster>>)>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            me,
            home,
            peers,
            silent_members: Mutex::default(),
            isolation: watch::Sender::default(),
            metrics,
        }
    }

    /// Returns the address at which a member serves pieces, or `None` if gossip does not know the
    /// member.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<Peer> {
        let (_, roster) = self.peers.as_ref()?;
        let roster = roster.borrow();
        roster.members.get(&node).map(|member: &Member| Peer {
            id: node,
            addr: member.peer,
        })
    }

    /// Returns the homes to try for a task, best first. This node is always included as a last
    /// resort. Members that recently failed to respond are skipped. The list is empty while this
    /// node is isolated.
    #[must_use]
    pub fn homes(&self, task: &TaskId) -> Vec<NodeId> {
        if self.is_isolated() {
            Vec::new()
        } else {
            self.homes_ignoring_isolation(task)
        }
    }

    /// Returns the homes to try for a task, even while this node is isolated.
    #[must_use]
    pub fn homes_ignoring_isolation(&self, task: &TaskId) -> Vec<NodeId> {
        let mut members = Vec::new();
        if let Some((_, roster)) = &self.peers {
            let (roster, silent_members, now) =
                (roster.borrow(), lock(&self.silent_members), Instant::now());
            members.push((self.me, roster.me.role));
            let others = roster.members.values();
            let others = others.filter(|member| {
                !silent_members.has(member.id, |member| self.received(member), now)
            });
            members.extend(others.map(|member| (member.id, member.role)));
        }
        rendezvous::homes(self.me, rendezvous::order(task, members))
    }

    /// Connects to the homes of tasks that may be requested soon, so that the first call needs no
    /// handshake. Nothing is sent about the tasks. Later calls detect an unresponsive home.
    pub async fn prepare(&self, tasks: &[TaskId]) {
        let Some((transport, _)) = &self.peers else {
            return;
        };
        let homes = tasks
            .iter()
            .take(PREPARED_MAX)
            .filter_map(|task| self.homes(task).first().copied());
        let unknown: BTreeSet<NodeId> = homes
            .filter(|home| *home != self.me && self.received(*home) == 0)
            .collect();
        let dials = unknown
            .into_iter()
            .filter_map(|home| self.peer(home))
            .map(|peer| transport.open(peer));
        for dialled in futures_util::future::join_all(dials).await {
            if let Err(error) = dialled {
                tracing::debug!(%error, "no connection to a home yet");
            }
        }
    }

    /// Returns a receiver that signals membership changes.
    #[must_use]
    pub fn roster(&self) -> Option<watch::Receiver<Arc<Roster>>> {
        self.peers.as_ref().map(|(_, roster)| roster.clone())
    }

    /// Returns whether this node has failed to reach every member that it tried, and uses only the
    /// registry for a while.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.isolation.borrow().is_isolated(Instant::now())
    }

    /// Records that a member was unreachable or silent.
    pub fn member_failed(&self, node: NodeId) {
        if self.home.recently_stalled() {
            return;
        }
        // A member that has left, or never joined, is not expected to respond.
        let (others, port) = match self.peers.as_ref().map(|(_, roster)| roster.borrow()) {
            Some(roster) if roster.members.contains_key(&node) => {
                (roster.members.len(), roster.me.peer.port())
            }
            _ => return,
        };
        if self
            .isolation
            .send_if_modified(|isolation| isolation.failed(node, others, Instant::now()))
        {
            self.metrics.isolations.inc();
            tracing::warn!(
                others,
                "isolated: no member answers this node, so only the registry is used for a while; \
                 check that firewalls let port {port} through, tcp and udp"
            );
        }
    }

    /// Records that a member did not answer a call. `before` is its count of received packets at
    /// the start of the call.
    fn member_silent(&self, node: NodeId, before: u64) {
        if self.home.recently_stalled() {
            return;
        }
        let received = Some(before).filter(|before| self.received(node) == *before);
        lock(&self.silent_members).begin(node, received, Instant::now());
        self.member_failed(node);
    }

    /// Records that a member has responded or has contacted this node.
    pub fn member_answered(&self) {
        if self.isolation.send_if_modified(Isolation::answered) {
            tracing::info!("no longer isolated: a member answers");
        }
    }

    /// Returns how many times this node has isolated itself.
    #[must_use]
    pub fn isolations(&self) -> u64 {
        self.metrics.isolations.get()
    }

    /// Waits for an isolation to start and then to end. It ends when a member responds or a retry
    /// is due.
    pub async fn isolation_over(&self) {
        let mut isolation = self.isolation.subscribe();
        let isolated = |isolation: &Isolation| isolation.is_isolated(Instant::now());
        // This tracker owns the sender.
        while let Ok(Some(until)) = isolation
            .wait_for(isolated)
            .await
            .map(|isolation| isolation.until())
        {
            let answered = isolation.wait_for(|isolation| isolation.until() != Some(until));
            // A second isolation may have started in the meantime.
            let _ = tokio::time::timeout_at(until.into(), answered).await;
            if !self.is_isolated() {
                return;
            }
        }
    }

    async fn call(&self, node: NodeId, call: Call) -> Result<Reply, TrackerError> {
        let reply = if node == self.me {
            self.home.call(self.me, call).await
        } else {
            self.home.record_outgoing_call();
            let mut guard = TimeoutGuard::pending(self, node);
            let outcome = self.while_alive(node, self.call_peer(node, call)).await;
            guard.completed = true;
            match outcome {
                Ok(reply) => {
                    lock(&self.silent_members).end(node);
                    self.member_answered();
                    reply
                }
                Err(reason) => {
                    self.member_silent(node, guard.received);
                    return Err(TrackerError::Unreachable { reason });
                }
            }
        };
        match reply {
            Reply::Failed(error) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Returns the number of packets received from a member.
    fn received(&self, node: NodeId) -> u64 {
        self.peers
            .as_ref()
            .map_or(0, |(transport, _)| transport.received(node))
    }

    /// Waits for a member's response as long as its packets keep arriving.
    async fn while_alive<T>(
        &self,
        node: NodeId,
        response: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let received = || self.received(node);
        let (begin, mut before) = (Instant::now(), received());
        tokio::pin!(response);
        loop {
            match tokio::time::timeout(times::GONE, &mut response).await {
                Ok(outcome) => return outcome,
                Err(_) if begin.elapsed() < times::TIMEOUT && received() != before => {
                    before = received()
                }
                Err(_) => return Err("no answer in time".to_owned()),
            }
        }
    }

    async fn call_peer(&self, node: NodeId, call: Call) -> Result<Reply, String> {
        let (transport, _) = self.peers.as_ref().ok_or("this agent has no peers")?;
        let peer = self.peer(node).ok_or("it is not a known member")?;
        let exchange = async {
            let mut stream = transport.open(peer).await?;
            stream.send_last(&Open::Call(call)).await?;
            stream.receive::<Reply>().await
        };
        exchange
            .await
            .map_err(|error: darter_transport::NetError| error.to_string())?
            .ok_or_else(|| "no answer".to_owned())
    }
}

/// Records a timeout even if the caller is cancelled. Otherwise every new pull would wait for the
/// same dead member.
struct TimeoutGuard<'a> {
    tracker: &'a GossipTracker,
    node: NodeId,
    since: Instant,
    received: u64,
    completed: bool,
}

impl<'a> TimeoutGuard<'a> {
    fn pending(tracker: &'a GossipTracker, node: NodeId) -> Self {
        Self {
            tracker,
            node,
            since: Instant::now(),
            received: tracker.received(node),
            completed: false,
        }
    }
}

impl Drop for TimeoutGuard<'_> {
    fn drop(&mut self) {
        let waited = self.since.elapsed() >= times::SILENCE;
        if !self.completed && waited && self.tracker.received(self.node) == self.received {
            self.tracker.member_silent(self.node, self.received);
        }
    }
}

/// Returns the error for a reply that does not match the call.
fn unexpected_reply<T>() -> Result<T, TrackerError> {
    Err(TrackerError::Unreachable {
        reason: "the reply does not match the call".to_owned(),
    })
}

impl Tracker for GossipTracker {
    async fn register(
        &self,
        node: NodeId,
        request: RegisterRequest,
    ) -> Result<RegisterResponse, TrackerError> {
        match self.call(node, Call::Register(request)).await? {
            Reply::Registered(response) => Ok(response),
            _ => unexpected_reply(),
        }
    }

    async fn pull_piece(
        &self,
        node: NodeId,
        request: PullPieceRequest,
    ) -> Result<PullPieceResponse, TrackerError> {
        match self.call(node, Call::PullPiece(request)).await? {
            Reply::Pulled(response) => Ok(response),
            _ => unexpected_reply(),
        }
    }

    async fn report_piece(
        &self,
        node: NodeId,
        request: ReportPieceRequest,
    ) -> Result<ReportPieceResponse, TrackerError> {
        match self.call(node, Call::ReportPiece(request)).await? {
            Reply::Reported(response) => Ok(response),
            _ => unexpected_reply(),
        }
    }

    async fn service_down(
        &self,
        node: NodeId,
        request: ServiceDownRequest,
    ) -> Result<(), TrackerError> {
        match self.call(node, Call::ServiceDown(request)).await? {
            Reply::Done => Ok(()),
            _ => unexpected_reply(),
        }
    }

    async fn report_error(
        &self,
        node: NodeId,
        request: ClientErrorRequest,
    ) -> Result<(), TrackerError> {
        match self.call(node, Call::ReportError(request)).await? {
            Reply::Done => Ok(()),
            _ => unexpected_reply(),
        }
    }
}
