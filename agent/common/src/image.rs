//! Image media types, and the manifest fields that a client needs.
//!
//! Authorization uses the stricter parser in `images::manifest`.

use serde::Deserialize;

/// An OCI image manifest (OCI image specification, media types).
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// An OCI index of images for several platforms.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// A Docker image manifest, version 2, schema 2.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// A Docker list of images for several platforms.
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// A Docker schema 1 manifest, which is signed and has no sizes.
pub const DOCKER_SCHEMA_1: &str = "application/vnd.docker.distribution.manifest.v1+prettyjws";
/// An image's configuration.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// An uncompressed layer.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// Returns an `Accept` value for every kind of manifest that registries store.
#[must_use]
pub fn accept() -> String {
    [
        OCI_INDEX,
        DOCKER_LIST,
        OCI_MANIFEST,
        DOCKER_MANIFEST,
        DOCKER_SCHEMA_1,
    ]
    .join(", ")
}

/// A manifest of any kind. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The per-platform manifests of an index.
    #[serde(default)]
    pub manifests: Vec<ManifestEntry>,
    /// The image's configuration.
    pub config: Option<ManifestEntry>,
    /// The image's layers.
    #[serde(default)]
    pub layers: Vec<ManifestEntry>,
    /// The layers of a Docker schema 1 manifest.
    #[serde(default)]
    pub fs_layers: Vec<Schema1Layer>,
}

/// A descriptor in a manifest.
#[derive(Clone, Debug, Deserialize)]
pub struct ManifestEntry {
    /// The media type.
    #[serde(rename = "mediaType")]
    pub media_type: Option<String>,
    /// The digest of the content.
    pub digest: String,
    /// The size in bytes.
    #[serde(default)]
    pub size: u64,
    /// The platform that the image runs on.
    pub platform: Option<Platform>,
    /// External locations of the content. If there are any, the registry does not have it.
    #[serde(default)]
    pub urls: Vec<String>,
}

/// An operating system and an architecture, as Go names them.
#[derive(Clone, Debug, Deserialize)]
pub struct Platform {
    /// `linux`, for example.
    pub os: String,
    /// `amd64`, for example.
    pub architecture: String,
    /// `v8`, for example.
    pub variant: Option<String>,
}

/// A layer in a Docker schema 1 manifest.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Schema1Layer {
    /// Its digest.
    pub blob_sum: String,
}
