//! The command line of `bench cloud`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum, value_parser};

use crate::bench::args::{BenchClient, Contestant, Opponents, client, name, opponents};
use chaos_support::command::{absolute, beside};

/// The rates of a connection in MiB/s. Below them a run takes hours, and nginx cannot reach more.
const CONNECTION_RATES: RangeInclusive<f64> = 1.0..=10_000.0;

/// Image size limit. Layers are built in memory.
const IMAGE_MIB_MAX: u64 = 4096;

/// The default sizes of `image`, and of the other images.
const IMAGE_MIB: u64 = 120;
const SHAPED_IMAGE_MIB: u64 = 160;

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
    /// The first contestant is unpack instead of darter
    #[arg(long)]
    unpack: bool,
    /// Other contestants, separated by commas, or none
    ///
    ///   direct       containerd's defaults; one request for the model
    ///   multipart    the parallel fetch of containerd 2.2; eight ranges for the model
    ///   darter       the agent; darter=FILE is another binary. A second one is named darter-2
    ///
    /// These pull no models:
    ///
    ///   unpack       the agent with an extractor; also unpack=FILE
    ///   tuned        containerd 2.2 with multipart, igzip and parallel unpacks
    ///   peer         a plain HTTP server as containerd's mirror, in the case holder
    ///   spegel=DIR   DIR has spegel
    #[arg(long, value_name = "LIST", value_parser = opponents, verbatim_doc_comment)]
    #[arg(default_value = "direct,multipart")]
    pub(super) against: Opponents,
    /// The client for the image: containerd (the installed one) or containerd=FILE
    #[arg(long, value_parser = client, default_value = "containerd")]
    client: BenchClient,
    /// The size of the compressed images; by default 120 for image, and 160 for the others
    #[arg(long, value_name = "MIB")]
    #[arg(value_parser = value_parser!(u64).range(1..=IMAGE_MIB_MAX))]
    image_mib: Option<u64>,
    /// The size of the model's file
    #[arg(long, value_name = "MIB", default_value_t = 128)]
    #[arg(value_parser = value_parser!(u64).range(1..=65_536))]
    pub(super) model_mib: u64,
    /// The rate of each connection to the store; by default the rate at which containerd unpacks
    /// the largest layer of the content image
    #[arg(long, value_name = "MIB/S")]
    pub(super) connection_rate: Option<f64>,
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
    /// containerd pulls and unpacks an image for machine learning
    Image,
    /// An image in which one layer has nine tenths of the bytes
    OneLayer,
    /// An image of six layers
    SixLayers,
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

impl ContentKind {
    pub(super) fn is_image(self) -> bool {
        self != Self::Model
    }
}

impl CloudSettings {
    /// Rejects incompatible options.
    pub(crate) fn check(&self) -> Result<()> {
        use Contestant::{Darter, Direct, Multipart, Peer, Spegel, Tuned, Unpack};
        for contestant in self.contestants() {
            let word = name(&contestant);
            ensure!(
                matches!(
                    contestant,
                    Darter | Unpack | Direct | Multipart | Tuned | Peer | Spegel
                ),
                "{word} is no contestant in cloud"
            );
            ensure!(
                self.pulls_images() || !contestant.is_for_images_only(),
                "{word} needs an image in --content: it serves no models"
            );
        }
        ensure!(
            !self.has(Peer) || self.cases.contains(&CloudCase::Holder),
            "peer needs --cases holder"
        );
        self.containerd()?;
        ensure!(
            self.connection_rate
                .is_none_or(|rate| CONNECTION_RATES.contains(&rate)),
            "--connection-rate must be between {} and {} MiB/s",
            CONNECTION_RATES.start(),
            CONNECTION_RATES.end()
        );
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

    /// Returns whether the content is pulled, if only to measure the rate of unpacking.
    pub(super) fn needs(&self, content: ContentKind) -> bool {
        self.pulls(content) || content == ContentKind::Image && self.connection_rate.is_none()
    }

    pub(super) fn needs_containerd(&self) -> bool {
        self.pulls_images() || self.needs(ContentKind::Image)
    }

    pub(super) fn image_bytes(&self, content: ContentKind) -> u64 {
        let default = match content {
            ContentKind::Image => IMAGE_MIB,
            _ => SHAPED_IMAGE_MIB,
        };
        self.image_mib.unwrap_or(default) << 20
    }

    /// Returns whether any containerd gets settings for its transfer service.
    pub(super) fn tunes_transfers(&self) -> bool {
        self.pulls_images() && (self.has(Contestant::Multipart) || self.has(Contestant::Tuned))
    }

    pub(super) fn first(&self) -> Contestant {
        Contestant::first(self.unpack)
    }

    pub(super) fn has(&self, contestant: Contestant) -> bool {
        self.contestants().any(|it| it == contestant)
    }

    fn contestants(&self) -> impl Iterator<Item = Contestant> {
        let others = self.against.iter().map(|it| it.contestant);
        others.chain([self.first()])
    }

    fn pulls_images(&self) -> bool {
        self.content.iter().any(|it| it.is_image())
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
    fn the_defaults_are_an_image_and_a_model_in_all_cases() {
        let settings = parse("").unwrap();
        assert_eq!(settings.content, [ContentKind::Image, ContentKind::Model]);
        assert_eq!(settings.cases, CloudCase::value_variants());
        assert_eq!(settings.image_bytes(ContentKind::Image), 120 << 20);
        assert_eq!((settings.model_mib, settings.runs), (128, 5));
        assert!(settings.has(Contestant::Direct) && settings.tunes_transfers());
    }

    #[test]
    fn a_model_needs_containerd_only_to_measure_the_rate() {
        let measured = parse("--content model --model-mib 2048").unwrap();
        assert!(measured.needs_containerd() && !measured.tunes_transfers());
        let given = parse("--content model --connection-rate 17.5").unwrap();
        assert!(!given.needs_containerd());
    }

    #[test]
    fn what_is_wrong_or_does_not_go_together_is_refused() {
        for (options, word) in [
            ("--against aria2", "no contestant"),
            ("--against spegel", "spegel=DIR"),
            ("--against multipart=/m", "no path"),
            ("--client simple", "--client containerd"),
            ("--content model --against spegel=/s", "no models"),
            ("--content model --unpack", "no models"),
            ("--cases cold --against peer", "holder"),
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
