//! A scripted cluster member. The test holds the secret, so the member can do things that no agent
//! would. It has no cache and no proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use bytes::Bytes;
use darter_demo::image::DemoBlob;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::gossip::{Gossip, GossipSettings};
use darter_exchange::node::NodeHandle;
use darter_metrics::Metrics;
use darter_store::{self as store, Store};
use darter_swarm::batch;
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::tags::TagId;
use darter_swarm::voucher::{PieceClaim, Voucher};
use darter_swarm::wire::{
    Call, Offer, OpeningFrame, PieceReply, Reply, SessionFrame, TurnReply, VerificationShortcuts,
};
use darter_tracker::memory::MemoryCluster;
use darter_tracker::{
    Bitmap, Geometry, NodeId, PieceDigest, PieceIndex, PieceProof, PieceRange, PullOptions,
    PullPieceRequest, PullPieceResponse, RegisterRequest, Role, ServiceDownRequest, TaskId,
    Tracker as _,
};
use darter_transport::{IncomingStream, NetError, Peer, PeerStream, Transport, TransportMode};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::task::AbortOnDropHandle;

use crate::stage::{MIB, Stage, metric};
use crate::wait;

/// The cluster ID of the stage's agents.
const CLUSTER: &str = "demo";

/// Returns the keys of the stage's cluster.
pub(crate) fn keys(stage: &Stage) -> ClusterKeys {
    let secret = std::fs::read_to_string(stage.cluster.directory().join("secret")).unwrap();
    let secret = base64::engine::general_purpose::STANDARD
        .decode(secret.trim())
        .unwrap();
    ClusterKeys::new(CLUSTER, &[secret]).unwrap()
}

/// A member, built from the same components as an agent.
pub(crate) struct TestMember {
    pub(crate) id: NodeId,
    pub(crate) transport: Transport,
    pub(crate) keys: Arc<ClusterKeys>,
    pub(crate) key: Arc<NodeKey>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) node: NodeHandle,
    /// Stays empty without pulls. The member serves pieces from elsewhere.
    pub(crate) store: Arc<Store>,
    pub(crate) metrics: Arc<Metrics>,
    tracker: GossipTracker,
    node_loop: JoinHandle<()>,
    _seeds: watch::Sender<BTreeSet<SocketAddr>>,
    _cache: TempDir,
}

impl TestMember {
    /// Starts a member that looks for others at `seeds`.
    pub(crate) fn start(
        keys: ClusterKeys,
        host: IpAddr,
        mode: TransportMode,
        seeds: BTreeSet<SocketAddr>,
    ) -> Self {
        Self::start_with(keys, host, mode, seeds, None)
    }

    /// Like [`Self::start`]. With `homes`, the member calls those instead of other members, and its
    /// cache has room for a few blobs.
    pub(crate) fn start_with(
        keys: ClusterKeys,
        host: IpAddr,
        mode: TransportMode,
        seeds: BTreeSet<SocketAddr>,
        homes: Option<&MemoryCluster>,
    ) -> Self {
        let keys = Arc::new(keys);
        let key = Arc::new(NodeKey::new(&keys, &rand::random(), 1).unwrap());
        let metrics = Arc::new(Metrics::default());
        let any = SocketAddr::new(host, 0);
        let transport = Transport::bind(any, mode, keys.clone(), &key, metrics.clone()).unwrap();
        let peer_port = transport.local_addr().port();
        let settings = GossipSettings {
            listen: any,
            advertise: host,
            advertise_is_detected: false,
            falls_back_to_tcp: mode != TransportMode::Quic,
            peer_port,
            role: Role::Node,
            zone: 0,
        };
        let (sender, seeds) = watch::channel(seeds);
        let gossip = Arc::new(
            Gossip::start(&settings, keys.clone(), key.clone(), seeds, metrics.clone()).unwrap(),
        );
        let cache = tempfile::tempdir().unwrap();
        let settings = store::StoreSettings {
            dir: cache.path().join("cache"),
            runtime_blob_dir: None,
            max_size: store::DiskSpace::Bytes(homes.map_or(MIB, |_| 64 * MIB)),
            min_free: store::DiskSpace::Bytes(0),
            relay_allowance_bytes: 0,
            idle_timeout: wait::PATIENCE,
            verify_before_stream: false,
            piece_cache_bytes: 0,
            write_buffer_bytes: 0,
            buffered_blob_bytes_min: 1 << 20,
            write_delay: std::time::Duration::ZERO,
        };
        let store = Store::open(settings, metrics.clone()).unwrap();
        let peers = Some((gossip.clone(), transport.clone()));
        let id = key.id();
        let cached = store.clone();
        let counted = metrics.clone();
        let (node, node_loop) = match homes {
            Some(homes) => {
                NodeHandle::start_with_tracker(id, cached, peers, counted, homes.node(id))
            }
            None => NodeHandle::start(id, cached, peers, counted),
        };
        let tracker = GossipTracker::clone(&node.tracker);
        let _seeds = sender;
        let _cache = cache;
        Self {
            id,
            transport,
            keys,
            key,
            gossip,
            node,
            store,
            metrics,
            tracker,
            node_loop,
            _seeds,
            _cache,
        }
    }

    /// Joins the stage's cluster, which already has `others` members besides the agents.
    pub(crate) async fn join(stage: &Stage, others: u64) -> Self {
        let running = stage.running();
        let seeds = running
            .clone()
            .map(|agent| agent.addresses().gossip)
            .collect();
        // Over QUIC, an agent's source port identifies it.
        let member = Self::start(
            keys(stage),
            stage.subnet.registry_ip(),
            TransportMode::Quic,
            seeds,
        );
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

    /// Waits until this member knows `others` other members.
    pub(crate) async fn meets(&self, others: u64) {
        let mut roster = self.gossip.roster();
        let met = roster.wait_for(|roster| roster.other_members.len() as u64 == others);
        assert!(
            tokio::time::timeout(wait::PATIENCE, met)
                .await
                .is_ok_and(|met| met.is_ok()),
            "it knows all of them"
        );
    }

    /// Returns another tracker for the same homes.
    pub(crate) fn tracker(&self) -> GossipTracker {
        self.tracker.clone()
    }

    /// Runs `answer` on each incoming stream until the handle is dropped.
    pub(crate) fn serve<F: Future<Output = Result<(), NetError>> + Send + 'static>(
        self: &Arc<Self>,
        answer: impl Fn(Arc<Self>, IncomingStream) -> F + Send + 'static,
    ) -> AbortOnDropHandle<()> {
        let member = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut streams = JoinSet::new();
            while let Some(incoming) = member.transport.accept().await {
                // Tests ignore errors from peers that disconnect.
                streams.spawn(answer(member.clone(), incoming));
            }
        }))
    }

    /// Returns the member with this peer address.
    pub(crate) fn at(&self, addr: SocketAddr) -> Peer {
        let roster = self.gossip.roster();
        let roster = roster.borrow();
        let id = roster
            .other_members
            .values()
            .find(|member| member.peer_address == addr)
            .expect("a member")
            .id;
        Peer { id, addr }
    }

    /// Waits until gossip reports that a member has left.
    pub(crate) async fn sees_leave(&self, id: NodeId) {
        let mut roster = self.gossip.roster();
        roster
            .wait_for(|roster| !roster.other_members.contains_key(&id))
            .await
            .unwrap();
    }

    /// Returns whether this member is the home of a tag.
    pub(crate) fn is_home(&self, tag: TagId) -> bool {
        self.tracker.homes(&tag.home_key()).first() == Some(&self.id)
    }

    /// Registers with the task's home, holding either all pieces or none.
    pub(crate) async fn register(&self, task: TaskId, geometry: Geometry, whole: bool) {
        let have = whole.then(|| Bitmap::full(geometry.pieces()));
        let home = self.tracker.homes(&task)[0];
        self.tracker
            .register(home, RegisterRequest::new(task, Some(geometry), have))
            .await
            .unwrap();
    }

    /// Requests a lease or sources for all pieces from the home.
    pub(crate) async fn pull_piece(&self, task: TaskId, geometry: Geometry) -> PullPieceResponse {
        let lacking = vec![PieceRange {
            first: PieceIndex(0),
            count: geometry.pieces(),
        }];
        self.pull_runs(task, lacking).await
    }

    async fn pull_runs(&self, task: TaskId, lacking: Vec<PieceRange>) -> PullPieceResponse {
        let request = PullPieceRequest {
            task,
            have: None,
            lacking,
            urgent: None,
            can_fetch: true,
            registry: None,
            options: PullOptions::default(),
        };
        self.tracker
            .pull_piece(self.tracker.homes(&task)[0], request)
            .await
            .unwrap()
    }

    /// Returns whether the home names `node` as a source to a new downloader.
    pub(crate) async fn is_sent_to(&self, node: NodeId, task: TaskId, geometry: Geometry) -> bool {
        self.register(task, geometry, false).await;
        // The home draws a holder for each run, and one whose id closely follows another's rarely.
        let firsts = (0..geometry.pieces()).step_by(2).map(PieceIndex);
        let runs = firsts.map(|first| PieceRange { first, count: 1 });
        let runs = runs.take(PullPieceRequest::LACKING_MAX).collect();
        let named = match self.pull_runs(task, runs).await {
            PullPieceResponse::Pieces(sources) => sources.iter().any(|source| source.node == node),
            _ => false,
        };
        self.tracker
            .service_down(self.tracker.homes(&task)[0], ServiceDownRequest { task })
            .await
            .unwrap();
        named
    }

    /// Handles a call as a home.
    pub(crate) async fn answer(&self, peer: NodeId, call: Call) -> Reply {
        self.node.peer_requests.call(peer, call).await
    }

    /// Requests a turn from a peer and returns the stream, which can request more turns.
    pub(crate) async fn line(&self, peer: Peer, task: TaskId) -> PeerStream {
        let mut line = self.transport.open(peer).await.unwrap();
        line.send(&OpeningFrame::RequestTurn {
            task,
            stored_piece_count: 0,
        })
        .await
        .unwrap();
        line
    }

    /// Requests a piece with a turn's ticket. The bytes follow the reply.
    pub(crate) async fn piece(
        &self,
        peer: Peer,
        task: TaskId,
        piece: u32,
        ticket: u64,
    ) -> (PieceReply, PeerStream) {
        let mut stream = self.transport.open_for_piece(peer).await.unwrap();
        stream
            .send_last(&OpeningFrame::Batch {
                task,
                pieces: batch::single(PieceIndex(piece)),
                ticket,
                midstates: false,
            })
            .await
            .unwrap();
        (hear(&mut stream).await.unwrap(), stream)
    }

    /// Downloads a piece as an agent would. Panics on an unexpected frame.
    pub(crate) async fn take(
        &self,
        from: SocketAddr,
        task: TaskId,
        piece: u32,
    ) -> Option<(PieceProof, Bytes)> {
        let peer = self.at(from);
        // The turn ends when its stream closes.
        let mut line = self.line(peer, task).await;
        let ticket = ticket(&mut line).await?;
        match self.piece(peer, task, piece, ticket).await {
            (PieceReply::Piece { proof, length, .. }, mut stream) => {
                Some((proof, stream.receive_bytes(length as usize).await.unwrap()))
            }
            (PieceReply::NotCached, _) => None,
            (other, _) => panic!("{other:?}"),
        }
    }

    /// Leaves the cluster.
    pub(crate) async fn leave(self) {
        self.gossip.leave().await;
        self.transport.close().await;
        self.node_loop.abort();
    }
}

/// Receives the next frame, or `None` at the end of the stream.
pub(crate) async fn hear<T: DeserializeOwned>(stream: &mut PeerStream) -> Option<T> {
    tokio::time::timeout(wait::PATIENCE, stream.receive())
        .await
        .expect("an answer")
        .unwrap()
}

/// Returns the next turn's ticket, or `None` if the peer does not hold the task.
pub(crate) async fn ticket(line: &mut PeerStream) -> Option<u64> {
    match hear(line).await {
        Some(TurnReply::Turn { ticket, .. }) => Some(ticket),
        Some(TurnReply::NotCached) => None,
        other => panic!("{other:?}"),
    }
}

/// How a member misbehaves when it serves a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LiarBehaviour {
    /// Sends bytes that do not match its proof.
    WrongBytes,
    /// The same, but only after the first piece of a batch.
    WrongLaterInBatch,
    /// Disconnects in the middle of each piece.
    BreaksOff,
    /// Signs wrong bytes, which only a member can do.
    SignsWrongBytes,
    /// Vouches that wrong bytes match a valid proof by another signer.
    VouchesForWrongBytes,
    /// Vouches for a proof of wrong bytes that it has made up in another's name.
    VouchesForWrongProof,
}

/// A member that claims to hold a whole blob.
pub(crate) struct Liar {
    pub(crate) member: Arc<TestMember>,
    manner: LiarBehaviour,
    blob: DemoBlob,
    geometry: Geometry,
    /// The pieces that each peer has requested.
    asked: Mutex<BTreeMap<SocketAddr, Vec<PieceIndex>>>,
}

impl Liar {
    /// Serves peers until the handle is dropped.
    pub(crate) fn start(
        member: TestMember,
        manner: LiarBehaviour,
        blob: DemoBlob,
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

    /// Returns the number of pieces that an agent has requested.
    pub(crate) fn asked_by(&self, peer: SocketAddr) -> usize {
        self.asked.lock().unwrap().get(&peer).map_or(0, Vec::len)
    }

    fn vouches(&self) -> bool {
        use LiarBehaviour::{VouchesForWrongBytes, VouchesForWrongProof};
        matches!(self.manner, VouchesForWrongBytes | VouchesForWrongProof)
    }

    /// Returns a proof in the name of an innocent member, and a voucher that makes `sent` pass.
    fn vouch(
        &self,
        task: &TaskId,
        piece: PieceIndex,
        right: &[u8],
        sent: &[u8],
    ) -> (PieceProof, VerificationShortcuts) {
        let innocent = NodeKey::new(&self.member.keys, &[1; 32], 1).unwrap();
        let mut proof = innocent.sign_piece(task, &self.geometry, piece, PieceDigest::of(right));
        let mut midstates = darter_sha256::Sha256::default().hash_recording_midstates(&[sent]);
        if self.manner == LiarBehaviour::VouchesForWrongProof || midstates.is_none() {
            (proof.digest, midstates) = (PieceDigest::of(sent), None);
        }
        let borders = midstates.as_ref().map(|it| [it.starts[0], it.end]);
        let claim = PieceClaim::new(task, &self.geometry, piece, &proof, borders);
        let shortcuts = VerificationShortcuts {
            midstates: midstates.map(|it| Box::new(it.starts)),
            vouchers: vec![Voucher::sign(&self.member.key, vec![claim])],
        };
        (proof, shortcuts)
    }

    async fn serve(&self, incoming: IncomingStream) -> Result<(), NetError> {
        let IncomingStream {
            peer,
            remote,
            mut stream,
        } = incoming;
        match stream.receive::<OpeningFrame>().await? {
            None | Some(OpeningFrame::Search { .. } | OpeningFrame::Question(_)) => {}
            Some(OpeningFrame::Call(call)) => {
                stream
                    .send(&self.member.node.peer_requests.call(peer, call).await)
                    .await?
            }
            Some(OpeningFrame::Session(Offer { task, .. })) => {
                let have = Some(Bitmap::full(self.geometry.pieces()));
                let ours = Offer {
                    task,
                    geometry: Some(self.geometry),
                    have,
                };
                let (mut sender, mut receiver) = stream.split();
                sender.send(&SessionFrame::Offer(ours)).await?;
                while receiver
                    .receive::<SessionFrame>()
                    .await?
                    .is_some_and(|frame| frame != SessionFrame::Finished)
                {}
            }
            Some(OpeningFrame::RequestTurn { .. }) => {
                // Grant every turn immediately.
                stream
                    .send(&TurnReply::Turn {
                        ticket: 0,
                        suggested: None,
                    })
                    .await?;
                stream.receive::<TurnReply>().await?;
            }
            Some(OpeningFrame::Batch {
                task, mut pieces, ..
            }) => {
                if !self.vouches() && self.manner != LiarBehaviour::WrongLaterInBatch {
                    pieces.count = 1;
                }
                self.send_pieces(stream, remote, task, pieces).await?;
            }
            Some(OpeningFrame::Catalogue | OpeningFrame::Probe) => {}
        }
        Ok(())
    }

    async fn send_pieces(
        &self,
        mut stream: PeerStream,
        remote: SocketAddr,
        task: TaskId,
        pieces: PieceRange,
    ) -> Result<(), NetError> {
        self.asked
            .lock()
            .unwrap()
            .entry(remote)
            .or_default()
            .push(pieces.first);
        for piece in pieces.iter() {
            let start = self.geometry.offset(piece);
            let length = self.geometry.piece_length(piece);
            let right = self.blob.read(start..start + u64::from(length));
            let mut sent = right.to_vec();
            if self.manner != LiarBehaviour::WrongLaterInBatch || piece > pieces.first {
                sent[length as usize / 2] ^= 1;
            }
            let digest = match self.manner {
                LiarBehaviour::SignsWrongBytes => PieceDigest::of(&sent),
                _ => PieceDigest::of(&right),
            };
            let proof = self
                .member
                .key
                .sign_piece(&task, &self.geometry, piece, digest);
            if self.manner == LiarBehaviour::BreaksOff {
                sent = right[..length as usize / 2].to_vec();
            }
            let vouched = self
                .vouches()
                .then(|| self.vouch(&task, piece, &right, &sent));
            let (vouched, shortcuts) = vouched.unzip();
            let reply = PieceReply::Piece {
                proof: vouched.unwrap_or(proof),
                length,
                shortcuts: shortcuts.unwrap_or_default(),
            };
            stream.send_with_bytes(&reply, Bytes::from(sent)).await?;
        }
        stream.finish_and_wait().await
    }
}
