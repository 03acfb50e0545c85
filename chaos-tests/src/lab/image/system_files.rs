//! Builds an image from the machine's own files. gunzip copies random bytes and zeros many times
//! faster than it inflates real files, so only these give a runtime its real cost of unpacking.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use darter_common::hash::DigestHasher;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use super::{LabBlob, LabImage, Tar};

/// The layers of an image for machine learning, from the lowest. Each has its share of the image.
const MACHINE_LEARNING: [(LayerKind, f64); 4] = [
    (LayerKind::Programs, 0.12),
    (LayerKind::Data, 0.04),
    (LayerKind::DenseLibraries, 0.80),
    (LayerKind::Python, 0.04),
];

const ONE_LAYER: [(LayerKind, f64); 3] = [
    (LayerKind::Programs, 0.08),
    (LayerKind::Libraries, 0.90),
    (LayerKind::Python, 0.02),
];

const SIX_LAYERS: [(LayerKind, f64); 6] = [
    (LayerKind::Programs, 0.08),
    (LayerKind::Libraries, 0.30),
    (LayerKind::Data, 0.15),
    (LayerKind::LibrariesBackwards, 0.25),
    (LayerKind::Programs, 0.20),
    (LayerKind::Python, 0.02),
];

/// The layers of this level are close to those of the default level, and take less time to build.
const GZIP_LEVEL: u32 = 4;

/// Smaller libraries are not among the dense ones. Those of machine learning are large.
const LIBRARY_BYTES_MIN: u64 = 256 << 10;

/// The number and the length of the samples that estimate how a library compresses.
const SAMPLES: u64 = 16;
const SAMPLE_BYTES: usize = 8 << 10;

/// Files are cut so that a layer ends near its size, but never below this length.
const CUT_BYTES_MIN: u64 = 64 << 10;

/// The length of the name in a tar header. Files with longer names are left out.
const NAME_BYTES_MAX: usize = 100;

/// The files of one layer.
#[derive(Clone, Copy, Debug)]
enum LayerKind {
    Programs,
    Data,
    Libraries,
    LibrariesBackwards,
    DenseLibraries,
    Python,
}

impl LabImage {
    /// Builds an image for machine learning. Its archives have no entries for folders.
    pub(crate) fn of_system_files(layout: &Path, bytes: u64) -> Result<Self> {
        Self::of_shares(layout, &MACHINE_LEARNING, false, bytes)
    }

    /// Builds an image in which one layer has nine tenths of the bytes.
    pub(crate) fn of_one_large_layer(layout: &Path, bytes: u64) -> Result<Self> {
        Self::of_shares(layout, &ONE_LAYER, true, bytes)
    }

    pub(crate) fn of_six_layers(layout: &Path, bytes: u64) -> Result<Self> {
        Self::of_shares(layout, &SIX_LAYERS, true, bytes)
    }

    /// Builds an image that cannot run, with gzip layers of about `bytes` in all. With
    /// `has_roots`, each layer has a folder of its own.
    fn of_shares(
        layout: &Path,
        shares: &[(LayerKind, f64)],
        has_roots: bool,
        bytes: u64,
    ) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let build = |index: usize, kind: LayerKind, share: f64| -> Result<(LabBlob, String)> {
            let root = has_roots.then_some(index);
            let (layer, diff_id) = pack(&kind.files()?, root, (bytes as f64 * share) as u64)
                .with_context(|| format!("cannot build the layer {kind:?}"))?;
            Ok((Self::store(&store, &layer)?, diff_id))
        };
        let built = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (index, (kind, share)) in shares.iter().copied().enumerate() {
                threads.push(scope.spawn(move || build(index, kind, share)));
            }
            let joined = threads.into_iter().map(|thread| thread.join());
            Vec::from_iter(joined.map(|built| built.map_err(|_| anyhow!("a thread has failed"))?))
        });
        let (layers, diff_ids) = built.into_iter().collect::<Result<(Vec<_>, Vec<_>)>>()?;
        Self::finish_with(
            layout,
            &store,
            layers,
            Some(diff_ids),
            json!({}),
            String::new(),
        )
    }
}

impl LayerKind {
    /// Returns the files in the order in which they fill the layer.
    fn files(self) -> Result<Vec<PathBuf>> {
        match self {
            Self::Programs => files_below(Path::new("/usr/bin")),
            Self::Data => files_below(Path::new("/usr/share")),
            Self::Libraries => libraries(),
            Self::LibrariesBackwards => Ok(libraries()?.into_iter().rev().collect()),
            Self::DenseLibraries => dense_libraries(),
            Self::Python => {
                let mut files = files_below(Path::new("/usr/lib"))?;
                files.retain(|file| file.to_string_lossy().starts_with("/usr/lib/python3"));
                Ok(files)
            }
        }
    }
}

fn libraries() -> Result<Vec<PathBuf>> {
    let mut files = files_below(Path::new("/usr/lib"))?;
    files.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".so") || name.contains(".so.")
    });
    Ok(files)
}

/// Returns the shared libraries, the least compressible first. Those are most like the libraries of
/// machine learning.
fn dense_libraries() -> Result<Vec<PathBuf>> {
    let mut ranked = Vec::new();
    for file in libraries()? {
        if file.metadata()?.len() >= LIBRARY_BYTES_MIN {
            ranked.push((Reverse(compressed_sample_bytes(&file)?), file));
        }
    }
    ranked.sort();
    Ok(ranked.into_iter().map(|(_, file)| file).collect())
}

/// Returns the regular files below a folder in a fixed order, and follows no link.
fn files_below(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(files)
}

/// Compresses evenly spaced samples of a library, and returns the length of the result.
fn compressed_sample_bytes(library: &Path) -> Result<usize> {
    let file = File::open(library)?;
    let spacing = file.metadata()?.len() / SAMPLES;
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let mut sample = [0; SAMPLE_BYTES];
    for index in 0..SAMPLES {
        file.read_exact_at(&mut sample, index * spacing)?;
        gzip.write_all(&sample)?;
    }
    Ok(gzip.finish()?.len())
}

/// Returns a gzip layer of about `bytes`, and the digest of its archive. If `files` do not fill it,
/// they repeat in further folders. With a `root`, all are below that folder, and each folder has
/// an entry.
fn pack(files: &[PathBuf], root: Option<usize>, bytes: u64) -> Result<(Vec<u8>, String)> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::new(GZIP_LEVEL));
    let mut diff_id = DigestHasher::sha256();
    let prefix = root.map(|root| format!("{root}/")).unwrap_or_default();
    let mut listed = BTreeSet::new();
    'filling: for folder in 0.. {
        let names = files
            .iter()
            .map(|file| format!("{prefix}{folder}{}", file.display()));
        let entries = names
            .zip(files)
            .filter(|(name, _)| name.len() <= NAME_BYTES_MAX);
        let mut entries = entries.peekable();
        ensure!(entries.peek().is_some(), "the machine has no such files");
        for (name, file) in entries {
            let Some(missing) = bytes.checked_sub(gzip.get_ref().len() as u64) else {
                break 'filling;
            };
            let mut content = Vec::new();
            let mut beginning = File::open(file)?.take(missing.max(CUT_BYTES_MIN));
            beginning.read_to_end(&mut content)?;
            let mut entry = Tar::default();
            for (end, _) in name.match_indices('/') {
                if root.is_some() && listed.insert(name[..end].to_owned()) {
                    entry.directory(&name[..end]);
                }
            }
            entry.file(&name, 0o644, &content);
            diff_id.update(&entry.bytes);
            gzip.write_all(&entry.bytes)?;
        }
    }
    let end = Tar::default().finish();
    gzip.write_all(&end)?;
    Ok((gzip.finish()?, diff_id.finish_with(&end).to_string()))
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;
    use chaos_support::content::{noise, sha256};

    #[test]
    fn a_layer_reaches_its_size_from_too_few_files_and_from_too_large_ones() {
        const BYTES: usize = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("file")];
        for file_bytes in [BYTES / 10, BYTES * 3] {
            fs::write(&files[0], noise("file", file_bytes)).unwrap();
            let (layer, diff_id) = pack(&files, Some(0), BYTES as u64).unwrap();
            assert!(
                (BYTES..BYTES * 5 / 4).contains(&layer.len()),
                "{}",
                layer.len()
            );
            let mut archive = Vec::new();
            GzDecoder::new(&layer[..])
                .read_to_end(&mut archive)
                .unwrap();
            assert_eq!(sha256(&archive), diff_id);
        }
        assert!(pack(&[], None, 1).is_err());
    }
}
