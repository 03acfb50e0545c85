//! A generated OCI image, whose layers are pseudo-random bytes from BLAKE3's seekable output
//! stream.
//!
//! The bytes are incompressible, the same on every machine and never stored, so the demo's registry
//! can serve many GiB without using memory or disk for them. The layers are declared as tar
//! archives but contain noise, and are never unpacked.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use darter_common::hash::{DigestHasher, sha256};
use darter_common::image::{OCI_CONFIG, OCI_LAYER};
use darter_tracker::Digest;

use darter_tools::client::MANIFEST_TYPE;

/// Media type of an image configuration.
pub const CONFIG_TYPE: &str = OCI_CONFIG;
/// Media type of an uncompressed layer.
pub const LAYER_TYPE: &str = OCI_LAYER;

/// The sizes of the demo image's five layers, 160 MiB in total. As in real images, they vary
/// widely: the smallest has two pieces, and the largest is more than half of the image.
pub const LAYER_BYTES: [u64; 5] = [300 << 10, (4096 - 300) << 10, 12 << 20, 48 << 20, 96 << 20];

/// The chunk size for hashing a layer: efficient for the hash, and small enough for a CPU cache.
const HASH_STEP_BYTES: u64 = 256 << 10;

/// The key derivation context, which separates the layers' bytes from every other use of BLAKE3.
const STREAM_CONTEXT: &str = "darter demo 2026 layer content v1";

/// The source of a blob's bytes.
#[derive(Clone)]
enum BlobContent {
    /// Stored in memory, as an image's configuration is.
    InMemory(Bytes),
    /// Generated on each read, as a layer is.
    Generated(Box<blake3::OutputReader>),
}

/// One blob of the demo's registry.
#[derive(Clone)]
pub struct DemoBlob {
    digest: Arc<OnceLock<Digest>>,
    media_type: &'static str,
    length: u64,
    content: BlobContent,
}

impl DemoBlob {
    /// Creates a blob from the given bytes.
    #[must_use]
    pub fn from_bytes(media_type: &'static str, bytes: Bytes) -> Self {
        Self {
            digest: Arc::default(),
            media_type,
            length: bytes.len() as u64,
            content: BlobContent::InMemory(bytes),
        }
    }

    /// Creates a layer of `length` bytes, determined by `random_seed` and `length`.
    #[must_use]
    pub fn layer(random_seed: u64, length: u64) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(STREAM_CONTEXT);
        hasher
            .update(&random_seed.to_le_bytes())
            .update(&length.to_le_bytes());
        let content = BlobContent::Generated(Box::new(hasher.finalize_xof()));
        Self {
            digest: Arc::default(),
            media_type: LAYER_TYPE,
            length,
            content,
        }
    }

    /// Returns the digest. The first call hashes the whole blob.
    #[must_use]
    pub fn digest(&self) -> Digest {
        *self.digest.get_or_init(|| {
            let mut hash = DigestHasher::sha256();
            for offset in (0..self.length).step_by(HASH_STEP_BYTES as usize) {
                hash.update(&self.read(offset..offset + HASH_STEP_BYTES));
            }
            hash.finish()
        })
    }

    /// Returns the media type.
    #[must_use]
    pub fn media_type(&self) -> &'static str {
        self.media_type
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the bytes of `range`, clamped to the blob's length.
    #[must_use]
    pub fn read(&self, range: Range<u64>) -> Bytes {
        let end = range.end.min(self.length);
        let start = range.start.min(end);
        match &self.content {
            // Both ends are within the stored bytes, whose length is a usize.
            BlobContent::InMemory(bytes) => bytes.slice(start as usize..end as usize),
            BlobContent::Generated(stream) => {
                let mut stream = stream.clone();
                let mut bytes = vec![0; usize::try_from(end - start).unwrap_or(usize::MAX)];
                stream.set_position(start);
                stream.fill(&mut bytes);
                bytes.into()
            }
        }
    }
}

impl fmt::Debug for DemoBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({}, {} bytes)", self.digest(), self.length)
    }
}

/// A tagged image: manifest, configuration and layers.
#[derive(Clone, Debug)]
pub struct DemoImage {
    repository: String,
    tag: String,
    manifest: Bytes,
    manifest_digest: Digest,
    config: DemoBlob,
    layers: Vec<DemoBlob>,
}

impl DemoImage {
    /// Creates the image `repository:tag` with a layer for each size in `layer_bytes`. The result
    /// is deterministic, and each `random_seed` gives different layers.
    ///
    /// This hashes the whole image, so only call it where blocking is allowed.
    #[must_use]
    pub fn new(repository: &str, tag: &str, layer_bytes: &[u64], random_seed: u64) -> Self {
        let layers = layer_bytes.iter().zip(0u64..);
        // Layers of equal length must still differ.
        let layers: Vec<DemoBlob> = layers
            .map(|(&length, index)| DemoBlob::layer(random_seed.rotate_left(16) ^ index, length))
            .collect();
        let digests: Vec<String> = layers
            .iter()
            .map(|layer| layer.digest().to_string())
            .collect();
        let config = serde_json::json!({
            "architecture": "amd64",
            "os": "linux",
            "config": {},
            "rootfs": {"type": "layers", "diff_ids": digests},
        });
        let config = DemoBlob::from_bytes(CONFIG_TYPE, config.to_string().into());
        let descriptor = |blob: &DemoBlob| {
            serde_json::json!({
                "mediaType": blob.media_type(),
                "digest": blob.digest().to_string(),
                "size": blob.length(),
            })
        };
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": descriptor(&config),
            "layers": layers.iter().map(descriptor).collect::<Vec<_>>(),
        });
        let manifest = Bytes::from(manifest.to_string());
        let manifest_digest = sha256(&manifest);
        Self {
            repository: repository.to_owned(),
            tag: tag.to_owned(),
            manifest,
            manifest_digest,
            config,
            layers,
        }
    }

    /// Creates the demo image, `demo/app:latest`, scaled to about `size_bytes`.
    #[must_use]
    pub fn demo(size_bytes: u64) -> Self {
        let layer_bytes = scaled_layer_bytes(size_bytes);
        let random_seed = 0;
        Self::new("demo/app", "latest", &layer_bytes, random_seed)
    }

    /// The repository's name, such as `demo/app`.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// The tag, such as `latest`.
    #[must_use]
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// The manifest as the registry serves it.
    #[must_use]
    pub fn manifest(&self) -> &Bytes {
        &self.manifest
    }

    /// The manifest's digest.
    #[must_use]
    pub fn manifest_digest(&self) -> Digest {
        self.manifest_digest
    }

    /// The layers, with the base layer first.
    #[must_use]
    pub fn layers(&self) -> &[DemoBlob] {
        &self.layers
    }

    /// The configuration, then the layers.
    pub fn blobs(&self) -> impl Iterator<Item = &DemoBlob> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    /// Returns the total size of the blobs, which a node with an empty cache must download.
    #[must_use]
    pub fn blob_bytes(&self) -> u64 {
        self.blobs().map(DemoBlob::length).sum()
    }
}

/// Scales [`LAYER_BYTES`] to a total of about `size_bytes`, keeping every layer non-empty.
fn scaled_layer_bytes(size_bytes: u64) -> [u64; 5] {
    let unscaled_total: u128 = LAYER_BYTES.iter().copied().map(u128::from).sum();
    LAYER_BYTES.map(|unscaled| {
        let bytes = u128::from(unscaled) * u128::from(size_bytes) / unscaled_total;
        // No layer is larger than `size_bytes`, so the conversion cannot fail.
        u64::try_from(bytes).unwrap_or(size_bytes).max(1)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_the_same_every_time() {
        let layer_bytes = [300 << 10, 5, 300 << 10];
        let with_seed = |seed| DemoImage::new("demo/app", "latest", &layer_bytes, seed);
        let image = with_seed(7);
        let again = with_seed(7);
        assert_eq!(image.manifest_digest(), again.manifest_digest());
        assert_ne!(image.layers()[0].digest(), image.layers()[2].digest());
        let other = with_seed(8);
        assert_ne!(image.layers()[0].digest(), other.layers()[0].digest());
        // Changing the generator would silently change the images with which earlier measurements
        // were made.
        let digest = DemoBlob::layer(0, 1 << 20).digest().to_string();
        assert_eq!(digest, KNOWN_LAYER_DIGEST);
    }

    const KNOWN_LAYER_DIGEST: &str =
        "sha256:0cd5ea87200534d20b66d6f8ba2f6e759ff104f597125c1d91c6571931f47d2e";

    #[test]
    fn any_range_matches_the_whole_blob() {
        let blob = DemoBlob::layer(3, 100_003);
        let whole = blob.read(0..blob.length());
        assert_eq!(blob.digest(), sha256(&whole));
        for range in [0..1, 63..65, 64..128, 99_000..100_003, 100_003..100_003] {
            assert_eq!(
                blob.read(range.clone()),
                whole[range.start as usize..range.end as usize],
                "{range:?}"
            );
        }
        assert_eq!(blob.read(100_000..u64::MAX).len(), 3);
        assert!(blob.read(200_000..300_000).is_empty());
    }

    #[test]
    fn the_manifest_lists_all_blobs() {
        let image = DemoImage::demo(1 << 20);
        let manifest: serde_json::Value = serde_json::from_slice(image.manifest()).unwrap();
        assert_eq!(manifest["schemaVersion"], 2);
        let listed =
            std::iter::once(&manifest["config"]).chain(manifest["layers"].as_array().unwrap());
        let listed: Vec<_> = listed
            .map(|entry| {
                (
                    entry["digest"].as_str().unwrap(),
                    entry["size"].as_u64().unwrap(),
                )
            })
            .collect();
        let blobs: Vec<_> = image
            .blobs()
            .map(|blob| (blob.digest().to_string(), blob.length()))
            .collect();
        assert_eq!(
            listed,
            blobs
                .iter()
                .map(|(digest, length)| (digest.as_str(), *length))
                .collect::<Vec<_>>()
        );
    }

    #[test]
    fn sizes_scale_with_the_image() {
        assert_eq!(scaled_layer_bytes(160 << 20), LAYER_BYTES);
        assert_eq!(
            scaled_layer_bytes(320 << 20),
            LAYER_BYTES.map(|bytes| bytes * 2)
        );
        assert_eq!(scaled_layer_bytes(1), [1; 5]);
        let huge = scaled_layer_bytes(u64::MAX);
        assert!(huge.iter().all(|&bytes| bytes > 1 << 50));
    }
}
