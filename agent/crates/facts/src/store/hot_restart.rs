//! Forwards *late* facts: those that the retired agent still learns after a hot restart. They go to
//! its successor, which has already read the file of saved facts and would otherwise miss them.

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::FactStore;
use crate::fact::{Fact, Scope, Subject};

/// The number of facts that may be queued for the successor. Further ones do not reach it.
const QUEUE_MAX: usize = 1 << 16;

/// A forwarded fact. The two agents may be of different releases, so these fields must not change.
#[derive(Serialize, Deserialize)]
struct LateFact {
    /// The repository or server that the fact is about.
    scope: Scope,
    subject: Subject,
    fact: Fact,
    /// Whether the successor should also send the fact to the homes of `scope`, the members that
    /// keep copies of that scope's facts.
    should_publish: bool,
}

impl FactStore {
    /// Returns a channel with every fact that this agent learns first-hand (not from another
    /// member) from now on, encoded for [`Self::add_from_retired`]. If this is called again, the
    /// later channel gets no facts.
    pub fn start_forwarding_to_successor(&self) -> mpsc::Receiver<Vec<u8>> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.successor.get_or_init(|| sender);
        receiver
    }

    /// Takes a fact from the retired agent, and merges it into this agent's facts. A fact that
    /// cannot be decoded is dropped.
    pub fn add_from_retired(&self, encoded: &[u8]) {
        if let Ok(LateFact {
            scope,
            subject,
            fact,
            should_publish,
        }) = postcard::from_bytes(encoded)
        {
            self.merge_first_hand_fact(&scope, subject, fact, should_publish);
        }
    }

    pub(super) fn forward_to_successor(
        &self,
        scope: &Scope,
        subject: &Subject,
        fact: &Fact,
        should_publish: bool,
    ) {
        let Some(queue) = self.successor.get() else {
            return;
        };
        let late = LateFact {
            scope: scope.clone(),
            subject: subject.clone(),
            fact: fact.clone(),
            should_publish,
        };
        if let Ok(encoded) = postcard::to_vec(&late) {
            let _ = queue.try_send(encoded);
        }
    }
}
