//! The tasks that hold a blob of a registry that is not *trusted*, which means that the operator
//! has not listed it in the configuration.
//!
//! Any server can list a digest, so each repository of such a registry has a task of its own for a
//! blob. But a runtime never requests a layer that it already has from another repository, and the
//! second repository's task then stays empty. A *proof of possession*, here a *proof* for short,
//! closes the gap: it is the fact that the repository has shown that it has the blob's bytes. In an
//! outage, the repository's clients may then read the blob from other tasks with the same content.
//!
//! `proxy::registry::possession` gets the proofs. This module does no IO.

use darter_tracker::{Digest, TaskId};

use crate::fact::{Fact, FactValue, Scope};

/// The domain separator of the tasks. It goes into the tasks' IDs, which name files in the cache,
/// so it must not change. A registry "that nobody named" is an untrusted one.
const CONTEXT: &str = "darter: a repository of a registry that nobody named";

/// The most tasks of other repositories that one proof names. The oldest is dropped.
const OTHER_TASKS_MAX: usize = 4;

/// Returns the task for a digest that one upstream claims for its content. No other upstream shares
/// that task. `hasher` must contain everything that identifies that upstream.
#[must_use]
pub fn per_upstream_task(digest: Digest, hasher: &blake3::Hasher) -> Option<TaskId> {
    let mut name = [0; 16];
    hasher.finalize_xof().fill(&mut name);
    match digest {
        Digest::Sha256(sha256) => Some(TaskId::claimed(sha256, name)),
        // A task ID is too short for both a SHA-512 digest and the hash that identifies the
        // upstream.
        Digest::Sha512(_) => None,
    }
}

/// Returns a repository's task for a digest. No other repository shares that task. `context` is the
/// hash's domain separator. Returns `None` for a SHA-512 digest.
#[must_use]
pub fn repository_task_in_domain(
    context: &str,
    repository: &Scope,
    digest: Digest,
) -> Option<TaskId> {
    let mut hasher = blake3::Hasher::new_derive_key(context);
    hasher.update(format!("{}/{}", repository.server, repository.repository).as_bytes());
    per_upstream_task(digest, &hasher)
}

/// Returns the repository's own task for a blob or manifest, or `None` for a SHA-512 digest.
#[must_use]
pub fn repository_task(repository: &Scope, digest: Digest) -> Option<TaskId> {
    repository_task_in_domain(CONTEXT, repository, digest)
}

/// Returns the tasks from which a repository's clients may read a blob in an outage, beginning with
/// the one that is most likely to have the bytes. `proof` is the fact about
/// [`Subject::possession`], which may be empty.
///
/// [`Subject::possession`]: crate::fact::Subject::possession
#[must_use]
pub fn readable_tasks(repository: &Scope, digest: Digest, proof: &Fact) -> Vec<TaskId> {
    let own = repository_task(repository, digest);
    let Some(mut tasks) = other_tasks(digest, proof) else {
        return Vec::from_iter(own);
    };
    tasks.extend(own);
    // Trusted registries use this task, and so do the blobs in the runtimes' own stores.
    tasks.push(TaskId::blob(digest));
    tasks
}

/// Returns the value for a new proof. It names `other_task`, which is another repository's task
/// with the blob, and the tasks of `earlier`, the proof that it replaces. Nodes may have got the
/// blob from different repositories, and each copy should count.
#[must_use]
pub fn proof_value(digest: Digest, earlier: &Fact, other_task: Option<TaskId>) -> FactValue {
    let mut tasks = other_tasks(digest, earlier).unwrap_or_default();
    // `TaskId::blob(digest)` is not stored, because `readable_tasks` adds it for every proof.
    if let Some(task) = other_task
        && task != TaskId::blob(digest)
        && !tasks.contains(&task)
    {
        tasks.insert(0, task);
        tasks.truncate(OTHER_TASKS_MAX);
    }
    let names: Vec<String> = tasks.iter().map(|task| task.digest().to_string()).collect();
    FactValue::Text(names.join(" "))
}

/// Returns the tasks that a proof names, or `None` if there is no proof.
fn other_tasks(digest: Digest, proof: &Fact) -> Option<Vec<TaskId>> {
    let FactValue::Text(names) = proof.value()? else {
        return None;
    };
    // Each name is a task's ID in the form of a digest, from which `TaskId::blob` restores the ID.
    let tasks = names
        .split(' ')
        .filter_map(|name| name.parse().ok())
        .map(TaskId::blob)
        .filter(|task| task.content() == Some(digest));
    Some(tasks.take(OTHER_TASKS_MAX).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::clock::WallTime;

    use super::*;

    const DIGEST: Digest = Digest::Sha256([7; 32]);

    fn repository(name: impl ToString) -> Scope {
        Scope {
            server: "https://r.example:443".into(),
            repository: name.to_string(),
        }
    }

    fn task(name: impl ToString) -> TaskId {
        repository_task(&repository(name), DIGEST).unwrap()
    }

    fn prove(earlier: &Fact, other_task: Option<TaskId>) -> Fact {
        Fact::confirmed(proof_value(DIGEST, earlier, other_task), WallTime::now())
    }

    #[test]
    fn only_a_proof_opens_the_tasks_of_others() {
        let readable = |proof: &Fact| readable_tasks(&repository("web"), DIGEST, proof);
        let trusted = TaskId::blob(DIGEST);
        let none = Fact::default();
        assert_eq!(readable(&none), [task("web")]);
        assert_eq!(readable(&prove(&none, None)), [task("web"), trusted]);
        let proof = prove(&none, Some(task("api")));
        assert_eq!(readable(&proof), [task("api"), task("web"), trusted]);
        assert_eq!(prove(&proof, Some(task("api"))).value(), proof.value());
    }

    #[test]
    fn a_proof_names_the_newest_tasks_and_none_of_other_content() {
        let mut proof = Fact::default();
        for number in 0..6 {
            proof = prove(&proof, Some(task(number)));
        }
        let other_content = repository_task(&repository("api"), Digest::Sha256([8; 32]));
        let proof = prove(&proof, other_content);
        // The task of the other content is ignored, but has taken one of the four places.
        assert_eq!(other_tasks(DIGEST, &proof).unwrap(), [5, 4, 3].map(task));
    }
}
