//! Errors of tracker calls.

use serde::{Deserialize, Serialize};

use crate::task::TaskId;

/// A failed call to a home. After any of these errors, the pull can continue without the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TrackerError {
    /// The home was unreachable or timed out, and may or may not have handled the call. Every call
    /// is safe to retry. The caller should use the member that ranks next in rendezvous hashing as
    /// the task's home.
    #[error("the home did not answer: {reason}")]
    Unreachable {
        /// The cause, for the log.
        reason: String,
    },
    /// The caller is not registered for the task, for example after the home restarted. No state
    /// changed. The caller should register, and then retry.
    #[error("not registered for {task}")]
    NotRegistered {
        /// The task of the call.
        task: TaskId,
    },
    /// The request conflicts with the home's state, such as a different length for the same task.
    /// No state changed, and a retry cannot help.
    #[error("refused: {reason}")]
    Refused {
        /// A description of the conflict.
        reason: String,
    },
    /// The home is at its limit of tasks or downloaders. No state changed, and a later retry may
    /// succeed.
    #[error("the home is full")]
    Overloaded,
}
