//! Handles received datagrams: messages for foca, the crate that implements the SWIM membership
//! protocol, and messages with which two members compare their lists of members (see the module
//! `compare`).

use std::net::SocketAddr;
use std::time::Instant;

use foca::{Codec, Header, Message, PostcardCodec};

use super::compare::{self, Comparison};
use super::fallback::Transport as GossipTransport;
use super::identity::SwimIdentity;
use super::limits::MESSAGE_BYTES_MAX;
use super::paths::{self, AddressFamilies};
use super::seal::{DropReason, UnsealOutcome};
use super::{COMPARISON_PROTOCOL_BYTE, Membership, SWIM_PROTOCOL_BYTE};

/// Besides changes of membership, foca gossips darter's own *events*, such as the announcement that
/// a member has a task. Once this many events wait to be gossiped, this member counts as
/// *congested*, and stops forwarding the events of other members.
const RELAY_BACKLOG_MAX: usize = 512;
/// The bytes that a `Comparison::Members` needs besides its list: the variant's tag and the list's
/// length.
pub(super) const LIST_OVERHEAD_BYTES: usize = 4;

impl Membership {
    /// Handles a received datagram. `from` is used only as a return address, never as an identity.
    ///
    /// # Errors
    /// Returns why an invalid datagram was dropped. The error may also concern an earlier datagram:
    /// the module `seal` queues a new sender's datagrams until the sender has proven that they are
    /// not replays, and this datagram may be that proof.
    pub fn handle_datagram(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        self.receive(GossipTransport::Udp, from, datagram, now)
    }

    /// Like [`Self::handle_datagram`], for a datagram that has arrived on the TCP connection whose
    /// remote end is `from`.
    ///
    /// # Errors
    /// As [`Self::handle_datagram`].
    pub fn handle_tcp_datagram(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        self.receive(GossipTransport::Tcp(from), from, datagram, now)
    }

    fn receive(
        &mut self,
        transport: GossipTransport,
        from: SocketAddr,
        datagram: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        match self.datagrams.unseal(datagram, now, &mut self.rng) {
            UnsealOutcome::Deliver(plaintexts) => {
                // Gossip falls back to TCP where UDP is dropped. `fallback` remembers the transport
                // of the last datagram, so that the replies to it use the same transport.
                self.datagrams.fallback.record_arrival(from, transport);
                let mut result = Ok(());
                for plaintext in plaintexts {
                    result = result.and(self.handle_plaintext(from, &plaintext, now));
                }
                result
            }
            // The reply challenges a new sender to prove that its datagrams are not replays, or
            // answers such a challenge.
            UnsealOutcome::SendBack(reply) => {
                self.datagrams.queue_sealed(transport, from, reply);
                Ok(())
            }
            UnsealOutcome::QueuedUntilSenderProven => Ok(()),
            UnsealOutcome::Drop(reason) => Err(reason),
        }
    }

    fn handle_plaintext(
        &mut self,
        from: SocketAddr,
        plaintext: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        // Once `MEMBERS_MAX` members are known, dead ones are evicted to make room. If there is
        // still no room, foca must not see members at unknown addresses, since it would add them.
        let handled = match plaintext.split_first() {
            Some((&SWIM_PROTOCOL_BYTE, message)) if self.evict_dead_and_check_full(now) => {
                let message = self.without_newcomers(message)?;
                self.handle_swim(from, &message, now)
            }
            Some((&SWIM_PROTOCOL_BYTE, message)) => self.handle_swim(from, message, now),
            Some((&COMPARISON_PROTOCOL_BYTE, message)) => {
                self.handle_comparison(from, message, now)
            }
            _ => None,
        };
        handled.ok_or(DropReason::Malformed)
    }

    /// Passes a message to foca. Returns `None` if it is malformed or foca rejects it.
    fn handle_swim(&mut self, from: SocketAddr, plaintext: &[u8], now: Instant) -> Option<()> {
        let congested = self.foca.custom_broadcast_backlog() >= RELAY_BACKLOG_MAX;
        self.accepted_events.set_congested(congested);
        let mut after_header = plaintext;
        let header: Header<SwimIdentity> = PostcardCodec.decode_header(&mut after_header).ok()?;
        let advertised_address = foca::Identity::addr(&header.src);
        // An answer over TCP is late because its request has first waited for UDP.
        if self.datagrams.fallback.last_datagram_came_over_udp() {
            self.local_health.record_received(&header.message, now);
        }
        let fallback = &mut self.datagrams.fallback;
        // The transport on which responses arrive shows whether UDP works.
        fallback.record_message(advertised_address, &header.message, now);
        // The sender may advertise an address of a family, IPv4 or IPv6, that this node lacks. This
        // node then contacts the sender at `from` instead.
        if fallback.last_datagram_came_over_udp() {
            self.paths.record_source(advertised_address, from);
        }
        // This node may lack IPv4 or IPv6, and then cannot reach the members that use only that
        // family. foca must not learn of them, because it would probe them and then declare them
        // dead.
        let reachable = |member: &SwimIdentity| self.paths.can_reach(foca::Identity::addr(member));
        if !reachable(&header.src) {
            return Some(());
        }
        let filtered = if self.paths.families == AddressFamilies::BOTH {
            None
        } else {
            Some(paths::retain_members(plaintext, reachable).ok()?)
        };
        let plaintext = filtered.as_deref().unwrap_or(plaintext);
        // This member may know another member with a higher epoch at the sender's address. foca may
        // then tell the sender that it is considered dead, which makes the sender rejoin with a new
        // epoch. The sender must first learn the epoch that it has to exceed.
        self.send_epoch_to_exceed(from, &header.src);
        // An `Announce`, which is foca's request to join, may need its destination corrected. It
        // consists only of a header, so a message with further bytes is not an `Announce`.
        let readdressed = if after_header.is_empty() {
            self.readdress_join_request(header)
        } else {
            None
        };
        let result = self.foca.handle_data(
            readdressed.as_deref().unwrap_or(plaintext),
            &mut self.foca_output,
        );
        let is_accepted = result.is_ok();
        self.drain_foca_output(now, result);
        self.plan_rejoin_if_own_address_claimed(now);
        is_accepted.then_some(())
    }

    /// Answers a *summary*, which has checksums of another member's list of members, or merges the
    /// entries that another member has sent from its list (see the module `compare`). A leaving
    /// member ignores summaries. Returns `None` for a malformed message.
    fn handle_comparison(&mut self, from: SocketAddr, message: &[u8], now: Instant) -> Option<()> {
        let (comparison, []) = postcard::take_from_bytes(message).ok()? else {
            return None;
        };
        match comparison {
            Comparison::Summary { .. } if self.departure.is_leaving() => {}
            Comparison::Summary { sums, is_response } => {
                let known = self.all_members();
                let list_bytes_max = MESSAGE_BYTES_MAX - LIST_OVERHEAD_BYTES;
                let lists_to_send =
                    compare::differing_member_lists(&sums, &known, list_bytes_max, &mut self.rng)?;
                let needs_summary = !is_response && !lists_to_send.is_empty();
                let our_summary = needs_summary.then(|| {
                    let is_response = true;
                    compare::summary(&known, is_response)
                });
                for response in lists_to_send.into_iter().chain(our_summary) {
                    self.send_comparison(from, &response);
                }
            }
            Comparison::Members(list) => {
                let mut members = compare::decode_member_list(&list)?;
                members.retain(|member| self.paths.can_reach(foca::Identity::addr(member.id())));
                if self.evict_dead_and_check_full(now) {
                    members.retain(|member| self.knows_address_of(member.id()));
                }
                let should_gossip = false;
                let result =
                    self.foca
                        .apply_many(members.into_iter(), should_gossip, &mut self.foca_output);
                self.drain_foca_output(now, result);
                self.plan_rejoin_if_own_address_claimed(now);
            }
        }
        Some(())
    }

    pub(super) fn send_comparison(&mut self, to: SocketAddr, comparison: &Comparison) {
        let mut plaintext = vec![COMPARISON_PROTOCOL_BYTE];
        match postcard::to_extend(comparison, &mut plaintext) {
            Ok(()) => self.datagrams.send(to, &plaintext),
            Err(error) => tracing::warn!(%error, "cannot encode a comparison"),
        }
    }

    /// All known members, including dead ones and this one.
    pub(super) fn all_members(&self) -> Vec<foca::Member<SwimIdentity>> {
        let me = foca::Member::alive(SwimIdentity::from_member(&self.me));
        self.foca
            .iter_membership_state()
            .cloned()
            .chain([me])
            .collect()
    }

    /// If `header` is that of an `Announce` whose destination is only an address, and not a
    /// member's identity, returns the encoded message with this member as its destination. A
    /// newcomer may know this member by another address than the advertised one, such as a
    /// service's address or one of the other address family, and foca 2.0 would ignore such a
    /// message (`Foca::accept_payload`).
    fn readdress_join_request(&self, mut header: Header<SwimIdentity>) -> Option<Vec<u8>> {
        if header.message != Message::Announce || !header.dst.is_address_only() {
            return None;
        }
        header.dst = SwimIdentity::from_member(&self.me);
        let mut encoded = Vec::new();
        PostcardCodec.encode_header(&header, &mut encoded).ok()?;
        Some(encoded)
    }

    /// If another member with a higher epoch is known at the address of `sender`, sends that
    /// member's entry, so that `sender` learns which epoch to exceed. Until `sender` has rejoined
    /// with a higher epoch, foca 2.0 takes it for an earlier process, and does not accept it as a
    /// member. But epochs come from the clock, so `sender` may in fact be the later process, on a
    /// node whose clock was set back.
    fn send_epoch_to_exceed(&mut self, to: SocketAddr, sender: &SwimIdentity) {
        let at_address = |known: &&foca::Member<SwimIdentity>| {
            foca::Identity::addr(known.id()) == foca::Identity::addr(sender)
        };
        let known = self.foca.iter_membership_state().find(at_address);
        let outranks_sender = |known: &&foca::Member<SwimIdentity>| {
            known.id().node != sender.node && foca::Identity::win_addr_conflict(known.id(), sender)
        };
        let outranking = known.filter(outranks_sender);
        if let Some(list) = outranking.and_then(compare::single_member_list) {
            self.send_comparison(to, &list);
        }
    }
}
