//! Limits the number of members, because anyone who has the cluster's secret can fabricate them. At
//! the limit, known members stay, and unknown ones, the *newcomers*, are ignored until there is
//! room.
//!
//! Dead members are remembered for `DOWN_RETENTION` (in `membership::config`). At the limit, they
//! are evicted sooner, to make room for newcomers. `foca` is the library that implements SWIM, the
//! membership protocol.

use std::time::{Duration, Instant};

use foca::{Codec as _, Header, PostcardCodec, State, Timer};

use super::Membership;
use super::identity::SwimIdentity;
use super::limits::MEMBERS_MAX;
use super::paths::retain_members;
use super::seal::DropReason;

/// Minimum interval between warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl Membership {
    /// Whether newcomers must be ignored. This first evicts dead members to make room, unless
    /// `MEMBERS_MAX` changes of membership are still waiting to be gossiped. Eviction does not
    /// shorten that backlog, and each newcomer adds to it, so the backlog could otherwise grow
    /// without limit.
    pub(super) fn evict_dead_and_check_full(&mut self, now: Instant) -> bool {
        while self.foca.iter_membership_state().len() >= MEMBERS_MAX {
            let can_evict = self.foca.updates_backlog() < MEMBERS_MAX;
            let is_evictable =
                |member: &&foca::Member<SwimIdentity>| can_evict && member.state() == State::Down;
            let Some(dead) = self
                .foca
                .iter_membership_state()
                .find(is_evictable)
                .map(|member| *member.id())
            else {
                if self
                    .member_limit_warned_at
                    .is_none_or(|at| now.saturating_duration_since(at) >= WARNING_INTERVAL)
                {
                    self.member_limit_warned_at = Some(now);
                    tracing::warn!(
                        known = MEMBERS_MAX,
                        "the member limit is reached, so newcomers are ignored: the cluster is \
                         too large or a peer is fabricating members"
                    );
                }
                return true;
            };
            // `foca` forgets a dead member when its timer `RemoveDown` fires. This fires it early.
            let result = self
                .foca
                .handle_timer(Timer::RemoveDown(dead), &mut self.foca_output);
            self.drain_foca_output(now, result);
        }
        false
    }

    /// Whether the gossip address of `member` is already known, in which case it is no newcomer.
    pub(super) fn knows_address_of(&self, member: &SwimIdentity) -> bool {
        let address = foca::Identity::addr(member);
        address == self.me.gossip_address
            || self
                .foca
                .iter_membership_state()
                .any(|known| foca::Identity::addr(known.id()) == address)
    }

    /// Removes all updates about newcomers from a SWIM message.
    ///
    /// # Errors
    /// Fails if the message is malformed or its sender is a newcomer.
    pub(super) fn without_newcomers(&self, message: &[u8]) -> Result<Vec<u8>, DropReason> {
        let mut rest = message;
        let header: Header<SwimIdentity> = PostcardCodec
            .decode_header(&mut rest)
            .map_err(|_| DropReason::Malformed)?;
        if !self.knows_address_of(&header.src) {
            return Err(DropReason::LimitReached);
        }
        retain_members(message, |member| self.knows_address_of(member))
    }
}
