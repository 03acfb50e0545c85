//! Pulls that keep no pieces, because the cache's disk is slower than their client.
//!
//! A *transient* pull has nothing to share, so it leaves the task's home. It gets a private
//! [`Home`] instead, which names the holders that the pull knew and leases the other pieces. The
//! caller must end the pull's sessions, because nothing else withdraws the pieces that it has
//! offered.

use std::time::Instant;

use darter_tracker::{ServiceDownRequest, TaskId};

use super::Node;
use super::open_request::RequestKind;
use crate::home::Home;
use crate::wire::{Call, Holder};

impl Node {
    /// Makes a pull transient, and returns whether that has happened. The pull stays as it is if
    /// its neighbours need it, which is when more of them download the blob than hold it. It also
    /// stays if it needs pieces from another zone, or already uses no peers.
    ///
    /// `choose_window` is called only if none of these applies, so it may have effects of its own.
    /// It returns how many pieces to fetch ahead of the reader, or `None` to keep the pull as it
    /// is.
    pub fn make_transient(
        &mut self,
        task: TaskId,
        choose_window: impl FnOnce() -> Option<u32>,
        now: Instant,
    ) -> bool {
        let Some(at) = self.pull_index(&task) else {
            return false;
        };
        let pull = &self.pulls[at].pull;
        // A private home cannot send the pull to holders in other zones, and would have those
        // pieces fetched from the upstream.
        let needs_imports = pull.downloader.has_exporters() && pull.holder_count() == 0;
        if pull.avoids_peers()
            || needs_imports
            || pull.pulling_neighbour_count() > pull.holder_count()
        {
            return false;
        }
        let Some(window) = choose_window() else {
            return false;
        };
        // The pull must not get the responses to its pending calls and offers of sessions.
        self.detach_requests(&task);
        if let Some(home) = self.pulls[at].pull.downloader.home() {
            // A ServiceDown withdraws this node from the task. A *notice* is a call for whose reply
            // no pull waits.
            let call = Call::ServiceDown(ServiceDownRequest { task });
            self.call(home, task, RequestKind::UnawaitedCall, call, now);
        }
        let active = &mut self.pulls[at];
        let random_seed = 0;
        let mut home = Home::new(self.id, random_seed);
        home.set_tuning(self.tuning);
        for (member, have) in active.pull.finished_neighbours() {
            let holder = Holder {
                member,
                geometry: active.pull.downloader.geometry(),
                have: have.clone(),
            };
            home.learn_holder(task, &holder, now);
        }
        active.private_home = Some(Box::new(home));
        // The pull now addresses its calls to this node, and the private home answers them.
        active.pull.make_transient(self.id, window, now);
        self.execute_pull_actions([at], now);
        true
    }
}
