//! Uses the files that earlier releases have cached.
//!
//! Releases up to 2c327da keep a file of any length as one task, and name some files differently.

use darter_swarm::times;
use darter_tracker::{RegisterRequest, ServiceDownRequest, TaskId, Tracker as _};
use tokio::time::timeout;

use super::handle::Pulls;
use super::parts::part_at;
use super::request::BlobRequest;

impl Pulls {
    /// Chooses between a file's two names: `earlier` if a member is known to hold that, unless this
    /// node has all of `task`. The client must have the right to both.
    #[must_use]
    pub fn held_name(&self, task: TaskId, earlier: TaskId) -> TaskId {
        let is_earlier = earlier != task && self.is_known_to_be_held(&earlier);
        if is_earlier && self.find_complete(&task).is_none() {
            earlier
        } else {
            task
        }
    }

    /// Returns whether a file is shared in parts. A large one is not if some member has it whole.
    pub(super) async fn shares_in_parts(&self, request: &BlobRequest) -> bool {
        let (task, length) = (&request.task, request.length);
        if !self.sizes().is_large(length) {
            return false;
        }
        // No earlier release has a task of this kind.
        if task.content().is_some() {
            return true;
        }
        if self.find_complete(task).is_some() || self.active().contains(task) {
            return false;
        }
        let part = part_at(task, request.range.start, self.sizes());
        if self.large_file(task).is_some() || self.find_complete(&part).is_some() {
            return true;
        }
        !self.is_known_to_be_held(task) && !self.home_knows_holder(*task, length).await
    }

    /// Consults only the cache and gossip.
    fn is_known_to_be_held(&self, task: &TaskId) -> bool {
        let stored = self.context.store.look(task);
        let gossip = self.context.gossip.as_ref();
        stored.is_some_and(|(_, held)| !held.is_empty())
            || gossip.is_some_and(|gossip| !gossip.holders(task).is_empty())
    }

    /// Asks the home, since a node that has started recently has missed the holders' gossip.
    async fn home_knows_holder(&self, task: TaskId, length: u64) -> bool {
        let tracker = &self.context.tracker;
        let Some(home) = tracker.homes(&task).first().copied() else {
            return false;
        };
        let request = RegisterRequest::new(task, None, None);
        let Ok(Ok(known)) = timeout(times::PAUSE, tracker.register(home, request)).await else {
            return false;
        };
        if !self.active().contains(&task) {
            let withdrawn = tracker.service_down(home, ServiceDownRequest { task });
            let _ = timeout(times::PAUSE, withdrawn).await;
        }
        known.geometry.is_some_and(|it| it.length() == length) && !known.neighbours.is_empty()
    }
}
