//! Traces for OpenTelemetry, where `traces` names a collector: one for each blob or file that a node gets.
//!
//! The ids of a trace and of its first span follow from the task and from who gets it. So a member that gives a piece knows them
//! without being told, and its span stands below that of the pull. A node that gets a task twice before it is restarted has both in
//! one trace.

mod otlp;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime};

use darter_tracker::{NodeId, TaskId};
use rand::RngExt as _;
use serde_json::Value;
use tokio::sync::mpsc;

pub use otlp::{Collector, Origin};

/// Separates these ids from every other use of the hash.
const CONTEXT: &str = "darter: a trace";

/// Spans that wait for the collector. Further ones are dropped.
const WAITING_MAX: usize = 8192;

/// Where spans are written to; nowhere, unless there is a collector.
#[derive(Clone, Debug, Default)]
pub struct Traces(Option<mpsc::Sender<Span>>);

/// One step, as the collector gets it.
#[derive(Debug)]
struct Span {
    ids: Ids,
    /// None is the pull itself.
    step: Option<[u8; 8]>,
    name: &'static str,
    side: Side,
    began: SystemTime,
    ended: SystemTime,
    facts: Vec<(&'static str, Value)>,
    error: Option<String>,
}

/// The names of a trace and of its first span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ids {
    trace: [u8; 16],
    pull: [u8; 8],
}

impl Ids {
    fn of(task: &TaskId, getter: NodeId) -> Self {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT);
        hash.update(getter.as_bytes())
            .update(task.to_string().as_bytes());
        let mut ids = Self {
            trace: [0; 16],
            pull: [0; 8],
        };
        let mut bytes = hash.finalize_xof();
        bytes.fill(&mut ids.trace);
        bytes.fill(&mut ids.pull);
        ids
    }
}

/// Whose work a step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node's that gets the task.
    Own,
    /// It asks another.
    Asks,
    /// It answers another.
    Gives,
}

/// Work that has ended just now.
pub struct Work {
    /// What it was.
    pub name: &'static str,
    /// Whose it was.
    pub side: Side,
    /// How long it took.
    pub took: Duration,
    /// What is said of it: texts and whole numbers.
    pub facts: Vec<(&'static str, Value)>,
    /// Why it failed.
    pub error: Option<String>,
}

impl Traces {
    /// Adds a step to the trace of a task that `getter` gets. `work` is not called where nobody wants to know.
    pub fn step(&self, task: &TaskId, getter: NodeId, work: impl FnOnce() -> Work) {
        self.add(task, getter, || Some(rand::rng().random()), work);
    }

    /// Ends the trace with the pull itself.
    pub fn pull(&self, task: &TaskId, getter: NodeId, work: impl FnOnce() -> Work) {
        self.add(task, getter, || None, work);
    }

    fn add(
        &self,
        task: &TaskId,
        getter: NodeId,
        id: fn() -> Option<[u8; 8]>,
        work: impl FnOnce() -> Work,
    ) {
        let Some(place) = self.0.as_ref().and_then(|spans| spans.try_reserve().ok()) else {
            return;
        };
        let Work {
            name,
            side,
            took,
            facts,
            error,
        } = work();
        let ended = SystemTime::now();
        let began = ended.checked_sub(took).unwrap_or(ended);
        place.send(Span {
            ids: Ids::of(task, getter),
            step: id(),
            name,
            side,
            began,
            ended,
            facts,
            error,
        });
    }
}
