//! The verdict on an upstream, which decides whether the cluster may serve stale responses. A
//! *stale response* is built from what the upstream has served earlier.
//!
//! A client can provoke failures and rate limits, so its own [`Attempts`] show no outage. Only
//! *probes* do: the agent's own requests, whose results are in [`UpstreamHealth`].
//!
//! The `timeout` in this module is how long an upstream may be silent before it counts as down. It
//! is shorter than the client's own timeout.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use crate::retry::PAUSE_WAITED_MAX;

/// The shortest interval between an attempt's failure and the next attempt, and the interval
/// between two probes while clients wait.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This many consecutive failures confirm a [`Streak`], if they span at least [`FAILING_TIME_MIN`].
const FAILURES_MIN: u32 = 3;

/// How long a series of failures must have lasted before `FAILURES_MIN` failures confirm it.
const FAILING_TIME_MIN: Duration = Duration::from_secs(4);

/// An upstream that is silent for this long is suspect, and is probed.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);

/// After this much silence, a request is sent again if its stale response may be out of date, as
/// for an image's tag or a model's branch. The first attempt is not cancelled.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// How long a request waits for an upstream that is known to hang, before the verdict allows a
/// stale response. The wait is short, because a client that pulls an image may send dozens of
/// requests in a row.
const HANG_WAIT: Duration = Duration::from_millis(25);

/// After `Attempts::extend_wait_if_hanging`, a request waits for the timeout divided by this,
/// instead of `HANG_WAIT`.
const EXTENDED_HANG_WAIT_DIVISOR: u32 = 8;

/// The longest interval between two probes of an upstream that no client currently needs.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The state of an upstream, for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It has not failed, and the request has waited for less than `SUSPECT_AFTER`.
    Healthy,
    /// It has failed, or the request has waited for `SUSPECT_AFTER`. It may still respond.
    Suspect,
    /// It keeps failing the agent's probes too.
    Down,
}

/// Consecutive requests that have failed or are still without a response. A streak is *confirmed*
/// once it has `FAILURES_MIN` failures over `FAILING_TIME_MIN`, or has lasted for the timeout. A
/// confirmed streak of probes shows an outage. A confirmed streak of one client's `Attempts` shows
/// only that the upstream keeps failing that client.
#[derive(Clone, Copy, Debug)]
struct Streak {
    since: Instant,
    failures: u32,
    /// When its failures confirmed the streak, or the attempts were given up.
    confirmed_at: Option<Instant>,
}

impl Streak {
    fn new(since: Instant) -> Self {
        Self {
            since,
            failures: 0,
            confirmed_at: None,
        }
    }

    fn on_failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MIN && now >= self.since + FAILING_TIME_MIN {
            self.confirmed_at.get_or_insert(now);
        }
    }

    /// Returns when the streak was confirmed, or when it will be by having lasted for `timeout`.
    fn confirmation_time(&self, timeout: Duration) -> Instant {
        let by_silence = self.since + timeout;
        match self.confirmed_at {
            Some(confirmed_at) => confirmed_at.min(by_silence),
            None => by_silence,
        }
    }
}

/// What the agent's probes have shown of one upstream.
#[derive(Clone, Copy, Debug, Default)]
pub struct UpstreamHealth {
    /// When a request last found the upstream suspect, unless the upstream has responded since.
    suspected_at: Option<Instant>,
    responded_at: Option<Instant>,
    /// When the upstream last responded after a probe had failed.
    recovered_at: Option<Instant>,
    last_probe_sent_at: Option<Instant>,
    /// The start of the latest series of *frequent* probes, which are less than two
    /// `RETRY_INTERVAL`s apart. Between rarer probes, the upstream may have recovered unnoticed.
    frequent_probes_since: Option<Instant>,
    streak: Option<Streak>,
    /// When the newest probe that has failed was sent.
    failed_probe_sent_at: Option<Instant>,
    /// Since when all probes have hung. A probe that fails within `RETRY_INTERVAL` resets this.
    silent_since: Option<Instant>,
}

impl UpstreamHealth {
    /// Marks the upstream as suspect, so that it is probed until it responds.
    pub fn on_suspicion(&mut self, now: Instant) {
        self.suspected_at = Some(now);
    }

    /// Returns when a request last found the upstream suspect, unless the upstream has responded
    /// since.
    #[must_use]
    pub fn suspected_at(&self) -> Option<Instant> {
        self.suspected_at
    }

    /// Returns when the next probe is due. Probes become rarer while no client needs the upstream:
    /// the interval is a tenth of the time since a request last found the upstream suspect, but at
    /// least `RETRY_INTERVAL` and at most `PROBE_INTERVAL_MAX`. `None` means that the upstream is
    /// not suspect, and is not probed.
    #[must_use]
    pub fn next_probe_at(&self) -> Option<Instant> {
        let suspected_at = self.suspected_at?;
        let Some(last_probe_sent_at) = self.last_probe_sent_at else {
            return Some(suspected_at);
        };
        let time_without_requests = last_probe_sent_at.saturating_duration_since(suspected_at);
        Some(
            last_probe_sent_at
                + (time_without_requests / 10).clamp(RETRY_INTERVAL, PROBE_INTERVAL_MAX),
        )
    }

    /// Records that a probe is sent.
    pub fn on_probe_sent(&mut self, now: Instant) {
        self.frequent_probes_since = self.ongoing_frequent_probes_since(now).or(Some(now));
        self.last_probe_sent_at = Some(now);
        self.streak.get_or_insert(Streak::new(now));
        self.silent_since.get_or_insert(now);
    }

    /// Records that the probe sent at `sent_at` has failed.
    pub fn on_probe_failure(&mut self, sent_at: Instant, now: Instant) {
        // If the probe was sent before the streak began, the upstream has responded since, so the
        // failure does not count.
        if let Some(streak) = self
            .streak
            .as_mut()
            .filter(|streak| streak.since <= sent_at)
        {
            streak.on_failure(now);
            self.failed_probe_sent_at = self.failed_probe_sent_at.max(Some(sent_at));
            // A probe that fails within `RETRY_INTERVAL` has not hung.
            if now < sent_at + RETRY_INTERVAL {
                self.silent_since = None;
            }
        }
    }

    /// Records that the upstream has served a client, or has itself responded to a probe. The
    /// response of a gateway whose back end is down does not count.
    pub fn on_response(&mut self, now: Instant) {
        *self = Self {
            responded_at: Some(now),
            recovered_at: self
                .failed_probe_sent_at
                .map_or(self.recovered_at, |_| Some(now)),
            last_probe_sent_at: self.last_probe_sent_at,
            ..Self::default()
        };
    }

    /// Returns the start of the outage, if the upstream is down for a request with this `timeout`.
    #[must_use]
    pub fn down_since(&self, timeout: Duration, now: Instant) -> Option<Instant> {
        if self.down_at(timeout)? > now {
            return None;
        }
        Some(self.streak?.since)
    }

    /// Returns whether the upstream has responded at `time` or later.
    #[must_use]
    pub fn has_responded_since(&self, time: Instant) -> bool {
        self.responded_at >= Some(time)
    }

    /// Returns whether probes currently hang, as opposed to failing or succeeding.
    #[must_use]
    pub fn are_probes_hanging(&self, now: Instant) -> bool {
        self.silent_since
            .is_some_and(|since| now >= since + RETRY_INTERVAL)
    }

    /// Returns the start of the current series of frequent probes, if that is still going on.
    fn ongoing_frequent_probes_since(&self, now: Instant) -> Option<Instant> {
        let is_going_on = now < self.last_probe_sent_at? + 2 * RETRY_INTERVAL;
        if is_going_on {
            self.frequent_probes_since
        } else {
            None
        }
    }

    /// Returns the time, which may lie in the future, from which the probes show an outage. A
    /// silent upstream is first probed after [`SUSPECT_AFTER`], so the probes need to hang only for
    /// the rest of the `timeout`.
    fn down_at(&self, timeout: Duration) -> Option<Instant> {
        let streak = self.streak?;
        Some(streak.confirmation_time(timeout.saturating_sub(SUSPECT_AFTER)))
    }
}

/// The attempts of one request on one *route*: directly to the upstream, or through a pull-through
/// cache.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    /// How long the upstream may be silent, which is less than the client would wait.
    timeout: Duration,
    /// Whether a stale response could differ from the upstream's. Only then is an attempt repeated
    /// after mere silence.
    may_be_outdated: bool,
    /// How long the request waits for an upstream that is known to hang.
    hang_wait: Duration,
    streak: Streak,
    next_attempt_at: Option<Instant>,
    /// The time of the last failure, if another attempt follows it.
    retried_failure_at: Option<Instant>,
    was_last_failure_429: bool,
}

impl Attempts {
    /// Records the first attempt. `may_be_outdated` is true if a stale response could differ from
    /// the upstream's, as for a tag.
    #[must_use]
    pub fn new(timeout: Duration, may_be_outdated: bool, now: Instant) -> Self {
        let mut attempts = Self {
            timeout,
            may_be_outdated,
            hang_wait: HANG_WAIT,
            streak: Streak::new(now),
            next_attempt_at: None,
            retried_failure_at: None,
            was_last_failure_429: false,
        };
        attempts.on_attempt(now);
        attempts
    }

    /// Returns when the first attempt was sent.
    #[must_use]
    pub fn started_at(&self) -> Instant {
        self.streak.since
    }

    /// Returns whether another attempt is due.
    #[must_use]
    pub fn is_due(&self, now: Instant) -> bool {
        self.next_attempt_at.is_some_and(|due| due <= now)
    }

    /// Records that an attempt is sent.
    pub fn on_attempt(&mut self, now: Instant) {
        self.next_attempt_at = self.may_be_outdated.then_some(now + REPEAT_AFTER);
    }

    /// Records that an attempt has failed, and the `pause` that the upstream has asked for. A 429
    /// ends the attempts. So does a pause longer than `PAUSE_WAITED_MAX`, or one that would last
    /// past the timeout.
    pub fn on_failure(&mut self, pause: Duration, is_429: bool, now: Instant) {
        self.streak.on_failure(now);
        self.was_last_failure_429 = is_429;
        let next_attempt_at = now + pause.max(RETRY_INTERVAL);
        let is_worth_waiting = !is_429
            && pause <= PAUSE_WAITED_MAX
            && next_attempt_at < self.started_at() + self.timeout;
        self.next_attempt_at = is_worth_waiting.then_some(next_attempt_at);
        self.retried_failure_at = is_worth_waiting.then_some(now);
        if !is_worth_waiting {
            self.streak.confirmed_at.get_or_insert(now);
        }
    }

    /// Returns whether the last failure was a 429, which only a working upstream sends.
    #[must_use]
    pub fn was_last_failure_429(&self) -> bool {
        self.was_last_failure_429
    }

    /// Returns the verdict for a request that needs all of these `upstreams`, such as a registry
    /// and its token service.
    #[must_use]
    pub fn verdict(&self, upstreams: &[UpstreamHealth], now: Instant) -> Verdict {
        let is_down = |upstream| self.probes_show_ongoing_outage(upstream, now);
        if !self.was_last_failure_429 && upstreams.iter().any(is_down) {
            Verdict::Down
        } else if self.streak.failures > 0 || now >= self.started_at() + SUSPECT_AFTER {
            Verdict::Suspect
        } else {
            Verdict::Healthy
        }
    }

    /// Returns whether the request has failed although all `upstreams` respond, so that waiting for
    /// the verdict `Down` is in vain. A request whose stale response could be outdated must have
    /// failed for as long as probes must, and any other twice. Its last failure must not stem from
    /// an outage that has just ended.
    #[must_use]
    pub fn have_failed_while_up(&self, upstreams: &[UpstreamHealth], now: Instant) -> bool {
        let responds = |upstream: &UpstreamHealth| upstream.has_responded_since(self.started_at());
        let has_failed = self.streak.confirmation_time(self.timeout) <= now
            || (!self.may_be_outdated && self.streak.failures > 1);
        let has_just_recovered = |upstream: &UpstreamHealth| {
            let failed_at = self.retried_failure_at;
            failed_at.is_some() && upstream.recovered_at > failed_at
        };
        let awaits_retry =
            now < self.started_at() + self.timeout && upstreams.iter().any(has_just_recovered);
        self.was_last_failure_429 || (has_failed && !awaits_retry && upstreams.iter().all(responds))
    }

    /// Returns whether the probes show `upstream` to be down, and are recent enough to rule out
    /// that it has recovered.
    #[must_use]
    pub fn probes_show_ongoing_outage(&self, upstream: &UpstreamHealth, now: Instant) -> bool {
        let down_at = match upstream.down_at(self.timeout) {
            Some(down_at) if down_at <= now => down_at,
            _ => return false,
        };
        let started_at = self.started_at();
        let has_waited = |wait: Duration| now >= started_at + wait;
        let has_lasted =
            |since: Option<Instant>, duration| since.is_some_and(|since| now >= since + duration);

        // The outage still lasts if a probe has failed that was sent no earlier than
        // `RETRY_INTERVAL` before this request. It also does if the probes have hung for
        // `FAILING_TIME_MIN`, and have been frequent for the last `RETRY_INTERVAL`. Either way, the
        // request itself must also have failed or waited.
        let has_recent_failed_probe = upstream
            .failed_probe_sent_at
            .is_some_and(|sent_at| sent_at + RETRY_INTERVAL >= started_at);
        let still_fails = has_recent_failed_probe
            && (self.streak.failures > 0 || has_waited(self.hang_wait.max(RETRY_INTERVAL)));
        let still_hangs = has_lasted(upstream.silent_since, FAILING_TIME_MIN)
            && has_lasted(upstream.ongoing_frequent_probes_since(now), RETRY_INTERVAL)
            && has_waited(self.hang_wait);

        // If the probes have first shown the outage during this request, a request that has failed
        // exactly once gets another chance. The upstream counts as down for that request only after
        // a second failure, at the timeout, or when the attempts are given up.
        let awaits_retry =
            self.streak.failures == 1 && now < self.streak.confirmation_time(self.timeout);
        (down_at <= started_at || !awaits_retry) && (still_fails || still_hangs)
    }

    /// Extends this request's wait for an upstream that is known to hang. It is for requests whose
    /// stale response may be out of date. The upstream may have just recovered, and such an
    /// upstream is often too slow to respond within `HANG_WAIT`.
    pub fn extend_wait_if_hanging(&mut self) {
        self.hang_wait = self.timeout / EXTENDED_HANG_WAIT_DIVISOR;
    }

    /// Returns whether the attempts have failed only once. That suffices for `Down` in a known
    /// outage, which may however have ended since the last probe.
    #[must_use]
    pub fn has_single_failure(&self) -> bool {
        self.streak.failures == 1
    }

    /// Returns the next time at which an attempt is due, or the verdict may change without an
    /// event.
    #[must_use]
    pub fn deadline(&self, upstreams: &[UpstreamHealth], now: Instant) -> Option<Instant> {
        let from_start = [self.hang_wait, RETRY_INTERVAL, SUSPECT_AFTER, self.timeout]
            .map(|delay| self.started_at() + delay);
        let from_probes = upstreams.iter().flat_map(|upstream| {
            let silence_thresholds = upstream
                .silent_since
                .map(|since| [since + RETRY_INTERVAL, since + FAILING_TIME_MIN]);
            silence_thresholds
                .into_iter()
                .flatten()
                .chain(upstream.down_at(self.timeout))
        });
        let all = from_probes.chain(from_start).chain(self.next_attempt_at);
        all.filter(|time| *time > now).min()
    }
}
