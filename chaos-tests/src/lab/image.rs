//! Generates images from busybox and layers of random bytes, as an OCI layout on disk.
//!
//! Layers are plain tar and the bytes are incompressible, so a blob is as large as its content.
//! `system_files` builds an image that compresses like a real one.

mod archives;
mod system_files;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use darter_common::hash;
use darter_common::image::{DOCKER_MANIFEST, OCI_CONFIG, OCI_LAYER, OCI_MANIFEST};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

pub(crate) use self::archives::LayerFormat;
use chaos_support::content::{noise, sha256};

/// The tag of every image.
pub(crate) const TAG: &str = "latest";

const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";

/// Debian's busybox-static.
const BUSYBOX: &str = "/usr/bin/busybox";

/// Applets that the image's command uses.
const APPLETS: [&str; 3] = ["sh", "cat", "sha256sum"];

/// The size of a tar record.
const TAR_BLOCK_BYTES: usize = 512;

/// The random bytes between two runs of zeros in a layer that compresses. They repeat, but
/// too far apart for gzip.
const NOISE_RUN_BYTES: usize = 64 << 10;

/// The container's command, which prints the greeting and verifies every random file.
const COMMAND: &str = "cat /etc/greeting && cd /noise && sha256sum -c SUMS";

/// One blob of an image.
#[derive(Clone, Debug)]
pub(crate) struct LabBlob {
    pub(crate) digest: String,
    pub(crate) bytes: u64,
}

impl LabBlob {
    /// Checks that a file is this blob.
    pub(crate) fn verify(&self, file: &Path) -> Result<()> {
        let bytes = fs::read(file).with_context(|| format!("{} is not there", self.digest))?;
        let digest = sha256(&bytes);
        ensure!(
            digest == self.digest,
            "{} bytes with {digest} instead of {}",
            bytes.len(),
            self.digest
        );
        Ok(())
    }
}

/// An image as an OCI layout.
#[derive(Clone, Debug)]
pub(crate) struct LabImage {
    /// The layout's directory. Its only tag is [`TAG`].
    pub(crate) layout: PathBuf,
    /// The config's digest, which docker calls the image ID.
    pub(crate) id: String,
    pub(crate) manifest: String,
    /// Config first, then the layers.
    pub(crate) blobs: Vec<LabBlob>,
    /// The expected output of a container.
    pub(crate) prints: String,
}

impl LabImage {
    /// Builds an image with a busybox layer, a random layer per entry of `noise_bytes`, and a
    /// checksum layer. The result depends only on `greeting` and the sizes.
    pub(crate) fn build(layout: &Path, greeting: &str, noise_bytes: &[usize]) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let mut layers = vec![Self::store(&store, &base_layer(greeting)?)?];
        let mut sums = String::new();
        let mut prints = format!("{greeting}\n");
        for (index, bytes) in noise_bytes.iter().enumerate() {
            let noise = noise(&format!("{greeting} {index}"), *bytes);
            sums.push_str(&format!("{}  {index}\n", hash::sha256(&noise).hex()));
            prints.push_str(&format!("{index}: OK\n"));
            let mut layer = Tar::default();
            layer.directory("noise");
            layer.file(&format!("noise/{index}"), 0o644, &noise);
            layers.push(Self::store(&store, &layer.finish())?);
        }
        let mut last = Tar::default();
        last.directory("noise");
        last.file("noise/SUMS", 0o644, sums.as_bytes());
        layers.push(Self::store(&store, &last.finish())?);
        Self::finish(layout, &store, layers, prints)
    }

    /// Builds an image that cannot run, with purely random layers of exactly these sizes. The
    /// result depends only on `seed` and the sizes.
    pub(crate) fn of_noise(layout: &Path, seed: &str, layers_bytes: &[usize]) -> Result<Self> {
        let layers = layers_bytes.iter().enumerate();
        let layers = layers.map(|(index, bytes)| noise(&format!("{seed} {index}"), *bytes));
        Self::of_layers(layout, layers)
    }

    /// Like [`LabImage::of_noise`], but a runtime can unpack the layers. Each is a tar archive with
    /// one file, so its size is rounded up to whole records, and to at least three.
    pub(crate) fn of_packed_noise(
        layout: &Path,
        seed: &str,
        layers_bytes: &[usize],
    ) -> Result<Self> {
        let layers = layers_bytes.iter().enumerate().map(|(index, bytes)| {
            let bytes = bytes.saturating_sub(3 * TAR_BLOCK_BYTES);
            let mut layer = Tar::default();
            layer.file(
                &index.to_string(),
                0o644,
                &noise(&format!("{seed} {index}"), bytes),
            );
            layer.finish()
        });
        Self::of_layers(layout, layers)
    }

    /// Like [`LabImage::of_packed_noise`], but with gzip. A layer has about the given size, and
    /// unpacks to `factor` times that.
    pub(crate) fn of_gzip(
        layout: &Path,
        seed: &str,
        layers_bytes: &[usize],
        factor: u8,
    ) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let mut layers = Vec::new();
        let mut unpacked = Vec::new();
        for (index, bytes) in layers_bytes.iter().enumerate() {
            let mut run = noise(&format!("{seed} {index}"), NOISE_RUN_BYTES.min(*bytes));
            run.resize(run.len() * usize::from(factor), 0);
            let content = run.repeat(bytes.div_ceil(NOISE_RUN_BYTES));
            let mut layer = Tar::default();
            layer.file(&index.to_string(), 0o644, &content);
            let layer = layer.finish();
            let mut packed = GzEncoder::new(Vec::new(), Compression::new(u32::from(factor > 1)));
            packed.write_all(&layer)?;
            layers.push(Self::store(&store, &packed.finish()?)?);
            unpacked.push(sha256(&layer));
        }
        Self::finish_with(
            layout,
            &store,
            layers,
            Some(unpacked),
            json!({}),
            String::new(),
        )
    }

    fn of_layers(layout: &Path, layers: impl Iterator<Item = Vec<u8>>) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let layers = layers.map(|layer| Self::store(&store, &layer));
        Self::finish(
            layout,
            &store,
            layers.collect::<Result<_>>()?,
            String::new(),
        )
    }

    /// Builds an image that runs `command`. `files` pairs local paths with paths in the image.
    pub(crate) fn of_program(
        layout: &Path,
        files: &[(PathBuf, String)],
        command: &[&str],
    ) -> Result<Self> {
        let store = layout.join("blobs/sha256");
        fs::create_dir_all(&store)?;
        let mut layer = Tar::default();
        for (file, path) in files {
            let bytes =
                fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
            layer.file(path.trim_start_matches('/'), 0o755, &bytes);
        }
        let layers = vec![Self::store(&store, &layer.finish())?];
        Self::finish_with(
            layout,
            &store,
            layers,
            None,
            json!({"Entrypoint": command}),
            String::new(),
        )
    }

    /// Makes a manifest in Docker's format the image's own, and returns its file.
    pub(crate) fn write_docker_manifest(&mut self) -> Result<PathBuf> {
        let (config, layers) = self.blobs.split_first().context("no config")?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": DOCKER_MANIFEST,
            "config": descriptor(DOCKER_CONFIG, config),
            "layers": layers.iter().map(|layer| descriptor(DOCKER_LAYER, layer)).collect::<Vec<_>>(),
        });
        let store = self.layout.join("blobs/sha256");
        let manifest = Self::store(&store, manifest.to_string().as_bytes())?;
        self.manifest.clone_from(&manifest.digest);
        Ok(self.file(&manifest))
    }

    fn finish(layout: &Path, store: &Path, layers: Vec<LabBlob>, prints: String) -> Result<Self> {
        Self::finish_with(
            layout,
            store,
            layers,
            None,
            json!({"Cmd": ["/bin/sh", "-c", COMMAND]}),
            prints,
        )
    }

    /// `unpacked` has the digests of the layers' archives, if the layers are compressed.
    fn finish_with(
        layout: &Path,
        store: &Path,
        layers: Vec<LabBlob>,
        unpacked: Option<Vec<String>>,
        run: Value,
        prints: String,
    ) -> Result<Self> {
        let format = match unpacked {
            Some(_) => LayerFormat::Gzip,
            None => LayerFormat::Plain,
        };
        let digests = || layers.iter().map(|layer| layer.digest.clone()).collect();
        let diff_ids = unpacked.unwrap_or_else(digests);
        Self::write_index(layout, store, layers, format, &diff_ids, run, prints)
    }

    fn write_index(
        layout: &Path,
        store: &Path,
        layers: Vec<LabBlob>,
        format: LayerFormat,
        diff_ids: &[String],
        mut run: Value,
        prints: String,
    ) -> Result<Self> {
        let layer_type = format!("{OCI_LAYER}{}", format.media_type_suffix());
        run["Env"] = json!(["PATH=/bin:/usr/bin"]);
        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": run,
            "rootfs": {
                "type": "layers",
                "diff_ids": diff_ids,
            },
        });
        let config = Self::store(store, config.to_string().as_bytes())?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor(OCI_CONFIG, &config),
            "layers": layers.iter().map(|layer| descriptor(&layer_type, layer)).collect::<Vec<_>>(),
        });
        let manifest = Self::store(store, manifest.to_string().as_bytes())?;
        let mut entry = descriptor(OCI_MANIFEST, &manifest);
        entry["annotations"] = json!({"org.opencontainers.image.ref.name": TAG});
        fs::write(
            layout.join("index.json"),
            json!({"schemaVersion": 2, "manifests": [entry]}).to_string(),
        )?;
        fs::write(
            layout.join("oci-layout"),
            json!({"imageLayoutVersion": "1.0.0"}).to_string(),
        )?;

        let id = config.digest.clone();
        let blobs = std::iter::once(config).chain(layers).collect();
        Ok(Self {
            layout: layout.to_owned(),
            id,
            manifest: manifest.digest,
            blobs,
            prints,
        })
    }

    /// Returns the size of all blobs, excluding the manifest.
    pub(crate) fn bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.bytes).sum()
    }

    /// Returns the path of a blob.
    pub(crate) fn file(&self, blob: &LabBlob) -> PathBuf {
        self.layout
            .join("blobs")
            .join(blob.digest.replace(':', "/"))
    }

    /// Writes an archive that a runtime can import as `name`.
    pub(crate) async fn archive(&self, name: &str) -> Result<PathBuf> {
        let file = self.layout.with_extension("tar");
        let ends = [
            format!("oci:{}", self.layout.display()),
            format!("oci-archive:{}:{name}", file.display()),
        ];
        chaos_support::command::Invocation::new("skopeo")
            .args(["copy", "--preserve-digests"])
            .args(ends)
            .output()
            .await?;
        Ok(file)
    }

    /// Checks a container's output.
    pub(crate) fn check_print(&self, printed: &str) -> Result<()> {
        ensure!(
            printed == self.prints,
            "the container printed {printed:?} instead of {:?}",
            self.prints
        );
        Ok(())
    }

    pub(crate) fn largest(&self) -> Result<&LabBlob> {
        self.blobs
            .iter()
            .max_by_key(|blob| blob.bytes)
            .context("an image without blobs")
    }

    fn store(store: &Path, bytes: &[u8]) -> Result<LabBlob> {
        let hex = hash::sha256(bytes).hex();
        fs::write(store.join(&hex), bytes)?;
        Ok(LabBlob {
            digest: format!("sha256:{hex}"),
            bytes: bytes.len() as u64,
        })
    }
}

fn base_layer(greeting: &str) -> Result<Vec<u8>> {
    let busybox = fs::read(BUSYBOX).with_context(|| format!("cannot read {BUSYBOX}"))?;
    let mut base = Tar::default();
    base.directory("bin");
    base.file("bin/busybox", 0o755, &busybox);
    for applet in APPLETS {
        base.symlink(&format!("bin/{applet}"), "busybox");
    }
    base.directory("etc");
    base.file("etc/greeting", 0o644, format!("{greeting}\n").as_bytes());
    Ok(base.finish())
}

fn descriptor(media_type: &str, blob: &LabBlob) -> serde_json::Value {
    json!({"mediaType": media_type, "digest": blob.digest, "size": blob.bytes})
}

/// A tar archive (ustar) in memory.
#[derive(Default)]
struct Tar {
    bytes: Vec<u8>,
}

impl Tar {
    fn directory(&mut self, name: &str) {
        self.header(&format!("{name}/"), 0o755, 0, b'5', "");
    }

    fn symlink(&mut self, name: &str, target: &str) {
        self.header(name, 0o777, 0, b'2', target);
    }

    fn file(&mut self, name: &str, mode: u32, content: &[u8]) {
        self.header(name, mode, content.len(), b'0', "");
        self.bytes.extend_from_slice(content);
        self.bytes
            .resize(self.bytes.len().next_multiple_of(TAR_BLOCK_BYTES), 0);
    }

    /// Two empty records end an archive.
    fn finish(mut self) -> Vec<u8> {
        self.bytes.resize(self.bytes.len() + 2 * TAR_BLOCK_BYTES, 0);
        self.bytes
    }

    fn header(&mut self, name: &str, mode: u32, size: usize, kind: u8, target: &str) {
        let mut header = [0_u8; TAR_BLOCK_BYTES];
        let mut put = |at: usize, value: &[u8]| header[at..at + value.len()].copy_from_slice(value);
        put(0, name.as_bytes());
        put(100, format!("{mode:07o}\0").as_bytes());
        put(108, b"0000000\0");
        put(116, b"0000000\0");
        put(124, format!("{size:011o}\0").as_bytes());
        // A fixed date keeps layers reproducible.
        put(136, b"00000000000\0");
        // The checksum field counts as spaces in its own sum.
        put(148, b"        ");
        put(156, &[kind]);
        put(157, target.as_bytes());
        put(257, b"ustar\x0000");
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        self.bytes.extend_from_slice(&header);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn packed_layers_keep_their_size_in_whole_records() {
        let dir = tempfile::tempdir().unwrap();
        let image = LabImage::of_packed_noise(dir.path(), "a", &[40 << 10, 2000, 1]).unwrap();
        let sizes: Vec<u64> = image.blobs[1..].iter().map(|blob| blob.bytes).collect();
        assert_eq!(sizes, [40 << 10, 2048, 1536]);
    }

    #[test]
    fn a_tar_reads_back_with_the_system_tar() {
        let mut tar = Tar::default();
        tar.directory("d");
        tar.file("d/f", 0o640, b"hello");
        tar.symlink("d/l", "f");
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("t.tar"), tar.finish()).unwrap();
        let output = std::process::Command::new("tar")
            .arg("-xf")
            .arg("t.tar")
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        assert_eq!(fs::read(dir.path().join("d/l")).unwrap(), b"hello");
    }
}
