//! The simulator's events.

use std::rc::Rc;

use darter_swarm::node::{NodeMessage, RequestNumber, SearchProgress};
use darter_swarm::task::RunId;
use darter_swarm::upload::TurnTicket;
use darter_tracker::PieceRange;

use super::agenda::Nanos;
use super::connection::Packet;
use super::links::FlowId;

/// The index of a node.
pub type NodeNumber = u32;

/// The index of a layer.
pub type LayerNumber = u16;

/// An event. The first node in a variant is the one that it happens to.
#[derive(Debug)]
pub enum SimEvent {
    /// A client requests the image.
    Join(NodeNumber),
    /// A node's timer fires.
    Wake(NodeNumber, Nanos),
    /// The prefetch timer fires.
    LookAhead(NodeNumber, Nanos),
    /// A message about a layer arrives from another node.
    Said(NodeNumber, NodeNumber, LayerNumber, NodeMessage),
    /// A packet without a message arrives from another node.
    Packet(NodeNumber, NodeNumber, Packet),
    /// The acknowledgement to another node can wait no longer.
    AckDue(NodeNumber, NodeNumber),
    /// The timer of a node's connections fires.
    PulseConnections(NodeNumber),
    /// A node's core has finished an event.
    Ran(NodeNumber),
    /// The handshake for an offer fails, unless the offer has been answered.
    NoHandshake(NodeNumber, RequestNumber),
    /// The connection to another node has died.
    Parted(NodeNumber, NodeNumber),
    /// A node's announcement of new pieces reaches its neighbours.
    Have(NodeNumber, LayerNumber, Rc<[NodeNumber]>, Rc<[PieceRange]>),
    /// The same announcement reaches one neighbour late.
    HaveLate(NodeNumber, NodeNumber, LayerNumber, Rc<[PieceRange]>),
    /// A chunk has left a node or the registry.
    ChunkLeft(NodeNumber),
    /// A chunk has arrived.
    ChunkArrived(NodeNumber, FlowId, u64),
    /// The receiver has acknowledged a whole piece.
    Acknowledged(NodeNumber, TurnTicket),
    /// The registry starts to respond.
    RegistryAnswers(NodeNumber, LayerNumber, RunId),
    /// The registry has still not started to respond.
    RegistryPrepares(NodeNumber, LayerNumber, RunId),
    /// A home's search for holders has a result.
    Found(NodeNumber, LayerNumber, SearchProgress),
    /// Gossip reports that a member is up.
    Come(NodeNumber, NodeNumber),
    /// Gossip reports that a member is down.
    Gone(NodeNumber, NodeNumber),
    /// The node dies.
    Kill(NodeNumber),
    /// The node freezes or resumes.
    Freeze(NodeNumber, bool),
    /// The first node leaves, and returns with its cache as the second, which has been a spare.
    Restart(NodeNumber, NodeNumber),
    /// The nodes below this number are cut off from the others, or all are joined again.
    Split(Option<NodeNumber>),
}

impl SimEvent {
    /// Returns the affected node, or `None` for events of links, cores and neighbours.
    #[must_use]
    pub fn node(&self) -> Option<NodeNumber> {
        match self {
            Self::Join(node)
            | Self::Wake(node, ..)
            | Self::LookAhead(node, _)
            | Self::Said(node, ..)
            | Self::Packet(node, ..)
            | Self::AckDue(node, _)
            | Self::PulseConnections(node)
            | Self::NoHandshake(node, ..)
            | Self::Parted(node, _)
            | Self::HaveLate(node, ..)
            | Self::ChunkArrived(node, ..)
            | Self::Acknowledged(node, _)
            | Self::RegistryAnswers(node, ..)
            | Self::RegistryPrepares(node, ..)
            | Self::Found(node, ..)
            | Self::Come(node, _)
            | Self::Gone(node, _) => Some(*node),
            Self::Have(..)
            | Self::Ran(_)
            | Self::ChunkLeft(_)
            | Self::Kill(_)
            | Self::Freeze(..)
            | Self::Restart(..)
            | Self::Split(_) => None,
        }
    }
}
