//! The simulator's parameters.

use std::time::Duration;

use clap::Args;
use darter_swarm::tuning::Tuning;
use darter_tracker::{Geometry, PieceSize, PieceSizeRule};
use serde::{Deserialize, Serialize};

/// The node limit, set by the encoding of cluster members and by memory.
pub const NODES_MAX: u32 = 20_000;

/// A pull and its faults. Rates are in bits per second and sizes in bytes. Both accept `k`, `M`,
/// `G`, `Ki`, `Mi` and `Gi`, with an optional unit.
#[derive(Args, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Scenario {
    /// Number of nodes that pull the image at the same time
    #[arg(long, default_value_t = 1000)]
    pub nodes: u32,
    /// Number of nodes that already have the image and pull nothing
    #[arg(long, default_value_t = 0)]
    pub holders: u32,
    /// Share of each layer that the holders have, from its start
    #[arg(long, default_value_t = 1.0)]
    pub held: f64,
    /// Uplink rate of the holders, if it differs from --rate
    #[arg(long, value_parser = size)]
    pub holder_rate: Option<u64>,
    /// Number of holders that --holder-rate applies to, if not all
    #[arg(long, requires = "holder_rate")]
    pub slow_holders: Option<u32>,
    /// Size of the image
    #[arg(long, default_value = "1GiB", value_parser = size)]
    pub image: u64,
    /// Number of equally sized layers in the image
    #[arg(long, default_value_t = 1)]
    pub layers: u16,
    /// Layers that a client reads at a time
    #[arg(long, default_value_t = 3)]
    pub readers: u16,
    /// Have each client request the layers in an order of its own, as containerd 2 does
    #[arg(long)]
    pub any_order: bool,
    /// Always prefetch this many layers, instead of following the agent's policy
    #[arg(long)]
    pub ahead: Option<u16>,
    /// Piece size, instead of the agent's choice
    #[arg(long, value_parser = size)]
    pub piece: Option<u64>,
    /// Rate of every node's link, in each direction
    #[arg(long, default_value = "1G", value_parser = size)]
    pub rate: u64,
    /// Rate of the registry's link
    #[arg(long, default_value = "1G", value_parser = size)]
    pub registry_rate: u64,
    /// Rate to which the registry limits each connection, as an object store does
    #[arg(long, value_parser = size)]
    #[serde(default)]
    pub connection_rate: Option<u64>,
    /// Delay of each direction between two nodes
    #[arg(long, default_value = "500us", value_parser = humantime::parse_duration)]
    pub latency: Duration,
    /// Time that the registry takes to respond to a request
    #[arg(long, default_value = "5ms", value_parser = humantime::parse_duration)]
    pub registry_latency: Duration,
    /// Share of messages that are lost and retransmitted
    #[arg(long, default_value_t = 0.0)]
    pub loss: f64,
    /// Time within which the nodes start
    #[arg(long, default_value = "50ms", value_parser = humantime::parse_duration)]
    pub join: Duration,
    /// Share of nodes whose uplink has a quarter of the rate
    #[arg(long, default_value_t = 0.0)]
    pub slow: f64,
    /// Rate of the last node's link, in each direction. It starts before the others, and its time
    /// is reported apart
    #[arg(long, value_parser = size)]
    pub slow_host: Option<u64>,
    /// Time by which the slow host starts before the others
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pub head_start: Duration,
    /// Cores that all nodes share. With them, packets cost CPU time and are the only signs of life
    #[arg(long)]
    pub cores: Option<u32>,
    /// With --cores: CPU time of a packet, half at its sender and half at its receiver
    #[arg(long, default_value = "150us", value_parser = humantime::parse_duration)]
    pub packet_cpu: Duration,
    /// Time after which the run ends, even if clients have not finished
    #[arg(long, default_value = "1h", value_parser = humantime::parse_duration)]
    pub timeout: Duration,
    /// Nodes that are killed when the first has half of the image
    #[arg(long, default_value_t = 0)]
    pub kill: u32,
    /// Nodes that freeze for 20 s when the first has half of the image
    #[arg(long, default_value_t = 0)]
    pub freeze: u32,
    /// Share of nodes that serve wrong bytes
    #[arg(long, default_value_t = 0.0)]
    pub lying: f64,
    /// Share of nodes that accept requests and serve nothing
    #[arg(long, default_value_t = 0.0)]
    pub lazy: f64,
    /// Number of conflicting membership views; each lacks the homes of the earlier ones
    #[arg(long, default_value_t = 1)]
    pub views: u32,
    /// Number of zones; node N is in zone N modulo this, and 0 means that nodes have no zone
    #[arg(long, default_value_t = 0)]
    #[serde(default)]
    pub zones: u16,
    /// Kill all nodes of the first zone when the first node has half of the image
    #[arg(long, conflicts_with_all = ["kill", "freeze"])]
    #[serde(default)]
    pub kill_zone: bool,
    /// Concurrent requests that the registry serves; further ones get 429
    #[arg(long)]
    pub registry_requests_max: Option<u32>,
    /// Share of registry requests that fail with 503
    #[arg(long, default_value_t = 0.0)]
    pub registry_errors: f64,
    /// Override a policy parameter, for example `first_alone=2s`; repeatable
    #[arg(long, value_name = "NAME=VALUE")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set: Vec<String>,
    /// Disable a policy rule; repeatable
    #[arg(long, value_name = "RULE")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without: Vec<String>,
    /// Seed for all randomness
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

impl Scenario {
    /// Validates the scenario.
    ///
    /// # Errors
    /// Returns one line per problem, naming the option.
    pub fn check(&self) -> Result<(), Vec<String>> {
        let mut problems = Vec::new();
        let mut expect = |good: bool, problem: &str| {
            if !good {
                problems.push(problem.to_owned());
            }
        };
        expect(
            (1..=NODES_MAX).contains(&self.nodes),
            &format!("--nodes: 1 to {NODES_MAX}"),
        );
        expect(
            self.holders == 0 || self.holders < self.nodes,
            "--holders: fewer than nodes",
        );
        expect(
            self.held > 0.0 && self.held <= 1.0,
            "--held: more than 0, at most 1",
        );
        expect(
            self.holder_rate.is_none_or(|rate| rate >= 100_000),
            "--holder-rate: at least 100k",
        );
        expect(
            self.slow_holders.is_none_or(|slow| slow <= self.holders),
            "--slow-holders: no more than holders",
        );
        expect(
            self.layers >= 1 && u64::from(self.layers) <= self.image,
            "--layers: at least 1, of at least a byte each",
        );
        expect(self.readers >= 1, "--readers: at least 1");
        expect(
            self.image >= 1 && self.geometry().is_some(),
            "--image, --piece: a layer has 1 to 65536 pieces",
        );
        expect(
            self.piece.is_none_or(|bytes| piece_size(bytes).is_some()),
            "--piece: 4KiB to 16MiB",
        );
        // Below this rate, a chunk takes longer than the request timeout.
        expect(self.rate >= 100_000, "--rate: at least 100k");
        expect(
            self.registry_rate >= 100_000,
            "--registry-rate: at least 100k",
        );
        expect(
            self.slow_host
                .is_none_or(|rate| rate >= 100_000 && self.holders + 2 <= self.nodes),
            "--slow-host: at least 100k, and another node pulls",
        );
        expect(self.cores != Some(0), "--cores: at least 1");
        for (name, share) in [
            ("--loss", self.loss),
            ("--registry-errors", self.registry_errors),
        ] {
            expect((0.0..=0.9).contains(&share), &format!("{name}: 0 to 0.9"));
        }
        for (name, share) in [
            ("--slow", self.slow),
            ("--lying", self.lying),
            ("--lazy", self.lazy),
        ] {
            expect((0.0..=1.0).contains(&share), &format!("{name}: 0 to 1"));
        }
        expect(
            self.lying + self.lazy <= 1.0,
            "--lying, --lazy: together at most 1",
        );
        expect(
            self.kill.saturating_add(self.freeze) < self.nodes,
            "--kill, --freeze: one node is left alone",
        );
        expect(
            (1..=8).contains(&self.views) && self.views <= self.nodes,
            "--views: 1 to 8, no more than nodes",
        );
        expect(
            u32::from(self.zones) <= self.nodes,
            "--zones: no more than nodes",
        );
        expect(
            !self.kill_zone || self.zones >= 2,
            "--kill-zone: needs at least 2 zones",
        );
        expect(
            self.registry_requests_max != Some(0),
            "--registry-requests-max: at least 1",
        );
        expect(
            self.connection_rate != Some(0),
            "--connection-rate: at least 1",
        );
        problems.extend(self.tuning().err());
        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems)
        }
    }

    /// Returns the piece layout of a layer, or `None` if there is no valid one.
    #[must_use]
    pub fn geometry(&self) -> Option<Geometry> {
        let length = self.image / u64::from(self.layers.max(1));
        let size = match self.piece {
            Some(bytes) => piece_size(bytes)?,
            None => PieceSizeRule::Auto.piece_size(length),
        };
        Geometry::new(length, size).ok()
    }

    /// Returns the nodes' policy parameters.
    ///
    /// # Errors
    /// Fails for an unknown parameter or rule, and lists the known ones.
    pub fn tuning(&self) -> Result<Tuning, String> {
        let mut tuning = Tuning::DEFAULT;
        for rule in &self.without {
            tuning
                .disable_rule(rule)
                .map_err(|problem| format!("--without: {problem}"))?;
        }
        for setting in &self.set {
            tuning =
                set(tuning, setting).map_err(|problem| format!("--set {setting}: {problem}"))?;
        }
        Ok(tuning)
    }

    /// Returns the index of a node's zone.
    #[must_use]
    pub fn zone_of(&self, node: u32) -> u16 {
        (node % u32::from(self.zones.max(1))) as u16
    }

    /// Returns the total size of all layers.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.image / u64::from(self.layers) * u64::from(self.layers)
    }
}

/// Applies one `NAME=VALUE` setting.
fn set(tuning: Tuning, setting: &str) -> Result<Tuning, String> {
    let (name, value) = setting.split_once('=').ok_or("NAME=VALUE")?;
    let mut fields = serde_json::to_value(tuning).map_err(|error| error.to_string())?;
    let names = fields
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.keys().map(String::as_str));
    let unknown = format!(
        "there is no such number, only {}",
        names.collect::<Vec<_>>().join(", ")
    );
    let field = fields.get_mut(name).ok_or(unknown)?;
    // Only durations are serialised as objects.
    let value = if field.is_object() {
        humantime::parse_duration(value)
            .map_err(|error| error.to_string())
            .map(|time| serde_json::json!(time))
    } else {
        value
            .parse::<u32>()
            .map_err(|error| error.to_string())
            .map(|number| serde_json::json!(number))
    };
    *field = value?;
    serde_json::from_value(fields).map_err(|error| error.to_string())
}

fn piece_size(bytes: u64) -> Option<PieceSize> {
    PieceSize::new(u32::try_from(bytes).ok()?)
}

/// Parses a number with a unit, such as `1GiB`, `100Mb` or `512k`.
fn size(text: &str) -> Result<u64, String> {
    let number = text.trim_end_matches(['b', 'B']);
    number
        .parse::<bytesize::ByteSize>()
        .map(|size| size.as_u64())
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct ScenarioArgs {
        #[command(flatten)]
        scenario: Scenario,
    }

    fn parse(args: &[&str]) -> Scenario {
        ScenarioArgs::try_parse_from(std::iter::once(&"sim").chain(args))
            .expect("these are good options")
            .scenario
    }

    #[test]
    fn sizes_and_rates_have_units() {
        let scenario = parse(&[
            "--image",
            "64MiB",
            "--rate",
            "100Mb",
            "--registry-rate",
            "1G",
            "--piece",
            "512Ki",
        ]);
        assert_eq!(
            (scenario.image, scenario.rate, scenario.registry_rate),
            (64 << 20, 100_000_000, 1_000_000_000)
        );
        assert_eq!(
            (
                scenario.piece,
                scenario.geometry().map(|geometry| geometry.pieces())
            ),
            (Some(512 << 10), Some(128))
        );
    }

    #[test]
    fn numbers_of_the_policy_can_be_set_and_rules_switched_off() {
        let scenario = parse(&[
            "--set",
            "first_alone=2s",
            "--set",
            "uploads=7",
            "--without",
            "withheld",
        ]);
        let tuning = scenario.tuning().expect("these are known");
        assert_eq!(
            (tuning.lone_fetcher_period, tuning.uploads),
            (Duration::from_secs(2), 7)
        );
        assert!(tuning.withhold_timeout_min > Tuning::DEFAULT.withhold_timeout_min);
        assert_eq!(parse(&[]).tuning(), Ok(Tuning::DEFAULT));
    }

    #[test]
    fn what_the_policy_does_not_have_is_refused_with_what_it_has() {
        for (args, known) in [
            (["--set", "gravity=1"], "first_alone, "),
            (["--without", "gravity"], "first-alone, "),
            (["--set", "uploads"], "NAME=VALUE"),
            (["--set", "uploads=few"], "uploads=few"),
            (["--set", "first_alone=5"], "first_alone=5"),
        ] {
            let problems = parse(&args).check().expect_err("it is unknown");
            assert!(
                problems.len() == 1 && problems[0].contains(known),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn all_problems_are_told_at_once() {
        assert_eq!(parse(&[]).check(), Ok(()));
        let bad = parse(&[
            "--nodes", "0", "--slow", "2", "--kill", "5", "--piece", "1", "--views", "9",
        ]);
        let problems = bad.check().expect_err("it is bad");
        let named: Vec<&str> = problems
            .iter()
            .filter_map(|problem| problem.split([':', ',']).next())
            .collect();
        assert_eq!(
            named,
            [
                "--nodes", "--image", "--piece", "--slow", "--kill", "--views"
            ]
        );
    }
}
