//! The events about tasks that gossip delivers to every member.
//!
//! Events carry the state that must outlive a task's home. Each is signed by its author and is
//! idempotent. An author's events are ordered by (epoch, sequence), and a later event replaces that
//! author's earlier one on the same subject. A task's progress, including its start and removal, is
//! one subject, and its geometry is another. The availability of individual pieces is never
//! gossiped.

use serde::{Deserialize, Serialize};

use crate::peer::NodeId;
use crate::task::{Geometry, TaskId};

/// An event and its position in its author's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipEvent {
    /// The member that published the event.
    pub author: NodeId,
    /// The epoch with which the author's process has started. A running agent that rejoins the
    /// cluster takes a new epoch as a member, but its events keep the epoch of its start.
    pub epoch: u64,
    /// Counts the author's events within the epoch.
    pub sequence: u64,
    /// The payload.
    pub body: EventBody,
}

/// The payload of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventBody {
    /// The author is pulling a task and will serve the pieces it has.
    Start {
        /// The task.
        task: TaskId,
    },
    /// How much of a task the author has.
    Progress {
        /// The task.
        task: TaskId,
        /// How many quarters of the task's pieces the author has, from 1 to 4. A value of 4 means
        /// complete and verified.
        quarters: u8,
    },
    /// The author has removed the task, and no longer serves it.
    Remove {
        /// The task.
        task: TaskId,
    },
    /// The geometry of a task: not only its length, but also its piece size. A member that has not
    /// stored the task uses the geometry that the largest number of authors have announced.
    Length {
        /// The task.
        task: TaskId,
        /// Its geometry.
        geometry: Geometry,
    },
}
