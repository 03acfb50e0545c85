//! The reasons that an order is not carried out.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use darter_common::readable::ByteSize;
use darter_exchange::pull::PullError;
use darter_extract::ExtractError;
use darter_hub::revision::{RateLimited, RevisionError, WrongFile};
use darter_proxy::fetch::FetchError;
use darter_store::StoreError;

use crate::keep::KeepError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OrderError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    WrongFile(#[from] WrongFile),
    #[error(transparent)]
    Revision(#[from] RevisionError),
    #[error("an archive of the artifact cannot be used: {0}")]
    Archive(#[from] ExtractError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error(transparent)]
    Keep(#[from] KeepError),
    /// This node cannot read the order's credentials.
    #[error("{0}")]
    Login(String),
    #[error("{path} is not cached: {reason}")]
    Bypassed { path: String, reason: String },
    /// The cache has evicted some of the content to make room for the rest.
    #[error("only {} of {} stay in the cache: raise cache.max_size, or free disk space", ByteSize(*cached), ByteSize(*all))]
    Evicted { cached: u64, all: u64 },
    #[error(
        "its size is {}, but the cache has room for only {}: raise cache.max_size, or free disk \
         space",
        ByteSize(*bytes),
        ByteSize(*room)
    )]
    TooLargeForCache { bytes: u64, room: u64 },
    /// The content has no task, so other nodes cannot pull it from this one.
    #[error(
        "{path} is too short for the swarm, or its source reports no length or does not allow \
         sharing: only this node fetched it"
    )]
    NotShareable { path: String },
    #[error(
        "it is in the cache of {done} of {wanted} nodes, not on {missing}: ask again to retry \
         those nodes"
    )]
    NotOnAllNodes {
        done: usize,
        wanted: usize,
        missing: String,
    },
    #[error("it is cached, but not unpacked on {0}")]
    Unpack(String),
    #[error("another node has found a newer version")]
    Superseded,
    #[error("{0}")]
    Other(String),
}

/// The reason that a folder cannot be written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskError {
    #[error("too little space: it needs {} more, and the disk has {} above cache.min_free", ByteSize(*needed_bytes), ByteSize(*available_bytes))]
    Space {
        needed_bytes: u64,
        available_bytes: u64,
    },
    #[error("{} exists, and is not the agent's: move it away", .0.display())]
    NameTaken(PathBuf),
    #[error("cache.folders cannot be used: {0}")]
    Io(#[from] io::Error),
}

impl OrderError {
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::Fetch(error) if error.is_refusal())
    }

    pub(crate) fn is_access_denied(&self) -> bool {
        matches!(self, Self::Fetch(error) if error.is_access_denied())
    }

    /// Returns whether the upstream is down or rate-limited, which the operator cannot change.
    pub(crate) fn is_outage_or_rate_limit(&self) -> bool {
        matches!(self, Self::Fetch(error) if error.is_outage_or_rate_limit())
    }

    /// Returns whether the cause lies on this node, so that another node might succeed.
    pub(crate) fn is_of_this_node(&self) -> bool {
        matches!(
            self,
            Self::Disk(_)
                | Self::Store(_)
                | Self::Login(_)
                | Self::Evicted { .. }
                | Self::TooLargeForCache { .. }
        )
    }
}

impl RateLimited for OrderError {
    fn time_until_reset(&self) -> Option<Duration> {
        match self {
            Self::Fetch(error) => error.time_until_reset(),
            _ => None,
        }
    }
}

impl From<String> for OrderError {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}
