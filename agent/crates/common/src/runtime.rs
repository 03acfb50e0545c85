//! The container runtimes that the agent tells apart, and the image with which
//! `darter node configure` tests whether one of them uses the agent.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The repository of the test image. The agent responds to requests for that image itself, without
/// asking the registry.
pub const CONNECTION_TEST_REPOSITORY: &str = "darter/connection-test";

/// The digest of the test image. Nobody can make content with this digest, so the runtime downloads
/// and stores nothing, even if its request goes to a registry instead of the agent.
pub const CONNECTION_TEST_DIGEST: &str =
    "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// Precedes `/v2/` in the requests that containerd sends after all its other hosts have failed.
pub const LAST_RESORT_PREFIX: &str = "/last-resort";

/// Precedes `/v2/` in the requests that the agent only redirects to their registry.
pub const TO_REGISTRY_PREFIX: &str = "/to-registry";

/// A container runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// containerd, and the programs that pull with its library, such as nerdctl.
    Containerd,
    /// dockerd.
    Docker,
    /// CRI-O.
    Crio,
    /// podman and buildah.
    Podman,
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Containerd => "containerd",
            Self::Docker => "docker",
            Self::Crio => "CRI-O",
            Self::Podman => "podman",
        })
    }
}

/// Returns whether a request's path names [`CONNECTION_TEST_DIGEST`] in the test image's
/// repository.
#[must_use]
pub fn is_connection_test_path(path: &str) -> bool {
    path.strip_prefix("/v2/")
        .and_then(|rest| rest.strip_prefix(CONNECTION_TEST_REPOSITORY))
        .is_some_and(|rest| rest.ends_with(CONNECTION_TEST_DIGEST) && rest.starts_with('/'))
}
