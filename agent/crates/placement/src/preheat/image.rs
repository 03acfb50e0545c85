//! Fetches an image: its manifests and the blobs that they list.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use darter_common::image::{MANIFEST_BYTES_MAX, Manifest, ManifestEntry, manifest_accept_header};
use darter_common::registry::{Resource, sibling_url};
use darter_common::url::redact;
use darter_images::own_architecture;
use darter_tracker::{Digest, TaskId};
use http::Uri;

use super::client::{PreheatClient, PreheatProgress};
use super::error::FetchError;

/// The most manifests per image, including nested indexes. Real images have fewer.
const MANIFESTS_MAX: usize = 256;

/// The platforms whose images are selected from an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlatformFilter {
    /// All platforms.
    All,
    /// One platform. The strings are its OS, its architecture and an optional variant, in this
    /// order.
    One(Vec<String>),
}

impl PlatformFilter {
    /// Returns this node's platform.
    #[must_use]
    pub fn of_this_node() -> Self {
        Self::One(vec!["linux".to_owned(), own_architecture().to_owned()])
    }

    fn matches(&self, entry: &ManifestEntry) -> bool {
        match (self, &entry.platform) {
            (Self::All, _) => true,
            // An entry without a platform matches any.
            (Self::One(_), None) => true,
            (Self::One(wanted), Some(listed)) => {
                let listed = [
                    Some(listed.os.as_str()),
                    Some(listed.architecture.as_str()),
                    listed
                        .variant
                        .as_deref()
                        .filter(|variant| !variant.is_empty())
                        .or(basic_variant(&listed.architecture)),
                ];
                wanted
                    .iter()
                    .zip(listed)
                    .all(|(wanted, listed)| Some(wanted.as_str()) == listed)
            }
        }
    }
}

/// Returns the variant that all CPUs of an architecture can run. Like containerd, the agent takes
/// an index's entry without a variant to have this one.
fn basic_variant(architecture: &str) -> Option<&'static str> {
    match architecture {
        "amd64" => Some("v1"),
        "arm64" => Some("v8"),
        _ => None,
    }
}

impl fmt::Display for PlatformFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::One(fields) => f.write_str(&fields.join("/")),
        }
    }
}

impl FromStr for PlatformFilter {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let fields: Vec<String> = text.split('/').map(str::to_owned).collect();
        match fields.len() {
            1 if text == "all" => Ok(Self::All),
            2..=3 if fields.iter().all(|field| !field.is_empty()) => Ok(Self::One(fields)),
            _ => Err(()),
        }
    }
}

/// Fetches the image whose manifest is at `url` through the agent's proxy. Returns the task and the
/// length of each blob. The result leaves out blobs that are empty, or whose upstream reports no
/// length. `on_manifest` gets each fetched manifest and index.
pub(super) async fn fetch(
    client: &PreheatClient,
    url: &Uri,
    platform: &PlatformFilter,
    progress: &PreheatProgress,
    mut on_manifest: impl FnMut(Manifest),
) -> Result<Vec<(TaskId, u64)>, FetchError> {
    let redacted_url = || redact(url);
    let invalid_manifest = || FetchError::UnsupportedManifest {
        path: redacted_url(),
    };
    let mut manifest_urls = vec![url.clone()];
    let mut fetched_count = 0;
    // Each blob has its digest, and its length in bytes if the manifest lists that.
    let mut blobs: BTreeSet<(Digest, Option<u64>)> = BTreeSet::new();
    while let Some(manifest_url) = manifest_urls.get(fetched_count).cloned() {
        fetched_count += 1;
        let body = client
            .fetch_body(&manifest_url, manifest_accept_header(), MANIFEST_BYTES_MAX)
            .await?;
        let manifest = Manifest::parse(&body).map_err(|_| invalid_manifest())?;
        let url_count_before = manifest_urls.len();
        let mut entries = Vec::from_iter(
            manifest
                .manifests
                .iter()
                .filter(|entry| platform.matches(entry)),
        );
        entries.sort_by_key(|entry| preference_rank(entry));
        for entry in entries {
            let digest: Digest = entry.digest.parse().map_err(|_| invalid_manifest())?;
            manifest_urls.push(
                sibling_url(url, Resource::ManifestByDigest(digest))
                    .ok_or_else(invalid_manifest)?,
            );
        }
        if manifest_urls.len() > MANIFESTS_MAX {
            return Err(invalid_manifest());
        }
        if !manifest.manifests.is_empty() && manifest_urls.len() == url_count_before {
            return Err(FetchError::NoImageForPlatform {
                path: redacted_url(),
                platform: platform.to_string(),
            });
        }
        // A layer with `urls` is a foreign layer, which is not stored in the registry.
        for entry in manifest
            .config
            .iter()
            .chain(&manifest.layers)
            .filter(|entry| entry.urls.is_empty())
        {
            blobs.insert((
                entry.digest.parse().map_err(|_| invalid_manifest())?,
                Some(entry.size),
            ));
        }
        // A manifest of schema 1 lists its layers without sizes.
        for layer in &manifest.fs_layers {
            blobs.insert((
                layer.blob_sum.parse().map_err(|_| invalid_manifest())?,
                None,
            ));
        }
        on_manifest(manifest);
    }
    let with_url = |(digest, size)| Some((sibling_url(url, Resource::Blob(digest))?, size));
    let blobs: Option<_> = blobs.into_iter().map(with_url).collect();
    client
        .download_all(blobs.ok_or_else(invalid_manifest)?, progress)
        .await
}

/// Returns a sort key that orders the entries of an index as containerd prefers them on `amd64` and
/// `arm64` nodes. The order matters because [`fetch`] passes the manifests to `on_manifest` in this
/// order, and a node unpacks the first one that suits it. The keys are:
///
/// - 0 for an architecture's basic variant, which all of its CPUs can run, such as `amd64/v1` or
///   `arm64/v8`;
/// - 1 for any other variant;
/// - 2 for an entry without a platform.
fn preference_rank(entry: &ManifestEntry) -> u8 {
    let Some(platform) = &entry.platform else {
        return 2;
    };
    let variant = platform.variant.as_deref().unwrap_or_default();
    let is_basic_variant =
        variant.is_empty() || Some(variant) == basic_variant(&platform.architecture);
    // An `amd64` CPU can run `386` too, but should get `amd64`. So `386` ranks with the other
    // variants.
    u8::from(!is_basic_variant || platform.architecture == "386")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_the_platforms_that_it_names() {
        let entry = |platform: &str| -> ManifestEntry {
            serde_json::from_str(&format!(r#"{{"digest":"d","size":1{platform}}}"#)).unwrap()
        };
        let arm = entry(r#","platform":{"os":"linux","architecture":"arm","variant":"v7"}"#);
        let amd = entry(r#","platform":{"os":"linux","architecture":"amd64"}"#);
        for (wanted, expected_for_arm_and_amd) in [
            ("all", [true, true]),
            ("linux/arm", [true, false]),
            ("linux/arm/v7", [true, false]),
            ("linux/arm/v6", [false, false]),
            ("linux/amd64", [false, true]),
            ("linux/amd64/v1", [false, true]),
            ("linux/amd64/v2", [false, false]),
        ] {
            let wanted: PlatformFilter = wanted.parse().unwrap();
            assert_eq!(
                [wanted.matches(&arm), wanted.matches(&amd)],
                expected_for_arm_and_amd,
                "{wanted}"
            );
            assert!(wanted.matches(&entry("")));
        }
        assert!(preference_rank(&amd) < preference_rank(&arm));
        assert!(preference_rank(&arm) < preference_rank(&entry("")));
        for wrong in ["", "linux", "linux/", "a/b/c/d"] {
            assert!(wrong.parse::<PlatformFilter>().is_err(), "{wrong}");
        }
    }
}
