//! Places images, models and files on nodes.
//!
//! This crate is internal: its items may change in any release.
//!
//! An *order* is a source, a set of nodes, a lifetime and a destination. The [`Reconciler`] carries
//! out every order, through `darter_proxy::fetch`. Orders come from two places:
//!
//! - A [`preheat`] is an order that ends. It may hand its image over to [`keep`], which has a
//!   number of nodes keep it until it is released.
//! - Each entry of [`hold`] is an order that lasts as long as the configuration lists it.
//!
//! | module | purpose |
//! |---|---|
//! | `order`, `progress`, `error` | an order; how far it has got; why it has failed |
//! | `retry`, `queue` | when a failed order is tried again; which order downloads first |
//! | `sink`, `cache` | the trait for a destination's items; the cache as such a destination |
//! | `snapshots` | has nodes unpack an image |
//! | `members`, `ranking` | passes an order on to other nodes; chooses a number of nodes |

pub mod hold;
pub mod keep;
pub mod preheat;

mod cache;
mod error;
mod members;
mod order;
mod progress;
mod queue;
mod ranking;
mod reconciler;
mod retry;
mod sink;
mod snapshots;

pub use self::progress::NodeUnpack;
pub use self::reconciler::Reconciler;
