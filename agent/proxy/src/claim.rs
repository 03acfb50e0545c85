//! Decides which sources are trusted to serve a digest.
//!
//! The client picks the digest, and any server can claim to have it. Only registries that the
//! operator named are trusted, and they share one task per digest. A blob from any other registry
//! gets a separate task, shared only by clients of the same repository. These clients cannot read
//! content that the repository would not serve, and other clients never receive its bytes.
//!
//! See `authorize` for whether a client may read the blob.

use darter_tracker::{Digest, TaskId};

use super::Proxy;
use super::address::Endpoint;
use super::authorize::Repository;

/// Domain separator for these task names.
const CONTEXT: &str = "darter: a repository of a registry that nobody named";

impl Proxy {
    /// Returns the task for a repository's blob, or `None` if the swarm cannot isolate it from
    /// other sources.
    pub(super) fn blob_task(&self, repository: &Repository, digest: Digest) -> Option<TaskId> {
        if self.is_trusted_registry(&repository.registry) {
            return Some(TaskId::blob(digest));
        }
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        hasher
            .update(repository.registry.as_bytes())
            .update(b"/")
            .update(repository.name.as_bytes());
        claimed_task(digest, &hasher)
    }

    /// Returns whether the operator named `registry`, given as `scheme://host:port`.
    pub(super) fn is_trusted_registry(&self, registry: &str) -> bool {
        let address = registry
            .split_once("://")
            .and_then(|(_, address)| Endpoint::parse(address, None).ok());
        address.is_some_and(|address| self.is_configured_host(&address))
    }
}

/// Returns the task for a digest at one source. The hasher `source` must contain everything that
/// identifies that source.
pub(super) fn claimed_task(digest: Digest, source: &blake3::Hasher) -> Option<TaskId> {
    let mut name = [0; 16];
    source.finalize_xof().fill(&mut name);
    match digest {
        Digest::Sha256(sha256) => Some(TaskId::claimed(sha256, name)),
        // A task ID is too short for both a SHA-512 and a source name.
        Digest::Sha512(_) => None,
    }
}
