//! The questions about wrong bytes that a member may have passed on to clients or peers.

use std::time::Duration;

use darter_swarm::times;
use darter_tracker::{PieceDigest, PieceIndex, TaskId};
use serde::{Deserialize, Serialize};

use crate::questions::Question;

/// How long a member has to reply to a notice. A silent member must not hold up the client.
const REPLY_TIMEOUT: Duration = times::BACKOFF;

/// Tells the homes of a task that clients may have received wrong bytes of it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WrongBytesServed {
    pub(super) task: TaskId,
    /// No such client has received a byte at or after this offset.
    pub(super) reach: u64,
}

impl Question for WrongBytesServed {
    const NAME: &str = "wrong bytes served";
    const TIMEOUT: Duration = REPLY_TIMEOUT;
    type Answer = ();
}

/// Asks the homes of a task whether a client's request for the rest of it must be refused, because
/// the client may have received wrong bytes before.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct IsResumeRefused {
    pub(super) task: TaskId,
    /// The start of an open-ended range, or `None` for a closed range that ends at the file's last
    /// byte. Such a range may also be the last request of a new download that goes range by range.
    /// So it is refused only for 30 s after the wrong bytes were recorded, whatever its start.
    pub(super) offset: Option<u64>,
}

impl Question for IsResumeRefused {
    const NAME: &str = "is resume refused";
    const TIMEOUT: Duration = REPLY_TIMEOUT;
    type Answer = bool;
}

/// Tells a member that these pieces differ from the upstream's bytes. If it has one of them, it
/// discards its copy of the task, unless that copy has matched a digest.
#[derive(Debug, Serialize, Deserialize)]
pub struct WrongPieces {
    pub(super) task: TaskId,
    /// The pieces, with the digests of their wrong bytes.
    pub(super) pieces: Vec<(PieceIndex, PieceDigest)>,
}

impl Question for WrongPieces {
    const NAME: &str = "wrong pieces";
    const TIMEOUT: Duration = REPLY_TIMEOUT;
    type Answer = ();
}

/// A question that a retired agent has its successor ask. Its JSON must stay readable across
/// releases.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::pull) enum DamageNotice {
    #[serde(rename = "Served")]
    WrongBytesServed(WrongBytesServed),
    #[serde(rename = "Resumes")]
    IsResumeRefused(IsResumeRefused),
}
