//! The benchmark's subcommands.

use clap::{Parser, Subcommand, value_parser};

use super::args::{RATE_MAX, RolloutSettings};
use super::cloud::CloudSettings;
use super::fast::BenchStage;
use super::model::ModelSettings;
use crate::inside::Inside;

/// Measure rollouts against the bound set by the links and against other tools. Needs root and
/// prints one JSON line per run
#[derive(Debug, Parser)]
#[command(
    name = "bench",
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub(super) struct BenchArgs {
    #[command(flatten)]
    pub(super) rollout: Option<RolloutSettings>,
    #[command(subcommand)]
    pub(crate) command: Option<BenchCommand>,
}

#[derive(Debug, Subcommand)]
pub(super) enum BenchCommand {
    /// Measure images and models as cloud nodes pull them, from a source that limits each
    /// connection
    Cloud(CloudSettings),
    /// Measure one node on unlimited links; prints one JSON line per measurement
    Fast {
        #[arg(default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
        runs: u32,
        /// Stages to run; all by default
        stages: Vec<BenchStage>,
    },
    /// Measure large model files on unlimited links: from the hub, a peer and the cache
    Model(ModelSettings),
    /// Measure the CPU cost of the links alone
    Links {
        #[arg(default_value_t = 100, value_parser = value_parser!(u32).range(1..=RATE_MAX))]
        mbps: u32,
        #[arg(default_value_t = 4, value_parser = value_parser!(u32).range(1..=64))]
        streams: u32,
    },
    #[command(flatten)]
    Inside(Inside),
}
