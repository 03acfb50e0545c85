//! Opens the facts of 0.3.0, which took an artifact's word for the blobs of its repository.
//!
//! Such a claim looks like any other fact. It ends if the blob is a layer of another repository's
//! image, or is not on this node. A pull brings back a true one.

use std::collections::{BTreeMap, BTreeSet};

use darter_common::lock::lock;
use darter_tracker::Digest;

use super::table::ScopedFacts;
use super::{SourceMemory, image_repository};
use crate::content::ContentStore;
use crate::fact::{Answer, Fact, Scope, Subject};
use crate::image::ImagePart;
use crate::manifest::{ImageManifest, media_type};

/// Encodes the facts, and marks them as migrated with an empty scope. 0.3.0 reads such a file, and
/// leaves the mark out when it writes.
pub(super) fn encode(scopes: &ScopedFacts) -> postcard::Result<Vec<u8>> {
    let (mark, no_facts) = (Scope::of(""), BTreeMap::new());
    postcard::to_stdvec(&Vec::from_iter(
        [(&mark, &no_facts)].into_iter().chain(scopes),
    ))
}

pub(super) fn is_due(stored: &ScopedFacts) -> bool {
    !stored.is_empty() && !stored.contains_key(&Scope::of(""))
}

impl SourceMemory {
    /// Forgets the blobs that may only have been claimed. Call this before any fact is used.
    pub(crate) async fn migrate(&self, content: &ContentStore) {
        if !self.needs_migration {
            return;
        }
        let scopes = lock(&self.exchange.table).scopes().clone();
        // Only named registries share blobs among repositories.
        let named = Vec::from_iter(scopes.iter().filter(|it| image_repository(it.1).is_some()));
        let (mut in_images, mut claims) = (BTreeSet::new(), Vec::new());
        for (scope, facts) in named {
            let checked = checked_blobs(facts, content).await;
            let claimed = blobs(facts)
                .into_iter()
                .filter(|it| !checked.contains(&it.digest));
            claims.extend(claimed.map(|it| (scope, it)));
            in_images.extend(checked);
        }
        for (scope, blob) in claims {
            if in_images.contains(&blob.digest) || !content.has_all(&[blob]).await {
                let subject = Subject::Blob(blob.digest);
                let withdrawal = Fact::withdrawn(self.get(scope, &subject).withdrawn_at);
                lock(&self.exchange.table).remove(scope, &subject);
                self.exchange.merge(scope, [(subject, withdrawal)]);
            }
        }
        self.exchange.changed.notify_one();
    }
}

fn blobs(facts: &BTreeMap<Subject, Fact>) -> Vec<ImagePart> {
    let blob = |(subject, fact): (&Subject, &Fact)| match (subject, fact.last_answer.as_ref()?) {
        (Subject::Blob(_), &Answer::Blob(digest, length)) => Some(ImagePart {
            digest,
            length,
            manifest: None,
        }),
        _ => None,
    };
    facts.iter().filter_map(blob).collect()
}

/// Returns the blobs that the registry has checked, by the manifests on this node.
async fn checked_blobs(
    facts: &BTreeMap<Subject, Fact>,
    content: &ContentStore,
) -> BTreeSet<Digest> {
    let mut checked = BTreeSet::new();
    for (subject, fact) in facts {
        if let (Subject::Manifest(_), Some(Answer::Manifest(meaning))) =
            (subject, &fact.last_answer)
            && let Some(body) = content.read((*meaning).into()).await
            && let Some(manifest) = ImageManifest::parse(media_type(meaning.media_type), &body)
        {
            checked.extend(manifest.checked_blobs().iter().map(|it| it.digest));
        }
    }
    checked
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::clock::WallTime;
    use darter_common::sizes::Sizes;
    use darter_swarm::tags::ManifestType;
    use serde_json::json;

    use super::super::FILE;
    use super::*;
    use crate::content::tests::{content, entry, image, store};
    use crate::members::MemberClient;
    use crate::saved;

    #[tokio::test]
    async fn an_artifact_s_claim_ends_only_in_a_file_that_an_earlier_release_has_written() {
        let folder = tempfile::tempdir().unwrap();
        let (path, content) = (folder.path(), content(folder.path()));
        let open = || {
            SourceMemory::open(
                Some(path.into()),
                None,
                MemberClient::new(None),
                Sizes::DEFAULT,
            )
        };
        let (memory, layer) = (open(), store(path, &json!("private"), None));
        let [chart, elsewhere] = ["chart", "elsewhere"].map(|it| store(path, &json!(it), None));
        std::fs::remove_file(path.join("sha256").join(elsewhere.digest.hex())).unwrap();
        let repositories = [
            ("r/owner", layer),
            ("r/forger", layer),
            ("r/far", elsewhere),
            ("r/staging", chart),
            ("r/production", chart),
        ];
        for (name, layer) in repositories {
            let manifest = match name {
                "r/owner" => image(layer),
                _ => json!({"layers": [entry(layer)]}),
            };
            let manifest = store(path, &manifest, Some(ManifestType::OciImage));
            for (subject, answer) in [
                (Subject::Name, Answer::Text(name.into())),
                (
                    Subject::Manifest(manifest.digest),
                    Answer::Manifest(manifest.meaning().unwrap()),
                ),
                (
                    Subject::Blob(layer.digest),
                    Answer::Blob(layer.digest, layer.length),
                ),
            ] {
                memory.record(&Scope::of(name), subject, answer, WallTime::now());
            }
        }
        let (far, blob, deleted_at) = (
            Scope::of("r/far"),
            Subject::Blob(elsewhere.digest),
            WallTime::now(),
        );
        memory.withdraw(&far, blob.clone(), deleted_at);
        let after_start = async || {
            let memory = open();
            memory.migrate(&content).await;
            assert_eq!(memory.get(&far, &blob).withdrawn_at, deleted_at);
            repositories.map(|(name, layer)| memory.had_blob(name, layer.digest))
        };
        memory.save().await;
        assert_eq!(after_start().await, [true; 5]);
        let unmarked = lock(&memory.exchange.table).scopes().clone();
        saved::write(FILE, path, &unmarked).await.unwrap();
        assert_eq!(after_start().await, [true, false, false, true, true]);
    }
}
