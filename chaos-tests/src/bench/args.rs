//! The benchmark's command line.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum, value_parser};

use crate::lab::netns::CONGESTION;
use chaos_support::command::{absolute, beside, locate};

/// Node limit. A lab router has 254 ports, and the registry and the hub use two.
const NODES_MAX: u64 = 250;

/// Link rate limit in Mb/s. No machine can shape more for several nodes.
pub(super) const RATE_MAX: i64 = 10_000;

/// Limit on the spread of start times, in milliseconds.
const SPREAD_MAX: u64 = 60_000;

/// Docker's limit on the layers of an image.
const LAYERS_MAX: usize = 127;

/// Layer size limit. Images are built in memory.
const LAYER_BYTES_MAX: usize = 4 << 30;

/// Limit on the contestants in `--against`.
const OPPONENTS_MAX: usize = 16;

/// Minimum number of nodes for modes that kill or slow down two of them.
const NODES_MIN_OF_TWO: usize = 4;

/// Settings for rollouts.
#[derive(Args, Clone, Debug)]
// clap leaves the group of a struct empty if the struct includes another.
#[group(arg = "mode")]
pub(crate) struct RolloutSettings {
    pub(crate) mode: RolloutMode,
    /// Number of nodes that pull
    #[arg(long, default_value = "16")]
    #[arg(default_value_ifs([("mode", "single", "1"), ("mode", "disk", "1"), ("mode", "race", "4")]))]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=NODES_MAX))]
    pub(crate) nodes: usize,
    /// Link rate of every node, in each direction
    #[arg(
        long,
        value_name = "MBPS",
        default_value_t = 100,
        default_value_if("mode", "scale", "20"),
        value_parser = value_parser!(u32).range(1..=RATE_MAX)
    )]
    pub(crate) rate: u32,
    /// Link rate of the registry
    #[arg(
        long,
        value_name = "MBPS",
        default_value_t = 100,
        default_value_if("mode", "scale", "1"),
        value_parser = value_parser!(u32).range(1..=RATE_MAX)
    )]
    pub(crate) registry_rate: u32,
    /// In `scale`: link rate of the last node, which starts a second early and is timed apart
    #[arg(long, value_name = "MBPS", value_parser = value_parser!(u32).range(1..=RATE_MAX))]
    pub(crate) slow_host: Option<u32>,
    /// Number of zones; the agent on node N is in zone N modulo this
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..=NODES_MAX))]
    pub(crate) zones: Option<usize>,
    /// Time after which a client fails; by default more than direct pulls need, or 300 in `scale`
    #[arg(long, value_name = "SECONDS", default_value_if("mode", "scale", "300"))]
    pub(crate) timeout: Option<u64>,
    /// Link rate of the host of Dragonfly's and Kraken's central services; --rate by default
    #[arg(long, value_name = "MBPS", value_parser = value_parser!(u32).range(1..=RATE_MAX))]
    hub_rate: Option<u32>,
    /// Limit no link, so that CPU time decides
    #[arg(long, conflicts_with_all = ["rate", "registry_rate", "hub_rate"])]
    pub(crate) unshaped: bool,
    /// TCP congestion control for all hosts: cubic, bbr, or any other that the kernel has
    #[arg(long, value_name = "NAME", default_value = CONGESTION)]
    pub(crate) congestion: String,
    /// Layer sizes, such as 8x16M or 40K,2x1M,3M
    #[arg(long, value_name = "LAYERS", value_parser = layers, default_value = "8x16M")]
    #[arg(default_value_ifs([
        ("mode", "small", "40K,160K,512K,1M,2M,3M"),
        ("mode", "partial", "10x8M"),
        ("mode", "disk", "4x128M"),
        ("mode", "race", "4x48M"),
        ("mode", "scale", "6M"),
    ]))]
    pub(crate) image: LayersBytes,
    /// Runs per contestant; by default 5, 1 in `scale`, or in `slow` enough for each node to be
    /// slow once
    #[arg(long, default_value_if("mode", "scale", "1"))]
    runs: Option<usize>,
    /// Other contestants, separated by commas, or none. Defaults to the mode's usual one
    ///
    ///   direct         no daemons; the clients pull from the registry
    ///   darter=FILE    another agent binary, named darter-2 in the output
    ///   unpack         in `disk`: the agent with an extractor; also unpack=FILE
    ///   dragonfly=DIR  DIR has scheduler, dfdaemon, and the five *.template.yaml files of
    ///                  deploy/docker-compose/template in Dragonfly's repository
    ///   kraken=DIR     DIR has agent, origin, tracker, build-index, and the folder config
    ///                  of Kraken's repository. Needs redis-server and nginx
    ///   spegel=DIR     DIR has spegel. Needs --client containerd
    ///   aria2, rqbit   BitTorrent with a ready torrent; the program must be installed
    #[arg(long, value_name = "LIST", value_parser = opponents, verbatim_doc_comment)]
    pub(crate) against: Option<Opponents>,
    /// The client on every node: simple, containerd (the installed one) or containerd=FILE
    #[arg(long, value_parser = client, default_value = "simple")]
    #[arg(default_value_ifs([("mode", "disk", "containerd"), ("mode", "race", "containerd")]))]
    pub(crate) client: BenchClient,
    /// Seed for the image and for the choice of nodes
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Start clients at random times within this many milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 0,
        value_parser = value_parser!(u64).range(..=SPREAD_MAX)
    )]
    pub(crate) spread: u64,
    /// Nodes per wave in `rolling`; 4 by default
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) wave: Option<usize>,
    #[command(flatten)]
    pub(crate) disk: DiskSettings,
    /// Maximum repeats of a run during which the machine was busy
    #[arg(long, default_value_t = 3, default_value_if("mode", "scale", "0"))]
    pub(crate) repeats: usize,
    /// Print only the JSON lines
    #[arg(long)]
    pub(crate) json: bool,
    /// Path of the agent binary
    #[arg(
        long,
        value_name = "FILE",
        default_value_os_t = beside("darter"),
        value_parser = absolute
    )]
    pub(crate) darter: PathBuf,
    /// Directory to search for rqbit, in addition to PATH
    #[arg(
        long,
        value_name = "DIR",
        default_value_os_t = beside("../tools/bin"),
        value_parser = absolute
    )]
    pub(crate) tools: PathBuf,
}

/// Aliases for clap, which treats a literal `Vec` as a repeatable option.
type LayersBytes = Vec<usize>;
pub(crate) type Opponents = Vec<Opponent>;

/// An entry of `--against`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Opponent {
    pub(crate) contestant: Contestant,
    pub(crate) path: Option<PathBuf>,
}

/// The program that pulls the image on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BenchClient {
    /// The lab's measuring client.
    Simple,
    /// containerd, from this file.
    Containerd(PathBuf),
}

/// The scenario to measure
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RolloutMode {
    /// No node has the image, and all start together
    Cold,
    /// One neighbour has the image
    Warm,
    /// One node alone
    Single,
    /// Nodes start in waves, each after the previous one has finished
    Rolling,
    /// Two agents, including a fetcher, are killed mid-pull; compared with an undisturbed run
    Fail,
    /// A small image
    Small,
    /// Two uplinks have a quarter of the rate, a different pair in each run
    Slow,
    /// All nodes request only the last layer, as if they had the others
    Partial,
    /// containerd pulls onto a slow disk, over unlimited links; one more node pulls late
    Disk,
    /// `cold` and `warm` with --unshaped, each for one puller and for all nodes; no rate applies
    Race,
    /// `cold` for many nodes: 6 MiB at 20 Mb/s from a registry at 1 Mb/s, so bytes cost little CPU
    Scale,
}

impl RolloutSettings {
    /// Rejects incompatible options.
    pub(crate) fn check(&self) -> Result<()> {
        use Contestant::{Multipart, Peer, Tuned, Unpack};
        let others = self.others();
        let any = |test: fn(Contestant) -> bool| others.iter().any(|it| test(it.contestant));
        let containerd = self.client != BenchClient::Simple;
        if any(|it| it == Contestant::Spegel) && (!containerd || self.hosts() < 2) {
            bail!("spegel needs --client containerd and two nodes: it serves containerd's blobs");
        }
        if any(|it| matches!(it, Multipart | Tuned | Peer)) {
            bail!("multipart, tuned and peer are for `bench cloud`");
        }
        if self.disk.unpack || any(|it| it == Unpack) {
            ensure!(
                self.mode == RolloutMode::Disk && self.disk.store != RuntimeStore::Discarded,
                "unpack is for `bench cloud`, and for `bench disk` without --store discarded"
            );
        }
        if containerd && any(Contestant::is_torrent) {
            bail!("--client containerd cannot be used with aria2 or rqbit: they serve no images");
        }
        ensure!(
            self.slow_host.is_none()
                || self.mode == RolloutMode::Scale && self.nodes > 1 && !self.unshaped,
            "--slow-host is for scale, with limited links and at least two nodes"
        );
        match self.mode {
            RolloutMode::Single if self.nodes != 1 => bail!("--nodes {} is not single", self.nodes),
            RolloutMode::Disk if !containerd => bail!("disk needs --client containerd"),
            RolloutMode::Fail | RolloutMode::Slow if self.unshaped => {
                bail!("fail and slow need limited links")
            }
            RolloutMode::Race if self.nodes < 3 => bail!("race needs at least three nodes"),
            RolloutMode::Warm if self.nodes < 2 => {
                bail!("warm needs at least two nodes: one has the image, the others pull it")
            }
            RolloutMode::Fail | RolloutMode::Slow if self.nodes < NODES_MIN_OF_TWO => {
                bail!("fail and slow need at least {NODES_MIN_OF_TWO} nodes: two are picked")
            }
            RolloutMode::Partial if self.image.len() < 2 => {
                bail!("partial needs at least two layers: the nodes have all but the last")
            }
            RolloutMode::Rolling if self.spread > 0 => {
                bail!("--spread cannot be used with rolling: each wave starts together")
            }
            // Other contestants have no agents to kill and cannot report unread bytes.
            RolloutMode::Fail | RolloutMode::Partial if any(|it| it != Contestant::Darter) => {
                bail!("--against takes only darter=FILE in fail and partial: they need agents")
            }
            // containerd falls back to the registry, and requests all layers.
            RolloutMode::Fail | RolloutMode::Partial if containerd => {
                bail!("fail and partial need --client simple")
            }
            mode if mode != RolloutMode::Rolling && self.wave.is_some() => {
                bail!("--wave is for rolling")
            }
            _ => Ok(()),
        }
    }

    /// Returns the contestants after the first.
    pub(crate) fn others(&self) -> Opponents {
        self.against.clone().unwrap_or_else(|| match self.mode {
            RolloutMode::Cold | RolloutMode::Rolling if self.client == BenchClient::Simple => {
                vec![Contestant::Aria2.into()]
            }
            RolloutMode::Single | RolloutMode::Small | RolloutMode::Disk | RolloutMode::Race => {
                vec![Contestant::Direct.into()]
            }
            _ => Vec::new(),
        })
    }

    /// Returns the settings of each series that the mode consists of.
    pub(crate) fn rows(self) -> Vec<Self> {
        use RolloutMode::{Cold, Race, Warm};
        if self.mode != Race {
            return vec![self];
        }
        let row = |(mode, nodes)| Self {
            mode,
            nodes,
            unshaped: true,
            against: Some(self.others()),
            ..self.clone()
        };
        let rows = [(Cold, 1), (Warm, 2), (Cold, self.nodes), (Warm, self.nodes)];
        rows.map(row).into()
    }

    /// Returns the number of nodes, including one that pulls late, or that Spegel needs to start.
    pub(crate) fn hosts(&self) -> usize {
        self.nodes + usize::from(self.mode == RolloutMode::Disk || self.unshaped && self.nodes == 1)
    }

    /// Returns the node that `--slow-host` applies to.
    pub(crate) fn slow_host_node(&self) -> Option<usize> {
        self.slow_host.map(|_| self.nodes - 1)
    }

    pub(crate) fn hub_rate(&self) -> u32 {
        self.hub_rate.unwrap_or(self.rate)
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.unwrap_or(if self.mode == RolloutMode::Slow {
            self.nodes.div_ceil(2)
        } else {
            5
        })
    }
}

impl From<Contestant> for Opponent {
    fn from(contestant: Contestant) -> Self {
        Self {
            contestant,
            path: None,
        }
    }
}

impl BenchClient {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Containerd(_) => "containerd",
        }
    }

    pub(crate) fn containerd(&self) -> Option<&Path> {
        match self {
            Self::Simple => None,
            Self::Containerd(file) => Some(file),
        }
    }
}

/// Returns the command-line name of a value.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// Parses layer sizes such as `8x16M`, `40K,3M` or `2x1M,100`.
fn layers(text: &str) -> Result<LayersBytes, String> {
    let mut all = Vec::new();
    for part in text.split(',') {
        let (count, size) = part.split_once('x').unwrap_or(("1", part));
        let (digits, shift) = match size.as_bytes().last() {
            Some(b'K') => (&size[..size.len() - 1], 10),
            Some(b'M') => (&size[..size.len() - 1], 20),
            Some(b'G') => (&size[..size.len() - 1], 30),
            _ => (size, 0),
        };
        let bytes = digits
            .parse::<usize>()
            .ok()
            .and_then(|number| number.checked_mul(1 << shift));
        let bytes = bytes.filter(|bytes| (1..=LAYER_BYTES_MAX).contains(bytes));
        let count = count
            .parse::<usize>()
            .ok()
            .filter(|count| (1..=LAYERS_MAX).contains(count));
        let (Some(bytes), Some(count)) = (bytes, count) else {
            return Err(format!(
                "expected layer sizes such as 8x16M or 40K,3M, not {part:?}"
            ));
        };
        all.extend(std::iter::repeat_n(bytes, count));
    }
    if all.len() > LAYERS_MAX {
        return Err(format!(
            "{} layers, at most {LAYERS_MAX} are possible",
            all.len()
        ));
    }
    Ok(all)
}

pub(crate) fn opponents(text: &str) -> Result<Opponents, String> {
    if text.split(',').count() > OPPONENTS_MAX {
        return Err(format!("at most {OPPONENTS_MAX} contestants are possible"));
    }
    text.split(',')
        .filter(|_| text != "none")
        .map(opponent)
        .collect()
}

fn opponent(text: &str) -> Result<Opponent, String> {
    let (word, path) = with_path(text)?;
    let contestant = Contestant::from_str(word, false).map_err(|_| {
        let all: Vec<String> = Contestant::value_variants().iter().map(name).collect();
        format!("expected one of {}, not {word:?}", all.join(", "))
    })?;
    match &path {
        None if contestant.has_folder() => Err(format!("{word} needs its folder: {word}=DIR")),
        Some(_) if !contestant.has_folder() && !contestant.has_agents() => {
            Err(format!("{word} takes no path"))
        }
        _ => Ok(Opponent { contestant, path }),
    }
}

pub(crate) fn client(text: &str) -> Result<BenchClient, String> {
    match with_path(text)? {
        ("simple", None) => Ok(BenchClient::Simple),
        // A missing program is reported with the other missing tools.
        ("containerd", path) => {
            let path = path.or_else(|| locate("containerd"));
            Ok(BenchClient::Containerd(
                path.unwrap_or_else(|| "/usr/bin/containerd".into()),
            ))
        }
        _ => Err("expected simple, containerd or containerd=FILE".to_owned()),
    }
}

/// Splits `NAME` or `NAME=PATH`, and makes the path absolute.
fn with_path(text: &str) -> Result<(&str, Option<PathBuf>), String> {
    let Some((word, path)) = text.split_once('=') else {
        return Ok((text, None));
    };
    let path = absolute(path).map_err(|error| format!("{text}: {error}"))?;
    Ok((word, Some(path)))
}

/// A way to distribute the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Contestant {
    /// An agent on each node.
    Darter,
    /// An agent and an extractor on each node.
    Unpack,
    /// No daemons; clients pull from the registry.
    Direct,
    /// Like `Direct`, but a client fetches several ranges of a blob at once.
    Multipart,
    /// Like `Multipart`, but containerd also has igzip, and unpacks several layers at once.
    Tuned,
    /// A plain HTTP server without limits as containerd's mirror. No Spegel can be faster.
    Peer,
    /// Dragonfly's daemon on each node, and its scheduler and a seed client on the hub.
    Dragonfly,
    /// Kraken's agent on each node, and its other services on the hub.
    Kraken,
    /// Spegel beside each node's containerd.
    Spegel,
    /// aria2 on each node, with the registry as web seed.
    Aria2,
    /// rqbit on each node, and on the registry's host because it lacks web seeds.
    Rqbit,
}

/// The agent's access to containerd's blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum RuntimeStore {
    /// The agent reads containerd's blobs
    Shared,
    /// It does, but containerd has discard_unpacked_layers
    Discarded,
    /// It has no access to them
    Closed,
}

/// The options of the mode `disk`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DiskSettings {
    /// In `disk`: the write rate of each node's disk
    #[arg(long, value_name = "MB/S", default_value_t = 125)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000))]
    pub(super) disk_rate: u64,
    /// In `disk`: a layer unpacks to this many times its size
    #[arg(long, value_name = "FACTOR", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u8).range(1..=16))]
    pub(super) unpacked: u8,
    /// In `disk`: what the agent finds in containerd's store
    #[arg(long, value_enum, default_value_t = RuntimeStore::Shared)]
    pub(crate) store: RuntimeStore,
    /// In `disk`: the time after the pull at which writes are counted and the late node pulls.
    /// With 0, no node pulls late
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = value_parser!(u64).range(..=3600))]
    pub(super) after: u64,
    /// In `disk`: the first contestant is unpack instead of darter
    #[arg(long)]
    pub(super) unpack: bool,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use clap::Parser as _;

    use super::*;
    use crate::bench::command::BenchArgs;
    use crate::bench::command::BenchCommand;
    use crate::bench::fast::BenchStage;

    fn parse(line: &str) -> Result<RolloutSettings, String> {
        let arguments =
            BenchArgs::try_parse_from(["bench"].into_iter().chain(line.split_whitespace()));
        let settings = arguments
            .map_err(|error| error.to_string())?
            .rollout
            .unwrap();
        settings.check().map_err(|error| error.to_string())?;
        Ok(settings)
    }

    #[test]
    fn a_race_has_four_unshaped_rows_with_the_same_contestants() {
        use RolloutMode::{Cold, Warm};
        let rows = parse("race --nodes 3").unwrap().rows();
        let shapes = Vec::from_iter(rows.iter().map(|it| (it.mode, it.nodes, it.hosts())));
        assert_eq!(
            shapes,
            [(Cold, 1, 2), (Warm, 2, 2), (Cold, 3, 3), (Warm, 3, 3)]
        );
        for row in rows {
            assert!(row.unshaped && row.client != BenchClient::Simple);
            assert_eq!(row.others(), [Contestant::Direct.into()]);
        }
        for line in [
            "race --nodes 1",
            "slow --unshaped",
            "cold --unshaped --rate 5",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn every_mode_has_what_the_goals_are_about() {
        let cold = parse("cold").unwrap();
        assert_eq!(
            (cold.nodes, cold.rate, cold.registry_rate, cold.runs()),
            (16, 100, 100, 5)
        );
        assert_eq!(cold.congestion, "cubic");
        assert_eq!(
            (cold.against.is_none(), cold.others()),
            (true, vec![Contestant::Aria2.into()])
        );
        assert_eq!(cold.image, [16 << 20; 8]);
        assert_eq!(
            parse("small").unwrap().image,
            [40 << 10, 160 << 10, 512 << 10, 1 << 20, 2 << 20, 3 << 20]
        );
        assert_eq!(
            parse("small").unwrap().others(),
            [Contestant::Direct.into()]
        );
        assert_eq!(parse("single").unwrap().nodes, 1);
        assert_eq!(
            parse("slow").unwrap().runs(),
            8,
            "each of 16 nodes is slow once"
        );
        assert_eq!(parse("partial").unwrap().image.len(), 10);
        let scale = parse("scale").unwrap();
        assert_eq!(
            (scale.rate, scale.registry_rate, scale.runs(), scale.timeout),
            (20, 1, 1, Some(300))
        );
        for mode in RolloutMode::value_variants() {
            assert_eq!(parse(&name(mode)).unwrap().mode, *mode);
        }
    }

    #[test]
    fn options_replace_what_is_usual() {
        let line = "cold --nodes 50 --rate 20 --registry-rate 90 --image 1x32M --runs 2 --against \
            direct,rqbit --seed 7 --spread 1000 --repeats 0 --congestion bbr --json --darter /d \
            --tools /t";
        let settings = parse(line).unwrap();
        assert_eq!(
            (
                settings.nodes,
                settings.rate,
                settings.registry_rate,
                settings.runs()
            ),
            (50, 20, 90, 2)
        );
        assert_eq!(
            (settings.image, settings.seed, settings.repeats),
            (vec![32 << 20], 7, 0)
        );
        assert_eq!(
            settings.against,
            Some(vec![Contestant::Direct.into(), Contestant::Rqbit.into()])
        );
        assert_eq!(
            (settings.spread, settings.json, settings.congestion.as_str()),
            (1000, true, "bbr")
        );
        assert_eq!(
            (settings.darter, settings.tools),
            (PathBuf::from("/d"), PathBuf::from("/t"))
        );
        assert_eq!(
            parse("cold --against none").unwrap().against,
            Some(Vec::new())
        );
        assert_eq!(parse("rolling --wave 2").unwrap().wave, Some(2));
    }

    #[test]
    fn rivals_and_containerd_come_by_path() {
        let line = "warm --rate 50 --client containerd=/c --against spegel=/s,darter=old";
        let settings = parse(line).unwrap();
        let others = settings.others().into_iter();
        assert_eq!(
            others
                .map(|it| (it.contestant, it.path.unwrap()))
                .collect::<Vec<_>>(),
            [
                (Contestant::Spegel, PathBuf::from("/s")),
                (
                    Contestant::Darter,
                    std::env::current_dir().unwrap().join("old")
                ),
            ]
        );
        assert_eq!(settings.client.containerd(), Some(Path::new("/c")));
        assert_eq!(settings.hub_rate(), 50);
        assert_eq!(parse("cold --hub-rate 1000").unwrap().hub_rate(), 1000);
        assert_eq!(parse("cold --client containerd=/c").unwrap().others(), []);
        assert!(parse("fail --against darter=/old").is_ok());
    }

    #[test]
    fn sizes_are_read() {
        assert_eq!(
            layers("2x1M,40K,7").unwrap(),
            [1 << 20, 1 << 20, 40 << 10, 7]
        );
        for odd in [
            "",
            "x",
            "0x1M",
            "1x0M",
            "128x1",
            "1T",
            "1x",
            "5G",
            "99999999999999999999G",
            "-1M",
        ] {
            assert!(layers(odd).is_err(), "{odd}");
        }
    }

    #[test]
    fn what_is_wrong_or_does_not_go_together_is_refused() {
        for (line, word) in [
            ("hot", "hot"),
            ("cold --nodes 0", "--nodes"),
            ("cold --colour red", "--colour"),
            ("cold --runs", "--runs"),
            ("single --nodes 2", "single"),
            ("warm --nodes 1", "two"),
            ("fail --nodes 3", "fail"),
            ("slow --nodes 3", "slow"),
            ("cold --slow-host 1", "--slow-host"),
            ("cold --wave 2", "--wave"),
            ("rolling --spread 5", "--spread"),
            ("partial --against kraken=/k", "--against"),
            ("fail --against direct", "--against"),
            ("partial --image 1x8M", "two layers"),
            ("cold --against spegel", "spegel=DIR"),
            ("cold --against spegel=", "empty"),
            ("cold --against spegel=/s", "--client containerd"),
            ("cold --against aria2=/a", "no path"),
            ("cold --against nobody", "dragonfly"),
            ("race --against multipart", "bench cloud"),
            ("disk --against tuned", "bench cloud"),
            ("cold --unpack", "bench disk"),
            ("disk --against unpack --store discarded", "discarded"),
            ("disk --client simple", "--client containerd"),
            ("cold --client docker", "containerd=FILE"),
            ("cold --client containerd=/c --against aria2", "aria2"),
            ("fail --client containerd=/c", "--client simple"),
            ("cold --hub-rate 0", "--hub-rate"),
            ("cold --runs 1 --runs 2", "--runs"),
            ("", "MODE"),
        ] {
            let problem = parse(line).unwrap_err();
            assert!(problem.contains(word), "{line}: {problem}");
        }
    }

    #[test]
    fn what_is_apart_from_rollouts_has_its_own_arguments() {
        let command = |line: &str| {
            BenchArgs::try_parse_from(line.split(' ')).map(|arguments| arguments.command.unwrap())
        };
        let BenchCommand::Fast { runs: 3, stages } = command("bench fast").unwrap() else {
            panic!()
        };
        assert_eq!(stages, []);
        let BenchCommand::Fast { runs: 2, stages } = command("bench fast 2 peer cold").unwrap()
        else {
            panic!()
        };
        assert_eq!(stages, [BenchStage::Peer, BenchStage::Cold]);
        for odd in [
            "bench fast 0",
            "bench fast 1 warm",
            "bench fast cold",
            "bench links 0",
            "bench links 100 65",
        ] {
            assert!(command(odd).is_err(), "{odd}");
        }
    }
}
