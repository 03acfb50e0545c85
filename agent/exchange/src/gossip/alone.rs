//! Diagnostics for a node that no member responds to, and how often they are logged.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use darter_discovery::Seeds;

use darter_common::readable::named;

/// How long a node may be alone before it logs a warning. Joining takes a second, or a few more
/// with a slow discovery source.
const PATIENCE: Duration = Duration::from_secs(10);

/// The shortest interval between two warnings. It doubles each time, up to [`QUIET_MAX`].
const QUIET: Duration = Duration::from_secs(30 * 60);
const QUIET_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The state of a node that knows no other member. It displays as a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AloneStatus {
    /// The time since which no other member is known to be alive.
    pub since: Instant,
    /// The addresses that are probed over UDP, a few at a time.
    pub asked: BTreeSet<SocketAddr>,
    /// The configured discovery sources that yield no address.
    pub silent: Vec<String>,
    /// The gossip address that this node advertises.
    pub own: SocketAddr,
}

impl AloneStatus {
    pub(super) fn new(since: Instant, seeds: &Seeds, own: SocketAddr) -> Self {
        Self {
            since,
            asked: seeds.addresses(),
            silent: seeds.silent(),
            own,
        }
    }

    /// Returns whether this node expected to find members. The first node of a cluster may have no
    /// seeds and simply waits.
    #[must_use]
    pub fn is_amiss(&self) -> bool {
        !self.asked.is_empty() || !self.silent.is_empty()
    }
}

impl fmt::Display for AloneStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.asked.is_empty() {
            f.write_str("no other member is known")?;
        } else {
            write!(
                f,
                "no member has answered: asked {} (UDP)",
                named(&self.asked)
            )?;
        }
        if !self.silent.is_empty() {
            write!(
                f,
                "; discovery gets no address from {}",
                named(&self.silent)
            )?;
        }
        f.write_str("; this node pulls alone")?;
        if !self.asked.is_empty() {
            let (ip, port) = (self.own.ip(), self.own.port());
            write!(
                f,
                ". Check that other members can reach this node at its advertised address {ip} \
                 (node.advertise), "
            )?;
            write!(
                f,
                "that firewalls allow {port}/udp, and that secret_file and node.cluster are the \
                 same on all nodes"
            )?;
        }
        Ok(())
    }
}

/// Returns the address to advertise instead of `present`: the first of this node's addresses on its
/// seeds' networks. Returns `None` if `present` is among them.
pub(super) fn address(
    present: IpAddr,
    known_by: impl IntoIterator<Item = IpAddr>,
) -> Option<IpAddr> {
    let mut first = None;
    for ip in known_by {
        if ip == present {
            return None;
        }
        first = first.or(Some(ip));
    }
    first
}

/// Schedules the warning that this node is alone.
#[derive(Debug)]
pub(super) struct AloneWarning {
    since: Option<Instant>,
    say_at: Instant,
    quiet: Duration,
    /// Whether the warning was logged for the current period.
    said: bool,
}

impl AloneWarning {
    /// Every node starts alone.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: Some(now),
            say_at: now + PATIENCE,
            quiet: QUIET,
            said: false,
        }
    }

    pub(super) fn since(&self) -> Option<Instant> {
        self.since
    }

    /// Records that a member responded. Returns how long this node was alone, if that was logged.
    pub(super) fn met(&mut self, now: Instant) -> Option<Duration> {
        let since = self.since.take()?;
        std::mem::take(&mut self.said).then(|| now.saturating_duration_since(since))
    }

    /// Records that the last member is gone.
    pub(super) fn lost(&mut self, now: Instant) {
        if self.since.is_none() {
            self.since = Some(now);
            // A recent warning about an earlier period still delays the next one.
            self.say_at = self.say_at.max(now + PATIENCE);
            self.quiet = QUIET;
        }
    }

    /// Returns the next time at which [`Self::is_due`] is true.
    pub(super) fn due(&self) -> Option<Instant> {
        self.since.map(|_| self.say_at)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due().is_some_and(|due| due <= now)
    }

    /// Schedules the next check. `said` is whether this one logged a warning.
    pub(super) fn tried(&mut self, now: Instant, said: bool) {
        if said {
            self.said = true;
            self.say_at = now + self.quiet;
            self.quiet = (self.quiet * 2).min(QUIET_MAX);
        } else {
            self.say_at = now + PATIENCE;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn it_is_said_after_ten_seconds_and_then_ever_more_seldom() {
        let begin = Instant::now();
        let mut solitude = AloneWarning::new(begin);
        let mut said = Vec::new();
        for _ in 0..5 {
            let now = solitude.due().unwrap();
            assert!(solitude.is_due(now) && !solitude.is_due(now - Duration::from_millis(1)));
            solitude.tried(now, true);
            said.push((now - begin).as_secs() / 60);
        }
        assert_eq!(said, [0, 30, 90, 210, 450]);
    }

    #[test]
    fn its_end_is_said_if_it_was_and_flapping_is_no_reason_to_say_more() {
        let mut now = Instant::now();
        let mut solitude = AloneWarning::new(now);
        now += Duration::from_secs(2);
        assert_eq!(
            (solitude.met(now), solitude.due()),
            (None, None),
            "nobody was told"
        );
        solitude.lost(now);
        assert_eq!(solitude.due(), Some(now + PATIENCE));
        solitude.tried(now + PATIENCE, true);
        assert_eq!(solitude.met(now + 2 * PATIENCE), Some(2 * PATIENCE));
        solitude.lost(now + 3 * PATIENCE);
        assert_eq!(solitude.due(), Some(now + PATIENCE + QUIET));
        assert_eq!(solitude.met(now + 5 * PATIENCE), None);
    }

    #[test]
    fn it_takes_the_address_that_its_seeds_are_reached_from() {
        let [wan, lan, other] = [10, 20, 30].map(|net| IpAddr::from([10, net, 0, 1]));
        assert_eq!(address(wan, [lan, other, lan]), Some(lan));
        assert_eq!(
            address(wan, [lan, wan]),
            None,
            "some know it by the one that it has"
        );
        assert_eq!(address(wan, []), None);
    }

    #[test]
    fn it_names_whom_it_asked_and_what_to_look_at() {
        let asked = |count: u8| {
            (1..=count)
                .map(|last| SocketAddr::from(([10, 78, 0, last], 8002)))
                .collect()
        };
        let mut alone = AloneStatus {
            since: Instant::now(),
            asked: asked(2),
            silent: Vec::new(),
            own: ([10, 0, 2, 15], 8002).into(),
        };
        let text = alone.to_string();
        let begin = "no member has answered: asked 10.78.0.1:8002, 10.78.0.2:8002 (UDP); this node \
            pulls alone. ";
        assert!(text.starts_with(begin), "{text}");
        assert!(
            [
                "10.0.2.15",
                "node.advertise",
                "8002/udp",
                "secret_file",
                "node.cluster"
            ]
            .iter()
            .all(|what| text.contains(what)),
            "{text}"
        );
        alone.asked = asked(200);
        assert!(
            alone
                .to_string()
                .contains("10.78.0.8:8002 and 192 more (UDP)"),
            "{alone}"
        );
        alone = AloneStatus {
            asked: asked(0),
            silent: vec!["the file /etc/darter/peers".to_owned()],
            ..alone
        };
        let text = "no other member is known; discovery gets no address from the file \
            /etc/darter/peers; this node pulls alone";
        assert_eq!(alone.to_string(), text);
        assert!(alone.is_amiss());
        assert!(
            !AloneStatus {
                silent: Vec::new(),
                ..alone
            }
            .is_amiss()
        );
    }
}
