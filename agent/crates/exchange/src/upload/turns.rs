//! Gives a peer one turn for each of its requests. The peer may request its next turn before it has
//! used the previous one. The node's loop decides whose turn is next.

use std::collections::VecDeque;

use darter_swarm::times;
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{TurnFrame, TurnReply};
use darter_tracker::{NodeId, PieceIndex, TaskId};
use darter_transport::{FrameReceiver, FrameSender, NetError, PeerStream};
use tokio::time::timeout;

use super::PeerStreamServer;
use super::requests::{PeerRequest, QueuedTurn};
use crate::members::with_member_timeout;

/// How many of a stream's latest turns are remembered. When the stream ends, each is reported to
/// the node's loop as declined. The loop ignores that for a turn that has been used, and gives the
/// others to other peers. Older turns have been used or have expired.
const RECENT_TURNS: usize = 5;

/// A stream on which a peer requests turns for one task. The stream is closed if sending a reply
/// blocks for two seconds (`times::GONE`), as when the peer has stopped reading.
struct TurnServer<'a> {
    stream_server: &'a PeerStreamServer,
    peer: NodeId,
    task: TaskId,
    sender: FrameSender,
    receiver: FrameReceiver,
    /// Oldest first.
    recent_turns: VecDeque<TurnTicket>,
}

impl PeerStreamServer {
    /// Serves a stream of requests for turns. When it ends, its unused turns go to other peers.
    /// `peer_piece_count` is the number of the task's pieces that the peer claims to have. The peer
    /// with the fewest gets its turn first.
    pub(super) async fn serve_turns(
        &self,
        peer: NodeId,
        task: TaskId,
        peer_piece_count: u32,
        stream: PeerStream,
    ) -> Result<(), NetError> {
        let (sender, receiver) = stream.split();
        let mut server = TurnServer {
            stream_server: self,
            peer,
            task,
            sender,
            receiver,
            recent_turns: VecDeque::new(),
        };
        let outcome = server.run(peer_piece_count).await;
        for ticket in server.recent_turns.drain(..) {
            self.node_queue.tell(PeerRequest::DeclineTurn(ticket)).await;
        }
        outcome
    }
}

impl TurnServer<'_> {
    /// Gives the peer one turn for each request.
    async fn run(&mut self, mut peer_piece_count: u32) -> Result<(), NetError> {
        let node_queue = &self.stream_server.node_queue;
        loop {
            let asked = node_queue.ask(|reply| {
                PeerRequest::RequestTurn(self.peer, self.task, peer_piece_count, reply)
            });
            let refused_as_busy = Err(None);
            let turn = match asked.await.unwrap_or(refused_as_busy) {
                Ok(turn) => turn,
                Err(refusal) => {
                    // The refusal ends the stream, but the peer may still use its earlier turns
                    // until they expire. So they must not be reported as declined.
                    self.recent_turns.clear();
                    // A refusal of `None` means that this node is busy, or that its loop has not
                    // replied. Any other refusal means that this node has no piece of the task.
                    let reply = match refusal {
                        Some(_) => TurnReply::NotCached,
                        None => TurnReply::Busy,
                    };
                    return with_member_timeout(self.sender.send_last(&reply)).await;
                }
            };
            let ticket = turn.ticket;
            if self.recent_turns.len() == RECENT_TURNS {
                self.recent_turns.pop_front();
            }
            self.recent_turns.push_back(ticket);
            let Some(reply) = self.wait_for_turn(turn).await else {
                return Ok(());
            };
            with_member_timeout(self.sender.send(&reply)).await?;
            peer_piece_count = loop {
                // The node's loop decides when a turn expires. This only frees the stream.
                match timeout(times::FORGET_AFTER, self.receiver.receive()).await {
                    Ok(Ok(Some(TurnFrame::RequestNextTurn { stored_piece_count }))) => {
                        break stored_piece_count;
                    }
                    // The peer declines the turn that it has just got.
                    Ok(Ok(Some(TurnFrame::Pass))) => {
                        if let Some(ticket) = self.recent_turns.pop_back() {
                            node_queue.tell(PeerRequest::DeclineTurn(ticket)).await;
                        }
                    }
                    Ok(Ok(None)) | Err(_) => return Ok(()),
                    Ok(Err(error)) => return Err(error),
                }
            };
        }
    }

    /// Waits for the peer's turn. Returns the reply to send, or `None` if the peer stops waiting.
    async fn wait_for_turn(&mut self, turn: QueuedTurn) -> Option<TurnReply> {
        let TurnTicket(ticket) = turn.ticket;
        tokio::select! {
            biased;
            // A waiting peer sends nothing, so any input means that it has left.
            _ = self.receiver.receive::<TurnFrame>() => None,
            due = wait_until_due(self.stream_server, turn) => Some(match due {
                Some(suggested) => TurnReply::Turn { ticket, suggested },
                None => TurnReply::Busy,
            }),
        }
    }
}

/// Waits until a queued turn may be sent to the peer. Returns `None` if the node's loop has
/// cancelled the turn, and otherwise the piece to suggest, if there is one.
///
/// If this node has reached its upload rate limit, it delays the turn rather than the piece's
/// bytes, so that the peer can download from other members in the meantime.
async fn wait_until_due(
    stream_server: &PeerStreamServer,
    turn: QueuedTurn,
) -> Option<Option<PieceIndex>> {
    let suggested = turn.turn_begins.await.ok()?;
    let limit = &stream_server.pulls.context.limits.upload;
    let mut capacity = std::pin::pin!(limit.wait_for_capacity());
    let mut is_waiting = limit.is_set();
    // The node's loop is told about the delay every `times::PULSE`, and once more when the delay
    // ends. The loop would otherwise count the delay as time in which the peer has left the turn
    // unused.
    while is_waiting {
        is_waiting = timeout(times::PULSE, &mut capacity).await.is_err();
        stream_server
            .node_queue
            .tell(PeerRequest::TurnDelayed(turn.ticket))
            .await;
    }
    Some(suggested)
}
