//! Images: their names, their manifests and the media types of their content.

mod manifest;
mod name;

pub use manifest::{MANIFEST_BYTES_MAX, Manifest, ManifestEntry, Platform, Schema1Layer};
pub use name::{ImageName, ImageReference, NameError};

/// The start of an artifact's name. An artifact is a folder of files in a registry.
pub const ARTIFACT_SCHEME: &str = "oci://";

/// An OCI image manifest (OCI image specification, media types).
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// An OCI index of images for several platforms.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// A Docker image manifest, version 2, schema 2.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// A Docker list of images for several platforms.
pub const DOCKER_MANIFEST_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// A Docker schema 1 manifest, which is signed and does not state the sizes of its layers.
pub const DOCKER_SCHEMA_1: &str = "application/vnd.docker.distribution.manifest.v1+prettyjws";
/// An image's configuration.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// An uncompressed layer.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// Returns an `Accept` value for every kind of manifest that registries store.
#[must_use]
pub fn manifest_accept_header() -> String {
    [
        OCI_INDEX,
        DOCKER_MANIFEST_LIST,
        OCI_MANIFEST,
        DOCKER_MANIFEST,
        DOCKER_SCHEMA_1,
    ]
    .join(", ")
}
