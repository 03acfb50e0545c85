//! Opens the facts of 0.3.0, which took an artifact's word for the blobs of its repository.
//!
//! Such a claim looks like any other fact, and true ones must stay. So it stays if it explains why
//! this node has the blob, and no other private repository does. A pull brings back a true claim
//! that has ended.

use std::collections::{BTreeMap, BTreeSet};

use darter_common::lock::lock;
use darter_tracker::Digest;

use super::table::ScopedFacts;
use super::{SourceMemory, image_repository};
use crate::content::ContentStore;
use crate::fact::{Answer, Fact, Reader, Scope, Subject};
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
        let unshared = content.unshared_digests();
        let mut private_in: BTreeMap<Digest, BTreeSet<&str>> = BTreeMap::new();
        let mut claims = Vec::new();
        for (scope, facts) in &scopes {
            let image_name = image_repository(facts);
            let name = image_name.unwrap_or(&scope.repository);
            let ListedBlobs {
                checked,
                in_runtime,
            } = listed_blobs(facts, content).await;
            // An image from other nodes has no facts about its blobs.
            for &digest in &checked {
                if !facts.contains_key(&Subject::Blob(digest)) {
                    private_in.entry(digest).or_default().insert(name);
                }
            }
            for (blob, fact) in blobs(facts) {
                // Only named registries share blobs among repositories.
                if image_name.is_none() && unshared.contains(&blob.digest) {
                    continue;
                }
                if !is_public(facts, fact) {
                    private_in.entry(blob.digest).or_default().insert(name);
                }
                if !checked.contains(&blob.digest) {
                    let was_pulled = content.has_all(&[blob]).await
                        && (in_runtime.contains(&blob.digest)
                            || content.stored_at(blob).await.is_none());
                    claims.push((scope, name, blob, was_pulled));
                }
            }
        }
        for (scope, name, blob, was_pulled) in claims {
            let mut owners = private_in.get(&blob.digest).into_iter().flatten();
            if !was_pulled || owners.any(|it| *it != name) {
                let subject = Subject::Blob(blob.digest);
                let withdrawal = Fact::withdrawn(self.get(scope, &subject).withdrawn_at);
                lock(&self.exchange.table).remove(scope, &subject);
                self.exchange.merge(scope, [(subject, withdrawal)]);
            }
        }
        self.take_sent_blobs(&scopes);
        self.exchange.changed.notify_one();
    }

    /// Takes the facts about blobs that 0.3.0 has stored for members of later releases.
    fn take_sent_blobs(&self, scopes: &ScopedFacts) {
        for (scope, facts) in scopes {
            for (subject, fact) in facts {
                if let Some(blob) = subject.sent_blob() {
                    lock(&self.exchange.table).remove(scope, subject);
                    self.exchange.merge(scope, [(blob, fact.clone())]);
                }
            }
        }
    }
}

fn blobs(facts: &BTreeMap<Subject, Fact>) -> Vec<(ImagePart, &Fact)> {
    let blob = |subject: &Subject, fact: &Fact| match (subject, fact.last_answer.as_ref()?) {
        (Subject::Blob(_), &Answer::Blob(digest, length)) => Some(ImagePart {
            digest,
            length,
            manifest: None,
        }),
        _ => None,
    };
    let with_fact = |(subject, fact)| Some((blob(subject, fact)?, fact));
    facts.iter().filter_map(with_fact).collect()
}

/// Returns whether an outage gives the blob to anybody.
fn is_public(facts: &BTreeMap<Subject, Fact>, blob: &Fact) -> bool {
    let readers = [Reader::Bare, Reader::AnonymousToken].into_iter();
    let mut rights = readers.filter_map(|it| facts.get(&Subject::Access(it)));
    blob.answer().is_some()
        && rights.any(|it| it.answer().is_some() && it.said_at >= blob.first_said_at)
}

/// The blobs of a repository's manifests on this node.
#[derive(Default)]
struct ListedBlobs {
    /// Those that the registry has checked.
    checked: BTreeSet<Digest>,
    /// Those of manifests that the runtime has pulled.
    in_runtime: BTreeSet<Digest>,
}

async fn listed_blobs(facts: &BTreeMap<Subject, Fact>, content: &ContentStore) -> ListedBlobs {
    let mut listed = ListedBlobs::default();
    for (subject, fact) in facts {
        if let (Subject::Manifest(_), Some(Answer::Manifest(meaning))) =
            (subject, &fact.last_answer)
            && let Some(body) = content.read((*meaning).into()).await
            && let Some(manifest) = ImageManifest::parse(media_type(meaning.media_type), &body)
        {
            let checked = manifest.checked_blobs().iter();
            listed.checked.extend(checked.map(|it| it.digest));
            if content.stored_at((*meaning).into()).await.is_some() {
                listed
                    .in_runtime
                    .extend(manifest.blobs.iter().map(|it| it.digest));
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
    use darter_swarm::tags::ManifestType;
    use serde_json::json;

    use super::super::FILE;
    use super::*;
    use crate::content::tests::{content, entry, image, move_to_cache, store};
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
        let memory = open();
        let [layer, model, chart, licence, in_runtime, volume, elsewhere] =
            [0, 1, 2, 3, 4, 5, 6].map(|it| store(path, &json!(it), None));
        for part in [layer, model, chart, licence] {
            move_to_cache(&content, part).await;
        }
        std::fs::remove_file(path.join("sha256").join(elsewhere.digest.hex())).unwrap();
        let repositories = [
            ("r/image", layer, true),
            ("r/forged-layer", layer, false),
            ("r/model", model, false),
            ("r/forged-model", model, false),
            ("r/public/forged-model", model, false),
            ("r/chart", chart, true),
            ("r/public/one", licence, true),
            ("r/public/other", licence, true),
            ("r/forged-import", in_runtime, false),
            ("r/volume", volume, true),
            ("recalled", layer, false),
            ("r/far", elsewhere, false),
            ("r/sent", elsewhere, true),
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
            if name != "recalled" {
                let text = Answer::Text(name.into());
                memory.record(&Scope::of(name), Subject::Name, text, WallTime::now());
            }
            for (subject, answer) in [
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
            if name.contains("public") {
                let anybody = Subject::Access(Reader::AnonymousToken);
                memory.record(&Scope::of(name), anybody, Answer::Yes, WallTime::now());
            }
        }
        let (far, blob, deleted_at) = (
            Scope::of("r/far"),
            Subject::Blob(elsewhere.digest),
            WallTime::now(),
        );
        memory.withdraw(&far, blob.clone(), deleted_at);
        let sent = Subject::File(elsewhere.digest.to_string());
        let answer = Answer::Blob(elsewhere.digest, elsewhere.length);
        memory.record(&Scope::of("r/sent"), sent, answer, WallTime::now());
        let after_start = async || {
            let memory = open();
            memory.migrate(&content).await;
            assert_eq!(memory.get(&far, &blob).withdrawn_at, deleted_at);
            repositories.map(|(name, layer, _)| {
                let fact = memory.get(&Scope::of(name), &Subject::Blob(layer.digest));
                fact.last_answer.is_some()
            })
        };
        memory.save().await;
        assert_eq!(after_start().await, [true; 13]);
        let unmarked = lock(&memory.exchange.table).scopes().clone();
        saved::write(FILE, path, &unmarked).await.unwrap();
        assert_eq!(after_start().await, repositories.map(|(.., stays)| stays));
    }
}
