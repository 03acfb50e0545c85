//! Names the task of a hub's file that has a SHA-256.

use darter_common::dot_segments::has_dot_segments;
use darter_facts::possession::per_upstream_task;
use darter_tracker::{Digest, TaskId};
use http::Uri;

use super::file_url;
use crate::endpoint::Endpoint;

/// The domain separator for the task names of a hub's files.
const TASK_HASH_CONTEXT: &str = "darter: a repository of a hub of models";

/// Returns the task for a file with this digest. The task is scoped to the repository, because a
/// repository's writers can claim any digest. A path with dot segments (`.` or `..`) has no task,
/// because its repository is unknown.
pub(super) fn task_for_digest(hub: &Endpoint, url: &Uri, digest: Digest) -> Option<TaskId> {
    if has_dot_segments(url.path()) {
        return None;
    }
    // For the task's name, each repository counts as an upstream of its own.
    let mut scope = blake3::Hasher::new_derive_key(TASK_HASH_CONTEXT);
    scope
        .update(hub.url.to_string().as_bytes())
        .update(file_url::repository(url.path()).as_bytes());
    per_upstream_task(digest, &scope)
}
