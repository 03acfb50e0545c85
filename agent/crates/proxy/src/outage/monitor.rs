//! Monitors upstreams across requests.
//!
//! Each upstream that has been suspect has a tokio task, which probes the upstream until it
//! responds. The task also shows the upstream's outages in the log and the metrics.
//!
//! The monitor also keeps each upstream's *baseline* up to date. That is the response which a probe
//! gets while the upstream works (see `probe`). It tells the upstream from a *gateway*, such as a
//! load balancer, which responds even if the upstream behind it is down.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use darter_common::clock::{self, WallTime};
use darter_common::expiring::Expiring;
use darter_common::lock::lock;
use darter_facts::FactStore;
use darter_facts::fact::FactValue;
use darter_facts::peer_probe::PeerProbes;
use darter_metrics::Metrics;
use darter_upstream::Upstream;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, Response};
use lru::LruCache;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::probe::{
    PROBE_WAIT_MAX, ProbeError, ProbeRole, ProbeTarget, Prober, UPSTREAMS_MAX,
    is_clearly_from_upstream,
};
use super::route::{Suspicion, UpstreamView};
use super::status::UpstreamStatus;
use super::{RouteInfo, SILENCE_TIMEOUT, hot_restart};
use crate::background::BackgroundTasks;

/// Probing stops when no request has found the upstream suspect for this long.
const INTEREST_TTL: Duration = Duration::from_secs(24 * 3600);

/// Replaces `INTEREST_TTL` for an upstream whose outage is left out of the log and the metrics
/// (`Suspicion::is_shown_to_operator` is false), such as the registry behind a pull-through cache.
const UNSHOWN_INTEREST_TTL: Duration = Duration::from_secs(3600);

/// Replaces `INTEREST_TTL` for the probes of a single tag at the registry behind a pull-through
/// cache (`ProbeRole::ClientFallbackTag`).
const TAG_INTEREST_TTL: Duration = Duration::from_secs(30);

/// Replaces `INTEREST_TTL` for an upstream that was down before a hot restart. It is short because
/// the new configuration might no longer use that upstream.
const INHERITED_INTEREST_TTL: Duration = Duration::from_secs(300);

/// How often the baseline of an upstream that serves clients is refreshed.
const BASELINE_INTERVAL: Duration = Duration::from_secs(3600);

/// The shortest time between two probes that fetch an upstream's `WWW-Authenticate` challenge.
const CHALLENGE_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// The shortest time between two rounds in which other members are asked to probe one upstream.
const PEER_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// Replaces `PEER_PROBE_INTERVAL` if no request waits for the members. Each round costs a failing
/// upstream several probes.
const RARE_PEER_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The shortest time between two rounds of [`UpstreamMonitor::find_outage_extent`] for one host.
const EXTENT_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The status of an upstream that has been suspect, and the task that probes it.
type MonitoredUpstream = (watch::Sender<UpstreamStatus>, AbortOnDropHandle<()>);

/// The status of all upstreams.
pub(crate) struct UpstreamMonitor {
    pub(crate) prober: Arc<Prober>,
    facts: Arc<FactStore>,
    /// Set by [`Self::enable_peer_probes`]. Without it, no outage waits for the confirmation of
    /// other members.
    peer_probes: OnceLock<Arc<PeerProbes>>,
    metrics: Arc<Metrics>,
    statuses: Mutex<LruCache<ProbeTarget, MonitoredUpstream>>,
    /// Notified when any upstream's status changes.
    pub(crate) changed: Arc<Notify>,
    /// The upstreams whose baseline has been refreshed within [`BASELINE_INTERVAL`].
    has_recent_baseline: Arc<Expiring<ProbeTarget>>,
    /// The upstreams that have been probed for their challenge within [`CHALLENGE_PROBE_INTERVAL`].
    has_recent_challenge_probe: Expiring<ProbeTarget>,
    baseline_probes: BackgroundTasks,
    /// The hosts for which [`Self::find_outage_extent`] has asked the members within
    /// [`EXTENT_PROBE_INTERVAL`].
    has_recent_extent_probe: Expiring<String>,
    extent_probes: BackgroundTasks,
}

impl UpstreamMonitor {
    pub(crate) fn new(
        upstream: Arc<Upstream>,
        facts: Arc<FactStore>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            prober: Arc::new(Prober::new(upstream, facts.clone())),
            facts,
            peer_probes: OnceLock::new(),
            metrics,
            statuses: Mutex::new(LruCache::new(UPSTREAMS_MAX)),
            changed: Arc::default(),
            has_recent_baseline: Arc::new(Expiring::new(UPSTREAMS_MAX, BASELINE_INTERVAL)),
            has_recent_challenge_probe: Expiring::new(UPSTREAMS_MAX, CHALLENGE_PROBE_INTERVAL),
            baseline_probes: BackgroundTasks::new(UPSTREAMS_MAX.get()),
            has_recent_extent_probe: Expiring::new(UPSTREAMS_MAX, EXTENT_PROBE_INTERVAL),
            extent_probes: BackgroundTasks::new(UPSTREAMS_MAX.get()),
        }
    }

    /// Marks an upstream as suspect, so that its `ProbeTask` probes it until it responds.
    pub(crate) fn probe_until_responsive(&self, suspicion: &Suspicion) {
        let target = &suspicion.upstream;
        let mut statuses = lock(&self.statuses);
        let (status, _) = statuses.get_or_insert_ref(target, || {
            let probe_task = ProbeTask {
                target: target.clone(),
                status: watch::Sender::default(),
                changed: self.changed.clone(),
                metrics: self.metrics.clone(),
                is_reported: false,
            };
            let status = probe_task.status.clone();
            let task =
                tokio::spawn(probe_task.run(self.prober.clone(), self.peer_probes.get().cloned()));
            (status, AbortOnDropHandle::new(task))
        });
        status.send_modify(|status| {
            status.health.on_suspicion(clock::now());
            status.is_shown_to_operator |= suspicion.is_shown_to_operator;
            if suspicion.asks_members_to_probe {
                status.asks_members_to_probe = self.peer_probes.get().is_some();
            }
        });
    }

    /// Records that the upstream has served a client, which ends any outage. Call it only for a
    /// response that a gateway in front of `route.upstream` could not have produced on its own,
    /// such as a manifest or a token.
    pub(crate) fn record_served(&self, route: &RouteInfo) {
        let target = route.upstream.clone();
        let now = clock::now();
        let was_taken_for_gateway = self.gateway_answered_last_probe(&target);
        // The response counts as a successful probe that was sent just now.
        self.update(&target, |status| status.on_probe_result(Ok(()), now, now));
        // A baseline is needed only if the repository's policy allows stale responses. If the last
        // probe took this working upstream for a gateway, the baseline is wrong, and is refreshed
        // even within `BASELINE_INTERVAL`.
        if route.repository.allows_stale()
            && (self.has_recent_baseline.insert_if_absent(target.clone()) || was_taken_for_gateway)
        {
            let prober = self.prober.clone();
            let has_recent_baseline = self.has_recent_baseline.clone();
            self.baseline_probes.spawn(async move {
                if prober.record_baseline(&target).await.is_err() {
                    has_recent_baseline.remove(&target);
                }
            });
        }
    }

    /// Returns whether a gateway has responded to the last probe.
    pub(crate) fn gateway_answered_last_probe(&self, target: &ProbeTarget) -> bool {
        matches!(self.status(target).error, Some(ProbeError::Gateway(_)))
    }

    /// Probes the upstream and records its baseline, unless the baseline has been refreshed within
    /// `BASELINE_INTERVAL`. Unlike `record_served`, this does not need the upstream to have served
    /// a client.
    pub(crate) async fn refresh_baseline(&self, target: &ProbeTarget) {
        if !self.has_recent_baseline.contains(target)
            && let Ok(response) = self.prober.probe_without_judging(target).await
        {
            self.record_baseline_if_due(target, &response);
        }
    }

    /// Records `response`, which the caller has got for a probe of its own, as the baseline. Does
    /// nothing unless a refresh is due and the response clearly comes from the upstream, and not
    /// from a gateway.
    pub(crate) fn record_baseline_if_due<B>(&self, target: &ProbeTarget, response: &Response<B>) {
        if is_clearly_from_upstream(response)
            && self.has_recent_baseline.insert_if_absent(target.clone())
        {
            // `Yes` is the baseline for a response that clearly comes from the upstream. For any
            // other response, the baseline would be its status code.
            self.prober.set_baseline(target, FactValue::Yes);
        }
    }

    /// Probes an upstream for its challenge, and returns the response's headers. Returns `None` if
    /// the probe fails, or if there has been one within [`CHALLENGE_PROBE_INTERVAL`].
    pub(crate) async fn probe_for_challenge(&self, target: &ProbeTarget) -> Option<HeaderMap> {
        if !self
            .has_recent_challenge_probe
            .insert_if_absent(target.clone())
        {
            return None;
        }
        let response = timeout(PROBE_WAIT_MAX, self.prober.probe_without_judging(target)).await;
        let (head, ()) = response.ok()?.ok()?.into_parts();
        Some(head.headers)
    }

    /// Lets this monitor ask other members to confirm outages, and lets them ask it to probe
    /// upstreams.
    pub(crate) fn enable_peer_probes(&self, peer_probes: &Arc<PeerProbes>) {
        self.peer_probes.get_or_init(|| peer_probes.clone());
        let prober = self.prober.clone();
        peer_probes.set_local_prober(move |request| {
            let prober = prober.clone();
            Box::pin(async move { prober.probe_for_member(request).await })
        });
    }

    /// Returns whether the upstreams that fail this node on `route` respond to another member, or
    /// the registry behind its pull-through cache does.
    pub(crate) fn is_up_for_members(&self, route: &RouteInfo) -> bool {
        // An agent that has left its cluster gets no replies.
        if self
            .peer_probes
            .get()
            .is_none_or(|probes| probes.has_left())
        {
            return false;
        }
        let is_up = |target| self.status(target).is_up_for_members == Some(true);
        let is_suspect = |target| self.status(target).health.suspected_at().is_some();
        let needed = || route.needed_upstreams();
        needed().any(is_up) && needed().all(|target| is_up(target) || !is_suspect(target))
            || route.client_fallback_registry.iter().any(is_up)
    }

    /// Finds out whether an outage affects only this node, by asking other members whether the
    /// upstreams that `route` needs are down for them too.
    ///
    /// The result is for the requests to `host` that have failed because their client was not
    /// allowed a stale response. It is added to their records in `metrics.misses`. If the upstreams
    /// are up for other members, `darter status` counts those failures as a problem of this node.
    /// No client waits for the result.
    pub(crate) fn find_outage_extent(&self, route: &RouteInfo, host: String) {
        if !self.has_recent_extent_probe.insert_if_absent(host.clone()) {
            return;
        }
        let requests = Vec::from_iter(route.needed_upstreams().map(ProbeTarget::to_member_request));
        let peer_probes = self.peer_probes.get().cloned();
        let metrics = self.metrics.clone();
        self.extent_probes.spawn(async move {
            let mut is_down_for_others = false;
            if let Some(peer_probes) = peer_probes {
                for request in &requests {
                    is_down_for_others = is_down_for_others
                        || peer_probes.is_down_for_all_asked_members(request).await;
                }
            }
            metrics
                .misses
                .record_outage_extent(&host, is_down_for_others);
        });
    }

    /// Saves the outages that the operator is shown, for the agent's successor. They are stored as
    /// a fact on this node only.
    pub(crate) fn save_outages(&self) {
        let statuses = lock(&self.statuses);
        let outages = statuses.iter().filter_map(|(target, (status, _))| {
            Some((target.clone(), shown_down_since(&status.borrow())?))
        });
        hot_restart::save_outages(&self.facts, outages.collect());
    }

    /// Continues to probe, and to show the operator, the upstreams that the previous agent found
    /// down before its hot restart.
    pub(crate) fn restore_outages(&self) {
        for (target, since) in hot_restart::load_outages(&self.facts) {
            self.probe_until_responsive(&Suspicion {
                upstream: target.clone(),
                is_shown_to_operator: false,
                asks_members_to_probe: false,
            });
            // An inherited outage is shown to the operator whatever `is_shown_to_operator` says.
            self.update(&target, |status| status.inherited_outage = Some(since));
        }
    }

    /// Changes the status of an upstream, unless it has never been suspect.
    fn update(&self, target: &ProbeTarget, edit: impl FnOnce(&mut UpstreamStatus)) {
        if let Some((status, _)) = lock(&self.statuses).get(target) {
            status.send_modify(edit);
        }
    }
}

impl UpstreamView for UpstreamMonitor {
    fn status(&self, upstream: &ProbeTarget) -> UpstreamStatus {
        match lock(&self.statuses).get(upstream) {
            Some((status, _)) => status.borrow().clone(),
            None => UpstreamStatus::default(),
        }
    }
}

/// Returns the start of the upstream's outage, if the operator is to be told of one.
fn shown_down_since(status: &UpstreamStatus) -> Option<WallTime> {
    if status.inherited_outage.is_some() {
        return status.inherited_outage;
    }
    let since = status.health.down_since(SILENCE_TIMEOUT, clock::now())?;
    status
        .is_shown_to_operator
        .then(|| WallTime::from_instant(since.into()))
}

/// The second probe comes with the first question to the members, whose replies must arrive before
/// a silence counts as an outage.
const SECOND_PROBE_DELAY_MAX: Duration = Duration::from_secs(3);

/// Returns the least time between two probes while one hangs. In a rollout, all nodes find a
/// congested upstream suspect at once, and their probes must not keep it so.
fn probe_spacing(peer_count: usize) -> Duration {
    const PEERS_PER_SECOND: usize = 20;
    const SECONDS_MAX: usize = 15;
    Duration::from_secs((peer_count / PEERS_PER_SECOND).min(SECONDS_MAX) as u64)
}

/// Probes one upstream while it is suspect, and tells the operator of its outages.
struct ProbeTask {
    target: ProbeTarget,
    status: watch::Sender<UpstreamStatus>,
    changed: Arc<Notify>,
    metrics: Arc<Metrics>,
    /// Whether the metrics and the log currently show the upstream as down.
    is_reported: bool,
}

impl ProbeTask {
    async fn run(mut self, prober: Arc<Prober>, peer_probes: Option<Arc<PeerProbes>>) {
        let target = self.target.clone();
        let member_request = target.to_member_request();
        let mut changes = self.status.subscribe();
        // Probes overlap, so that one that hangs does not hide that the upstream is back.
        let mut probes = FuturesUnordered::new();
        let mut peer_results = FuturesUnordered::new();
        let mut last_probe_at = clock::now();
        let mut last_peer_probe_at = None;
        let mut last_applied_result_asked_at = clock::now();
        loop {
            let status = changes.borrow_and_update().clone();
            self.report(&status);
            self.changed.notify_waiters();
            let interest_ttl = match target.role {
                ProbeRole::ClientFallbackTag => TAG_INTEREST_TTL,
                _ if status.is_shown_to_operator => INTEREST_TTL,
                _ if status.inherited_outage.is_some() => INHERITED_INTEREST_TTL,
                _ => UNSHOWN_INTEREST_TTL,
            };
            match status.health.suspected_at().map(clock::since) {
                // The upstream has responded, so all outstanding results are obsolete.
                None => {
                    probes.clear();
                    peer_results.clear();
                    last_peer_probe_at = None;
                }
                // No request has raised a suspicion within `interest_ttl`. The default status stops
                // the probes.
                Some(suspicion_age) if suspicion_age > interest_ttl => {
                    self.status.send_replace(UpstreamStatus::default());
                }
                Some(_) => {}
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                Some((result, sent_at)) = probes.next() => {
                    let now = clock::now();
                    self.status.send_modify(|status| status.on_probe_result(result, sent_at, now));
                }
                Some((is_up, asked_at)) = peer_results.next() => {
                    // Requests to the members overlap as probes do, so an older request may end
                    // after a newer one. Its result is then ignored.
                    if asked_at >= last_applied_result_asked_at {
                        last_applied_result_asked_at = asked_at;
                        self.status.send_modify(|status| status.is_up_for_members = Some(is_up));
                    }
                }
                () = clock::wait_until(status.health.next_probe_at()) => {
                    let sent_at = clock::now();
                    self.status.send_modify(|status| status.health.on_probe_sent(sent_at));
                    let peer_count = peer_probes.as_deref().map_or(0, PeerProbes::peer_count);
                    let spacing = probe_spacing(peer_count);
                    let is_hanging = !probes.is_empty();
                    let pause = match probes.len() {
                        1 => spacing.min(SECOND_PROBE_DELAY_MAX),
                        _ => spacing,
                    };
                    if is_hanging && sent_at < last_probe_at + pause {
                        continue;
                    }
                    last_probe_at = sent_at;
                    let probe = prober.probe(&target);
                    probes.push(async move { (probe.await, sent_at) });
                    // A large cluster first sees whether the upstream is merely slow.
                    let may_ask = spacing.is_zero() || is_hanging || status.error.is_some();
                    let interval = self.peer_probe_interval(&status).filter(|_| may_ask);
                    let is_peer_probe_due = interval.is_some_and(|interval| {
                        last_peer_probe_at.is_none_or(|last| sent_at >= last + interval + spacing)
                    });
                    if is_peer_probe_due && let Some(peer_probes) = &peer_probes {
                        last_peer_probe_at = Some(sent_at);
                        let is_up = peer_probes.is_up_for_any_member(&member_request);
                        peer_results.push(async move { (is_up.await, sent_at) });
                    }
                }
            }
        }
    }

    /// Returns how often other members probe the upstream too. They are not asked about a name that
    /// may be a typing mistake.
    fn peer_probe_interval(&self, status: &UpstreamStatus) -> Option<Duration> {
        if status.asks_members_to_probe {
            return Some(PEER_PROBE_INTERVAL);
        }
        let is_known = status.is_shown_to_operator || self.target.role == ProbeRole::ClientFallback;
        is_known.then_some(RARE_PEER_PROBE_INTERVAL)
    }

    /// Updates the metrics, and logs the start and the end of an outage.
    fn report(&mut self, status: &UpstreamStatus) {
        let upstream = self.target.name();
        let down_since = shown_down_since(status);
        if let Some(since) = down_since {
            let cause = status.error.as_ref().unwrap_or(&ProbeError::Silent);
            let outages = &self.metrics.outages;
            outages.record_down(&upstream, since, &cause.to_string());
            if !self.is_reported {
                tracing::warn!(source = upstream, %cause, "a source is down");
            }
        } else if self.is_reported {
            self.metrics.outages.record_up(&upstream);
            tracing::info!(source = upstream, "a source no longer counts as down");
        }
        self.is_reported = down_since.is_some();
    }
}

impl Drop for ProbeTask {
    fn drop(&mut self) {
        if self.is_reported {
            self.metrics.outages.record_up(&self.target.name());
        }
    }
}
