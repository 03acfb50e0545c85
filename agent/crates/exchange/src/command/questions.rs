//! The questions that carry an operator's commands.

use std::time::Duration;

use darter_swarm::times;
use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

use crate::questions::{IfAbandoned, Question};

/// Has a member fetch a task from other members, never from the registry, and cache it as if a
/// client had requested it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct FetchTask {
    pub task: TaskId,
    pub length: u64,
}

impl Question for FetchTask {
    const NAME: &str = "fetch task";
    const OPEN_TIMEOUT: Duration = Duration::MAX;
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = FetchOutcome;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchOutcome {
    Done,
    /// No other member served the task.
    Failed,
}

/// Has a member remove a task from its cache.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RemoveTask(pub TaskId);

impl Question for RemoveTask {
    const NAME: &str = "remove task";
    const OPEN_TIMEOUT: Duration = Duration::MAX;
    type Answer = RemoveOutcome;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoveOutcome {
    /// The node has nothing of the task.
    NotCached,
    Done,
    /// The task is being pulled or read, so it was not removed.
    InUse,
    /// The agent is stopping, or has not answered.
    Failed,
}

/// Asks whether a label selector matches a member.
#[derive(Serialize, Deserialize)]
pub struct MatchLabels(pub String);

impl Question for MatchLabels {
    const NAME: &str = "match labels";
    const OPEN_TIMEOUT: Duration = Self::TIMEOUT;
    const TIMEOUT: Duration = times::TIMEOUT;
    /// `None` if the member cannot tell.
    type Answer = Option<bool>;
}
