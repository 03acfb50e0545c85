//! Shares a node's runs at each upstream between its pulls.
//!
//! Each upstream has a *controller* ([`Concurrency`]) that sets the number of concurrent runs.
//! Credentials that the upstream rate-limits get a controller of their own, so that they do not
//! slow down the pulls with other credentials.
//!
//! This module also starts the upstream trials (`task::upstream_trial`). An upstream *wins* a trial
//! if it is at least `tuning::FAR_FASTER_FACTOR` times as fast as the peers, and *loses* otherwise.
//! After a win, the pull fetches further pieces from the upstream, in a longer trial.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::UpstreamKey;

use super::Node;
use super::pulls::ActivePull;
use crate::concurrency::{Concurrency, UpstreamSample};
use crate::task::Downloader;
use crate::times;

/// Returns the key of a pull's controller: that of its credentials if they have their own
/// controller, and otherwise that of its upstream.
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
    /// Passes the measurements of the pull at `index` to its controller. Returns whether the limit
    /// on concurrent runs may have changed.
    pub(super) fn update_run_limit_from_measurements(
        &mut self,
        index: usize,
        now: Instant,
    ) -> bool {
        let active = &mut self.pulls[index];
        let key = controller_key(&self.concurrency_controllers, active);
        let credentials_key = active.upstream_and_credentials;
        let sample = active.pull.downloader.take_upstream_sample();
        if sample == UpstreamSample::default() {
            return false;
        }
        // `download_rate` measures the node's rate over short windows of time, to tell when the
        // peers are slow.
        self.download_rate.window_bytes_from_upstreams += sample.bytes;
        let pulls_of_controller = self
            .pulls
            .iter()
            .filter(|active| controller_key(&self.concurrency_controllers, active) == key);
        let downloaders = pulls_of_controller.map(|active| &active.pull.downloader);
        let run_rates = Vec::from_iter(downloaders.clone().flat_map(Downloader::run_rates));
        // Each waiting reader may have a run. The reader of the sample's pull has just been served.
        let waiting_count = downloaders.filter(|pull| pull.has_waiting_reader()).count();
        let is_waiting = self.pulls[index].pull.downloader.has_waiting_reader();
        let needed_runs = (waiting_count + usize::from(!is_waiting)).max(self.tuning.runs_per_node);
        let controller = self
            .concurrency_controllers
            .entry(key)
            .or_insert_with(|| Concurrency::new(now));
        let allowed_before = controller.allowed_runs(now);
        controller.record(sample, &run_rates, needed_runs, now);
        let has_changed = controller.allowed_runs(now) != allowed_before;
        // If the upstream has asked for a pause, that counts as a rate limit on the pull's
        // credentials. If they still use the upstream's controller, they get their own. The
        // exception is an upstream that already rate-limits other credentials, since its limit then
        // seems to apply to all.
        if sample.pause.is_some()
            && key != credentials_key
            && let Some(credentials_controller) = controller.split_off_limited(now)
        {
            self.concurrency_controllers
                .insert(credentials_key, credentials_controller);
        }
        has_changed || sample.pause.is_some() || sample.has_unserved_run
    }

    /// Tells each pull how many runs the other pulls of its controller have. A pull that has waited
    /// because of the limit on concurrent runs may then resume. Returns the indices of the pulls
    /// that resume. If the limit allows one more run, the oldest waiting pull gets it.
    pub(super) fn resume_pulls_within_run_limits(&mut self, now: Instant) -> Vec<usize> {
        // A pull's `run_count_told_to_pulls` is the number of its own runs, as the other pulls were
        // last told it.
        let mut run_counts_by_controller: BTreeMap<UpstreamKey, usize> = BTreeMap::new();
        for active in &self.pulls {
            *run_counts_by_controller
                .entry(controller_key(&self.concurrency_controllers, active))
                .or_default() += active.run_count_told_to_pulls;
        }
        let mut resumed = Vec::new();
        for (index, active) in self.pulls.iter_mut().enumerate() {
            let key = controller_key(&self.concurrency_controllers, active);
            let controller = self.concurrency_controllers.get(&key);
            let runs_max = controller.map_or(1, |controller| controller.allowed_runs(now));
            // The advice tells the pull which run length suits the upstream, and whether the
            // upstream's rate limit allows only one run.
            let advice = controller
                .map(|controller| controller.advice(now))
                .unwrap_or_default();
            active.pull.downloader.set_upstream_advice(advice);
            let total_run_count = run_counts_by_controller.entry(key).or_default();
            let downloader = &mut active.pull.downloader;
            let others_run_count = *total_run_count - active.run_count_told_to_pulls;
            if downloader.handle_runs_of_other_pulls(others_run_count, runs_max, now) {
                // Count the resumed pull's run now, or every later pull would see the same spare
                // capacity and start a run too.
                *total_run_count =
                    (*total_run_count).max(others_run_count + downloader.run_count_towards_limit());
                resumed.push(index);
            }
        }
        resumed
    }

    /// Drops each controller that has had no measurement for `times::FORGET_AFTER`, unless its rate
    /// limit is still in force. Also updates the upstream trials. Call this every `times::PULSE`.
    pub(super) fn pulse_upstreams(&mut self, now: Instant) {
        self.concurrency_controllers
            .retain(|_, controller| !controller.is_stale(now));
        let on_trial = self.collect_trial_results(now);
        self.start_trials(on_trial, now);
    }

    /// Records the results of the trials that have ended. Returns the upstreams whose trial is
    /// still under way. A win remains valid for `times::STALE`. After a loss, the upstream gets no
    /// trial for `times::BACKOFF_MAX`.
    fn collect_trial_results(&mut self, now: Instant) -> BTreeSet<UpstreamKey> {
        // Each result is a pair: `true` for a win or `false` for a loss, and the time at which the
        // result expires.
        self.trial_results.retain(|_, (_, until)| now < *until);
        let mut on_trial = BTreeSet::new();
        for active in &mut self.pulls {
            let has_won_before =
                matches!(self.trial_results.get(&active.upstream), Some((true, _)));
            match active.pull.downloader.poll_upstream_won_trial(now) {
                Some(true) => {
                    self.trial_results
                        .insert(active.upstream, (true, now + times::STALE));
                }
                // Once the upstream has proved faster than the peers, several pulls fetch at once
                // and share the link. A slow trial then says nothing about the upstream, so a loss
                // does not replace a win.
                Some(false) if !has_won_before => {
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

    /// Lets pulls start trials while the peers are slow. An upstream that has no current win or
    /// loss gets one trial at a time, because concurrent trials would slow each other down.
    /// `on_trial` has the upstreams whose trial is under way.
    fn start_trials(&mut self, mut on_trial: BTreeSet<UpstreamKey>, now: Instant) {
        let waits_for_peers = self
            .pulls
            .iter()
            .any(|active| active.pull.downloader.waits_for_peers(now));
        // The peers' rate is judged only while the node waits for them. The bytes in flight count
        // as received, because their pieces may be almost complete.
        let bytes_in_flight = waits_for_peers.then_some(self.download_slots.bytes_in_flight());
        let Some(peers_bytes_per_second) = self
            .download_rate
            .poll_slow_peers_rate(bytes_in_flight, now)
        else {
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
            downloader.handle_slow_peers(peers_bytes_per_second, has_won);
            if downloader.has_trial() {
                on_trial.insert(active.upstream);
            }
        }
    }
}
