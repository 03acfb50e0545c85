//! Shares a node's runs at each upstream between its pulls.
//!
//! Each upstream has a *controller* ([`Concurrency`]) that sets the number of concurrent runs
//! (range requests). Credentials that the upstream rate-limits get a controller of their own, so
//! that they do not slow down other users. They get none while other credentials are limited too,
//! because the limit then seems to apply to all.
//!
//! A *trial* is a short run that measures whether the upstream is far faster than the peers
//! (`task::upstream_trial`). If it is, the upstream has *won*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::UpstreamKey;

use super::Node;
use super::pulls::ActivePull;
use crate::concurrency::{Concurrency, UpstreamSample};
use crate::times;

/// Returns the key of a pull's controller: its credentials if they have their own, and otherwise
/// its upstream.
pub(super) fn controller_key(
    controllers: &BTreeMap<UpstreamKey, Concurrency>,
    pull: &ActivePull,
) -> UpstreamKey {
    if controllers.contains_key(&pull.upstream_and_credentials) {
        pull.upstream_and_credentials
    } else {
        pull.upstream
    }
}

impl Node {
    /// Passes a pull's measurements to its controller. Returns whether the limits have changed.
    pub(super) fn record_upstream_sample(&mut self, at: usize, now: Instant) -> bool {
        let active = &mut self.pulls[at];
        let key = controller_key(&self.concurrency_controllers, active);
        let credentials = active.upstream_and_credentials;
        let sample = active.pull.downloader.take_upstream_sample();
        if sample == UpstreamSample::default() {
            return false;
        }
        self.download_rate.window_bytes_from_upstreams += sample.bytes;
        let pulls = self
            .pulls
            .iter()
            .filter(|active| controller_key(&self.concurrency_controllers, active) == key);
        let rates = Vec::from_iter(pulls.flat_map(|active| active.pull.downloader.run_rates()));
        let concurrency = self
            .concurrency_controllers
            .entry(key)
            .or_insert_with(|| Concurrency::new(now));
        let before = concurrency.allowed_runs(now);
        concurrency.record(sample, &rates, now);
        let has_changed = concurrency.allowed_runs(now) != before;
        // The upstream has asked for a pause, so the credentials may get their own controller,
        // unless they have one.
        if sample.pause.is_some()
            && key != credentials
            && let Some(limited) = concurrency.split_off_limited(now)
        {
            self.concurrency_controllers.insert(credentials, limited);
        }
        has_changed || sample.pause.is_some()
    }

    /// Tells each pull how many runs the others have at its upstream, and returns the indices of
    /// the pulls that were waiting for a free run and now resume. If the limit allows one more run,
    /// the oldest waiting pull gets it.
    pub(super) fn sync_run_counts_and_resume(&mut self, now: Instant) -> Vec<usize> {
        let mut totals: BTreeMap<UpstreamKey, usize> = BTreeMap::new();
        for active in &self.pulls {
            *totals
                .entry(controller_key(&self.concurrency_controllers, active))
                .or_default() += active.last_reported_run_count;
        }
        let mut resumed = Vec::new();
        for (at, active) in self.pulls.iter_mut().enumerate() {
            let key = controller_key(&self.concurrency_controllers, active);
            let concurrency = self.concurrency_controllers.get(&key);
            let runs_max = concurrency.map_or(1, |controller| controller.allowed_runs(now));
            // The advice is the run length that suits the upstream, and whether its rate limit
            // allows only one run.
            let advice = concurrency
                .map(|controller| controller.advice(now))
                .unwrap_or_default();
            active.pull.downloader.set_upstream_advice(advice);
            let total = totals.entry(key).or_default();
            let downloader = &mut active.pull.downloader;
            let others = *total - active.last_reported_run_count;
            if downloader.handle_runs_of_other_pulls(others, runs_max, now) {
                // Count the resumed pull's run now, or every later pull would take the same free
                // run.
                *total = (*total).max(others + downloader.run_count_towards_limit());
                resumed.push(at);
            }
        }
        resumed
    }

    /// Drops the controllers whose measurements are too old, and updates the upstream trials. Call
    /// this every `times::PULSE`.
    pub(super) fn pulse_upstreams(&mut self, now: Instant) {
        self.concurrency_controllers
            .retain(|_, concurrency| !concurrency.is_stale(now));
        let on_trial = self.collect_trial_results(now);
        self.start_trials(on_trial, now);
    }

    /// Records the results of the trials that have ended. Returns the upstreams that still have a
    /// trial. A win counts for `times::STALE`. After a loss, the upstream gets no trial for
    /// `times::BACKOFF_MAX`.
    fn collect_trial_results(&mut self, now: Instant) -> BTreeSet<UpstreamKey> {
        self.trial_results.retain(|_, (_, until)| now < *until);
        let mut on_trial = BTreeSet::new();
        for active in &mut self.pulls {
            let has_won = matches!(self.trial_results.get(&active.upstream), Some((true, _)));
            match active.pull.downloader.poll_upstream_won_trial(now) {
                Some(true) => {
                    self.trial_results
                        .insert(active.upstream, (true, now + times::STALE));
                }
                // Once the upstream has proved faster than the peers, several pulls fetch at once
                // and share the link. A slow trial then says nothing about the upstream.
                Some(false) if !has_won => {
                    self.trial_results
                        .insert(active.upstream, (false, now + times::BACKOFF_MAX));
                }
                _ => {}
            }
            if active.pull.downloader.has_trial() {
                on_trial.insert(active.upstream);
            }
        }
        on_trial
    }

    /// Lets pulls try their upstreams while the peers are slow. An upstream without a result gets
    /// one trial at a time, because concurrent trials would slow each other down.
    fn start_trials(&mut self, mut on_trial: BTreeSet<UpstreamKey>, now: Instant) {
        let is_waiting = self
            .pulls
            .iter()
            .any(|active| active.pull.downloader.waits_for_peers(now));
        let in_flight = is_waiting.then_some(self.download_slots.bytes_in_flight());
        let Some(peers_rate) = self.download_rate.poll_slow_peers_rate(in_flight, now) else {
            // The peers are not slow.
            return;
        };
        for active in &mut self.pulls {
            let has_won = match self.trial_results.get(&active.upstream) {
                Some((true, _)) => true,
                Some((false, _)) => continue,
                None if on_trial.contains(&active.upstream) => continue,
                None => false,
            };
            let downloader = &mut active.pull.downloader;
            downloader.handle_slow_peers(peers_rate, has_won);
            if downloader.has_trial() {
                on_trial.insert(active.upstream);
            }
        }
    }
}
