//! Tells the operator that this node has found no other member, and limits how often that warning
//! is logged. While the node is alone, this module also picks an address to advertise from which a
//! bootstrap address can be reached.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use darter_discovery::Seeds;

use darter_common::readable::abbreviated_list;

/// How long a node may be alone before it logs a warning. Joining takes a second, or a few more
/// with a slow discovery source.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The first interval between two warnings. The interval doubles after each warning, up to
/// [`REPEAT_INTERVAL_MAX`].
const REPEAT_INTERVAL_MIN: Duration = Duration::from_secs(30 * 60);
const REPEAT_INTERVAL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The state of a node that knows no other member. It displays as a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AloneStatus {
    /// The time at which this node started, or lost its last peer.
    pub since: Instant,
    /// The bootstrap addresses, which this node contacts to join the cluster. It contacts only a
    /// few of them at a time.
    pub bootstrap_addresses: BTreeSet<SocketAddr>,
    /// The configured discovery sources that yield no address.
    pub empty_sources: Vec<String>,
    /// The gossip address that this node advertises.
    pub advertised: SocketAddr,
    /// Whether agents with another version of the protocols have sent gossip since then.
    pub hears_other_version: bool,
}

impl AloneStatus {
    /// Creates the status from the results of discovery. In that crate, *seeds* are bootstrap
    /// addresses, and a *silent* source is one that yields no address.
    pub(super) fn new(
        since: Instant,
        seeds: &Seeds,
        advertised: SocketAddr,
        other_version_at: Option<Instant>,
    ) -> Self {
        Self {
            since,
            bootstrap_addresses: seeds.addresses(),
            empty_sources: seeds.silent(),
            advertised,
            hears_other_version: other_version_at >= Some(since),
        }
    }

    /// Returns whether this node expected to find members. The first node of a cluster may have no
    /// bootstrap addresses, and then simply waits.
    #[must_use]
    pub fn expects_members(&self) -> bool {
        !self.bootstrap_addresses.is_empty() || !self.empty_sources.is_empty()
    }
}

impl fmt::Display for AloneStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.hears_other_version {
            return f.write_str(
                "the other agents run a release with another protocol; this node pulls without \
                 peers until they run the same release",
            );
        }
        if self.bootstrap_addresses.is_empty() {
            f.write_str("no other member is known")?;
        } else {
            write!(
                f,
                "no member has answered: asked {}",
                abbreviated_list(&self.bootstrap_addresses)
            )?;
        }
        if !self.empty_sources.is_empty() {
            write!(
                f,
                "; discovery gets no address from {}",
                abbreviated_list(&self.empty_sources)
            )?;
        }
        f.write_str("; this node pulls without peers")?;
        if !self.bootstrap_addresses.is_empty() {
            let ip = self.advertised.ip();
            let port = self.advertised.port();
            write!(
                f,
                ". Check that other members can reach this node at its advertised address {ip} \
                 (node.advertise), that firewalls allow {port}/udp or {port}/tcp, and that \
                 secret_file and node.cluster are the same on all nodes"
            )?;
        } else if !self.expects_members() {
            write!(
                f,
                ". Start an agent on another node, or check the agents that should be running. To \
                 join an existing cluster, name one of its nodes, as in `discovery: [{{static: \
                 [\"HOST:{}\"]}}]`",
                self.advertised.port()
            )?;
        }
        Ok(())
    }
}

/// Returns the address to advertise instead of `current`, or `None` to keep `current`.
///
/// `candidates` are the local addresses from which this node reaches its bootstrap addresses. The
/// first one is chosen, unless `current` is among them.
pub(super) fn better_address(
    current: IpAddr,
    candidates: impl IntoIterator<Item = IpAddr>,
) -> Option<IpAddr> {
    let mut first = None;
    for ip in candidates {
        if ip == current {
            return None;
        }
        first = first.or(Some(ip));
    }
    first
}

/// Schedules the warning that this node is alone.
#[derive(Debug)]
pub(super) struct AloneWarning {
    /// The time since which this node has known no peer. `None` while it knows one.
    pub(super) since: Option<Instant>,
    /// The earliest time for the next warning.
    warn_at: Instant,
    repeat_interval: Duration,
    /// Whether a warning was logged since this node last knew a peer.
    has_warned: bool,
}

impl AloneWarning {
    /// Creates the schedule of a node that has just started, and is therefore alone.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: Some(now),
            warn_at: now + WARN_AFTER,
            repeat_interval: REPEAT_INTERVAL_MIN,
            has_warned: false,
        }
    }

    /// Records that a member responded. Returns how long this node was alone, if a warning was
    /// logged in that time.
    pub(super) fn record_joined(&mut self, now: Instant) -> Option<Duration> {
        let since = self.since.take()?;
        let was_logged = std::mem::take(&mut self.has_warned);
        was_logged.then(|| now.saturating_duration_since(since))
    }

    /// Records that the last peer is gone.
    pub(super) fn record_alone(&mut self, now: Instant) {
        if self.since.is_none() {
            self.since = Some(now);
            // If an earlier warning has scheduled the next one for a later time, `max` keeps that
            // time. So a node that keeps losing and finding its peers does not flood the log.
            self.warn_at = self.warn_at.max(now + WARN_AFTER);
            self.repeat_interval = REPEAT_INTERVAL_MIN;
        }
    }

    /// Returns the time from which [`Self::is_due`] is true, or `None` while a peer is known.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.since.map(|_| self.warn_at)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due_at().is_some_and(|due| due <= now)
    }

    /// Records that the caller has handled a due warning, and schedules the next one. `was_logged`
    /// is false if the caller has skipped the warning because it expects no members.
    pub(super) fn schedule_next(&mut self, now: Instant, was_logged: bool) {
        if was_logged {
            self.has_warned = true;
            self.warn_at = now + self.repeat_interval;
            self.repeat_interval = (self.repeat_interval * 2).min(REPEAT_INTERVAL_MAX);
        } else {
            self.warn_at = now + WARN_AFTER;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn warns_after_ten_seconds_then_backs_off() {
        let begin = Instant::now();
        let mut alone_warning = AloneWarning::new(begin);
        let mut warned_at_minutes = Vec::new();
        let was_logged = true;
        for _ in 0..5 {
            let now = alone_warning.due_at().unwrap();
            assert!(
                alone_warning.is_due(now) && !alone_warning.is_due(now - Duration::from_millis(1))
            );
            alone_warning.schedule_next(now, was_logged);
            warned_at_minutes.push((now - begin).as_secs() / 60);
        }
        assert_eq!(warned_at_minutes, [0, 30, 90, 210, 450]);
    }

    #[test]
    fn recovery_is_logged_only_after_a_warning_and_flapping_is_quiet() {
        let mut now = Instant::now();
        let mut alone_warning = AloneWarning::new(now);
        now += Duration::from_secs(2);
        assert_eq!(
            (alone_warning.record_joined(now), alone_warning.due_at()),
            (None, None),
            "no warning was logged, so the recovery is not logged either"
        );
        alone_warning.record_alone(now);
        assert_eq!(alone_warning.due_at(), Some(now + WARN_AFTER));
        let was_logged = true;
        alone_warning.schedule_next(now + WARN_AFTER, was_logged);
        assert_eq!(
            alone_warning.record_joined(now + 2 * WARN_AFTER),
            Some(2 * WARN_AFTER)
        );
        alone_warning.record_alone(now + 3 * WARN_AFTER);
        assert_eq!(
            alone_warning.due_at(),
            Some(now + WARN_AFTER + REPEAT_INTERVAL_MIN)
        );
        assert_eq!(alone_warning.record_joined(now + 5 * WARN_AFTER), None);
    }

    #[test]
    fn advertises_the_address_that_reaches_the_bootstrap_addresses() {
        let [wan, lan, other] = [10, 20, 30].map(|net| IpAddr::from([10, net, 0, 1]));
        assert_eq!(better_address(wan, [lan, other, lan]), Some(lan));
        assert_eq!(
            better_address(wan, [lan, wan]),
            None,
            "the current address stays if a bootstrap address is reached from it"
        );
        assert_eq!(better_address(wan, []), None);
    }

    #[test]
    fn message_lists_bootstrap_addresses_and_hints() {
        let addresses = |count: u8| {
            (1..=count)
                .map(|octet| SocketAddr::from(([10, 78, 0, octet], 8002)))
                .collect()
        };
        let mut alone = AloneStatus {
            since: Instant::now(),
            bootstrap_addresses: addresses(2),
            empty_sources: Vec::new(),
            advertised: ([10, 0, 2, 15], 8002).into(),
            hears_other_version: false,
        };
        let text = alone.to_string();
        let prefix = "no member has answered: asked 10.78.0.1:8002, 10.78.0.2:8002; this node \
            pulls without peers. ";
        assert!(text.starts_with(prefix), "{text}");
        assert!(
            [
                "10.0.2.15",
                "node.advertise",
                "8002/udp",
                "secret_file",
                "node.cluster"
            ]
            .iter()
            .all(|hint| text.contains(hint)),
            "{text}"
        );
        alone.bootstrap_addresses = addresses(200);
        assert!(
            alone.to_string().contains("10.78.0.8:8002 and 192 more"),
            "{alone}"
        );
        alone = AloneStatus {
            bootstrap_addresses: addresses(0),
            empty_sources: vec!["the file /etc/darter/peers".to_owned()],
            ..alone
        };
        let text = "no other member is known; discovery gets no address from the file \
            /etc/darter/peers; this node pulls without peers";
        assert_eq!(alone.to_string(), text);
        assert!(alone.expects_members());
        alone.empty_sources.clear();
        assert!(!alone.expects_members());
        let example = r#"`discovery: [{static: ["HOST:8002"]}]`"#;
        assert!(alone.to_string().ends_with(example), "{alone}");
    }
}
