//! Serves the streams that other members open: pieces, sessions, and calls to this node in its role
//! as a home.
//!
//! `serve` accepts the streams, `turns` offers turns, and `piece` sends pieces. [`requests`] passes
//! the peers' requests to the node's loop, which makes the decisions.

mod piece;
pub mod requests;
pub mod serve;
mod turns;

pub use self::serve::{AnswerWhy, BuildNodeReport, ReportHold, Responders, ServeImages, Uploader};
