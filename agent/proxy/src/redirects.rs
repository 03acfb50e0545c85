//! The paths to which clients were redirected from a shared file. Each is shared like that file,
//! whatever the rules.

use std::num::NonZeroUsize;

use darter_common::expiring::Expiring;
use darter_common::server::Server;
use darter_swarm::times;

/// The least recently used target is forgotten, and then comes from its source.
const TARGETS_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

pub(crate) struct FileRedirects(Expiring<blake3::Hash>);

impl FileRedirects {
    pub(crate) fn new() -> Self {
        Self(Expiring::new(TARGETS_MAX, times::WORK_MAX))
    }

    pub(crate) fn record(&self, server: &Server, path: &str) {
        self.0.insert(key(server, path), ());
    }

    pub(crate) fn lead_to(&self, server: &Server, path: &str) -> bool {
        self.0.contains(&key(server, path))
    }
}

fn key(server: &Server, path: &str) -> blake3::Hash {
    blake3::hash(format!("{server}{path}").as_bytes())
}
