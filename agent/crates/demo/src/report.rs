//! The demo's results: where each agent's bytes came from, and the checks on those figures.
//!
//! The demo pulls an image through each agent twice: *cold*, with all caches empty, and then
//! *warm*.
//!
//! This module does no I/O. The text is for people, and the JSON object is a stable interface.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use darter_common::columns::{self, Alignment};
use darter_common::readable::ByteSize;
use serde::Serialize;

/// The assumed width of a terminal, in characters.
const LINE_MAX: usize = 80;

/// The most that the registry may send during the cold pulls, as a multiple of the image's size.
/// This is the design target for nodes with empty caches.
const REGISTRY_OVER_IMAGE_MAX: f64 = 1.02;

/// The most bytes of an aborted response that the registry may count as sent although the agent has
/// not read them. Such bytes are in buffers. The registry's buffers hold less than 200 KiB. The
/// agent's hold little, because it reads faster than the registry sends.
const ABORT_LOSS_BYTES_MAX: u64 = 1 << 20;

/// The results of one agent.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct AgentReport {
    pub(super) name: String,
    /// Blob bytes that the agent read from the registry during the cold pulls, by its own count.
    pub(super) registry_bytes: u64,
    /// Blob bytes received from each peer during the cold pulls, by the peer's name.
    pub(super) peer_bytes: BTreeMap<String, u64>,
    pub(super) cold: PullResult,
    pub(super) warm: PullResult,
}

/// The result of a pull.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PullResult {
    pub(super) elapsed: Duration,
    /// The error and its causes, if the pull failed.
    pub(super) failure: Option<String>,
}

impl PullResult {
    /// Returns the table's cell for this pull.
    fn table_cell(&self) -> String {
        if self.failure.is_some() {
            "failed".to_owned()
        } else {
            format!("{:.2} s", self.elapsed.as_secs_f64())
        }
    }
}

/// The results of the demo, displayed as a table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DemoReport {
    /// The agents in order: `agent-1`, `agent-2` and so on.
    pub(super) agents: Vec<AgentReport>,
    /// Bytes of the image's blobs.
    pub(super) image_bytes: u64,
    /// Blob body bytes that the registry sent during the cold pulls, by its own count.
    pub(super) registry_bytes: u64,
    /// The number of the registry's blob responses that an agent did not read to their end during
    /// the cold pulls. Each can make the registry's count exceed that of the agents.
    pub(super) aborted_responses: u64,
    /// Blob body bytes that the registry sent during the warm pulls, by its own count.
    pub(super) warm_registry_bytes: u64,
}

/// How the table shows the bytes that an agent has received from its peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerColumns {
    OnePerPeer,
    /// The total and, in parentheses, the number of peers that have sent any bytes.
    OneForAll,
}

/// The stable format of `--json`.
#[derive(Serialize)]
struct JsonReport<'a> {
    agents: Vec<JsonAgent<'a>>,
    image_bytes: u64,
    registry_bytes: u64,
    registry_over_image: f64,
    warm_registry_bytes: u64,
    ok: bool,
}

#[derive(Serialize)]
struct JsonAgent<'a> {
    name: &'a str,
    registry_bytes: u64,
    peer_bytes: u64,
    /// The duration of the cold pull.
    seconds: f64,
    ok: bool,
}

impl AgentReport {
    /// Blob bytes from all its peers.
    fn all_peer_bytes(&self) -> u64 {
        self.peer_bytes.values().sum()
    }

    fn both_pulls_succeeded(&self) -> bool {
        self.cold.failure.is_none() && self.warm.failure.is_none()
    }
}

impl DemoReport {
    /// Returns the total that the agents report reading from the registry.
    fn agents_registry_bytes(&self) -> u64 {
        self.agents.iter().map(|agent| agent.registry_bytes).sum()
    }

    /// Returns the bytes that the registry sent during the cold pulls, as a multiple of the image's
    /// size.
    fn registry_over_image(&self) -> f64 {
        self.registry_bytes as f64 / self.image_bytes.max(1) as f64
    }

    /// Returns whether the registry sent exactly what the agents read, allowing for aborted
    /// responses.
    fn counts_agree(&self) -> bool {
        let unread_bytes = self
            .registry_bytes
            .checked_sub(self.agents_registry_bytes());
        unread_bytes.is_some_and(|bytes| {
            bytes <= self.aborted_responses.saturating_mul(ABORT_LOSS_BYTES_MAX)
        })
    }

    /// Returns whether all checks passed.
    pub(super) fn all_checks_passed(&self) -> bool {
        self.problems().is_empty()
    }

    /// Returns a sentence for each failed check.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for agent in &self.agents {
            for (which, outcome) in [("cold", &agent.cold), ("warm", &agent.warm)] {
                if let Some(reason) = &outcome.failure {
                    problems.push(format!(
                        "the {which} pull through {} failed: {reason}",
                        agent.name
                    ));
                }
            }
        }
        let sent_bytes = self.registry_bytes;
        let read_bytes = self.agents_registry_bytes();
        if !self.counts_agree() {
            problems.push(format!(
                "the registry sent {sent_bytes} bytes of blobs, the agents say they read \
                 {read_bytes}"
            ));
        }
        let copies = self.registry_over_image();
        if copies > REGISTRY_OVER_IMAGE_MAX {
            problems.push(format!(
                "the registry sent {copies:.3} x the image, more than {REGISTRY_OVER_IMAGE_MAX} x"
            ));
        }
        if self.warm_registry_bytes > 0 {
            problems.push(format!(
                "the registry sent {} bytes for the warm pulls",
                self.warm_registry_bytes
            ));
        }
        problems
    }

    /// Returns the `--json` object on one line.
    pub(super) fn json(&self) -> String {
        let agents = self.agents.iter().map(|agent| JsonAgent {
            name: &agent.name,
            registry_bytes: agent.registry_bytes,
            peer_bytes: agent.all_peer_bytes(),
            seconds: round_to_milliseconds(agent.cold.elapsed.as_secs_f64()),
            ok: agent.both_pulls_succeeded(),
        });
        let json = JsonReport {
            agents: agents.collect(),
            image_bytes: self.image_bytes,
            registry_bytes: self.registry_bytes,
            // Not rounded, so that comparing it with `REGISTRY_OVER_IMAGE_MAX` agrees with `ok`.
            registry_over_image: self.registry_over_image(),
            warm_registry_bytes: self.warm_registry_bytes,
            ok: self.all_checks_passed(),
        };
        // Numbers, strings and lists always serialize.
        serde_json::to_string(&json).unwrap_or_default()
    }

    /// Returns the one-line summary.
    fn summary(&self) -> String {
        let nodes = self.agents.len();
        let copies = self.registry_over_image();
        let copies = if (copies - 1.0).abs() < 0.005 {
            "once".to_owned()
        } else {
            format!("{copies:.2} times")
        };
        let pulled = ByteSize(self.image_bytes.saturating_mul(nodes as u64));
        format!(
            "{nodes} nodes pulled {pulled}. The registry sent the image {copies}, not {nodes} \
             times."
        )
    }

    /// Renders the table, which has a row per agent.
    fn table(&self, peer_columns: PeerColumns) -> String {
        let mut header = vec!["got from".to_owned(), "registry".to_owned()];
        if peer_columns == PeerColumns::OnePerPeer {
            header.extend(self.agents.iter().map(|peer| peer.name.clone()));
        } else {
            header.push("peers".to_owned());
        }
        header.extend(["cold", "warm"].map(str::to_owned));
        let mut table = vec![header];
        for agent in &self.agents {
            let mut row = vec![agent.name.clone(), format_mebibytes(agent.registry_bytes)];
            if peer_columns == PeerColumns::OnePerPeer {
                let bytes_from = |peer: &AgentReport| agent.peer_bytes.get(&peer.name).copied();
                row.extend(
                    self.agents
                        .iter()
                        .map(|peer| bytes_from(peer).map_or("-".to_owned(), format_mebibytes)),
                );
            } else {
                let peers = agent
                    .peer_bytes
                    .values()
                    .filter(|&&bytes| bytes > 0)
                    .count();
                row.push(format!(
                    "{} ({peers})",
                    format_mebibytes(agent.all_peer_bytes())
                ));
            }
            row.extend([agent.cold.table_cell(), agent.warm.table_cell()]);
            table.push(row);
        }
        columns::render(&table, Alignment::Right)
    }
}

impl fmt::Display for DemoReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wide = self.table(PeerColumns::OnePerPeer);
        let narrow = || self.table(PeerColumns::OneForAll);
        let fits_terminal = wide.lines().all(|line| line.len() <= LINE_MAX);
        writeln!(f, "{}", if fits_terminal { wide } else { narrow() })?;
        writeln!(
            f,
            "image             {:>12}",
            format_mebibytes(self.image_bytes)
        )?;
        let sent_bytes = self.registry_bytes;
        let read_bytes = self.agents_registry_bytes();
        let agree = if !self.counts_agree() {
            "THEY DIFFER".to_owned()
        } else if self.aborted_responses == 0 {
            "they agree".to_owned()
        } else {
            let aborted = self.aborted_responses;
            format!(
                "they agree,\n{:33}allowing for {aborted} aborted responses",
                ""
            )
        };
        writeln!(
            f,
            "registry sent     {:>12}   {sent_bytes} bytes by its own count,",
            format_mebibytes(sent_bytes)
        )?;
        writeln!(
            f,
            "agents read       {:>12}   {read_bytes} bytes by theirs: {agree}",
            format_mebibytes(read_bytes)
        )?;
        writeln!(
            f,
            "registry / image  {:>12.3}   at most {REGISTRY_OVER_IMAGE_MAX}",
            self.registry_over_image()
        )?;
        writeln!(
            f,
            "warm              {:>12}   sent by the registry for a second pull",
            format_mebibytes(self.warm_registry_bytes)
        )?;
        let problems = self.problems();
        for problem in &problems {
            writeln!(f, "WRONG: {problem}")?;
        }
        if problems.is_empty() {
            writeln!(f, "\n{}", self.summary())
        } else {
            Ok(())
        }
    }
}

fn format_mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

fn round_to_milliseconds(seconds: f64) -> f64 {
    (seconds * 1000.0).round() / 1000.0
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn succeeded(milliseconds: u64) -> PullResult {
        PullResult {
            elapsed: Duration::from_millis(milliseconds),
            failure: None,
        }
    }

    /// Returns a report that just passes all checks. Its agents have read 306 bytes from the
    /// registry in total.
    fn report() -> DemoReport {
        let agent = |number: u64| AgentReport {
            name: format!("agent-{number}"),
            registry_bytes: 100 + number,
            peer_bytes: (1..=3)
                .filter(|peer| *peer != number)
                .map(|peer| (format!("agent-{peer}"), 50 * peer))
                .collect(),
            cold: succeeded(1234 + number),
            warm: succeeded(40),
        };
        let agents = vec![agent(1), agent(2), agent(3)];
        DemoReport {
            agents,
            image_bytes: 300,
            registry_bytes: 306,
            aborted_responses: 0,
            warm_registry_bytes: 0,
        }
    }

    fn problems_after(change: impl FnOnce(&mut DemoReport)) -> Vec<String> {
        let mut report = report();
        change(&mut report);
        let problems = report.problems();
        assert_eq!(report.all_checks_passed(), problems.is_empty());
        assert_eq!(
            report.to_string().matches("WRONG: ").count(),
            problems.len()
        );
        problems
    }

    #[test]
    fn every_failed_check_is_reported() {
        assert!(problems_after(|_| {}).is_empty());
        assert_eq!(
            problems_after(|report| report.registry_bytes = 305).len(),
            1
        );
        // 307 / 300 exceeds `REGISTRY_OVER_IMAGE_MAX`, and 307 also differs from the agents' count.
        assert_eq!(
            problems_after(|report| report.registry_bytes = 307).len(),
            2
        );
        assert_eq!(
            problems_after(|report| report.warm_registry_bytes = 1).len(),
            1
        );
        let failed = || PullResult {
            elapsed: Duration::ZERO,
            failure: Some("cut".to_owned()),
        };
        assert_eq!(
            problems_after(|report| report.agents[1].cold = failed()),
            ["the cold pull through agent-2 failed: cut"]
        );
        assert_eq!(
            problems_after(|report| report.agents[2].warm = failed()),
            ["the warm pull through agent-3 failed: cut"]
        );
    }

    #[test]
    fn only_aborted_responses_may_raise_the_registry_count() {
        let counts_agree = |registry_bytes, aborted_responses| {
            DemoReport {
                registry_bytes,
                aborted_responses,
                ..report()
            }
            .counts_agree()
        };
        assert!(counts_agree(306, 0) && counts_agree(306, 3));
        assert!(!counts_agree(307, 0) && counts_agree(307, 1));
        assert!(!counts_agree(305, 0) && !counts_agree(305, 1));
        assert!(
            counts_agree(306 + ABORT_LOSS_BYTES_MAX, 1)
                && !counts_agree(307 + ABORT_LOSS_BYTES_MAX, 1)
                && counts_agree(307 + ABORT_LOSS_BYTES_MAX, 2)
        );
    }

    #[test]
    fn the_json_has_exactly_the_stable_keys() {
        let json = report().json();
        assert!(!json.contains('\n'));
        let value: serde_json::Value = serde_json::from_str(&json).unwrap();
        let expected = serde_json::json!({
            "agents": [
                {
                    "name": "agent-1", "registry_bytes": 101, "peer_bytes": 250, "seconds": 1.235,
                    "ok": true
                },
                {
                    "name": "agent-2", "registry_bytes": 102, "peer_bytes": 200, "seconds": 1.236,
                    "ok": true
                },
                {
                    "name": "agent-3", "registry_bytes": 103, "peer_bytes": 150, "seconds": 1.237,
                    "ok": true
                },
            ],
            "image_bytes": 300,
            "registry_bytes": 306,
            "registry_over_image": 1.02,
            "warm_registry_bytes": 0,
            "ok": true,
        });
        assert_eq!(value, expected);
    }

    #[test]
    fn the_table_has_a_column_for_each_of_a_few_peers_and_one_for_many() {
        let text = report().to_string();
        let header = text.lines().next().unwrap();
        assert!(
            header.contains("agent-1") && header.contains("agent-3"),
            "{text}"
        );
        assert_eq!(
            text.lines()
                .filter(|line| line.starts_with("agent-"))
                .count(),
            3
        );
        assert!(
            text.contains("they agree") && text.contains("1.020"),
            "{text}"
        );
        let mut many = report();
        many.agents = (0..10).map(|_| many.agents[0].clone()).collect();
        let text = many.to_string();
        assert!(text.lines().next().unwrap().contains("peers"), "{text}");
        assert!(text.contains("THEY DIFFER"), "{text}");
    }

    #[test]
    fn the_text_ends_with_the_summary_and_fits_a_terminal() {
        let mut report = report();
        report
            .agents
            .iter_mut()
            .for_each(|agent| agent.cold = succeeded(123_450));
        (report.image_bytes, report.registry_bytes) = (160 << 20, 160 << 20);
        // The other two agents have read 205 bytes together, so the counts agree.
        report.agents[0].registry_bytes = (160 << 20) - 205;
        let text = report.to_string();
        let summary = "3 nodes pulled 480.0 MiB. The registry sent the image once, not 3 times.";
        assert_eq!(text.lines().last(), Some(summary), "{text}");
        for agents in [2, 3, 4, 5, 6, 7, 64] {
            let mut report = report.clone();
            report.agents.resize(agents, report.agents[2].clone());
            (
                report.image_bytes,
                report.registry_bytes,
                report.aborted_responses,
            ) = (10 << 30, (10 << 30) + (100 << 20), 100);
            report.agents[0].registry_bytes = 10 << 30;
            let text = report.to_string();
            assert!(
                text.lines().all(|line| line.len() <= LINE_MAX)
                    && text.contains("aborted responses"),
                "{text}"
            );
            assert!(text.ends_with(&format!("not {agents} times.\n")), "{text}");
        }
        report.warm_registry_bytes = 1;
        assert!(
            report
                .to_string()
                .lines()
                .last()
                .unwrap()
                .starts_with("WRONG: ")
        );
    }

    #[test]
    fn an_empty_report_does_not_divide_by_zero() {
        let report = DemoReport::default();
        assert_eq!(report.registry_over_image(), 0.0);
        assert!(!report.to_string().is_empty());
    }
}
