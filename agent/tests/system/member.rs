//! A member of the cluster that is no agent: a test holds the secret and speaks for it, so that it can say and do what no
//! agent would. It has no cache and no proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use bytes::Bytes;
use darter_common::metrics::Metrics;
use darter_exchange::gossip::home::HomeHandle;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::gossip::{Gossip, Settings};
use darter_store::{self as store, Store};
use darter_swarm::home::Home;
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::tags::TagId;
use darter_swarm::wire::{Call, Offer, Open, PieceReply, Reply, SessionFrame, TurnReply};
use darter_tools::demo::image::Blob;
use darter_tracker::{
    Added, Bitmap, Geometry, NodeId, PieceDigest, PieceIndex, PieceProof, PieceRange,
    PullPieceRequest, PullPieceResponse, RegisterRequest, Role, ServiceDownRequest, TaskId,
    Tracker as _,
};
use darter_transport::{Incoming, Mode, NetError, Peer, Stream, Transport};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::task::AbortOnDropHandle;

use crate::stage::{MIB, Stage, metric};
use crate::wait;

/// The cluster of the stage's agents.
const CLUSTER: &str = "demo";

/// The keys of the stage's cluster.
pub(crate) fn keys(stage: &Stage) -> ClusterKeys {
    let secret = std::fs::read_to_string(stage.cluster.directory().join("secret")).unwrap();
    let secret = base64::engine::general_purpose::STANDARD
        .decode(secret.trim())
        .unwrap();
    ClusterKeys::new(CLUSTER, &[secret]).unwrap()
}

/// A member, with the parts that an agent has for it.
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) transport: Transport,
    pub(crate) keys: Arc<ClusterKeys>,
    pub(crate) key: Arc<NodeKey>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) home: HomeHandle,
    /// Empty: what it gives does not come from there.
    pub(crate) store: Arc<Store>,
    pub(crate) metrics: Arc<Metrics>,
    tracker: GossipTracker,
    home_loop: JoinHandle<()>,
    _seeds: watch::Sender<BTreeSet<SocketAddr>>,
    _cache: TempDir,
}

impl Member {
    /// Begins to look for other members at `seeds`.
    pub(crate) fn start(
        keys: ClusterKeys,
        host: IpAddr,
        mode: Mode,
        seeds: BTreeSet<SocketAddr>,
    ) -> Self {
        let keys = Arc::new(keys);
        let key = Arc::new(NodeKey::new(&keys, &rand::random(), 1).unwrap());
        let metrics = Arc::new(Metrics::default());
        let any = SocketAddr::new(host, 0);
        let transport = Transport::bind(any, mode, keys.clone(), &key, metrics.clone()).unwrap();
        let peer_port = transport.local_addr().port();
        let settings = Settings {
            listen: any,
            advertise: host,
            advertise_found: false,
            peer_port,
            role: Role::Node,
            zone: 0,
        };
        let (sender, seeds) = watch::channel(seeds);
        let gossip = Arc::new(
            Gossip::start(&settings, keys.clone(), key.clone(), seeds, metrics.clone()).unwrap(),
        );
        let cache = tempfile::tempdir().unwrap();
        let settings = store::Settings {
            dir: cache.path().join("cache"),
            runtime_blobs: None,
            max_size: store::Space::Bytes(MIB),
            min_free: store::Space::Bytes(0),
            relay_bytes: 0,
            idle: wait::PATIENCE,
            verify_before_stream: false,
            memory_bytes: 0,
            put_off: std::time::Duration::ZERO,
        };
        let store = Store::open(settings, metrics.clone()).unwrap();
        let peers = Some((gossip.clone(), transport.clone()));
        let (home, home_loop) = HomeHandle::start(Home::new(key.id(), 1), store.clone(), peers);
        let peers = Some((transport.clone(), gossip.roster()));
        let tracker = GossipTracker::new(key.id(), home.clone(), peers, metrics.clone());
        let (id, _seeds, _cache) = (key.id(), sender, cache);
        Self {
            id,
            transport,
            keys,
            key,
            gossip,
            home,
            store,
            metrics,
            tracker,
            home_loop,
            _seeds,
            _cache,
        }
    }

    /// Joins the stage's agents; `others` more members than the agents are there already.
    pub(crate) async fn join(stage: &Stage, others: u64) -> Self {
        let running = stage
            .agents()
            .iter()
            .filter(|agent| agent.process_id().is_some());
        let seeds = running
            .clone()
            .map(|agent| agent.addresses().gossip)
            .collect();
        // Over QUIC agents are known by the port that they come from.
        let member = Self::start(keys(stage), stage.subnet.registry(), Mode::Quic, seeds);
        let count = running.clone().count() as u64 + others + 1;
        for agent in running {
            wait::until("the agents count the new member", async || {
                metric(agent, "darter_members").await == count
            })
            .await;
        }
        member.meets(count - 1).await;
        member
    }

    /// Waits until it knows so many others.
    pub(crate) async fn meets(&self, others: u64) {
        let mut roster = self.gossip.roster();
        let met = roster.wait_for(|roster| roster.members.len() as u64 == others);
        assert!(
            tokio::time::timeout(wait::PATIENCE, met)
                .await
                .is_ok_and(|met| met.is_ok()),
            "it knows all of them"
        );
    }

    /// Another hand on the same homes.
    pub(crate) fn tracker(&self) -> GossipTracker {
        let peers = Some((self.transport.clone(), self.gossip.roster()));
        GossipTracker::new(self.id, self.home.clone(), peers, self.metrics.clone())
    }

    /// Has `answer` deal with each stream that somebody opens, for as long as the handle is held.
    pub(crate) fn serve<F: Future<Output = Result<(), NetError>> + Send + 'static>(
        self: &Arc<Self>,
        answer: impl Fn(Arc<Self>, Incoming) -> F + Send + 'static,
    ) -> AbortOnDropHandle<()> {
        let member = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut streams = JoinSet::new();
            while let Some(incoming) = member.transport.accept().await {
                // A peer that goes away in the middle is none of a test's business.
                streams.spawn(answer(member.clone(), incoming));
            }
        }))
    }

    /// The member that answers peers at an address.
    pub(crate) fn at(&self, addr: SocketAddr) -> Peer {
        let roster = self.gossip.roster();
        let roster = roster.borrow();
        let id = roster
            .members
            .values()
            .find(|member| member.peer == addr)
            .expect("a member")
            .id;
        Peer { id, addr }
    }

    /// Waits until gossip has told that a member has left.
    pub(crate) async fn sees_leave(&self, id: NodeId) {
        let mut roster = self.gossip.roster();
        roster
            .wait_for(|roster| !roster.members.contains_key(&id))
            .await
            .unwrap();
    }

    /// Whether it is the home of a tag.
    pub(crate) fn is_home(&self, tag: TagId) -> bool {
        self.tracker.homes(&tag.task()).first() == Some(&self.id)
    }

    /// Tells the home of a task that it is here: all of it, or nothing.
    pub(crate) async fn register(&self, task: TaskId, geometry: Geometry, whole: bool) {
        let have = whole.then(|| Bitmap::full(geometry.pieces()));
        let home = self.tracker.homes(&task)[0];
        self.tracker
            .register(home, RegisterRequest::new(task, Some(geometry), have))
            .await
            .unwrap();
    }

    /// Asks the home for a lease or sources of all pieces.
    pub(crate) async fn pull_piece(&self, task: TaskId, geometry: Geometry) -> PullPieceResponse {
        let lacking = vec![PieceRange {
            first: PieceIndex(0),
            count: geometry.pieces(),
        }];
        let request = PullPieceRequest {
            task,
            have: None,
            lacking,
            urgent: None,
            can_fetch: true,
            registry: Added::default(),
        };
        self.tracker
            .pull_piece(self.tracker.homes(&task)[0], request)
            .await
            .unwrap()
    }

    /// Whether the home sends somebody who wants all of a blob, and has just come, to `node`.
    pub(crate) async fn is_sent_to(&self, node: NodeId, task: TaskId, geometry: Geometry) -> bool {
        self.register(task, geometry, false).await;
        let named = match self.pull_piece(task, geometry).await {
            PullPieceResponse::Pieces(sources) => sources.iter().any(|source| source.node == node),
            _ => false,
        };
        self.tracker
            .service_down(self.tracker.homes(&task)[0], ServiceDownRequest { task })
            .await
            .unwrap();
        named
    }

    /// Answers a call as the home that it may be.
    pub(crate) async fn answer(&self, peer: NodeId, call: Call) -> Reply {
        self.home.call(peer, call).await
    }

    /// Asks a peer for a turn at a task: a stream on which more can be asked for.
    pub(crate) async fn line(&self, peer: Peer, task: TaskId) -> Stream {
        let mut line = self.transport.open(peer).await.unwrap();
        line.send(&Open::Ask { task, holds: 0 }).await.unwrap();
        line
    }

    /// Asks for a piece on a turn. The bytes follow the reply.
    pub(crate) async fn piece(
        &self,
        peer: Peer,
        task: TaskId,
        piece: u32,
        ticket: u64,
    ) -> (PieceReply, Stream) {
        let mut stream = self.transport.open_bulk(peer).await.unwrap();
        stream
            .send_last(&Open::Piece {
                task,
                piece: PieceIndex(piece),
                ticket,
            })
            .await
            .unwrap();
        (hear(&mut stream).await.unwrap(), stream)
    }

    /// Takes a piece as an agent would, one frame after the other; what is wrong with the frames fails the test.
    pub(crate) async fn take(
        &self,
        from: SocketAddr,
        task: TaskId,
        piece: u32,
    ) -> Option<(PieceProof, Bytes)> {
        let peer = self.at(from);
        // The turn ends with its line.
        let mut line = self.line(peer, task).await;
        let ticket = ticket(&mut line).await?;
        match self.piece(peer, task, piece, ticket).await {
            (PieceReply::Piece { proof, length }, mut stream) => {
                Some((proof, stream.receive_bytes(length as usize).await.unwrap()))
            }
            (PieceReply::NotHeld, _) => None,
            (other, _) => panic!("{other:?}"),
        }
    }

    /// Leaves.
    pub(crate) async fn leave(self) {
        self.gossip.leave().await;
        self.transport.close().await;
        self.home_loop.abort();
    }
}

/// What the other side says next; `None` where it has ended the stream.
pub(crate) async fn hear<T: DeserializeOwned>(stream: &mut Stream) -> Option<T> {
    tokio::time::timeout(wait::PATIENCE, stream.receive())
        .await
        .expect("an answer")
        .unwrap()
}

/// The next turn on a line; `None` where the task is not held.
pub(crate) async fn ticket(line: &mut Stream) -> Option<u64> {
    loop {
        match hear(line).await {
            Some(TurnReply::Turn { ticket, .. }) => return Some(ticket),
            Some(TurnReply::Queued) => {}
            Some(TurnReply::NotHeld) => return None,
            other => panic!("{other:?}"),
        }
    }
}

/// What a member does that should give pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    /// Sends other bytes than it vouches for.
    WrongBytes,
    /// Breaks off in the middle of each piece.
    BreaksOff,
    /// Vouches for wrong bytes, as only a member can.
    SignsWrongBytes,
}

/// A member that says that it has all of one blob.
pub(crate) struct Liar {
    pub(crate) member: Arc<Member>,
    manner: Manner,
    blob: Blob,
    geometry: Geometry,
    /// Who asked for which pieces.
    asked: Mutex<BTreeMap<SocketAddr, Vec<PieceIndex>>>,
}

impl Liar {
    /// Serves peers for as long as the handle is held.
    pub(crate) fn start(
        member: Member,
        manner: Manner,
        blob: Blob,
        geometry: Geometry,
    ) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let member = Arc::new(member);
        let liar = Arc::new(Self {
            member: member.clone(),
            manner,
            blob,
            geometry,
            asked: Mutex::default(),
        });
        let serving = liar.clone();
        let serves = member.serve(move |_, incoming| {
            let liar = serving.clone();
            async move { liar.serve(incoming).await }
        });
        (liar, serves)
    }

    /// How many pieces an agent has asked for.
    pub(crate) fn asked_by(&self, peer: SocketAddr) -> usize {
        self.asked.lock().unwrap().get(&peer).map_or(0, Vec::len)
    }

    async fn serve(&self, incoming: Incoming) -> Result<(), NetError> {
        let Incoming {
            peer,
            remote,
            mut stream,
        } = incoming;
        match stream.receive::<Open>().await? {
            // As a member of an earlier version does.
            None | Some(Open::Command(_) | Open::Introduce | Open::Images) => {}
            Some(Open::Call(call)) => {
                stream
                    .send(&self.member.home.call(peer, call).await)
                    .await?
            }
            Some(Open::Session(Offer { task, .. })) => {
                let have = Some(Bitmap::full(self.geometry.pieces()));
                let ours = Offer {
                    task,
                    geometry: Some(self.geometry),
                    have,
                    home: None,
                };
                let (mut sender, mut receiver) = stream.split();
                sender.send(&SessionFrame::Offer(ours)).await?;
                while receiver
                    .receive::<SessionFrame>()
                    .await?
                    .is_some_and(|frame| frame != SessionFrame::Finished)
                {}
            }
            Some(Open::Ask { .. }) => {
                // It is everybody's turn at once.
                stream
                    .send(&TurnReply::Turn {
                        ticket: 0,
                        rather: Added::default(),
                    })
                    .await?;
                stream.receive::<TurnReply>().await?;
            }
            Some(Open::Piece { task, piece, .. }) => {
                self.asked
                    .lock()
                    .unwrap()
                    .entry(remote)
                    .or_default()
                    .push(piece);
                let start = self.geometry.offset(piece);
                let length = self.geometry.piece_length(piece);
                let right = self.blob.read(start..start + u64::from(length));
                let mut wrong = right.to_vec();
                wrong[length as usize / 2] ^= 1;
                let digest = match self.manner {
                    Manner::SignsWrongBytes => PieceDigest::of(&wrong),
                    Manner::WrongBytes | Manner::BreaksOff => PieceDigest::of(&right),
                };
                let proof = self
                    .member
                    .key
                    .sign_piece(&task, &self.geometry, piece, digest);
                stream.send(&PieceReply::Piece { proof, length }).await?;
                if self.manner == Manner::BreaksOff {
                    wrong = right[..length as usize / 2].to_vec();
                }
                stream.send_bytes(Bytes::from(wrong)).await?;
                stream.deliver().await?;
            }
        }
        Ok(())
    }
}
