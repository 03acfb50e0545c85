//! Two containerds pull the same images, one of them with an extractor. Their snapshots must have
//! the same files.
//!
//! `random`, `unusual` and `built` make the images, `entry` writes their archives, and `tree` reads
//! the snapshots.

mod built;
mod entry;
mod random;
mod tree;
mod unusual;

use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use self::entry::Entry;
use self::tree::Tree;
use super::node::{NodeKind, UnpackNode};
use super::site::{push, start_nodes};
use crate::lab::image::{LabImage, LayerFormat};
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::world::World;

/// The number of random images of each kind, unless `DARTER_SEEDS` is set.
const SEEDS: u64 = 6;

const FORMATS: [LayerFormat; 3] = [LayerFormat::Gzip, LayerFormat::Zstd, LayerFormat::Plain];

/// How both containerds have ended a pull.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Extracted,
    /// The extractor has stepped aside, for this reason.
    Declined(String),
    /// Likewise, and containerd has refused the image.
    Refused(String),
}

struct Comparison<'a> {
    world: &'a World,
    registry: &'a LabRegistry,
    extracting: &'a UnpackNode,
    reference: &'a UnpackNode,
    began: SystemTime,
    layer_count: usize,
    file_count: usize,
}

pub(crate) async fn compared(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let hosts = world.hosts(2).await?;
    let kinds = [NodeKind::Extracting, NodeKind::WithoutExtractor];
    let (_cluster, nodes) = start_nodes(world, &hosts, &registry, kinds, &json!({})).await?;
    let [extracting, reference] = &nodes;
    let mut comparison = Comparison {
        world,
        registry: &registry,
        extracting,
        reference,
        began: SystemTime::now(),
        layer_count: 0,
        file_count: 0,
    };

    let seeds = seeds()?;
    let mut wild_extracted = 0;
    for (seed, format) in seeds.clone().zip(FORMATS.into_iter().cycle()) {
        let name = format!("ordinary-{seed}");
        let layers = random::ordinary_layers(seed);
        let outcome = comparison.compare_layers(&name, &layers, format).await?;
        ensure!(outcome == Outcome::Extracted, "{name}: {outcome:?}");
        let name = format!("wild-{seed}");
        let layers = random::wild_layers(seed);
        let outcome = comparison.compare_layers(&name, &layers, format).await?;
        wild_extracted += u64::from(outcome == Outcome::Extracted);
    }
    for image in unusual::images() {
        let name = image.name;
        let outcome = comparison.compare_layers(name, &image.layers, LayerFormat::Gzip);
        let outcome = outcome.await?;
        let is_expected = match (&outcome, image.declined_for) {
            (Outcome::Extracted, None) => true,
            (Outcome::Declined(reason), Some(expected)) => reason.contains(expected),
            _ => false,
        };
        ensure!(is_expected, "{name}: {outcome:?}");
    }
    for name in built::push_images(world, &registry).await? {
        let outcome = comparison.compare(&name).await.context(name.clone())?;
        ensure!(outcome == Outcome::Extracted, "{name}: {outcome:?}");
    }

    extracting.wait_until_tidy().await?;
    let version = extracting.containerd.run("containerd").arg("--version");
    let version = version.output().await?;
    Ok(format!(
        "containerd {}: {} files in {} snapshots are the same; {wild_extracted} of {} wild images \
         were extracted",
        version.split(' ').nth(2).unwrap_or_default(),
        comparison.file_count,
        comparison.layer_count,
        seeds.count(),
    ))
}

fn seeds() -> Result<Range<u64>> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>());
    Ok(match number("DARTER_SEED").transpose()? {
        Some(seed) => seed..seed + 1,
        None => 0..number("DARTER_SEEDS").transpose()?.unwrap_or(SEEDS),
    })
}

impl Comparison<'_> {
    async fn compare_layers(
        &mut self,
        repository: &str,
        layers: &[Vec<Entry>],
        format: LayerFormat,
    ) -> Result<Outcome> {
        let archives = layers.iter().map(|layer| entry::archive(repository, layer));
        let archives = archives.collect::<Result<Vec<_>>>()?;
        let layout = self.world.directory(repository)?;
        let image = LabImage::of_archives(&layout, &archives, format)?;
        let pushed = push(self.world, self.registry, repository, image).await?;
        let outcome = self.compare(&pushed.name).await;
        outcome.with_context(|| format!("{repository}, of {}", entry::outline(layers)))
    }

    async fn compare(&mut self, name: &str) -> Result<Outcome> {
        let (pulled, reference_pulled) = tokio::join!(
            self.extracting.pull(name, None),
            self.reference.pull(name, None)
        );
        let reason = self.extracting.reason_for_fallback(name).await?;
        ensure!(
            pulled.is_ok() == reference_pulled.is_ok(),
            "the pull gave {pulled:?} after {reason:?}, but {reference_pulled:?} without extractor"
        );
        if pulled.is_err() {
            let reason = reason.context("an extracted image was refused")?;
            return Ok(Outcome::Refused(reason));
        }
        let (folders, reference_folders) = tokio::try_join!(
            layer_folders(self.extracting, name),
            layer_folders(self.reference, name)
        )?;
        ensure!(folders.len() == reference_folders.len(), "{folders:?}");
        for (index, (folder, reference)) in folders.iter().zip(&reference_folders).enumerate() {
            let tree = Tree::read(folder, self.began)?;
            let reference_tree = Tree::read(reference, self.began)?;
            let is_same = tree.check_equals(&reference_tree);
            is_same.with_context(|| format!("layer {index}"))?;
            self.file_count += tree.count_files();
            self.layer_count += 1;
        }
        Ok(reason.map_or(Outcome::Extracted, Outcome::Declined))
    }
}

/// Returns the folders that a container of the image gets, from the lowest up.
async fn layer_folders(node: &UnpackNode, image: &str) -> Result<Vec<PathBuf>> {
    let (_, repository) = image.split_once('/').context("no repository")?;
    let id = repository.replace(':', "-");
    let create = node.ctr(["containers", "create", image, &id]);
    create.output().await?;
    let mount = node.ctr(["snapshots", "mounts", "target", &id]);
    let mount = mount.output().await?;
    let mut options = mount.split([' ', ',', '\n']);
    let folders = options.find_map(|option| option.strip_prefix("lowerdir="));
    let folders = folders.with_context(|| format!("no lower folders in {mount}"))?;
    Ok(folders.rsplit(':').map(PathBuf::from).collect())
}
