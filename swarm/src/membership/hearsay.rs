//! Members that were said to be dead, and live. SWIM believes a death whoever tells it. A member that lives hears of its own and is
//! back under a new epoch, but whoever goes on saying so would keep it out, or everybody.
//!
//! A restarted agent has another id. So an id that comes back was never dead, and is not believed to be so again at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::NodeId;

use crate::recent::Recent;

/// How long a member is kept that is said to be dead once more. One that lives takes a new epoch once a second, of which all hear within
/// another.
const DOUBT: Duration = Duration::from_secs(3);

/// Members of which is remembered that they were lost. One that is forgotten is believed to be dead at once.
const LOST_MAX: usize = 4096;

/// Who was lost, and who is doubted to be.
pub(super) struct Hearsay {
    /// Whether it has come back.
    lost: Recent<NodeId, bool>,
    doubted: BTreeMap<NodeId, Instant>,
}

impl Default for Hearsay {
    fn default() -> Self {
        Self {
            lost: Recent::new(LOST_MAX),
            doubted: BTreeMap::new(),
        }
    }
}

impl Hearsay {
    /// Whether it is doubted that `member` is dead.
    pub(super) fn doubts(&mut self, member: NodeId, now: Instant) -> bool {
        if self.lost.peek(&member) == Some(&true) {
            self.doubted.entry(member).or_insert(now + DOUBT);
            return true;
        }
        self.lost.insert(member, false);
        false
    }

    /// Whether `member` was lost, and may have come back.
    pub(super) fn has_lost(&self, member: NodeId) -> bool {
        self.lost.peek(&member).is_some()
    }

    /// A member lives.
    pub(super) fn lives(&mut self, member: NodeId) {
        self.doubted.remove(&member);
        if let Some(back) = self.lost.get_mut(&member) {
            *back = true;
        }
    }

    /// When one has been doubted to be dead for long enough.
    pub(super) fn due(&self) -> Option<Instant> {
        self.doubted.values().min().copied()
    }

    /// One that has not come back.
    pub(super) fn pop(&mut self, now: Instant) -> Option<NodeId> {
        let member = self
            .doubted
            .iter()
            .find(|(_, due)| **due <= now)
            .map(|(member, _)| *member)?;
        self.doubted.remove(&member);
        Some(member)
    }
}
