//! Who vouches that a blob has the digest that it is asked for by.
//!
//! A digest is a client's word, and whoever runs a server may answer yes to any. A registry that the operator named is believed: its
//! blobs are one task with those of all others. What another one gives is a task of its own, in which only clients of the same
//! repository take part. So nobody reads there what that repository would not have given, and nobody else gets its bytes.
//!
//! Not here: whether the client may have the blob (`authorize`).

use darter_tracker::{Digest, TaskId};

use super::Proxy;
use super::address::Endpoint;
use super::authorize::Repository;

/// Separates these names from every other use of the hash.
const CONTEXT: &str = "darter: a repository of a registry that nobody named";

impl Proxy {
    /// The task of a blob of a repository; none if the swarm cannot keep it apart from that of others.
    pub(super) fn blob_task(&self, repository: &Repository, digest: Digest) -> Option<TaskId> {
        if self.is_named(&repository.registry) {
            return Some(TaskId::blob(digest));
        }
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        hasher
            .update(repository.registry.as_bytes())
            .update(b"/")
            .update(repository.name.as_bytes());
        claimed(digest, &hasher)
    }

    /// Whether the operator named a registry, which is `scheme://host:port`.
    pub(super) fn is_named(&self, registry: &str) -> bool {
        let address = registry
            .split_once("://")
            .and_then(|(_, address)| Endpoint::parse(address, None).ok());
        address.is_some_and(|address| self.names(&address))
    }
}

/// The task of what a source gives under a digest. `source` has taken all that tells it from others.
pub(super) fn claimed(digest: Digest, source: &blake3::Hasher) -> Option<TaskId> {
    let mut name = [0; 16];
    source.finalize_xof().fill(&mut name);
    match digest {
        Digest::Sha256(sha256) => Some(TaskId::claimed(sha256, name)),
        // Its name would not fit beside that of a source.
        Digest::Sha512(_) => None,
    }
}
