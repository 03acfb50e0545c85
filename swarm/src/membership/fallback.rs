//! Chooses between UDP and TCP for each message, so that gossip works where UDP is dropped.
//!
//! A *request* is a SWIM message that expects a response. It always tries UDP first, and is
//! repeated over TCP if no response arrives. Any other message to a member uses the transport on
//! which the last message from that member has arrived. TCP is therefore unused while responses
//! arrive over UDP in time, and falls out of use again once UDP recovers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use foca::Message;

use super::limits::MEMBERS_MAX;
use crate::lru::LruMap;

/// How long a request waits for a response over UDP before it is repeated over TCP. The repetition
/// must succeed within what remains of SWIM's timeout for a probe. That remainder is enough to
/// open a TCP connection, and for each side to prove to the other that its datagrams are not
/// replayed. The module `seal`, which encrypts and authenticates datagrams, demands that proof.
pub(super) const UDP_WAIT: Duration = Duration::from_millis(200);
/// Limit on the requests that wait for a response. Further ones are not repeated over TCP.
const PENDING_REQUESTS_MAX: usize = 64;

/// The transport on which a datagram travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    /// The TCP connection that has this remote address. If there is none, a new one is opened.
    Tcp(SocketAddr),
}

/// Whether the receiver of `message` responds to its sender.
pub(super) fn is_request<T>(message: &Message<T>) -> bool {
    matches!(
        message,
        Message::Ping(_) | Message::IndirectPing { .. } | Message::Announce
    )
}

/// Whether `message` answers a request. In the SWIM library foca, `Feed` answers `Announce` with a
/// list of members, and `TurnUndead` tells the sender of any message that it is considered dead.
fn is_response<T>(message: &Message<T>) -> bool {
    matches!(
        message,
        Message::Ack(_) | Message::IndirectAck { .. } | Message::Feed | Message::TurnUndead
    )
}

/// A request that was sent over UDP and waits for its response.
struct PendingRequest {
    /// When the request is repeated over TCP, unless a response has arrived over UDP by then.
    repeat_at: Instant,
    to: SocketAddr,
    /// The request's datagram, before its encryption.
    plaintext: Vec<u8>,
}

/// The transport for each member, and the requests that may have to be repeated.
pub(super) struct GossipTcpFallback {
    /// The transport of each member's last message, by the address that the member advertises.
    transports: LruMap<SocketAddr, Transport>,
    /// The source address and transport of the last *authentic* datagram: one that has passed the
    /// checks of the module `seal`.
    last_arrival: Option<(SocketAddr, Transport)>,
    pending_requests: VecDeque<PendingRequest>,
    /// When a response last arrived over UDP.
    udp_response_at: Option<Instant>,
    /// Whether the latest response came over TCP, and no member's response had arrived over UDP in
    /// the `UDP_WAIT` before it.
    is_udp_suspect: bool,
}

impl GossipTcpFallback {
    pub(super) fn new() -> Self {
        Self {
            transports: LruMap::new(MEMBERS_MAX),
            last_arrival: None,
            pending_requests: VecDeque::new(),
            udp_response_at: None,
            is_udp_suspect: false,
        }
    }

    /// Records an authentic datagram, so that replies to `from` use the same transport.
    pub(super) fn record_arrival(&mut self, from: SocketAddr, transport: Transport) {
        self.last_arrival = Some((from, transport));
    }

    /// Whether the last authentic datagram came over UDP.
    pub(super) fn last_datagram_came_over_udp(&self) -> bool {
        matches!(self.last_arrival, Some((_, Transport::Udp)))
    }

    /// Records that the last datagram has carried `message`. `sender` is the address that its
    /// sender advertises, which may differ from the datagram's source address.
    pub(super) fn record_message<T>(
        &mut self,
        sender: SocketAddr,
        message: &Message<T>,
        now: Instant,
    ) {
        let Some((from, transport)) = self.last_arrival else {
            return;
        };
        self.transports.insert(sender, transport);
        if !is_response(message) {
            return;
        }
        if transport == Transport::Udp {
            self.pending_requests
                .retain(|request| request.to != sender && request.to != from);
            self.udp_response_at = Some(now);
        }
        // A slow member responds to both copies of a request, so a response over TCP counts against
        // UDP only if no response has arrived over UDP within the last `UDP_WAIT`.
        self.is_udp_suspect = self.udp_response_at.is_none_or(|at| now >= at + UDP_WAIT);
    }

    /// Records a request that was sent over UDP.
    pub(super) fn record_request(
        &mut self,
        to: SocketAddr,
        plaintext: Vec<u8>,
        repeat_at: Instant,
    ) {
        if self.pending_requests.len() < PENDING_REQUESTS_MAX {
            self.pending_requests.push_back(PendingRequest {
                repeat_at,
                to,
                plaintext,
            });
        }
    }

    /// When the next unanswered request is to be repeated over TCP.
    pub(super) fn next_repeat_at(&self) -> Option<Instant> {
        self.pending_requests
            .front()
            .map(|request| request.repeat_at)
    }

    /// Returns a request to repeat now: its destination, the TCP connection to use, and its
    /// plaintext.
    pub(super) fn pop_unanswered(
        &mut self,
        now: Instant,
    ) -> Option<(SocketAddr, Transport, Vec<u8>)> {
        if self.next_repeat_at()? > now {
            return None;
        }
        let PendingRequest { to, plaintext, .. } = self.pending_requests.pop_front()?;
        let known_connection = self
            .transports
            .peek(&to)
            .filter(|transport| **transport != Transport::Udp);
        Some((
            to,
            known_connection.copied().unwrap_or(Transport::Tcp(to)),
            plaintext,
        ))
    }

    /// Returns the one or two transports for a message that is not a request. A member that has not
    /// been heard from gets it over UDP, and also over TCP if `is_udp_suspect` is set.
    pub(super) fn transports_for_non_request(&self, to: SocketAddr) -> [Option<Transport>; 2] {
        let arrival_from_receiver = self.last_arrival.filter(|(from, _)| *from == to);
        match arrival_from_receiver
            .map(|(_, transport)| transport)
            .or(self.transports.peek(&to).copied())
        {
            Some(transport) => [Some(transport), None],
            None => [
                Some(Transport::Udp),
                self.is_udp_suspect.then_some(Transport::Tcp(to)),
            ],
        }
    }

    /// Whether the last message of the member that advertises `address` came over TCP.
    pub(super) fn uses_tcp(&self, address: SocketAddr) -> bool {
        matches!(self.transports.peek(&address), Some(Transport::Tcp(_)))
    }
}
