//! How many members are kept. Whoever holds the secret can make up any number; those that are known stay, and newcomers wait.
//!
//! Not here: who is alive. The dead are remembered a while (`config`), and make room first.

use std::time::{Duration, Instant};

use foca::{Codec as _, Header, PostcardCodec, State, Timer};

use super::identity::Identity;
use super::{DropReason, Membership, paths};

/// Members that are kept, the dead among them, and one datagram's more. Clusters of ten thousand are supported. A member costs some
/// 340 bytes, and the time that a datagram takes grows with them.
pub const MEMBERS_MAX: usize = 16_384;

/// Between two warnings that there are too many.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl Membership {
    /// Whether newcomers have to wait. The dead are forgotten for them, unless so much is new that it cannot even be told.
    pub(super) fn is_full(&mut self, now: Instant) -> bool {
        while self.foca.iter_membership_state().len() >= MEMBERS_MAX {
            let told = self.foca.updates_backlog() < MEMBERS_MAX;
            let dead = |member: &&foca::Member<Identity>| told && member.state() == State::Down;
            let Some(dead) = self
                .foca
                .iter_membership_state()
                .find(dead)
                .map(|member| *member.id())
            else {
                if self
                    .warned
                    .is_none_or(|at| now.saturating_duration_since(at) >= WARNING_INTERVAL)
                {
                    self.warned = Some(now);
                    tracing::warn!(
                        known = MEMBERS_MAX,
                        "the cluster has more members than are kept, or somebody makes them up: newcomers are ignored"
                    );
                }
                return true;
            };
            let result = self
                .foca
                .handle_timer(Timer::RemoveDown(dead), &mut self.runtime);
            self.settle(now, result);
        }
        false
    }

    pub(super) fn knows(&self, member: &Identity) -> bool {
        let address = foca::Identity::addr(member);
        address == self.me.gossip
            || self
                .foca
                .iter_membership_state()
                .any(|known| foca::Identity::addr(known.id()) == address)
    }

    /// A message of SWIM without what it says of newcomers.
    ///
    /// # Errors
    /// If it is a newcomer's, or no message.
    pub(super) fn without_newcomers(&self, message: &[u8]) -> Result<Vec<u8>, DropReason> {
        let mut rest = message;
        let header: Header<Identity> = PostcardCodec
            .decode_header(&mut rest)
            .map_err(|_| DropReason::Malformed)?;
        if !self.knows(&header.src) {
            return Err(DropReason::Full);
        }
        paths::only(message, |member| self.knows(member))
    }
}
