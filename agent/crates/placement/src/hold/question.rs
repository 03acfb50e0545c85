//! The question about a member's progress with `hold`, and its answer.

use std::time::Duration;

use darter_exchange::questions::Question;
use darter_swarm::times;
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
    },
    /// The member has all of the entry.
    Ready {
        /// The revision that the member has: the first hex digits of a model's commit, or of an
        /// image's digest. It is `None` for a single file, and also if the upstream reports
        /// neither.
        commit: Option<String>,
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
