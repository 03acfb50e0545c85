//! Member identities and roles.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A member of the cluster: the first 16 bytes of the BLAKE3 hash of its public key.
///
/// An agent generates a new key, and so a new id, at each start. A restarted node is therefore a
/// new member, and nothing that was assigned to its old id, such as a lease, applies to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId([u8; Self::BYTES]);

impl NodeId {
    /// Length of an id: long enough to resist second preimages, short enough for gossip packets.
    pub const BYTES: usize = 16;

    /// Derives the id from `public_key`.
    #[must_use]
    pub fn of_key(public_key: &[u8; 32]) -> Self {
        let mut id = [0; Self::BYTES];
        id.copy_from_slice(&blake3::hash(public_key).as_bytes()[..Self::BYTES]);
        Self(id)
    }

    /// An id from its raw bytes. It need not belong to any key.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// The raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Eight hex digits are enough to distinguish members in a log.
        for byte in &self.0[..4] {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The role of a member.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// An agent that runs alongside a container runtime.
    #[default]
    Node,
    /// A stable member that ranks first as a home, and downloads and stores blobs for the others.
    Seed,
}
