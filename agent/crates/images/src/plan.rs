//! The layers of an image as containerd unpacks them, and a node's progress with them. Members send
//! these types to each other, so their fields must not change between releases.
//!
//! A *plan* lists the layers of one platform of an image. A node does not trust a plan, which may
//! come from another member. The snapshots' names (*chain IDs*) follow from the *diff IDs*, the
//! digests of the uncompressed layers. A node commits a snapshot only if the digest of the archive
//! that it has extracted is the diff ID in the plan.

use darter_common::hash::sha256;
use darter_common::image::{Manifest, ManifestEntry, OCI_CONFIG};
use darter_common::readable::sanitized;
use darter_extract::Compression;
use darter_tracker::{Digest, TaskId};
use serde::{Deserialize, Serialize};

use crate::image::ImageName;
use crate::manifest::is_in_repository;

/// An image with more layers is not unpacked. docker builds up to 127.
const LAYERS_MAX: usize = 256;

/// The longest reason in an [`UnpackState`]. A longer one is cut off.
const REASON_CHARS_MAX: usize = 400;

/// The size of a tar header. Fewer bytes cannot be a tar archive that contains anything.
const TAR_BLOCK_BYTES: u64 = 512;

/// The media types of a container image's configuration: OCI's and Docker's.
const CONFIG_TYPES: [&str; 2] = [OCI_CONFIG, "application/vnd.docker.container.image.v1+json"];

/// The types of layer that are unpacked. containerd may pass any other type to an external program,
/// for example one that decrypts it.
#[rustfmt::skip]
const LAYER_TYPES: [(&str, Compression); 6] = [
    ("application/vnd.oci.image.layer.v1.tar", Compression::None),
    ("application/vnd.oci.image.layer.v1.tar+gzip", Compression::Gzip),
    ("application/vnd.oci.image.layer.v1.tar+zstd", Compression::Zstd),
    ("application/vnd.docker.image.rootfs.diff.tar", Compression::None),
    ("application/vnd.docker.image.rootfs.diff.tar.gzip", Compression::Gzip),
    ("application/vnd.docker.image.rootfs.diff.tar.zstd", Compression::Zstd),
];

/// The layers of one platform of an image, from the lowest up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpackPlan {
    pub(crate) name: ImageName,
    /// Such as `linux/amd64`.
    pub(crate) platform: String,
    pub(crate) layers: Vec<PlannedLayer>,
}

/// One layer of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlannedLayer {
    pub(crate) task: TaskId,
    /// The length of the layer's blob, which is usually compressed.
    pub(crate) length: u64,
    media_type: String,
    /// The digest of the uncompressed archive.
    diff_id: Digest,
}

/// A layer, and the snapshot that it becomes.
#[derive(Debug)]
pub(crate) struct UnpackStep<'a> {
    pub(crate) layer: &'a PlannedLayer,
    /// The digest of the layer's blob.
    pub(crate) blob_digest: Digest,
    pub(crate) compression: Compression,
    /// The chain ID of the snapshot below, or `None` for the lowest layer.
    pub(crate) parent: Option<Digest>,
    /// The snapshot's name, which the OCI image specification derives from the diff IDs of this
    /// layer and of all below it.
    pub(crate) chain_id: Digest,
}

/// The reason that the extractor cannot unpack an image.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The manifest describes another kind of OCI artifact, such as a Helm chart, or has Docker's
    /// schema 1. This is also the error if the manifest gives the configuration an unusable digest,
    /// or says that the configuration is stored outside the repository.
    #[error("it is not a container image")]
    NotAnImage,
    /// The image's configuration is malformed, or does not match its manifest.
    #[error("its configuration does not list a SHA-256 diff ID for each layer")]
    DiffIds,
    /// The image has no layer, or more than `LAYERS_MAX`.
    #[error("it does not have 1 to {LAYERS_MAX} layers")]
    LayerCount,
    /// A layer is empty, has an unusable digest, or is not a plain, gzip or zstd archive in the
    /// image's repository.
    #[error("one of its layers is foreign, encrypted, empty or of an unknown type")]
    UnusableLayer,
}

/// A node's progress with a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UnpackState {
    /// The node waits for the unpacking of another image.
    Waiting,
    /// The node is fetching and unpacking the layers.
    Working {
        /// The number of layers that are ready.
        done: usize,
        /// The number of all layers.
        layers: usize,
    },
    /// All snapshots are ready.
    Done,
    /// The image is for another platform.
    OtherPlatform,
    /// The node does not unpack the image, for this reason.
    Skipped(String),
    /// The node has tried and failed, for this reason.
    Failed(String),
}

impl UnpackState {
    /// Returns whether the state is final.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !matches!(self, Self::Waiting | Self::Working { .. })
    }

    /// Makes a reason from containerd or from a member safe to store and to print.
    pub(crate) fn with_sanitized_reason(mut self) -> Self {
        if let Self::Skipped(reason) | Self::Failed(reason) = &mut self {
            *reason = sanitized(reason).chars().take(REASON_CHARS_MAX).collect();
        }
        self
    }
}

#[derive(Deserialize)]
struct ImageConfig {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    variant: Option<String>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

impl UnpackPlan {
    /// Returns the digest and the length of the configuration that [`Self::new`] needs.
    ///
    /// # Errors
    /// If the manifest is not that of a container image.
    pub fn config_digest_and_length(manifest: &Manifest) -> Result<(Digest, u64), PlanError> {
        let config = manifest.config.as_ref().filter(|config| {
            is_in_repository(config)
                && CONFIG_TYPES
                    .map(Some)
                    .contains(&config.media_type.as_deref())
        });
        let config = config.and_then(|config| Some((config.digest.parse().ok()?, config.size)));
        config.ok_or(PlanError::NotAnImage)
    }

    /// Builds an image's plan from its manifest and its configuration. `task_of` returns the task
    /// under which the swarm shares the layer with a digest. If `task_of` returns `None`, the layer
    /// is unusable.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn new(
        name: ImageName,
        manifest: &Manifest,
        config: &[u8],
        task_of: impl Fn(Digest) -> Option<TaskId>,
    ) -> Result<Self, PlanError> {
        let config: ImageConfig = serde_json::from_slice(config).map_err(|_| PlanError::DiffIds)?;
        if config.rootfs.diff_ids.len() != manifest.layers.len() {
            return Err(PlanError::DiffIds);
        }
        let plan_layer = |(entry, diff_id): (&ManifestEntry, &String)| {
            // A *foreign* layer is one that the manifest says is stored elsewhere, so the registry
            // does not check it during a push. A pusher could name another repository's private
            // blob as such a layer, and so read that blob from the cache.
            if !is_in_repository(entry) {
                return Err(PlanError::UnusableLayer);
            }
            let digest = entry.digest.parse().ok();
            Ok(PlannedLayer {
                task: digest.and_then(&task_of).ok_or(PlanError::UnusableLayer)?,
                length: entry.size,
                media_type: entry.media_type.clone().unwrap_or_default(),
                diff_id: diff_id.parse().map_err(|_| PlanError::DiffIds)?,
            })
        };
        let layers = manifest.layers.iter().zip(&config.rootfs.diff_ids);
        // An architecture's default variant is the same platform as no variant.
        let variant = config.variant.filter(|variant| {
            let pair = (config.architecture.as_str(), variant.as_str());
            !matches!(pair, (_, "") | ("amd64", "v1") | ("arm64", "v8"))
        });
        let components = [config.os, config.architecture].into_iter().chain(variant);
        let plan = Self {
            name,
            platform: Vec::from_iter(components).join("/"),
            layers: layers.map(plan_layer).collect::<Result<_, _>>()?,
        };
        plan.steps()?;
        Ok(plan)
    }

    /// Checks the plan, which may come from another member, and returns its steps from the lowest
    /// layer up.
    pub(crate) fn steps(&self) -> Result<Vec<UnpackStep<'_>>, PlanError> {
        if !(1..=LAYERS_MAX).contains(&self.layers.len()) {
            return Err(PlanError::LayerCount);
        }
        let mut steps = Vec::new();
        let mut parent = None;
        for layer in &self.layers {
            let is_its_type = |(name, _): &&(&str, Compression)| *name == layer.media_type;
            let layer_type = LAYER_TYPES.iter().find(is_its_type);
            let (_, compression) = layer_type.ok_or(PlanError::UnusableLayer)?;
            let blob_digest = layer.task.content().filter(|_| layer.length > 0);
            let chain_id = match (parent, layer.diff_id) {
                (_, Digest::Sha512(_)) => return Err(PlanError::DiffIds),
                (None, diff_id) => diff_id,
                (Some(parent), diff_id) => sha256(format!("{parent} {diff_id}")),
            };
            steps.push(UnpackStep {
                layer,
                blob_digest: blob_digest.ok_or(PlanError::UnusableLayer)?,
                compression: *compression,
                parent: parent.replace(chain_id),
                chain_id,
            });
        }
        Ok(steps)
    }

    /// Returns the name of the top snapshot, which identifies the whole stack of layers. Returns
    /// `None` if the plan is invalid.
    pub(crate) fn chain_id(&self) -> Option<Digest> {
        Some(self.steps().ok()?.last()?.chain_id)
    }

    /// Returns whether the image is for this node's platform. containerd also runs an image that
    /// names no platform, such as one that `crane append` builds without a base image. An image for
    /// a variant other than the default, such as `amd64/v3`, counts as another platform's.
    pub(crate) fn is_for_own_platform(&self) -> bool {
        match self.platform.split_once('/') {
            Some(("linux" | "", architecture)) => ["", own_architecture()].contains(&architecture),
            _ => false,
        }
    }
}

impl UnpackStep<'_> {
    /// Returns whether an extracted archive is the one that the chain ID stands for.
    ///
    /// The chain ID of a lowest layer is its diff ID, and that of any other layer is the hash of
    /// the text `PARENT DIFF_ID`. A forged lowest layer could consist of just such a text. Its
    /// chain ID would then equal that of a higher layer of another image, and its snapshot would
    /// take that layer's place. Such a text is shorter than a tar header, so an archive that is
    /// shorter than a tar header is refused, unless it is empty.
    pub(crate) fn matches_extracted_archive(&self, digest: Digest, length: u64) -> bool {
        digest == self.layer.diff_id && !(1..TAR_BLOCK_BYTES).contains(&length)
    }
}

/// Returns this node's architecture as images name it.
#[must_use]
pub fn own_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn digest(letter: &str) -> String {
        format!("sha256:{}", letter.repeat(64))
    }

    /// Builds the plan of an image of three layers, after `change` has edited its manifest and
    /// configuration.
    fn plan(change: impl FnOnce(&mut Value, &mut Value)) -> Result<UnpackPlan, PlanError> {
        let entry = |kind, letter| json!({"mediaType": kind, "digest": digest(letter), "size": 9});
        let layers = [0, 1, 2].map(|at| entry(LAYER_TYPES[at].0, "1"));
        let mut manifest = json!({"config": entry(OCI_CONFIG, "0"), "layers": layers});
        let rootfs = json!({"diff_ids": (["a", "b", "c"].map(digest))});
        let mut config = json!({"os": "linux", "architecture": "amd64", "rootfs": rootfs});
        change(&mut manifest, &mut config);
        let manifest = Manifest::parse(manifest.to_string().as_bytes()).unwrap();
        UnpackPlan::config_digest_and_length(&manifest)?;
        let name = "r.example/a:1".parse().unwrap();
        let config = config.to_string();
        UnpackPlan::new(name, &manifest, config.as_bytes(), |digest| {
            Some(TaskId::blob(digest))
        })
    }

    #[test]
    fn chain_ids_follow_the_image_specification() {
        let plan = plan(|_, _| {}).unwrap();
        let steps = plan.steps().unwrap();
        let chain: Vec<_> = steps.iter().map(|step| step.chain_id.hex()).collect();
        // These chain IDs were computed with the program `sha256sum`.
        let second = "ccd722928bd92476ba1745586fed6e45a102504185ad88cd89e01ff116fd146c";
        let third = "c1377126441fb2f5ec2c21ae2a60255331d639e830f0ee1b40a36e52d4c40588";
        assert_eq!(chain, [&"a".repeat(64), second, third]);
        let parents: Vec<_> = steps.iter().map(|step| step.parent).collect();
        assert_eq!(
            parents,
            [None, Some(steps[0].chain_id), Some(steps[1].chain_id)]
        );
    }

    #[test]
    fn only_the_archive_of_the_diff_id_is_accepted() {
        let plan = plan(|_, _| {}).unwrap();
        let step = &plan.steps().unwrap()[0];
        let matches = |hex, length| {
            let diff_id = digest(hex).parse().unwrap();
            step.matches_extracted_archive(diff_id, length)
        };
        assert!(matches("a", 1024) && matches("a", 0) && !matches("b", 1024));
        let chain_text = format!("{} {}", digest("b"), digest("c"));
        assert!(!matches("a", chain_text.len() as u64));
    }

    #[test]
    fn malformed_and_unsupported_images_are_refused() {
        let encrypted = format!("{}+encrypted", LAYER_TYPES[1].0);
        for (key, value) in [
            ("urls", json!(["https://r.example/"])),
            ("mediaType", json!(encrypted)),
            ("mediaType", Value::Null),
            ("digest", json!("md5:0")),
            ("size", json!(0)),
        ] {
            let planned = plan(|manifest, _| manifest["layers"][1][key] = value);
            assert_eq!(planned, Err(PlanError::UnusableLayer), "{key}");
        }
        let sha512 = format!("sha512:{}", "b".repeat(128));
        let two_digests = format!("{} {}", digest("b"), digest("c"));
        for diff_ids in [
            json!([digest("a"), digest("b")]),
            json!([digest("a"), digest("b"), sha512]),
            json!([digest("a"), digest("b"), two_digests]),
        ] {
            let planned = plan(|_, config| config["rootfs"]["diff_ids"] = diff_ids);
            assert_eq!(planned, Err(PlanError::DiffIds));
        }
        let chart = plan(|manifest, _| manifest["config"]["mediaType"] = json!("chart"));
        assert_eq!(chart, Err(PlanError::NotAnImage));
    }

    #[test]
    fn layers_are_limited_so_that_a_plan_fits_into_one_message_between_members() {
        for (count, fits) in [(0, false), (LAYERS_MAX, true), (LAYERS_MAX + 1, false)] {
            let planned = plan(|manifest, config| {
                manifest["layers"] = vec![manifest["layers"][1].clone(); count].into();
                config["rootfs"]["diff_ids"] = vec![digest("a"); count].into();
            });
            let encoded_length = planned.map(|plan| postcard::to_vec(&plan).unwrap().len());
            assert_eq!(encoded_length.is_ok(), fits, "{count}");
            assert!(encoded_length.unwrap_or_default() < darter_transport::FRAME_BYTES_MAX);
        }
    }

    #[test]
    fn an_image_without_a_platform_is_for_every_node() {
        for (os, architecture, is_native) in [
            ("linux", own_architecture(), true),
            ("", "", true),
            ("linux", "", true),
            ("", own_architecture(), true),
            ("", "other", false),
            ("windows", own_architecture(), false),
        ] {
            let planned = plan(|_, config| {
                config["os"] = os.into();
                config["architecture"] = architecture.into();
            });
            assert_eq!(
                planned.unwrap().is_for_own_platform(),
                is_native,
                "{os}/{architecture}"
            );
        }
    }

    #[test]
    fn a_default_variant_is_the_plain_platform() {
        for (architecture, variant, platform) in [
            ("arm64", "v8", "linux/arm64"),
            ("amd64", "", "linux/amd64"),
            ("amd64", "v3", "linux/amd64/v3"),
        ] {
            let planned = plan(|_, config| {
                config["architecture"] = architecture.into();
                config["variant"] = variant.into();
            });
            assert_eq!(planned.unwrap().platform, platform);
        }
    }
}
