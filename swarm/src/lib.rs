//! The sans-IO core of the swarm. It uses no sockets, files, clocks, entropy or `async`.
//!
//! This crate is internal: its items may change in any release.
//!
//! Inputs are `handle_*(event, now)` and ordinary method calls. Outputs are `poll_*` and return
//! values. The caller seeds all randomness, and all maps are ordered. The same code therefore runs
//! in the agent and in the simulator, which runs thousands of nodes on one thread with a virtual
//! clock.
//!
//! The glossary (`docs/glossary.md`) defines the project's terms. These are the most common ones in
//! this crate:
//!
//! - The *registry* of a task is its upstream, of whatever kind.
//! - A *session* is the stream on which two neighbours tell each other which pieces they have. A
//!   peer *offers* a piece by announcing on a session that it has it.
//! - A *sign of life* is any packet from a member. A member is *silent* if it does not answer a
//!   probe.
//! - A *pulse* is a node's periodic tick ([`times::PULSE`]).
//! - A *pause* is a backoff that an upstream has asked for, usually with `Retry-After`. A home also
//!   pauses an upstream that is slow to begin its responses.
//! - A *call* is a request to a home, such as Register, PullPiece or ReportPiece ([`wire::Call`]).
//! - An *urgent* piece is one for which a node asks the home for a lease, because a reader has
//!   waited at least `times::SILENCE` for it ([`task::fallback`]).
//! - A task's *geometry* is its piece layout: its length and its piece size.
//!
//! The modules:
//!
//! - [`identity`] has the cluster's secrets and an agent's key pair, and [`membership`] tracks the
//!   members. [`announce`] decides what is gossiped about tasks, and [`holdings`] records from that
//!   gossip which members have each task.
//! - [`rendezvous`] picks the home of a task, [`home`] implements that role, and [`tags`] caches
//!   the manifests that image tags resolve to.
//! - [`task`] has the downloader of one task, and [`pull`] combines the downloader with its
//!   sessions.
//! - [`retry`] classifies an upstream's failures and decides when a pull gives up, [`verdict`]
//!   tracks an upstream's health, and [`concurrency`] adapts the number of runs.
//! - [`upload`] schedules uploads, [`download_slots`] limits downloads, and [`prefetch`] decides
//!   which layers start early.
//! - [`batch`] decides how many pieces travel on one turn, and [`voucher`] covers their proofs
//!   with one signature.
//! - [`isolation`] detects that this node is cut off from its peers.
//! - [`wire`] defines the messages between peers.
//! - [`times`] and [`tuning`] define the parameters.
//! - [`node`] assembles these modules into a whole node.
//! - `hash` hashes lists of fields for ids and keys.
//!
//! Among the private modules:
//!
//! - `download_rate` measures a node's download rate to notice slow peers, `run_length` adapts the
//!   length of runs, and `speedup` measures whether an upstream is faster with more connections.
//! - `latency` estimates how many pieces could be sent during one round trip.
//! - `liveness` decides which members are silent.
//! - `test_effort` says how much work the slow tests do.

pub mod announce;
pub mod batch;
pub mod concurrency;
mod download_rate;
pub mod download_slots;
pub mod hash;
pub mod holdings;
pub mod home;
pub mod identity;
pub mod isolation;
mod liveness;
pub mod membership;
pub mod node;
pub mod prefetch;
pub mod pull;
pub mod rendezvous;
pub mod retry;
mod run_length;
pub mod tags;
pub mod task;
#[cfg(test)]
mod test_effort;
pub mod times;
pub mod tuning;
pub mod upload;
pub mod verdict;
pub mod voucher;
pub mod wire;

pub use liveness::herd_time;

mod backoff;
mod latency;
mod lru;
mod speedup;
