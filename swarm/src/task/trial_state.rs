//! The state of an *upstream trial*: a short run that measures whether the upstream is far faster
//! than the peers. `upstream_trial` has its rules.

use std::time::{Duration, Instant};

use darter_tracker::PieceRange;

/// The stage that a pull's upstream trial has reached.
#[derive(Clone, Copy, Debug)]
pub(super) enum TrialState {
    /// No trial is planned. Slow peers may cause one at any time.
    Idle,

    /// The next PullPiece will request this trial.
    Wanted(Trial),
    /// The home has been asked for a lease.
    Requested(Trial),
    /// The leased pieces are being fetched. The instant is the arrival of the first one.
    Running(Trial, PieceRange, Option<Instant>),
    /// No trial is made before this time.
    BackingOff(Instant),
}

/// The length of a trial, and the peers' speed that the upstream is compared with.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    /// The number of pieces to fetch.
    pub(super) piece_count: u32,
    /// The time that the peers take for a piece.
    pub(super) peers_time_per_piece: Duration,
}
