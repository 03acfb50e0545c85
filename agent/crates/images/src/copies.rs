//! Finds and reads the copies of a blob that came from other repositories, for the proofs of
//! possession that `darter_facts::possession` describes. Such a proof says that a repository of an
//! untrusted registry has shown that it has a blob's bytes.

use std::ops::Range;
use std::sync::Arc;

use darter_exchange::pull::{BlobStream, Pulls};
use darter_facts::FactStore;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_facts::possession;
use darter_facts::store::trusted_image_repository;
use darter_tracker::TaskId;
use futures_util::TryStreamExt as _;

use crate::content::{self, ContentStore};
use crate::image::{ImageContent, ImageName};

/// A task with the content of a blob, which another repository or the runtime has filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherCopy {
    /// The task.
    pub task: TaskId,
    /// Whether the task belongs to another repository of the same registry as the repository that
    /// was passed to [`BlobCopies::outside_repository`]. Until the task's digest has matched, the
    /// task may have any bytes that this registry has sent.
    pub is_from_same_registry: bool,
    /// Whether it is complete on this node. Otherwise a peer may have it.
    pub is_complete_locally: bool,
}

/// The copies of blobs, on this node and its peers.
pub struct BlobCopies<'a> {
    pub(crate) content: &'a ContentStore,
    pub(crate) facts: &'a FactStore,
    pub(crate) pulls: &'a Arc<Pulls>,
}

impl BlobCopies<'_> {
    /// Returns whether this node has at least one piece of a task.
    #[must_use]
    pub fn has_any_piece(&self, task: TaskId) -> bool {
        self.content.has_any_piece(task)
    }

    /// Returns whether this node has all of a task.
    #[must_use]
    pub fn is_complete(&self, task: TaskId, length: u64) -> bool {
        self.content.is_complete(task, length)
    }

    /// Returns the copies of a blob or manifest that this node has, or that the node's clients may
    /// have pulled through the agent, from anywhere but `repository`. Those from the same registry
    /// come first, and among them the local ones.
    pub async fn outside_repository(
        &self,
        repository: &Scope,
        content: ImageContent,
    ) -> Vec<OtherCopy> {
        // Trusted registries and the runtime's blobs use the task that the digest alone names.
        let plain_task = content.digest_only_task();
        let has_plain_task = self.content.has_all(&[content]).await;
        let mut copies = Vec::new();
        let mut add = |task: TaskId, is_from_same_registry: bool| {
            let is_complete_locally = if task == plain_task {
                has_plain_task
            } else {
                self.content.is_complete(task, content.length)
            };
            let copy = OtherCopy {
                task,
                is_from_same_registry,
                is_complete_locally,
            };
            if !copies.contains(&copy) {
                copies.push(copy);
            }
        };
        for (other, task) in self.tasks_in_repositories(content) {
            if other != *repository {
                add(task, is_same_registry(&other, repository));
            }
        }
        if has_plain_task {
            add(plain_task, false);
        }
        copies.sort_by_key(|copy| (!copy.is_from_same_registry, !copy.is_complete_locally));
        copies
    }

    /// Returns the tasks that hold some content for each repository that is known to have it.
    fn tasks_in_repositories(&self, content: ImageContent) -> Vec<(Scope, TaskId)> {
        let digest = content.digest;
        // `manifest_type` is the manifest's type, and `None` for a blob.
        let listed = match content.manifest_type {
            Some(_) => Subject::Manifest(digest),
            None => Subject::Blob(digest),
        };
        // A manifest can list a false length. A pull with the false length would disturb the
        // clients that pull the same task with the true one.
        let has_same_length = |fact: &Fact| match &fact.last_value {
            Some(FactValue::Blob(_, length)) => *length == content.length,
            Some(FactValue::Manifest(manifest)) => manifest.length == content.length,
            _ => false,
        };
        let proof = Subject::possession(digest);
        self.facts.read_all(|scopes| {
            let mut found = Vec::new();
            for (scope, facts) in scopes {
                if !facts.get(&listed).is_some_and(has_same_length) {
                    continue;
                }
                // Only the repository of a trusted registry has its name among its facts. All such
                // repositories use the same task for a digest.
                if trusted_image_repository(facts).is_some() {
                    found.push((scope.clone(), content.digest_only_task()));
                    continue;
                }
                let proof = facts.get(&proof).cloned().unwrap_or_default();
                // Without a proof, the repository's own task is the only readable one.
                for task in possession::readable_tasks(scope, digest, &proof) {
                    found.push((scope.clone(), task));
                }
            }
            found
        })
    }

    /// Returns the tasks and lengths of an image's manifests that this node has got from
    /// `repository`, whose registry is untrusted.
    pub(crate) async fn manifests_from(
        &self,
        repository: &Scope,
        name: &ImageName,
    ) -> Vec<(TaskId, u64)> {
        let subject = match name.digest() {
            Some(digest) => Subject::Manifest(digest),
            None => Subject::Tag(name.tag().unwrap_or_default().to_owned()),
        };
        let Some(root) = self.facts.get(repository, &subject).manifest() else {
            return Vec::new();
        };
        let root = ImageContent::from(root);
        let mut manifests = vec![root];
        // Each repository of an untrusted registry has a task of its own for a SHA-256 digest.
        if let Some(task) = possession::repository_task(repository, root.digest) {
            let entries = self
                .content
                .manifest_entries(task, root)
                .await
                .into_iter()
                .flatten();
            let entries = entries.map(|(entry, _)| entry);
            manifests.extend(entries.filter(|entry| entry.manifest_type.is_some()));
        }
        let if_complete = |manifest: ImageContent| {
            let task = possession::repository_task(repository, manifest.digest)?;
            self.is_complete(task, manifest.length)
                .then_some((task, manifest.length))
        };
        manifests.into_iter().filter_map(if_complete).collect()
    }

    /// Reads a manifest that is complete on this node.
    pub async fn read_manifest(&self, task: TaskId, length: u64) -> Option<Vec<u8>> {
        self.content.read_cached(task, length).await
    }

    /// Returns whether this node has a task and has checked its digest. The task is first fetched
    /// from peers if necessary.
    pub async fn fetch_and_verify(&self, task: TaskId, length: u64) -> bool {
        self.content.is_verified(task, length)
            || self.pulls.fetch_from_peers(task, length).await == Ok(true)
    }

    /// Reads a short range of a task from this node or its peers. No digest covers the result,
    /// unless [`Self::fetch_and_verify`] has succeeded.
    pub async fn read(&self, task: TaskId, length: u64, range: Range<u64>) -> Option<Vec<u8>> {
        let mut chunks = self.pulls.open_from_peers(task, length, range).await.ok()?;
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.try_next().await.ok()? {
            bytes.extend_from_slice(&chunk);
        }
        Some(bytes)
    }

    /// Opens the first of `tasks` that this node has, or else the first that its peers deliver.
    pub async fn open_any(
        &self,
        mut tasks: Vec<TaskId>,
        length: u64,
        range: Range<u64>,
    ) -> Option<(TaskId, BlobStream)> {
        tasks.sort_by_key(|task| !self.content.is_verified(*task, length));
        let (last, others) = tasks.split_last()?;
        // One at a time, because each pull reserves space for the whole blob.
        for &task in others {
            if let Ok(bytes) =
                content::open_without_upstream_once(self.pulls, task, length, range.clone()).await
            {
                return Some((task, bytes));
            }
        }
        // Only the last task is retried, for as long as a peer may need to import the blob.
        let bytes = content::open_without_upstream(self.pulls, *last, length, range)
            .await
            .ok()?;
        Some((*last, bytes))
    }
}

/// Returns whether two repositories belong to one registry. A repository whose URLs have a path
/// before `/v2/` belongs to none: it may be a folder of files that any user of its server has
/// uploaded. Its name starts with a slash.
fn is_same_registry(one: &Scope, other: &Scope) -> bool {
    let has_prefix = |scope: &Scope| scope.repository.starts_with('/');
    one.server == other.server && !has_prefix(one) && !has_prefix(other)
}
