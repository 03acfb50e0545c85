//! Determines when each of containerd's names got its current *target*, the manifest or index that
//! it points to.
//!
//! containerd does not record that. An import, a pull or a new tag updates an existing record and
//! keeps `created_at`, and any update moves `updated_at`, even a label. The agent therefore
//! remembers each name's target, and takes `updated_at` only when the target has changed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use darter_facts::saved;
use darter_store::SavedFile;
use darter_tracker::Digest;
use serde::{Deserialize, Serialize};

use crate::containerd::RuntimeImage;
use crate::image::{ImageContent, ImageName};

const FILE: SavedFile = SavedFile {
    name: "named",
    version: 1,
};

/// An image name and its manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    pub(crate) name: ImageName,
    /// When the name got its target.
    pub(crate) named_at: SystemTime,
    /// The target.
    pub(crate) root: ImageContent,
}

/// The target of each name in containerd's last response, and since when the name has had that
/// target.
pub(crate) struct NamingTimes {
    directory: PathBuf,
    /// The key is the namespace and the name.
    known: BTreeMap<(String, ImageName), (Digest, SystemTime)>,
}

impl NamingTimes {
    pub(crate) fn read(directory: PathBuf) -> Self {
        let known = saved::read(FILE, &directory);
        Self { directory, known }
    }

    /// Determines when each image in containerd's list got its name. `stored_at` returns when a
    /// manifest arrived on this node.
    pub(crate) async fn assign_times<F: Future<Output = Option<SystemTime>>>(
        &mut self,
        images: Vec<RuntimeImage>,
        stored_at: impl Fn(ImageContent) -> F,
    ) -> Vec<ImageRecord> {
        let mut known = BTreeMap::new();
        let mut records = Vec::new();
        for image in images {
            let name = image.name;
            let root = image.root;
            let key = (image.namespace, name.clone());
            let earliest = match self.known.get(&key) {
                Some((target, since)) if *target == root.digest => *since,
                Some(_) => image.updated_at,
                // The history is unknown, but a name cannot get a target before that target is
                // stored.
                None => stored_at(root).await.unwrap_or(image.created_at),
            };
            // A name that was removed and added again has a new `created_at`. No name can have got
            // its target after the last update of its record.
            let named_at = earliest.max(image.created_at).min(image.updated_at);
            known.insert(key, (root.digest, named_at));
            records.push(ImageRecord {
                name,
                named_at,
                root,
            });
        }
        if known != self.known {
            self.known = known;
            if let Err(error) = saved::write(FILE, &self.directory, &self.known).await {
                tracing::warn!(
                    %error,
                    "the times of containerd's tags will not survive a restart"
                );
            }
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Dates one record in an agent that has just started. `target` fills the manifest's digest,
    /// and is also the second at which the manifest was stored. `times` has `created_at` and
    /// `updated_at`.
    async fn named_at(folder: &tempfile::TempDir, target: u8, times: [u64; 2]) -> SystemTime {
        let image = RuntimeImage {
            namespace: "k8s.io".to_owned(),
            name: "registry.example/team/app:1".parse().unwrap(),
            root: ImageContent {
                digest: Digest::Sha256([target; 32]),
                length: 1,
                manifest_type: None,
            },
            created_at: at(times[0]),
            updated_at: at(times[1]),
        };
        let mut times = NamingTimes::read(folder.path().to_owned());
        let stored_at = |_| async move { Some(at(target.into())) };
        times.assign_times(vec![image], stored_at).await[0].named_at
    }

    #[tokio::test]
    async fn only_a_new_target_or_a_new_record_moves_the_time() {
        let folder = tempfile::tempdir().unwrap();
        for (event, target, times, expected) in [
            ("import", 9, [10, 10], 10),
            ("label", 9, [10, 20], 10),
            ("import of another image", 29, [10, 30], 30),
            ("pull of the same image", 29, [10, 40], 30),
            ("tag back to the first image", 9, [10, 50], 50),
            ("label", 9, [10, 60], 50),
            ("removal, tag and label", 9, [70, 71], 70),
        ] {
            assert_eq!(
                named_at(&folder, target, times).await,
                at(expected),
                "{event}"
            );
        }
    }

    #[tokio::test]
    async fn changes_before_the_first_query_are_dated_by_the_manifest() {
        for (event, target, times, expected) in [
            ("label", 9, [10, 50], 10),
            ("import of another image, and label", 29, [10, 50], 29),
            ("build with a fixed date", 29, [1, 1], 1),
        ] {
            let folder = tempfile::tempdir().unwrap();
            assert_eq!(
                named_at(&folder, target, times).await,
                at(expected),
                "{event}"
            );
        }
    }
}
