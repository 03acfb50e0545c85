//! Moves pieces between nodes. [`pull`] downloads blobs and files for this node's clients,
//! [`upload`] serves pieces to other members, and [`gossip`] tracks membership. [`node`] is the
//! loop that owns the state machine which decides about pulls and uploads. `messages` translates
//! between the methods of the `Tracker` trait and the calls that travel to a home.
//!
//! This crate is internal: its items may change in any release.
//!
//! Start with `node`, then `pull`. A pull fetches from members through [`peer`] and from upstreams
//! through the `upstream` crate, and stores the bytes with the `store` crate. `vouchers` checks the
//! signatures of the pieces that this node receives, and provides the vouchers for the batches that
//! it sends.
//!
//! [`questions`] is the one way to ask other members anything else. Through it, [`command`]
//! forwards an operator's commands, [`member_names`] caches the members' names, [`reports`]
//! collects their health, [`notes`] shares short texts, and [`claims`] chooses one member for a
//! job. [`members`] ranks members and bounds a fan-out. [`traces`] exports spans to a collector,
//! and [`traffic`] counts the bytes received from each peer.
//!
//! The `swarm` crate makes the decisions, and the `transport` crate connects the members.

pub mod claims;
pub mod command;
pub mod gossip;
pub mod member_names;
pub mod members;
mod messages;
pub mod node;
pub mod notes;
pub mod peer;
pub mod pull;
pub mod questions;
pub mod reports;
pub mod traces;
pub mod traffic;
pub mod upload;
mod vouchers;
