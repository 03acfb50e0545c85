//! A connection between two nodes, whose packets `packets` sends.

/// What a packet carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A message.
    Message,
    /// Bytes of an upload. One packet per pulse stands for all of them.
    Data,
    /// Asks for a sign of life, and opens a connection if necessary.
    Probe,
    /// Only a sign of life.
    Keepalive,
    /// Only an acknowledgement.
    Ack,
    /// The end of a dead connection.
    Close,
}

/// One end of a connection. Times are in nanoseconds.
#[derive(Default)]
pub(crate) struct Connection {
    pub(crate) packets_received: u64,
    pub(crate) sent_at: u64,
    pub(crate) received_at: u64,
    pub(crate) message_at: u64,
    pub(crate) owes_ack: bool,
}
