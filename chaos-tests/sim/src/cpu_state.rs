//! The state of the shared cores, which `cpu` schedules.

use std::collections::VecDeque;

use super::agenda::Nanos;
use super::event::{NodeNumber, SimEvent};

/// The scheduler's state.
#[derive(Default)]
pub(crate) struct Scheduler {
    pub(crate) busy_cores: u32,
    pub(crate) waiting: VecDeque<NodeNumber>,
}

/// A node's thread.
#[derive(Default)]
pub(crate) struct Thread {
    pub(crate) inbox: VecDeque<(Nanos, SimEvent)>,
    /// Whether it has a core or waits for one.
    pub(crate) is_runnable: bool,
    pub(crate) slice_end: Nanos,
    /// The CPU time that it has used.
    pub(crate) used: Nanos,
    /// The longest time for which an event has waited in the inbox.
    pub(crate) lag: Nanos,
}
