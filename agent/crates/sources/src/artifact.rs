//! Lists the files of an artifact: one of [ModelPack](https://github.com/modelpack/model-spec), or
//! what `oras push` makes of files and folders. Each layer is a file or a tar archive.

use std::collections::BTreeMap;

use darter_common::hash::sha256;
use darter_common::model::FilePatterns;
use darter_common::registry::{Resource, sibling_url};
use darter_extract::Compression;
use darter_hub::revision::{Revision, RevisionError, RevisionFile, check_paths};
use darter_tracker::Digest;
use http::Uri;
use serde::Deserialize;

/// The annotations that name a layer's file. ModelPack began under the name `cnai`.
const NAME_ANNOTATIONS: [&str; 3] = [
    "org.cncf.model.filepath",
    "org.cnai.model.filepath",
    "org.opencontainers.image.title",
];

const MODELPACK_TYPES: [&str; 2] = ["application/vnd.cncf.model.", "application/vnd.cnai.model."];

/// Marks a folder of oras. The media type says nothing, because oras calls a plain file `tar` too.
const ORAS_FOLDER_ANNOTATION: &str = "io.deis.oras.content.unpack";

/// The reason that a manifest gives no folder. A retry does not help.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    #[error(
        "it is not an artifact whose layers are named files, as those of modctl and oras are. \
         Name an image without oci://"
    )]
    NotFiles,
    #[error("the registry has sent a manifest with another digest than the requested one")]
    WrongDigest,
    #[error(transparent)]
    Revision(#[from] RevisionError),
}

#[derive(Deserialize)]
struct ArtifactManifest {
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    media_type: String,
    digest: String,
    size: u64,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl Layer {
    fn name(&self) -> Option<&str> {
        let mut keys = NAME_ANNOTATIONS.iter();
        let name = keys.find_map(|key| self.annotations.get(*key))?;
        Some(name.trim_start_matches("./"))
    }

    fn archive(&self) -> Option<Compression> {
        let kind = &self.media_type;
        if !MODELPACK_TYPES.iter().any(|start| kind.starts_with(start)) {
            let is_folder = self.annotations.get(ORAS_FOLDER_ANNOTATION)? == "true";
            return is_folder.then_some(Compression::Gzip);
        }
        match kind.rsplit('.').next()? {
            "tar" => Some(Compression::None),
            "tar+gzip" => Some(Compression::Gzip),
            "tar+zstd" => Some(Compression::Zstd),
            _ => None,
        }
    }
}

/// Lists the layers of `manifest`, which was read from `url`. Its digest is the version. `patterns`
/// select among the plain files. An archive is always listed, with its digest as its path.
///
/// # Errors
/// See [`ArtifactError`].
pub fn list(
    url: &Uri,
    manifest: &[u8],
    patterns: &FilePatterns,
) -> Result<Revision, ArtifactError> {
    let version = sha256(manifest);
    let requested = url.path().rsplit('/').next().unwrap_or_default();
    if requested
        .parse()
        .is_ok_and(|digest: Digest| digest != version)
    {
        return Err(ArtifactError::WrongDigest);
    }
    let ArtifactManifest { layers } =
        serde_json::from_slice(manifest).map_err(|_| ArtifactError::NotFiles)?;
    let file = |layer: &Layer| {
        let digest: Digest = layer.digest.parse().ok()?;
        let archive = layer.archive();
        let path = match archive {
            Some(_) => digest.to_string(),
            None => layer.name()?.to_owned(),
        };
        Some(RevisionFile {
            size: Some(layer.size),
            digest: Some(digest),
            archive,
            ..RevisionFile::new(path, sibling_url(url, Resource::Blob(digest))?)
        })
    };
    let files: Option<Vec<_>> = layers.iter().map(file).collect();
    let mut files = files
        .filter(|files| !files.is_empty())
        .ok_or(ArtifactError::NotFiles)?;
    check_paths(files.iter().map(|file| file.path.as_str()))?;
    files.retain(|file| file.archive.is_some() || patterns.selects(&file.path));
    if files.is_empty() {
        return Err(nothing_selected(layers.len()).into());
    }
    Ok(Revision::new(Some(version.to_string()), files)?)
}

/// Returns the error for patterns that select none of an artifact's `files`.
#[must_use]
pub fn nothing_selected(files: usize) -> RevisionError {
    let model = "the artifact".to_owned();
    RevisionError::NothingSelected { model, files }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const ORAS_FILE: &str = "application/vnd.oci.image.layer.v1.tar";
    const TITLE: &str = "org.opencontainers.image.title";

    fn layer(media_type: &str, annotations: Value) -> Value {
        let digest = sha256(annotations.to_string()).to_string();
        json!({"mediaType": media_type, "digest": digest, "size": 1, "annotations": annotations})
    }

    fn list_at(reference: &str, layers: Value) -> Result<Revision, ArtifactError> {
        let url = format!("https://r.example/v2/m/manifests/{reference}");
        let manifest = json!({"layers": layers}).to_string();
        let patterns = FilePatterns::default();
        list(&url.parse().unwrap(), manifest.as_bytes(), &patterns)
    }

    #[test]
    fn only_a_folder_of_oras_and_a_tar_of_modelpack_are_archives() {
        let modelpack = |format| format!("application/vnd.cncf.model.weight.v1.{format}");
        let path = json!({"org.cncf.model.filepath": "a"});
        let folder = json!({TITLE: ".", ORAS_FOLDER_ANNOTATION: "true"});
        for (layer, archive) in [
            (layer(ORAS_FILE, json!({TITLE: "./a"})), None),
            (layer(ORAS_FILE, folder), Some(Compression::Gzip)),
            (layer(&modelpack("raw"), path.clone()), None),
            (layer(&modelpack("tar"), path), Some(Compression::None)),
            (
                layer(&modelpack("tar+zstd"), json!({})),
                Some(Compression::Zstd),
            ),
        ] {
            let revision = list_at("v1", json!([layer])).unwrap();
            let file = &revision.files()[0];
            assert_eq!(file.archive, archive, "{layer}");
            assert_eq!(file.path == "a", archive.is_none(), "{layer}");
        }
    }

    #[test]
    fn a_manifest_that_gives_no_safe_folder_is_refused() {
        let named = |name| layer(ORAS_FILE, json!({TITLE: name}));
        let other_digest = sha256("other").to_string();
        for (reference, layers, message) in [
            ("v1", json!([]), "not an artifact"),
            (
                "v1",
                json!([layer(ORAS_FILE, json!({}))]),
                "not an artifact",
            ),
            ("v1", json!([named("../a")]), "not a valid relative path"),
            ("v1", json!([named("/etc/a")]), "not a valid relative path"),
            ("v1", json!([named("a"), named("a")]), "conflicts"),
            ("v1", json!([named("a"), named("a/b")]), "conflicts"),
            (&other_digest, json!([named("a")]), "another digest"),
        ] {
            let error = list_at(reference, layers).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
