//! Cleans up a file of facts that release 0.3.0 has written.
//!
//! That release recorded every blob that an artifact's manifest lists as part of the repository,
//! although registries need not check that list. A pusher could thus *claim* another repository's
//! private blob. Such a claim looks like any other fact. It is erased if the blob is a layer of
//! another repository's image, or was not pulled to this node. The next pull restores a true claim.
//!
//! Claims of several artifacts to one blob stay. Only the registry can tell a false one from a Helm
//! chart that was copied to a second repository, and kept artifacts must be served while it is
//! down.

use std::collections::{BTreeMap, BTreeSet};

use darter_facts::fact::{Fact, FactValue, Subject};
use darter_facts::store::{FactStore, ScopedFacts, trusted_image_repository};
use darter_tracker::Digest;

use crate::content::ContentStore;
use crate::image::ImageContent;
use crate::manifest::{ImageManifest, media_type};

/// Forgets the blobs that may only have been claimed. Call this before any fact is used.
pub(crate) async fn forget_unchecked_blob_claims(fact_store: &FactStore, content: &ContentStore) {
    if !fact_store.needs_migration() {
        return;
    }
    let scopes = fact_store.read_all(ScopedFacts::clone);
    let unshared = content.repository_scoped_digests();
    let mut in_images = BTreeSet::new();
    let mut claims = Vec::new();
    for (scope, facts) in &scopes {
        let listed = listed_blobs(facts, content).await;
        // A blob of an untrusted registry is *unshared*: it is cached for its repository alone, so
        // a claim to it gives no access to another repository. The facts of such a repository have
        // no `Subject::TrustedRepositoryName`. A missing name alone does not prove that the
        // registry is untrusted, because facts from other members lack the name too.
        let is_unshared =
            |digest| trusted_image_repository(facts).is_none() && unshared.contains(&digest);
        for blob in blobs(facts) {
            if !listed.checked.contains(&blob.digest) && !is_unshared(blob.digest) {
                // The runtime has the blob, but not through any manifest of this repository.
                let is_unlisted_runtime_blob = content.runtime_stored_at(blob).await.is_some()
                    && !listed.in_runtime.contains(&blob.digest);
                let was_pulled = !is_unlisted_runtime_blob && content.has_all(&[blob]).await;
                claims.push((scope, blob, was_pulled));
            }
        }
        in_images.extend(listed.checked);
    }
    let mut to_erase = Vec::new();
    for (scope, blob, was_pulled) in claims {
        if in_images.contains(&blob.digest) || !was_pulled {
            to_erase.push((scope, Subject::Blob(blob.digest)));
        }
    }
    fact_store.erase_values(to_erase);
}

/// Returns the blobs that a repository's facts have ever had.
fn blobs(facts: &BTreeMap<Subject, Fact>) -> Vec<ImageContent> {
    let blob = |(subject, fact): (&Subject, &Fact)| match (subject, fact.last_value.as_ref()?) {
        (Subject::Blob(_), &FactValue::Blob(digest, length)) => Some(ImageContent {
            digest,
            length,
            manifest_type: None,
        }),
        _ => None,
    };
    facts.iter().filter_map(blob).collect()
}

/// The blobs that a repository's manifests list. Only the manifests on this node count.
#[derive(Default)]
struct ListedBlobs {
    /// The blobs whose presence in the repository the registry has checked on push.
    checked: BTreeSet<Digest>,
    /// All blobs that are listed in the manifests that the runtime has pulled.
    in_runtime: BTreeSet<Digest>,
}

async fn listed_blobs(facts: &BTreeMap<Subject, Fact>, content: &ContentStore) -> ListedBlobs {
    let mut listed = ListedBlobs::default();
    for (subject, fact) in facts {
        if let (Subject::Manifest(_), Some(FactValue::Manifest(resolved))) =
            (subject, &fact.last_value)
            && let Some(body) = content.read_manifest_or_config((*resolved).into()).await
            && let Some(manifest) = ImageManifest::parse(media_type(resolved.media_type), &body)
        {
            let checked = manifest.blobs_checked_on_push().iter();
            listed.checked.extend(checked.map(|blob| blob.digest));
            if content
                .runtime_stored_at((*resolved).into())
                .await
                .is_some()
            {
                listed
                    .in_runtime
                    .extend(manifest.blobs.iter().map(|blob| blob.digest));
            }
        }
    }
    listed
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::clock::WallTime;
    use darter_common::sizes::Sizes;
    use darter_facts::fact::Scope;
    use darter_facts::members::MemberClient;
    use darter_facts::saved;
    use darter_facts::store::FILE;
    use darter_swarm::tags::ManifestType;
    use darter_tracker::TaskId;
    use serde_json::json;

    use super::*;
    use crate::content::tests::{content, entry, image, move_to_cache, move_to_task, store};

    #[tokio::test]
    async fn an_artifact_s_claim_is_erased_only_in_a_file_of_an_earlier_release() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let content = content(folder.path());
        let open = || {
            FactStore::open(
                Some(path.into()),
                None,
                MemberClient::new(None),
                Sizes::DEFAULT,
            )
        };
        let fact_store = open();
        let [layer, chart, in_runtime, volume, elsewhere, unshared] =
            [0, 1, 2, 3, 4, 5].map(|number| store(path, &json!(number), None));
        for item in [layer, chart] {
            move_to_cache(&content, item).await;
        }
        // This is the kind of task in which the cache has an unshared blob.
        let task = TaskId::claimed(unshared.digest.as_bytes().try_into().unwrap(), [1; 16]);
        move_to_task(&content, unshared, task).await;
        std::fs::remove_file(path.join("sha256").join(elsewhere.digest.hex())).unwrap();
        // Each row has a repository, the blob that it lists, and whether the fact about that blob
        // stays. Only the repositories that begin with `r/` get a `Subject::TrustedRepositoryName`.
        let repositories = [
            ("r/image", layer, true),
            ("r/forged-layer", layer, false),
            ("r/staging", chart, true),
            ("r/production", chart, true),
            ("r/forged-import", in_runtime, false),
            ("r/volume", volume, true),
            ("recalled", layer, false),
            ("r/far", elsewhere, false),
            ("unnamed", unshared, true),
            ("r/forged-unshared", unshared, false),
        ];
        for (name, layer, _) in repositories {
            let manifest = match name {
                "r/image" => image(layer),
                _ => json!({"layers": [entry(layer)]}),
            };
            let manifest = store(path, &manifest, Some(ManifestType::OciImage));
            if name == "r/forged-import" {
                move_to_cache(&content, manifest).await;
            }
            if name.starts_with("r/") {
                let text = FactValue::Text(name.into());
                fact_store.record(
                    &Scope::for_server(name),
                    Subject::TrustedRepositoryName,
                    text,
                    WallTime::now(),
                );
            }
            for (subject, value) in [
                (
                    Subject::Manifest(manifest.digest),
                    FactValue::Manifest(manifest.resolved_tag().unwrap()),
                ),
                (
                    Subject::Blob(layer.digest),
                    FactValue::Blob(layer.digest, layer.length),
                ),
            ] {
                fact_store.record(&Scope::for_server(name), subject, value, WallTime::now());
            }
        }
        let far = Scope::for_server("r/far");
        let blob = Subject::Blob(elsewhere.digest);
        let deleted_at = WallTime::now();
        fact_store.withdraw(&far, blob.clone(), deleted_at);
        let after_start = async || {
            let fact_store = open();
            forget_unchecked_blob_claims(&fact_store, &content).await;
            assert_eq!(fact_store.get(&far, &blob).withdrawn_at, deleted_at);
            repositories.map(|(name, layer, _)| {
                let fact = fact_store.get(&Scope::for_server(name), &Subject::Blob(layer.digest));
                fact.last_value.is_some()
            })
        };
        fact_store.save().await;
        assert_eq!(after_start().await, [true; 10]);
        // Written in this way, the file lacks the entry by which `FactStore::save` marks it as
        // migrated.
        let unmarked = fact_store.read_all(ScopedFacts::clone);
        saved::write(FILE, path, &unmarked).await.unwrap();
        assert_eq!(after_start().await, repositories.map(|(.., stays)| stays));
    }
}
