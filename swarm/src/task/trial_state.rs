//! The state of a pull's upstream trial. The module `upstream_trial` has the transitions.

use std::time::{Duration, Instant};

use darter_tracker::PieceRange;

/// The stage that a pull's upstream trial has reached.
#[derive(Clone, Copy, Debug)]
pub(super) enum TrialState {
    /// No trial is planned. Slow peers may cause one at any time.
    Idle,

    /// The next `PullPiece` call to the home will request a lease for this trial.
    Wanted(Trial),
    /// The home has been asked for a lease.
    Requested(Trial),
    /// The leased pieces are being fetched. The instant is the time at which the first of them
    /// arrived, and is `None` until then.
    Running(Trial, PieceRange, Option<Instant>),
    /// No trial is made before this time.
    BackingOff(Instant),
}

/// The length of a trial, and the peers' speed that the upstream is compared with.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    /// The number of pieces to fetch.
    pub(super) piece_count: u32,
    /// The time in which all peers together deliver one piece to this node.
    pub(super) peers_time_per_piece: Duration,
}
