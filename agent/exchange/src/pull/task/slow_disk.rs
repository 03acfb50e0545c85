//! Gives up the copy of a blob whose clients wait for the cache's disk.
//!
//! A pull that nobody else needs becomes transient, and keeps its suppliers. A herd, or several
//! clients of one node, go on in parts. Those give way to each other, and are still fetched once.

use darter_common::clock::{self, WallTime};
use darter_common::lock::lock;
use darter_swarm::node::Node;
use darter_swarm::times;
use darter_tracker::TaskId;
use tokio::time::timeout;

use super::PullIo;
use super::neighbours::Sessions;
use crate::pull::handle::Pulls;

impl PullIo {
    pub(super) fn bypass_slow_disk(&mut self, node: &mut Node) {
        self.status.was_in_herd |= !self.sessions.is_empty();
        let (task, pulls, shared) = (self.id().task, &self.entry.pulls, &self.entry.handle);
        let is_probing = self
            .parts_probe
            .as_ref()
            .is_some_and(|it| !it.is_finished());
        if is_probing
            || shared.is_segment
            || self.origins.is_empty()
            || !shared.blob.holds_up_reader()
        {
            return;
        }
        let (length, name) = (
            shared.blob.geometry().length(),
            self.snapshot(node, None).name,
        );
        let has_room = pulls.context.store.bytes_in_use_max() >= Some(2 * pulls.sizes().part_bytes);
        let may_split =
            has_room && pulls.sizes().is_splittable(length) && self.parts_probe.is_none();
        let origin = self
            .origins
            .lasting(WallTime::now().into())
            .filter(|_| may_split)
            .cloned();
        // The others have gone on in parts.
        let is_left_behind = origin.is_some()
            && self.status.was_in_herd
            && node.pull(&task).is_some_and(|it| it.holders() == 0);
        let is_sole = !is_left_behind && lock(&shared.readers).len() == 1;
        if is_sole && node.make_transient(task, || shared.blob.make_transient(), clock::now()) {
            self.sessions = Sessions::default();
            report(pulls, task, &name);
        } else if let Some(origin) = origin {
            // Holders have no parts, so the source must be up and serve ranges.
            self.parts_probe = Some(self.spawn(move |pulls, shared| async move {
                let probe = pulls.context.upstream.fetch_urgent(&origin, 0..1, length);
                if matches!(timeout(times::TIMEOUT, probe).await, Ok(Ok(_)))
                    && shared.blob.truncate()
                {
                    report(&pulls, task, &name);
                }
                None
            }));
        }
    }
}

fn report(pulls: &Pulls, task: TaskId, name: &str) {
    pulls.ranges.with_reads(task, |it| it.was_given_up = true);
    tracing::warn!(%task, name, "a blob is not kept: the cache's disk is slower than its client");
}
