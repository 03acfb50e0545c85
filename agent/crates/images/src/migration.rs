//! Cleans up a file of facts that release 0.3.0 has written.
//!
//! That release recorded every blob that an artifact's manifest lists as part of the repository,
//! although registries need not check that list. An *artifact* is anything in a registry that is
//! not an image, such as a Helm chart. Whoever pushed an artifact could thus *claim* another
//! repository's private blob, by listing its digest. The resulting fact looks like any other.
//!
//! A claim is erased if the blob is a layer of another repository's image, or was not pulled to
//! this node. A runtime blob counts as pulled only if the runtime also has a manifest of the
//! claiming repository that lists the blob. If an erased claim was true, the next pull of the blob
//! records it again. An untrusted registry's claim stays if the cache has a copy of the blob whose
//! task ID includes a repository.
//!
//! A claim stays if its blob counts as pulled and only artifacts list that blob. Only the registry
//! can tell a false claim from a Helm chart that was copied to a second repository. And erasing a
//! true claim would keep the node from serving that artifact during an outage.

use std::collections::{BTreeMap, BTreeSet};

use darter_facts::fact::{Fact, FactValue, Subject};
use darter_facts::store::{FactStore, ScopedFacts, trusted_image_repository};
use darter_tracker::Digest;

use crate::content::NodeBlobs;
use crate::image::ContentDescriptor;
use crate::manifest::{ImageManifest, media_type};

/// Erases the facts that put a blob in a repository, if they may be false claims. Call this before
/// any fact is used.
pub(crate) async fn forget_unchecked_blob_claims(fact_store: &FactStore, content: &NodeBlobs) {
    if !fact_store.needs_migration() {
        return;
    }
    let facts_by_repository = fact_store.read_all(ScopedFacts::clone);
    let repository_scoped = content.scoped_copy_digests();
    let mut checked_in_any_repository = BTreeSet::new();
    let mut claims = Vec::new();
    for (scope, facts) in &facts_by_repository {
        let listed = listed_blobs(facts, content).await;
        // A blob of an untrusted registry is cached for its repository alone, so a claim to it
        // gives no access to another repository. The facts of an untrusted registry's repository
        // have no `Subject::CanonicalRepositoryName`. The lack of that fact alone does not prove
        // that the registry is untrusted, because the facts that come from other members lack it
        // too.
        let is_repository_scoped = |digest| {
            trusted_image_repository(facts).is_none() && repository_scoped.contains(&digest)
        };
        for blob in recorded_blobs(facts) {
            if !listed.checked_on_push.contains(&blob.digest) && !is_repository_scoped(blob.digest)
            {
                let is_in_runtime = content.runtime_stored_at(blob).await.is_some();
                // A blob in the runtime's store counts as pulled for this repository only if the
                // runtime also has a manifest of this repository that lists the blob.
                let is_unlisted_runtime_blob =
                    is_in_runtime && !listed.in_runtime_manifests.contains(&blob.digest);
                // `has_all` looks both in the cache and in the runtime's store.
                let was_pulled = !is_unlisted_runtime_blob && content.has_all(&[blob]).await;
                claims.push((scope, blob, was_pulled));
            }
        }
        checked_in_any_repository.extend(listed.checked_on_push);
    }
    let mut to_erase = Vec::new();
    for (scope, blob, was_pulled) in claims {
        if checked_in_any_repository.contains(&blob.digest) || !was_pulled {
            to_erase.push((scope, Subject::Blob(blob.digest)));
        }
    }
    // Unlike a withdrawal, this does not record that the registry lacks the blobs.
    fact_store.erase_values(to_erase);
}

/// Returns the blobs that a repository's facts record, including those that have been withdrawn.
fn recorded_blobs(facts: &BTreeMap<Subject, Fact>) -> Vec<ContentDescriptor> {
    let blob = |(subject, fact): (&Subject, &Fact)| match (subject, fact.last_value.as_ref()?) {
        (Subject::Blob(_), &FactValue::Blob(digest, length)) => Some(ContentDescriptor {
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
    checked_on_push: BTreeSet<Digest>,
    /// All blobs that are listed in the manifests that the runtime has pulled.
    in_runtime_manifests: BTreeSet<Digest>,
}

async fn listed_blobs(facts: &BTreeMap<Subject, Fact>, content: &NodeBlobs) -> ListedBlobs {
    let mut listed = ListedBlobs::default();
    for (subject, fact) in facts {
        if let (Subject::Manifest(_), Some(FactValue::Manifest(resolved))) =
            (subject, &fact.last_value)
            && let Some(body) = content
                .read_manifest_or_config(ContentDescriptor::from(*resolved))
                .await
            && let Some(manifest) = ImageManifest::parse(media_type(resolved.media_type), &body)
        {
            let checked = manifest.blobs_checked_on_push().iter();
            listed
                .checked_on_push
                .extend(checked.map(|blob| blob.digest));
            if content
                .runtime_stored_at(ContentDescriptor::from(*resolved))
                .await
                .is_some()
            {
                listed
                    .in_runtime_manifests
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
    use darter_common::sizes::BuiltInLimits;
    use darter_exchange::questions::MemberClient;
    use darter_facts::fact::Scope;
    use darter_facts::saved;
    use darter_facts::store::FILE;
    use darter_swarm::tags::ManifestType;
    use darter_tracker::TaskId;
    use serde_json::json;

    use super::*;
    use crate::content::tests::{
        empty_node_blobs, entry, image, move_to_cache, move_to_task, store,
    };

    #[tokio::test]
    async fn an_artifact_s_claim_is_erased_only_in_a_file_of_an_earlier_release() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let content = empty_node_blobs(folder.path());
        let open_fact_store = || {
            let credentials_outage_ttl = None;
            let no_members = MemberClient::new(None);
            FactStore::open(
                Some(path.into()),
                credentials_outage_ttl,
                no_members,
                BuiltInLimits::DEFAULT,
            )
        };
        let fact_store = open_fact_store();
        // `store` writes each blob among the runtime's blobs. The two whose names begin with
        // `in_runtime` stay there, and `elsewhere` is removed from this node.
        let [
            layer,
            chart,
            in_runtime_without_manifest,
            in_runtime_with_manifest,
            elsewhere,
            repository_scoped,
        ] = [0, 1, 2, 3, 4, 5].map(|number| store(path, &json!(number), None));
        for item in [layer, chart] {
            move_to_cache(&content, item).await;
        }
        // The cache uses this kind of task ID for a blob that it has for one repository alone.
        // `claimed` refers to the upstream's claim to serve this digest, and not to an artifact's.
        // For a registry, `upstream_hash` identifies both the server and the repository.
        let upstream_hash = [1; 16];
        let task = TaskId::claimed(
            repository_scoped.digest.as_bytes().try_into().unwrap(),
            upstream_hash,
        );
        move_to_task(&content, repository_scoped, task).await;
        std::fs::remove_file(path.join("sha256").join(elsewhere.digest.hex())).unwrap();
        // Each row has a repository, the blob that it lists, and whether the fact about that blob
        // stays. Only the repositories that begin with `r/` get a
        // `Subject::CanonicalRepositoryName`. Only `r/image` has an image, and the others have
        // artifacts. The test only needs a distinct scope for each row, so it passes the
        // repository's name to `Scope::for_server`.
        let repositories = [
            ("r/image", layer, true),
            ("r/forged-layer", layer, false),
            ("r/staging", chart, true),
            ("r/production", chart, true),
            ("r/forged-runtime-blob", in_runtime_without_manifest, false),
            ("r/pulled-by-runtime", in_runtime_with_manifest, true),
            ("facts-from-another-member", layer, false),
            ("r/absent-blob", elsewhere, false),
            ("untrusted-registry", repository_scoped, true),
            ("r/forged-scoped-blob", repository_scoped, false),
        ];
        for (name, layer, _) in repositories {
            let manifest = match name {
                "r/image" => image(layer),
                _ => json!({"layers": [entry(layer)]}),
            };
            let manifest = store(path, &manifest, Some(ManifestType::OciImage));
            // The runtime has this repository's blob, but has not pulled its manifest.
            if name == "r/forged-runtime-blob" {
                move_to_cache(&content, manifest).await;
            }
            if name.starts_with("r/") {
                let text = FactValue::Text(name.into());
                fact_store.record(
                    &Scope::for_server(name),
                    Subject::CanonicalRepositoryName,
                    text,
                    WallTime::now(),
                );
            }
            for (subject, value) in [
                (
                    Subject::Manifest(manifest.digest),
                    FactValue::Manifest(manifest.to_manifest_info().unwrap()),
                ),
                (
                    Subject::Blob(layer.digest),
                    FactValue::Blob(layer.digest, layer.length),
                ),
            ] {
                fact_store.record(&Scope::for_server(name), subject, value, WallTime::now());
            }
        }
        let scope_of_absent_blob = Scope::for_server("r/absent-blob");
        let blob = Subject::Blob(elsewhere.digest);
        let deleted_at = WallTime::now();
        fact_store.withdraw(&scope_of_absent_blob, blob.clone(), deleted_at);
        let facts_staying_after_restart = async || {
            let fact_store = open_fact_store();
            forget_unchecked_blob_claims(&fact_store, &content).await;
            assert_eq!(
                fact_store.get(&scope_of_absent_blob, &blob).withdrawn_at,
                deleted_at
            );
            repositories.map(|(name, layer, _)| {
                let fact = fact_store.get(&Scope::for_server(name), &Subject::Blob(layer.digest));
                fact.last_value.is_some()
            })
        };
        fact_store.save().await;
        assert_eq!(facts_staying_after_restart().await, [true; 10]);
        // `FactStore::save` marks the file as migrated. `saved::write` does not, so its file looks
        // like one of release 0.3.0.
        let unmarked = fact_store.read_all(ScopedFacts::clone);
        saved::write(FILE, path, &unmarked).await.unwrap();
        assert_eq!(
            facts_staying_after_restart().await,
            repositories.map(|(.., stays)| stays)
        );
    }
}
