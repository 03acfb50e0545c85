//! What a test can make go wrong.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use darter_tracker::PieceIndex;

use super::agenda::{Nanos, SECOND};
use super::event::NodeNumber;

/// The range of times that gossip takes to detect a death.
pub(crate) const DETECTED: Range<Nanos> = 6 * SECOND..8 * SECOND;

/// The faults that a test can give the registry, in addition to those of the scenario.
#[derive(Default)]
pub struct RegistryFaults {
    /// The nodes whose credentials it refuses.
    pub refused: BTreeSet<NodeNumber>,
    /// When the credentials of all nodes expire.
    pub credentials_expire: Option<Nanos>,
    /// The backoff that it requests from the next request on.
    pub pause: Option<Duration>,
    /// How far into that pause each request has come.
    pub requests_in_pause: Vec<Duration>,
    pub(crate) paused_at: Option<Nanos>,
    /// Whether it serves only whole layers.
    pub ignores_ranges: bool,
    /// A piece before which each response halts, and for how long.
    pub halt: Option<(PieceIndex, Nanos)>,
    /// The rates of its next responses in bits per second, last first.
    pub next_rates: Vec<u64>,
    /// The time before which it begins no response.
    pub prepared_at: Nanos,
    /// The requests before that time.
    pub requests_while_preparing: u32,
}
