//! The questions about a member's entries of `hold`, and their answers.

use std::time::Duration;

use darter_exchange::questions::{IfAbandoned, Question};
use darter_swarm::times;
use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

/// Asks for a member's progress with these entries.
#[derive(Serialize, Deserialize)]
pub struct ReportHold(pub Vec<HoldQuery>);

impl Question for ReportHold {
    const NAME: &str = "report hold";
    const OPEN_TIMEOUT: Duration = Self::TIMEOUT;
    const TIMEOUT: Duration = times::TIMEOUT;
    type Answer = HoldReport;
}

/// An entry of the asker's `hold` list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldQuery {
    /// A hash of the entry as it is configured: its name, its setting `source` and its options.
    pub entry_id: [u8; 32],
    /// The entry's selector, which says which nodes must have the entry.
    pub node_selector: String,
    /// If set, the entry counts as ready only after a check of its upstream for a newer revision.
    /// That check must have begun at most this long ago.
    pub upstream_check_age_max: Option<Duration>,
}

/// The response to [`ReportHold`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldReport {
    /// The member's `node.name`.
    pub name: String,
    /// The state for each query.
    pub states: Vec<HoldState>,
}

/// One member's progress with one entry of the `hold` list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldState {
    /// The entry's node selector does not match the member.
    Unselected,
    /// The member's configuration lacks the entry, or has a different entry under the same name.
    EntryNotConfigured,
    /// The entry is for a number of nodes. The member could be one, but is not needed.
    Spare,
    /// The member first downloads an earlier entry of its list.
    Queued,
    /// The member is downloading the entry, is about to, or has yet to finish the check that
    /// `upstream_check_age_max` demands.
    Working {
        /// The bytes that have arrived.
        done: u64,
        /// The total bytes of the entry, as far as they are known.
        bytes: u64,
        bytes_per_second: u64,
    },
    /// The member has a new version, and shows it once the other nodes have it too.
    Staged,
    /// The member has all of the entry.
    Ready {
        /// The first hex digits of the member's version. It is `None` for a single file, and if the
        /// upstream reports no version.
        commit: Option<String>,
        bytes: u64,
        /// A remark for the operator: why the last check of the entry's upstream has failed, that
        /// the check got a stale response, or else how the entry could take less disk space.
        problem: Option<String>,
    },
    /// The entry is not ready for this reason, such as a failed download or a rate limit. The
    /// member may still have an earlier revision.
    Failed(String),
    /// Like `Failed`, for a reason on the member itself, such as a lack of room.
    Declined(String),
}

/// Tells a member that the asker is about to show `version` of an entry. A member with another one
/// checks the source, and answers once it could show the new one too, or has given up.
#[derive(Serialize, Deserialize)]
pub struct FollowSource {
    pub entry_id: [u8; 32],
    pub version: String,
}

impl Question for FollowSource {
    const NAME: &str = "follow source";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = ();
}

/// Selects a folder that a member offers.
#[derive(Serialize, Deserialize)]
pub struct OfferQuery {
    /// A hash of the asker's source, patterns and credentials.
    pub access_key: [u8; 32],
    pub wanted: Wanted,
}

#[derive(Serialize, Deserialize)]
pub enum Wanted {
    Version(String),
    /// The version that the member has of the source with this hash, which is down.
    LatestOf([u8; 32]),
}

/// Asks whether a member offers a folder.
#[derive(Serialize, Deserialize)]
pub struct FindFolder(pub OfferQuery);

#[derive(Serialize, Deserialize)]
pub struct OfferSummary {
    pub version: String,
    pub file_count: usize,
}

impl Question for FindFolder {
    const NAME: &str = "find folder";
    type Answer = Option<OfferSummary>;
}

/// Asks for the series of a folder's files.
#[derive(Serialize, Deserialize)]
pub struct ListFolder(pub OfferQuery);

#[derive(Serialize, Deserialize)]
pub struct OfferedFile {
    pub path: String,
    pub length: u64,
    /// The BLAKE3 hash that the file had when it was written.
    pub hash: [u8; 32],
    pub task: Option<TaskId>,
    pub sha256: Option<String>,
    pub tag: Option<String>,
}

impl Question for ListFolder {
    const NAME: &str = "list folder";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = OfferedFile;
}

/// Asks for the series of the contents of a folder's files under 64 KiB.
#[derive(Serialize, Deserialize)]
pub struct ReadSmallFiles(pub OfferQuery);

impl Question for ReadSmallFiles {
    const NAME: &str = "read small files";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = Vec<u8>;
}
