//! Media types of images, and what a client needs to know of a manifest.
//!
//! Not here: what a manifest entitles a client to, which `images::manifest` reads more strictly.

use serde::Deserialize;

/// An image (OCI image specification, media types).
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Images for several platforms.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Docker's image, version 2, schema 2.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// Docker's images for several platforms.
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// Docker's first format, signed, without sizes.
pub const DOCKER_SCHEMA_1: &str = "application/vnd.docker.distribution.manifest.v1+prettyjws";
/// An image's configuration.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// A layer that is not compressed.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// An `Accept` for every kind of manifest that registries keep.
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

/// A manifest of any kind: what it does not list is empty.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Of an index: the manifests of single platforms.
    #[serde(default)]
    pub manifests: Vec<Entry>,
    /// The image's configuration.
    pub config: Option<Entry>,
    /// The image's layers.
    #[serde(default)]
    pub layers: Vec<Entry>,
    /// The same in Docker's first format.
    #[serde(default)]
    pub fs_layers: Vec<Layer>,
}

/// What a manifest lists.
#[derive(Clone, Debug, Deserialize)]
pub struct Entry {
    /// Its type.
    #[serde(rename = "mediaType")]
    pub media_type: Option<String>,
    /// By which it is asked for.
    pub digest: String,
    /// Its bytes.
    #[serde(default)]
    pub size: u64,
    /// What it runs on.
    pub platform: Option<Platform>,
    /// Where else it is kept: no registry has it then.
    #[serde(default)]
    pub urls: Vec<String>,
}

/// An operating system and an architecture, in Go's words.
#[derive(Clone, Debug, Deserialize)]
pub struct Platform {
    /// `linux`, for example.
    pub os: String,
    /// `amd64`, for example.
    pub architecture: String,
    /// `v8`, for example.
    pub variant: Option<String>,
}

/// A layer in Docker's first format.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Layer {
    /// Its digest.
    pub blob_sum: String,
}
