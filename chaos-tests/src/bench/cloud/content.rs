//! The images and the model, which all turns share.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use darter_common::hash::DigestHasher;

use super::settings::{CloudSettings, ContentKind};
use crate::lab::image::LabImage;
use chaos_support::content::noise;

/// A model is written and compared in blocks of one MiB, so that its size needs no memory.
const BLOCK_BYTES: usize = 1 << 20;

/// The content that an invocation needs.
#[derive(Debug)]
pub(super) struct CloudContent {
    /// The directory of all blobs and the model. A file's name is its SHA-256.
    pub(super) objects: PathBuf,
    images: BTreeMap<ContentKind, LabImage>,
    model: Option<ModelFile>,
}

/// A file of random bytes, since weights hardly compress.
#[derive(Debug)]
pub(super) struct ModelFile {
    file: PathBuf,
    /// Its SHA-256 in hexadecimal.
    pub(super) hex: String,
    pub(super) bytes: u64,
}

impl CloudContent {
    /// Builds the content in the directory `layout`.
    pub(super) fn build(layout: &Path, settings: &CloudSettings) -> Result<Self> {
        let objects = layout.join("blobs/sha256");
        fs::create_dir_all(&objects)?;
        let mut images = BTreeMap::new();
        for kind in ContentKind::value_variants().iter().copied() {
            let build = match kind {
                ContentKind::Image => LabImage::of_system_files,
                ContentKind::OneLayer => LabImage::of_one_large_layer,
                ContentKind::SixLayers => LabImage::of_six_layers,
                ContentKind::Model => continue,
            };
            if settings.needs(kind) {
                images.insert(kind, build(layout, settings.image_bytes(kind))?);
            }
        }
        let model = || ModelFile::write(&objects, settings.model_mib);
        Ok(Self {
            images,
            model: settings.pulls(ContentKind::Model).then(model).transpose()?,
            objects,
        })
    }

    pub(super) fn image(&self, kind: ContentKind) -> Result<&LabImage> {
        self.images.get(&kind).context("no such image was built")
    }

    pub(super) fn model(&self) -> Result<&ModelFile> {
        self.model.as_ref().context("no model was built")
    }

    /// Returns the bytes that one client downloads.
    pub(super) fn bytes(&self, kind: ContentKind) -> Result<u64> {
        Ok(match kind {
            ContentKind::Model => self.model()?.bytes,
            image => self.image(image)?.bytes(),
        })
    }
}

impl ModelFile {
    fn write(objects: &Path, mib: u64) -> Result<Self> {
        let unnamed = objects.join("model");
        let mut writer = File::create(&unnamed)?;
        let mut hasher = DigestHasher::sha256();
        for index in 0..mib {
            let block = noise(&format!("model {index}"), BLOCK_BYTES);
            hasher.update(&block);
            writer.write_all(&block)?;
        }
        let hex = hasher.finish().hex();
        let file = objects.join(&hex);
        fs::rename(unnamed, &file)?;
        Ok(Self {
            file,
            hex,
            bytes: mib << 20,
        })
    }

    /// Splits the model into `count` ranges of nearly equal length.
    pub(super) fn ranges(&self, count: u64) -> impl Iterator<Item = Range<u64>> {
        let boundary = move |index: u64| index * self.bytes / count;
        (0..count).map(move |index| boundary(index)..boundary(index + 1))
    }

    /// Checks that the file `download` has exactly this range of the model.
    pub(super) fn verify(&self, range: Range<u64>, download: &Path) -> Result<()> {
        let model = File::open(&self.file)?;
        let mut download = File::open(download)?;
        let length = download.metadata()?.len();
        ensure!(
            length == range.end - range.start,
            "{length} bytes came of the range {range:?}"
        );
        let mut expected = vec![0; BLOCK_BYTES];
        let mut received = vec![0; BLOCK_BYTES];
        for offset in range.clone().step_by(BLOCK_BYTES) {
            let bytes = BLOCK_BYTES.min(usize::try_from(range.end - offset)?);
            model.read_exact_at(&mut expected[..bytes], offset)?;
            download.read_exact(&mut received[..bytes])?;
            ensure!(
                expected[..bytes] == received[..bytes],
                "the model has wrong bytes in the block at {offset}"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chaos_support::content::sha256;

    #[test]
    fn only_the_exact_bytes_of_a_range_pass() {
        let dir = tempfile::tempdir().unwrap();
        let model = ModelFile::write(dir.path(), 3).unwrap();
        let whole = fs::read(dir.path().join(&model.hex)).unwrap();
        assert_eq!(sha256(&whole), format!("sha256:{}", model.hex));
        let half = whole.len() / 2;
        let ranges: Vec<Range<u64>> = model.ranges(2).collect();
        assert_eq!(ranges, [0..half as u64, half as u64..model.bytes]);

        let passes = |bytes: &[u8]| {
            let download = dir.path().join("download");
            fs::write(&download, bytes).unwrap();
            model.verify(ranges[1].clone(), &download).is_ok()
        };
        let mut second = whole[half..].to_vec();
        assert!(passes(&second));
        assert!(!passes(&second[..half - 1]), "too short");
        assert!(!passes(&[&second[..], &[0]].concat()), "too long");
        second[half - 1] ^= 1;
        assert!(!passes(&second), "one wrong bit");
    }
}
