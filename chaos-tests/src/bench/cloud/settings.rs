//! The command line of `bench cloud`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum, value_parser};

use crate::bench::args::{BenchClient, Contestant, Opponents, client, opponents};
use chaos_support::command::{absolute, beside};

/// The rates of a connection in MiB/s. Below them a run takes hours, and nginx cannot reach more.
const CONNECTION_RATES: RangeInclusive<f64> = 1.0..=10_000.0;

/// Image size limit. Layers are built in memory.
const IMAGE_MIB_MAX: u64 = 4096;

/// Settings for `bench cloud`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CloudSettings {
    /// What the nodes pull, separated by commas
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "image,model"
    )]
    pub(super) content: Vec<ContentKind>,
    /// The cases, separated by commas
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "cold,holder,herd"
    )]
    pub(super) cases: Vec<CloudCase>,
    /// Runs per contestant
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..=100))]
    pub(super) runs: u8,
    /// Other contestants, separated by commas, or none
    ///
    ///   direct       containerd's defaults; one request for the model
    ///   multipart    the parallel fetch of containerd 2.2; eight ranges for the model
    ///   spegel=DIR   DIR has spegel, which serves no models
    ///   darter=FILE  another agent binary, named darter-2 in the output
    #[arg(long, value_name = "LIST", value_parser = opponents, verbatim_doc_comment)]
    #[arg(default_value = "direct,multipart")]
    pub(super) against: Opponents,
    /// The client for the image: containerd (the installed one) or containerd=FILE
    #[arg(long, value_parser = client, default_value = "containerd")]
    client: BenchClient,
    /// The size of the compressed image
    #[arg(long, value_name = "MIB", default_value_t = 120)]
    #[arg(value_parser = value_parser!(u64).range(1..=IMAGE_MIB_MAX))]
    pub(super) image_mib: u64,
    /// The size of the model's file
    #[arg(long, value_name = "MIB", default_value_t = 128)]
    #[arg(value_parser = value_parser!(u64).range(1..=65_536))]
    pub(super) model_mib: u64,
    /// The rate of each connection to the store; by default the rate at which containerd unpacks
    /// the largest layer
    #[arg(long, value_name = "MIB/S")]
    pub(super) connection_rate: Option<f64>,
    /// Have every contestant's containerd inflate layers with this igzip
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    pub(super) igzip: Option<PathBuf>,
    /// Set max_concurrent_unpacks of every contestant's containerd
    #[arg(long, value_name = "LAYERS", value_parser = value_parser!(u8).range(1..))]
    pub(super) unpacks: Option<u8>,
    /// Write a bar chart of the median times to this SVG file
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    pub(super) chart: Option<PathBuf>,
    /// Path of the agent binary
    #[arg(long, value_name = "FILE", default_value_os_t = beside("darter"))]
    #[arg(value_parser = absolute)]
    pub(super) darter: PathBuf,
}

/// What a node pulls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum ContentKind {
    /// containerd pulls and unpacks an image
    Image,
    /// curl stores a model's file
    Model,
}

/// Which nodes pull, and which have the content already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum CloudCase {
    /// One node pulls what no node has
    Cold,
    /// One node pulls what another has
    Holder,
    /// Four nodes pull at once what no node has
    Herd,
}

impl CloudSettings {
    /// Rejects incompatible options.
    pub(crate) fn check(&self) -> Result<()> {
        use Contestant::{Darter, Direct, Multipart, Spegel};
        let mut others = self.against.iter().map(|it| it.contestant);
        ensure!(
            others.all(|it| matches!(it, Darter | Direct | Multipart | Spegel)),
            "--against takes only direct, multipart, spegel=DIR and darter=FILE in cloud"
        );
        self.containerd()?;
        ensure!(
            self.connection_rate
                .is_none_or(|rate| CONNECTION_RATES.contains(&rate)),
            "--connection-rate must be between {} and {} MiB/s",
            CONNECTION_RATES.start(),
            CONNECTION_RATES.end()
        );
        if !self.pulls(ContentKind::Image) {
            ensure!(
                !self.has(Spegel),
                "spegel needs --content image: it serves no models"
            );
            ensure!(
                self.igzip.is_none() && self.unpacks.is_none(),
                "--igzip and --unpacks need --content image"
            );
        }
        Ok(())
    }

    pub(super) fn containerd(&self) -> Result<&Path> {
        self.client
            .containerd()
            .context("cloud needs --client containerd")
    }

    pub(super) fn pulls(&self, content: ContentKind) -> bool {
        self.content.contains(&content)
    }

    /// Returns whether the image is pulled, if only to measure the rate of unpacking.
    pub(super) fn needs_image(&self) -> bool {
        self.pulls(ContentKind::Image) || self.connection_rate.is_none()
    }

    /// Returns whether any containerd gets settings for its transfer service.
    pub(super) fn tunes_transfers(&self) -> bool {
        self.pulls(ContentKind::Image)
            && (self.has(Contestant::Multipart) || self.unpacks.is_some())
    }

    fn has(&self, contestant: Contestant) -> bool {
        self.against.iter().any(|it| it.contestant == contestant)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser;

    use super::*;
    use crate::bench::entrant::{Entrant, next_name};

    #[derive(Parser)]
    struct CloudCommand {
        #[command(flatten)]
        settings: CloudSettings,
    }

    pub(crate) fn parse(options: &str) -> Result<CloudSettings> {
        let words = ["cloud"].into_iter().chain(options.split_whitespace());
        let settings = CloudCommand::try_parse_from(words)?.settings;
        settings.check().map(|()| settings)
    }

    /// Returns entrants without programs.
    pub(crate) fn entrants(contestants: &[Contestant]) -> Vec<Entrant> {
        let mut entrants = Vec::new();
        for contestant in contestants {
            entrants.push(Entrant {
                name: next_name(&entrants, *contestant),
                contestant: *contestant,
                program: PathBuf::new(),
                killed: false,
            });
        }
        entrants
    }

    #[test]
    fn the_defaults_are_the_whole_scenario() {
        let settings = parse("").unwrap();
        assert_eq!(settings.content, ContentKind::value_variants());
        assert_eq!(settings.cases, CloudCase::value_variants());
        assert_eq!(
            (settings.image_mib, settings.model_mib, settings.runs),
            (120, 128, 5)
        );
        assert!(settings.has(Contestant::Direct) && settings.tunes_transfers());
    }

    #[test]
    fn a_model_needs_containerd_only_to_measure_the_rate() {
        let measured = parse("--content model --model-mib 2048").unwrap();
        assert!(measured.needs_image() && !measured.tunes_transfers());
        let given = parse("--content model --connection-rate 17.5").unwrap();
        assert!(!given.needs_image());
    }

    #[test]
    fn what_is_wrong_or_does_not_go_together_is_refused() {
        for (options, word) in [
            ("--against aria2", "only direct"),
            ("--against spegel", "spegel=DIR"),
            ("--against multipart=/m", "no path"),
            ("--client simple", "--client containerd"),
            ("--content model --against spegel=/s", "no models"),
            ("--content model --unpacks 3", "--content image"),
            ("--content model --igzip /i", "--content image"),
            ("--content wheel", "wheel"),
            ("--cases cold,hot", "hot"),
            ("--connection-rate 0", "--connection-rate"),
            ("--connection-rate NaN", "--connection-rate"),
            ("--image-mib 0", "--image-mib"),
            ("--runs 0", "--runs"),
        ] {
            let problem = parse(options).unwrap_err().to_string();
            assert!(problem.contains(word), "{options}: {problem}");
        }
    }
}
