//! The bytes that sources hold. Every fragment names the content it is part of, so the oracle can
//! tell whose bytes a client has received, wherever they turn up.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use darter_testing::digest;
use regex::bytes::Regex;
use serde_json::{Value, json};

pub(crate) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// Shorter files are not shared, and a hub reports no digest for them.
pub(crate) const SHARED_BYTES_MIN: usize = 64 << 10;

/// Most contents have one length, because a false claim must match in length to be dangerous.
pub(crate) const USUAL_BYTES: usize = 80_000;

/// A source damages a byte by turning it into this one, which no content has.
pub(crate) const DAMAGE: u8 = b'!';

/// The distance between two marks in a content.
const LINE_BYTES: usize = 64;

/// The oracle reads one mark in this many bytes. No piece is shorter.
const SAMPLE_BYTES: usize = 4096;

static MARK: LazyLock<Regex> = LazyLock::new(|| Regex::new("@([0-9]+):").unwrap());

/// A blob, manifest or file.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) id: u32,
    pub(crate) bytes: Bytes,
    /// The digest that its source reports.
    pub(crate) digest: Arc<str>,
    /// The content whose digest that is, if it is not this one's.
    pub(crate) poses_as: Option<u32>,
}

impl Content {
    /// Returns `length` bytes in which no two lines are equal.
    pub(crate) fn data(id: u32, length: usize) -> Self {
        let mut bytes = vec![b'.'; length + LINE_BYTES];
        for start in (0..length).step_by(LINE_BYTES) {
            write!(&mut bytes[start..], "@{id}:{start}").unwrap();
        }
        bytes.truncate(length);
        Self::new(id, bytes)
    }

    /// Returns an image manifest. With `claimed_size`, it lies about the size of its last layer.
    pub(crate) fn manifest(
        id: u32,
        config: &Self,
        layers: &[Self],
        claimed_size: Option<usize>,
    ) -> Self {
        let mut layers: Vec<_> = layers
            .iter()
            .map(|layer| layer.descriptor("application/vnd.oci.image.layer.v1.tar+gzip"))
            .collect();
        if let Some((layer, size)) = layers.last_mut().zip(claimed_size) {
            layer["size"] = size.into();
        }
        let config = config.descriptor("application/vnd.oci.image.config.v1+json");
        let document = json!({"mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        Self::document(id, document)
    }

    /// Returns an image index with one manifest, for this machine's platform.
    pub(crate) fn index(id: u32, manifest: &Self) -> Self {
        let architecture = match std::env::consts::ARCH {
            "aarch64" => "arm64",
            _ => "amd64",
        };
        let mut entry = manifest.descriptor(MANIFEST_TYPE);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        Self::document(id, json!({"mediaType": INDEX_TYPE, "manifests": [entry]}))
    }

    /// Returns other bytes that claim the length and digest of `self`.
    pub(crate) fn impostor(&self, id: u32) -> Self {
        Self {
            digest: self.digest.clone(),
            poses_as: Some(self.id),
            ..Self::data(id, self.bytes.len())
        }
    }

    /// Returns the digest without its algorithm.
    pub(crate) fn hex(&self) -> &str {
        self.digest.trim_start_matches("sha256:")
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({"mediaType": media_type, "digest": *self.digest, "size": self.bytes.len()})
    }

    fn document(id: u32, mut document: Value) -> Self {
        document["schemaVersion"] = 2.into();
        document["annotations"] = json!({"mark": format!("@{id}:")});
        Self::new(id, document.to_string().into_bytes())
    }

    fn new(id: u32, bytes: Vec<u8>) -> Self {
        Self {
            id,
            digest: digest("sha256", &bytes).into(),
            bytes: bytes.into(),
            poses_as: None,
        }
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.id)?;
        self.poses_as
            .map_or(Ok(()), |other| write!(f, " posing as #{other}"))
    }
}

/// One version of an image, a model, a package or a file.
pub(crate) struct Release {
    /// The layers or files.
    pub(crate) files: Vec<Content>,
    /// A layer that the manifest lists, although its repository has no blob with that digest.
    pub(crate) absent: Option<Content>,
    pub(crate) config: Content,
    pub(crate) manifest: Content,
    pub(crate) index: Option<Content>,
    /// The size that the manifest claims for the last layer, if that is false.
    pub(crate) claimed_size: Option<usize>,
}

impl Release {
    /// Returns the document that a registry's tag names.
    pub(crate) fn root(&self) -> &Content {
        self.index.as_ref().unwrap_or(&self.manifest)
    }

    /// Returns the release's name on a hub.
    pub(crate) fn commit(&self) -> &str {
        &self.manifest.hex()[..40]
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Content> {
        self.files.iter().chain([&self.config])
    }

    pub(crate) fn manifests(&self) -> impl Iterator<Item = &Content> {
        self.index.iter().chain([&self.manifest])
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = &Content> {
        self.blobs().chain(self.manifests())
    }

    /// Returns whether every digest and size in it is true.
    pub(crate) fn is_honest(&self) -> bool {
        self.claimed_size.is_none() && self.files.iter().all(|file| file.poses_as.is_none())
    }
}

impl fmt::Debug for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with {:?}", self.root(), self.files)?;
        if let Some(absent) = &self.absent {
            write!(f, " listing {absent:?}")?;
        }
        self.claimed_size
            .map_or(Ok(()), |size| write!(f, " claiming {size} bytes"))
    }
}

/// Returns the contents of which `bytes` contain a fragment.
pub(crate) fn marks(bytes: &[u8]) -> BTreeSet<u32> {
    let id = |sample| {
        str::from_utf8(&MARK.captures(sample)?[1])
            .ok()?
            .parse()
            .ok()
    };
    bytes.chunks(SAMPLE_BYTES).filter_map(id).collect()
}
