//! Serves the streams that other members open: requests for turns and pieces, sessions, calls to
//! this node in its role as a home, and other requests, such as an operator's commands.
//!
//! `serve` accepts the streams, `turns` gives out turns, and `piece` sends pieces. [`requests`]
//! passes the peers' requests to the node's loop, which makes the decisions. Questions go to
//! [`crate::questions::Answerers`].

mod piece;
pub mod requests;
pub mod serve;
mod turns;

pub use self::serve::PeerStreamServer;
