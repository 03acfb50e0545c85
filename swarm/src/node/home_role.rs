//! The state that a node keeps as a home.

use std::time::Instant;

use darter_tracker::{Bitmap, Geometry, NodeId, TaskId};

use super::message::RequestNumber;
use super::search::Searches;
use crate::home::Home;
use crate::tuning::Tuning;
use crate::wire::Call;

/// This node's [`Home`], which answers the calls of members, and the state that the node keeps for
/// it.
#[derive(Debug)]
pub(super) struct HomeRole {
    pub(super) home: Home,
    pub(super) searches: Searches,
    /// The calls that wait for a search, oldest first.
    pub(super) calls_awaiting_search: Vec<DelayedCall>,
}

/// A call that waits for a search (`node::search`), so that its reply can name the holders found.
#[derive(Debug)]
pub(super) struct DelayedCall {
    pub(super) from: NodeId,
    /// The caller's number for the call, which the reply repeats.
    pub(super) number: RequestNumber,
    pub(super) task: TaskId,
    pub(super) call: Call,
    pub(super) received_at: Instant,
}

impl HomeRole {
    pub(super) fn new(id: NodeId, tuning: Tuning, random_seed: u64) -> Self {
        let mut home = Home::new(id, random_seed);
        home.set_tuning(tuning);
        Self {
            home,
            searches: Searches::default(),
            calls_awaiting_search: Vec::new(),
        }
    }

    /// Returns the task and its piece layout if the sender of `call` is looking for pieces, and the
    /// layout is known.
    pub(super) fn task_wanted_by_caller(&self, call: &Call) -> Option<(TaskId, Geometry)> {
        match call {
            // `have` lists the pieces that the caller has stored.
            Call::Register(request) if !request.have.as_ref().is_some_and(Bitmap::is_full) => {
                Some((request.task, request.geometry?))
            }
            Call::PullPiece(request) => {
                let task_state = self.home.swarm(&request.task)?;
                Some((request.task, task_state.geometry()?))
            }
            _ => None,
        }
    }
}
