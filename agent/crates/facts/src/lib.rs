//! Facts: the stored responses of upstreams, from which the cluster serves clients in an outage.
//!
//! A fact is an upstream's last authoritative response about one subject, such as the digest of a
//! tag or a client's grant for a repository. The proxy records facts while upstreams are up.
//!
//! This crate is internal: its items may change in any release.
//!
//! Reading order:
//!
//! 1. [`fact`] and [`check`] have the types.
//! 2. [`access`] decides who may be served what, [`tag`] resolves a tag, and [`possession`] says
//!    which tasks may have the bytes of an untrusted registry's blob, since each repository there
//!    has its own task for a blob. These do no IO.
//! 3. [`store`] has this node's facts, saves them on disk, and exchanges them with the other
//!    members. [`filter`] has the query that selects the facts of many images at once.
//! 4. [`peer_probe`] asks other members whether an upstream is down for them too.
//! 5. [`questions`] has the messages of `store`. [`saved`] lets small values survive a restart,
//!    also for the crate `images`.
//!
//! `proxy::outage` decides when an upstream counts as down.

pub mod access;
pub mod check;
pub mod fact;
pub mod filter;
pub mod peer_probe;
pub mod possession;
pub mod questions;
pub mod saved;
pub mod store;
pub mod tag;

pub use store::FactStore;
