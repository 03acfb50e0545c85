//! Images of given tar archives, in each format that a layer can have.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::Result;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::{COMMAND, LabImage};
use chaos_support::content::sha256;

/// How a layer's archive is compressed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LayerFormat {
    Plain,
    Gzip,
    Zstd,
}

impl LayerFormat {
    pub(super) fn media_type_suffix(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Gzip => "+gzip",
            Self::Zstd => "+zstd",
        }
    }

    fn compress(self, archive: &[u8]) -> Result<Vec<u8>> {
        Ok(match self {
            Self::Plain => archive.to_vec(),
            Self::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(archive)?;
                encoder.finish()?
            }
            Self::Zstd => zstd::encode_all(archive, 1)?,
        })
    }
}

impl LabImage {
    /// Builds an image with a layer for each archive.
    pub(crate) fn of_archives(
        layout: &Path,
        archives: &[Vec<u8>],
        format: LayerFormat,
    ) -> Result<Self> {
        let diff_ids = Vec::from_iter(archives.iter().map(|archive| sha256(archive)));
        Self::with_diff_ids(layout, archives, format, &diff_ids)
    }

    /// Compresses the layers of an image from [`LabImage::build`].
    pub(crate) fn compressed(self, format: LayerFormat) -> Result<Self> {
        let image = Self::of_archives(&self.layout, &self.read_layers()?, format)?;
        Ok(Self {
            prints: self.prints,
            ..image
        })
    }

    /// Gives an image from [`LabImage::build`] the diff IDs of `victim`.
    pub(crate) fn forged_as(self, victim: &Self) -> Result<Self> {
        let archives = self.read_layers()?;
        let diff_ids = victim.diff_ids()?;
        Self::with_diff_ids(&self.layout, &archives, LayerFormat::Gzip, &diff_ids)
    }

    /// Returns the names of its snapshots, from the lowest up.
    pub(crate) fn chain_ids(&self) -> Result<Vec<String>> {
        let mut chain_ids = self.diff_ids()?;
        for index in 1..chain_ids.len() {
            chain_ids[index] = sha256(chain_ids[index - 1..=index].join(" ").as_bytes());
        }
        Ok(chain_ids)
    }

    fn diff_ids(&self) -> Result<Vec<String>> {
        let mut config: Value = serde_json::from_slice(&fs::read(self.file(&self.blobs[0]))?)?;
        Ok(serde_json::from_value(config["rootfs"]["diff_ids"].take())?)
    }

    fn read_layers(&self) -> Result<Vec<Vec<u8>>> {
        let layers = self.blobs[1..].iter();
        layers.map(|blob| Ok(fs::read(self.file(blob))?)).collect()
    }

    fn with_diff_ids(
        layout: &Path,
        archives: &[Vec<u8>],
        format: LayerFormat,
        diff_ids: &[String],
    ) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let mut layers = Vec::new();
        for archive in archives {
            layers.push(Self::store(&store, &format.compress(archive)?)?);
        }
        let run = json!({"Cmd": ["/bin/sh", "-c", COMMAND]});
        Self::write_index(layout, &store, layers, format, diff_ids, run, String::new())
    }
}
