//! Shares a node's runs at each source between its pulls.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::RegistryTag;

use super::Node;
use crate::concurrency::{Concurrency, SourceNews};
impl Node {
    /// Passes a pull's news to the controller of its source. Returns whether the limit has changed.
    pub(super) fn record_source_news(&mut self, at: usize, now: Instant) -> bool {
        let active = &mut self.pulls[at];
        let (source, news) = (active.source, active.pull.task.take_source_news());
        if news == SourceNews::default() {
            return false;
        }
        self.inflow.from_sources += news.bytes;
        let pulls = self.pulls.iter().filter(|it| it.source == source);
        let open = pulls.map(|it| it.pull.task.open_runs()).sum();
        let concurrency = self
            .sources
            .entry(source)
            .or_insert_with(|| Concurrency::new(now));
        let before = concurrency.runs();
        concurrency.record(news, open, now);
        concurrency.runs() != before
    }

    /// Tells each pull how many runs the others have at its source, and returns the pulls that
    /// continue as a result. The oldest pull gets a free run.
    pub(super) fn share_run_counts(&mut self, now: Instant) -> Vec<usize> {
        let mut totals: BTreeMap<RegistryTag, usize> = BTreeMap::new();
        for active in &self.pulls {
            *totals.entry(active.source).or_default() += active.runs;
        }
        let mut resumed = Vec::new();
        for (at, active) in self.pulls.iter_mut().enumerate() {
            let runs_max = self
                .sources
                .get(&active.source)
                .map_or(1, Concurrency::runs);
            let total = totals.entry(active.source).or_default();
            let (task, others) = (&mut active.pull.task, *total - active.runs);
            if task.handle_fetching_elsewhere(others, runs_max, now) {
                *total = (*total).max(others + task.fetching());
                resumed.push(at);
            }
        }
        resumed
    }

    /// Forgets idle sources, and periodically tells the pulls the rate of the peers.
    pub(super) fn pulse_sources(&mut self, now: Instant) {
        self.sources.retain(|_, it| !it.is_stale(now));
        let Some(rate) = self.inflow.poll(self.intake.bytes(), now) else {
            return;
        };
        for active in &mut self.pulls {
            active.pull.task.handle_peer_rate(rate, now);
        }
    }
}
