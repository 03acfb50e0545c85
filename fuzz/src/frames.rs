//! Stream frames between members survive a round trip, and none crashes a home or a pull.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::parsers::{frame, framed};
use crate::questions;
use darter_exchange::command::{FetchOutcome, FetchTask};
use darter_exchange::questions::Question as _;
use darter_swarm::node::{
    Node, NodeMessage, NodeOutput, NodeView, PullStart, RequestNumber, SessionAnswer, StoredBlob,
};
use darter_swarm::tags::{AcceptHash, TagId, TagUpdate};
use darter_swarm::tuning::Tuning;
use darter_swarm::wire::{
    AnswerFrame, Call, HomeUpdate, Offer, OpeningFrame, PieceReply, Reply, SessionFrame, TurnFrame,
    TurnReply,
};
use darter_tracker::{
    Bitmap, ClientErrorRequest, Digest, ErrorKind, Geometry, Lease, LeaseId, LeaseState, NodeId,
    Pause, PieceDigest, PieceIndex, PieceProof, PieceRange, PieceSize, PieceSource, PullOptions,
    PullPieceRequest, PullPieceResponse, RegisterRequest, RegisterResponse, ReportPieceRequest,
    ReportPieceResponse, ServiceDownRequest, Signer, TaskId, UpstreamKey,
};
use darter_transport::FRAME_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Limit on frames per input.
const FRAMES_MAX: usize = 32;

/// The input is a sequence of frames, each preceded by a byte that selects its kind and sender.
pub(crate) fn check(input: &[u8]) {
    let mut listener = Listener::new();
    let mut rest = input;
    for _ in 0..FRAMES_MAX {
        let Some((&[kind, l0, l1, l2, l3], bytes)) = rest.split_first_chunk() else {
            return;
        };
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        let (body, left) = bytes.split_at(length.min(bytes.len()).min(FRAME_BYTES_MAX));
        listener.hear(kind, body);
        rest = left;
    }
}

/// Decodes a frame and checks that it survives a round trip.
fn read<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &[u8]) -> Option<T> {
    let message: T = frame(body)?;
    // Compare messages, not bytes: a sender may encode numbers with more bytes than necessary.
    let again = framed(&message).unwrap();
    assert_eq!(frame(&again[4..]).as_ref(), Some(&message));
    Some(message)
}

/// A node that pulls one task and is the home of others.
struct Listener {
    node: Node,
    now: Instant,
    view: FuzzView,
    /// The number of its last request, which a reply refers to.
    asked: RequestNumber,
}

/// A cluster of three, in which only the second member sends packets.
struct FuzzView(Duration);

impl NodeView for FuzzView {
    fn member_count(&self) -> usize {
        3
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.ranked(&task()).contains(&node)
    }

    fn ranked(&self, _: &TaskId) -> Vec<NodeId> {
        vec![peer(1), peer(2), peer(0)]
    }

    fn packets_received_from(&self, node: NodeId) -> u64 {
        u64::from(node == peer(1)) * self.0.as_millis() as u64
    }

    fn stored(&self, _: &TaskId) -> Option<StoredBlob> {
        None
    }
}

impl Listener {
    fn new() -> Self {
        let now = Instant::now();
        let view = FuzzView(Duration::ZERO);
        let mut node = Node::new(peer(0), Tuning::DEFAULT, 1, now);
        let have = Bitmap::new(geometry().pieces());
        node.start_pull(PullStart::whole(task(), geometry(), have, 1), &view, now);
        let mut listener = Self {
            node,
            now,
            view,
            asked: RequestNumber(0),
        };
        listener.settle();
        listener
    }

    fn hear(&mut self, kind: u8, body: &[u8]) {
        let from = peer(1 + kind / 16 % 4);
        let asked = self.asked;
        let message = match kind % 16 {
            0 => match read(body) {
                Some(OpeningFrame::Call(call)) => Some(NodeMessage::Call(asked, Box::new(call))),
                Some(OpeningFrame::Session(offer)) => {
                    Some(NodeMessage::OfferSession(asked, Box::new(offer)))
                }
                Some(OpeningFrame::RequestTurn {
                    stored_piece_count, ..
                }) => Some(NodeMessage::RequestTurn(stored_piece_count)),
                Some(OpeningFrame::Question(question)) => {
                    questions::check(&question.body);
                    None
                }
                Some(
                    OpeningFrame::Batch { .. }
                    | OpeningFrame::Search { .. }
                    | OpeningFrame::Catalogue
                    | OpeningFrame::Probe,
                )
                | None => None,
            },
            1 => read(body).map(|reply| NodeMessage::Reply(asked, Box::new(reply))),
            2 => match read(body) {
                Some(SessionFrame::Offer(offer)) => Some(NodeMessage::OfferAnswer(
                    asked,
                    Box::new(SessionAnswer::Open(offer)),
                )),
                Some(SessionFrame::Have(runs)) => {
                    self.node.handle_have(from, &task(), &runs, self.now);
                    None
                }
                Some(SessionFrame::Finished) | None => None,
            },
            3 => read(body).and_then(|reply| match reply {
                TurnReply::Busy => Some(NodeMessage::NoTurn(None)),
                TurnReply::NotCached => Some(NodeMessage::NoTurn(Some(ErrorKind::NotFound))),
                TurnReply::Turn { .. } => None,
            }),
            4 => {
                read::<PieceReply>(body);
                None
            }
            5 => {
                read::<TurnFrame>(body);
                None
            }
            6 => {
                questions::check(body);
                None
            }
            _ => {
                let step = Duration::from_millis(u64::from(kind) * 10);
                self.now += step;
                self.view.0 += step;
                self.node.handle_timeout(&self.view, self.now);
                None
            }
        };
        if let Some(message) = message {
            self.node
                .handle_message(from, task(), message, &self.view, self.now);
        }
        self.settle();
    }

    /// Drains the node's outputs and checks that each fits into a frame.
    fn settle(&mut self) {
        while let Some(output) = self.node.poll_output(&self.view) {
            let NodeOutput::Send { message, .. } = output else {
                continue;
            };
            if let NodeMessage::Call(number, _) | NodeMessage::OfferSession(number, _) = message {
                self.asked = number;
            }
            let fits = match message {
                NodeMessage::Call(_, call) => framed(&OpeningFrame::Call(*call)),
                NodeMessage::Reply(_, reply) => framed(&*reply),
                NodeMessage::OfferSession(_, offer) => framed(&OpeningFrame::Session(*offer)),
                NodeMessage::OfferAnswer(_, answer) => match *answer {
                    SessionAnswer::Open(offer) | SessionAnswer::StoredPiecesOnly(offer) => {
                        framed(&SessionFrame::Offer(offer))
                    }
                    SessionAnswer::Declined => continue,
                },
                _ => continue,
            };
            assert!(fits.is_some(), "an answer is too long");
        }
    }
}

fn peer(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn task() -> TaskId {
    TaskId::blob(Digest::Sha256([7; 32]))
}

fn geometry() -> Geometry {
    Geometry::new(100 << 20, PieceSize::new(1 << 20).unwrap()).unwrap()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let task = task();
    let run = PieceRange {
        first: PieceIndex(3),
        count: 5,
    };
    let some = || {
        let mut have = Bitmap::new(geometry().pieces());
        run.iter().for_each(|piece| _ = have.insert(piece));
        Some(have)
    };
    let pause = Some(Pause {
        registry: UpstreamKey(9),
        left: Duration::from_secs(3),
    });
    let lease = Lease {
        id: LeaseId(1),
        pieces: run,
        lapse: Duration::from_secs(2),
    };
    let geometry = geometry();
    let tag = TagId::new("https://r:443", "a", "b");
    let lapse = Duration::from_secs(1);
    let news = HomeUpdate {
        task,
        geometry,
        stored_pieces: Bitmap::full(geometry.pieces()),
        leased_pieces: vec![run],
        members: vec![peer(2)],
        other_homes: vec![(peer(3), Bitmap::new(geometry.pieces()))],
    };
    let register = RegisterRequest {
        moved: true,
        runs: vec![run],
        ..RegisterRequest::new(task, Some(geometry), some())
    };
    let pull = PullPieceRequest {
        task,
        have: some(),
        lacking: vec![run],
        urgent: Some(PieceIndex(9)),
        can_fetch: true,
        registry: Some(UpstreamKey(9)),
        options: PullOptions {
            is_partial_read: true,
            ..PullOptions::default()
        },
    };
    let report = ReportPieceRequest {
        task,
        lease: Some(lease.id),
        pieces: vec![run],
        release: true,
        pause,
    };
    let blame = ClientErrorRequest {
        task,
        peer: peer(2),
        pieces: vec![run],
        kind: ErrorKind::Mismatch,
    };
    let calls = [
        Call::Register(register),
        Call::Register(RegisterRequest::new(task, Some(geometry), None)),
        Call::PullPiece(pull),
        Call::ReportPiece(report),
        Call::ReportError(blame),
        Call::ServiceDown(ServiceDownRequest { task }),
        Call::ExchangeHomeState(news.clone()),
        Call::AskTag {
            tag,
            accepts: AcceptHash::new(["c/d"]),
            max_age: lapse,
        },
        Call::TellTag {
            tag,
            update: TagUpdate::Forget,
        },
    ];
    let neighbours = vec![peer(2), peer(3)];
    let registered = RegisterResponse {
        task,
        geometry: Some(geometry),
        neighbours: neighbours.clone(),
        advertise: true,
        leases: vec![lease],
    };
    let replies = [
        Reply::Registered(registered),
        Reply::PullPiece(PullPieceResponse::Lease(lease)),
        Reply::PullPiece(PullPieceResponse::Pieces(vec![PieceSource {
            node: peer(2),
            pieces: run,
            is_exporter: false,
        }])),
        Reply::PullPiece(PullPieceResponse::Wait {
            retry_after: lapse,
            neighbours,
            paused: pause,
        }),
        Reply::PullPiece(PullPieceResponse::Finish { geometry }),
        Reply::Reported(ReportPieceResponse {
            lease: LeaseState::Held,
            advertise: false,
        }),
        Reply::HomeState(Some(news)),
    ];
    let offer = Offer {
        task,
        geometry: Some(geometry),
        have: some(),
    };
    let signer = Signer {
        public_key: [1; 32],
        epoch: 1,
        tag: [2; 16],
    };
    let proof = PieceProof::new(PieceDigest::of(b"x"), signer, &[3; 64]);
    let turn = TurnReply::Turn {
        ticket: 200,
        suggested: Some(PieceIndex(3)),
    };

    let mut seeds: Vec<Vec<u8>> = calls
        .into_iter()
        .map(|call| said(0, &OpeningFrame::Call(call)))
        .collect();
    seeds.extend(replies.iter().map(|reply| said(1, reply)));
    seeds.extend([
        said(0, &OpeningFrame::Session(offer.clone())),
        said(
            0,
            &OpeningFrame::RequestTurn {
                task,
                stored_piece_count: 3,
            },
        ),
        said(
            0,
            &OpeningFrame::Batch {
                task,
                pieces: run,
                ticket: 7,
                midstates: true,
            },
        ),
        said(0, &FetchTask { task, length: 5 }.to_frame().unwrap()),
        said(2, &SessionFrame::Offer(offer)),
        said(2, &SessionFrame::Have(vec![run])),
        said(3, &turn),
        said(
            4,
            &PieceReply::Piece {
                proof,
                length: 5,
                shortcuts: darter_swarm::wire::VerificationShortcuts {
                    midstates: Some(Box::default()),
                    vouchers: Vec::new(),
                },
            },
        ),
        said(
            5,
            &TurnFrame::RequestNextTurn {
                stored_piece_count: 4,
            },
        ),
        said(6, &AnswerFrame::Answer(FetchOutcome::Done)),
        said(0x1f, &()),
    ]);
    let conversation = seeds.concat();
    let from_others = seeds
        .iter()
        .flat_map(|seed| [&[seed[0] | 0x10], &seed[1..]].concat())
        .collect();
    seeds.extend([conversation, from_others]);
    seeds
}

fn said<T: Serialize>(kind: u8, message: &T) -> Vec<u8> {
    [&[kind][..], &framed(message).unwrap()].concat()
}
